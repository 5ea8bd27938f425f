"""Only an explicit answer keeps a port open that the upgrade would close."""

from io import BytesIO, StringIO

import pytest

from shoal.cli.commands.cluster import cluster_upgrade
from shoal.cli.session import Session
from shoal.client.upgrade_steps import Finding
from shoal_common.api.labels import OPEN_PORTS_LABEL
from tests.unit.shoal.cli.test_prompts import Keyboard, Screen


class Swarm:
    def __init__(self, labels):
        self.labels = labels

    def get(self, _):
        return {"Version": {"Index": 1}, "Spec": {"Labels": self.labels}}

    def post(self, _, spec, __):
        self.labels = spec["Labels"]


@pytest.mark.parametrize(
    ("typed", "flag", "earlier", "is_kept"),
    [
        (None, "", False, False),
        (None, "web-open-port", False, True),
        (b"y\n", "", False, True),
        (b"\n", "", False, False),
        (b"y\n", "yes", False, False),
        (None, "", True, True),
    ],
)
def test_the_offer(typed, flag, earlier, is_kept):
    swarm = Swarm({OPEN_PORTS_LABEL: "wiki"} if earlier else {})

    class Connected(Session):
        client = swarm

    out, stdin = (StringIO(), BytesIO()) if typed is None else (Screen(), Keyboard(typed))
    session = Connected(host=None, tls=None, env={}, config_dir="", out=out, err=out, stdin=stdin)
    session.assume_yes = flag == "yes"
    findings = [Finding("Ports", ("wiki",), ("wiki",))]
    cluster_upgrade._offer_open_ports(session, findings, is_chosen=flag == "web-open-port")
    assert swarm.labels == ({OPEN_PORTS_LABEL: "wiki"} if is_kept else {})
    assert ("web_open_port: true" in " ".join(out.getvalue().split())) == is_kept

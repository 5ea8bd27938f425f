"""A Docker Swarm with a macvlan network becomes a Shoal cluster, and goes back."""

import tempfile
from pathlib import Path

import pytest

from testkit.adoption_rig import AdoptionLab
from testkit.api_client import get
from testkit.assertions import fails_with
from testkit.waits import is_listening, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak]
ADDRESS = "10.94.0.72"


@pytest.fixture
def lab():
    """Each node has its own range, as Swarm needs. The service runs on n2, and listens only on its address."""
    with (
        tempfile.TemporaryDirectory(prefix="lan-", ignore_cleanup_errors=True) as directory,
        AdoptionLab("lan", Path(directory), nodes=2, managers=1) as lab,
    ):
        for name, ip_range in (("n1", "10.94.0.64/30"), ("n2", f"{ADDRESS}/30")):
            pool = f"--subnet 10.94.0.0/24 --gateway 10.94.0.254 --ip-range {ip_range}"
            lab.engines[name].docker(*f"network create --config-only {pool} -o parent=eth0 config".split())
        lab.run_docker(
            "network", "create", "-d", "macvlan", "--scope", "swarm", "--config-from", "config", "lan"
        )
        flags = "-d --no-resolve-image --network lan --constraint node.hostname==n2 --stop-grace-period 0s"
        lab.run_docker(*f"service create --name web {flags} lab httpd -f -p {ADDRESS}:80".split())
        yield lab


def test_service_keeps_its_network(lab):
    client, engine = lab.lab.host("client", "10.94.0.100/24"), lab.engines["n2"]

    def is_answering(host=client):
        with host.inside():
            return is_listening((ADDRESS, 80))

    wait_until(is_answering, what="the task answers")
    wait_until(lambda: "1/1" in lab.run_docker("service", "ls"), what="the task is running")
    if int(get(engine.socket, "/version")["Version"].partition(".")[0]) < 28:
        with fails_with("web"):
            lab.adopt("run")
        lab.run_docker("service", "scale", "-d", "web=0")
        wait_until(lambda: not engine.docker("ps", "-aq"), what="the task is gone")
        lab.adopt("run")
        lab.run_docker_on_shoal(
            "service", "update", "-d", "--label-add", f"io.shoal.network-ip=lan={ADDRESS}", "web"
        )
        lab.run_docker_on_shoal("service", "scale", "-d", "web=1")
        wait_until(is_answering, what="the new task answers")
        return

    container = engine.docker("ps", "-q")
    lab.adopt("run")
    wait_until(lambda: is_answering() and is_answering(engine.host), what="the adopted task answers")
    assert engine.docker("ps", "-q") == container
    assert ADDRESS in engine.docker("exec", container, "ip", "address", "show", "eth0")
    lab.run_docker_on_shoal("service", "update", "-d", "--constraint-rm", "node.hostname==n2", "--constraint-add", "node.hostname==n1", "web")  # fmt: skip
    wait_until(lambda: lab.engines["n1"].docker("ps", "-q") and is_answering(), what="the address has moved")
    lab.adopt("undo", "--yes")
    wait_until(lambda: engine.docker("ps", "-q") and is_answering(), what="Swarm's task answers again")

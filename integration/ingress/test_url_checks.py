"""What `up` and `status` say about a URL agrees with what its visitors get, and their remedies work."""

import json
from contextlib import closing

import pytest

from integration.conftest import IMAGE
from integration.deployments.test_request_errors import start_cluster
from testkit.assertions import fails_with
from testkit.cluster_rig import shoal
from testkit.commands import output
from testkit.pebble import pebble
from testkit.servers.tls_proxy import Mode, TlsProxy
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
EXPECTED = {
    "direct": "reachable",
    "missing": "waiting dns",
    "flexible": "failing redirect_loop",
    "full": "reachable",
    "redirect": "failing challenge_redirected",
    "wall": "unverified",
}
SERVER = {
    "image": IMAGE,
    "stop_grace_period": "0s",
    "command": "sh -c 'mkdir -p /www; echo hello >/www/index.html; exec httpd -f -h /www'",
}
WEB = {**SERVER, "x-shoal": {"web": [f"{name}.example.org=80" for name in EXPECTED]}}


@pytest.fixture(scope="module")
def cluster(archive):
    with start_cluster(archive, 1, name="urls") as cluster:
        yield cluster


def test_reports_agree_with_visitors_behind_each_kind_of_proxy(cluster, manager, tmp_path):
    edge, file = cluster.client("edge"), tmp_path / "compose.yaml"

    def up(**services):
        file.write_text(json.dumps({"name": "blog", "services": services}))
        result = shoal("-H", manager.url, "project", "--file", str(file), "up", "-d", "--remove-orphans")
        print(output(result), result.stderr.decode(), sep="\n")
        return " ".join(result.stderr.decode().split())

    def wait_for_states(**changes):
        def agrees():
            checks = manager.get("/shoal/stacks/blog/deployments/current?urls=wait")["URLChecks"]
            states = {check["URL"]: f"{check['State']} {check['Cause']}".strip() for check in checks}
            if states != {
                f"https://{name}.example.org": state for name, state in (EXPECTED | changes).items()
            }:
                raise ValueError(checks)
            return True

        wait_until(agrees, what="each URL has its result", every=1)

    def visit(name):
        flags = f"-skL -m 30 --max-redirs 5 -o /dev/null -w '%{{http_code}}' --connect-to ::{edge.address}:"
        return edge.run("sh", "-c", f"curl {flags} https://{name}.example.org; true")

    published = {**SERVER, "ports": ["80:80"]}
    with fails_with("80:80"):
        up(web=published | WEB)
    assert manager.get("/services") == []
    up(old=published)

    modes = {f"{mode}.example.org": mode for mode in Mode}
    with (
        pebble(edge, [manager.host], tmp_path / "ca") as ca,
        closing(TlsProxy(edge, manager.address, tmp_path, modes)) as proxy,
    ):
        ca.point("direct.example.org", manager.address)
        for name in modes:
            ca.point(name, edge.address)
        acme = ("--acme-email", "me@example.org", "--acme-server", ca.url, "--acme-root", str(ca.root))
        manager.shoal("swarm", "update", *acme)
        up(web=WEB)
        wait_for_states()
        assert [visit(mode) for mode in Mode] == ["308", "200", "525", "403"]
        wait_until(lambda: "swarm update --web-trusted-proxies" in up(web=WEB), what="up names the remedy")
        wait_until(
            lambda: b"Note: https://flexible.example.org" in shoal("-H", manager.url, "status").stdout,
            what="status has a note",
        )
        summary = shoal("-H", manager.url, "project", "--file", str(file), "status").stdout.decode()
        print(summary)
        assert "https://missing.example.org is waiting" in summary
        assert "--web-trusted-proxies" in summary
        assert "http://missing" not in summary

        wait_until(
            lambda: "Always Use HTTPS" in str(manager.get("/shoal/status")), what="status names the setting"
        )
        proxy.set_mode("redirect.example.org", Mode.FULL)
        manager.shoal("swarm", "update", "--web-trusted-proxies", edge.address)
        wait_for_states(flexible="reachable", redirect="reachable")
        assert [visit(mode) for mode in Mode] == ["200", "200", "200", "403"]

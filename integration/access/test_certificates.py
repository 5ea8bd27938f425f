"""A service says its name, and the world reaches it by HTTPS at every node: with a real CA, which finds the
name by DNS.
"""

from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest

from integration.conftest import IMAGE
from testkit.assertions import mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.console.browsers import curl_flags
from testkit.netlab import Host
from testkit.pebble import pebble
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]
APP = "app.example.org"
SETTINGS = ("acme-email", "acme-server", "acme-root")


def answers(client: Host, *command: str) -> bool:
    with suppress(RuntimeError):
        return bool(client.run(*command))
    return False


def test_a_name_gets_its_certificate_on_every_node(cluster: Cluster, manager: Daemon, tmp_path: Path) -> None:
    nodes = [daemon.host for daemon in cluster.daemons.values()]
    client = cluster.client("ca")
    with pebble(client, nodes, tmp_path) as ca:
        site = ("service", "create", "--detach", "--name", "site", "--web", f"{APP}=8080", IMAGE)
        manager.shoal(*site, "httpd", "-f", "-p", "8080", "-h", "/etc")
        manager.wait_running("site", 1)
        manager.shoal(
            "swarm",
            "update",
            "--acme-email",
            "ops@example.org",
            "--acme-server",
            ca.url,
            "--acme-root",
            str(ca.root),
        )
        try:
            wait_until(
                lambda: mentions(manager.shoal("service", "why", "site"), "no DNS record", APP),
                what="the leader names the missing record",
            )
            ca.point(APP, *(node.address for node in nodes))
            trusted = str(ca.issuer())
            for node in nodes:
                ask = (
                    "curl",
                    *curl_flags("-sf", "--compressed"),
                    "-m",
                    "5",
                    "--cacert",
                    trusted,
                    "--connect-to",
                    f"::{node.address}:",
                    f"https://{APP}/hostname",
                )
                wait_until(
                    partial(answers, client, *ask), what=f"{node.name} serves it with the new certificate"
                )
            assert "certificate" not in manager.shoal("service", "why", "site")
        finally:
            manager.shoal("swarm", "update", *(word for name in SETTINGS for word in (f"--{name}", "")))
            cluster.lab.remove("ca")

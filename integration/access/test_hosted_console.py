"""The swarm's own console: people sign in at any node, and go on while a manager is gone."""

import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path

import pytest

from testkit.cluster_rig import Cluster, Daemon
from testkit.console.browsers import curl_flags
from testkit.netlab import Host
from testkit.pebble import pebble
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]
SITE, PASSWORD = "console.example.org", "nine boats behind the lighthouse"
SETTINGS = ("console", "acme-email", "acme-server", "acme-root")


def asking(client: Host, node: Host, root: Path, jar: Path) -> Callable[..., str]:
    """Return a browser without a window, which comes to one node."""
    options = ("-s", "-m", "20", "--cacert", str(root), "--connect-to", f"::{node.address}:")
    cookies = ("-b", str(jar), "-c", str(jar))

    def ask(path: str, *more: str) -> str:
        """Return the status and the answer. Without a connection, the status is 000."""
        command = client.command(
            "curl",
            *options,
            *curl_flags(*cookies, *more),
            "--compressed",
            "-w",
            "%{http_code}",
            f"https://{SITE}{path}",
        )
        answer = subprocess.run(command, capture_output=True, text=True, check=False).stdout
        return f"{answer[-3:]} {answer[:-3]}"

    return ask


def test_people_sign_in_at_any_node_and_go_on_without_a_manager(
    cluster: Cluster, manager: Daemon, tmp_path: Path
) -> None:
    nodes = [daemon.host for daemon in cluster.daemons.values()]
    client, entrance = cluster.client("people"), cluster.daemons["w1"]
    with pebble(client, nodes, tmp_path) as ca:
        ca.point(SITE, *(node.address for node in nodes))
        account = ("--acme-email", "ops@example.org", "--acme-server", ca.url, "--acme-root", str(ca.root))
        manager.shoal("swarm", "update", "--console", SITE, *account)
        manager.shoal("team", "create", "readers", "--stack", "reading")
        manager.shoal("user", "invite", "ann", "--team", "readers")
        manager.shoal("user", "password", "ann", stdin=PASSWORD.encode())
        ask = asking(client, entrance.host, ca.issuer(), tmp_path / "cookies")
        leader = cluster.leader()
        try:
            wait_until(
                lambda: 'autocomplete="current-password"' in ask("/services"),
                what="a worker serves the console",
            )
            form = (
                "-H",
                f"Origin: https://{SITE}",
                "-H",
                "Sec-Fetch-Site: same-origin",
                "--data-urlencode",
                f"password={PASSWORD}",
                "-d",
                "name=ann",
            )
            assert ask("/enter?to=/services", *form).startswith("303")
            assert "&quot;ann&quot;" in ask("/services")
            denied = ask("/api/shoal/users")
            assert (denied[:3], "administrator" in denied) == ("403", True), denied
            leader.kill()
            assert "&quot;ann&quot;" in ask("/services"), "another manager answers at once"
            entrance.kill()
            wait_until(lambda: "&quot;ann&quot;" in ask("/services"), what="another node takes its visitors")
            manager = next(other for other in cluster.daemons.values() if other.is_up)
            wait_until(partial(cluster.leader, [manager]), what="another manager leads")
            manager.shoal("user", "rm", "ann")
            wait_until(lambda: ask("/services").startswith("401"), what="the session has ended")
        finally:
            for daemon in (leader, entrance):
                if not daemon.is_up:
                    daemon.start()
            manager.shoal("swarm", "update", *(word for name in SETTINGS for word in (f"--{name}", "")))
            manager.shoal("team", "rm", "readers")
            cluster.lab.remove("people")
    wait_until(lambda: not (manager.folder / "run" / "console-visits.sock").exists(), what="its server ends")

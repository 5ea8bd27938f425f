"""Losing access hangs up a terminal, with every client and on every node. `test_teams.py` has one case."""

import asyncio
import json
import sys
import time

import aiohttp
import pytest

from integration.access.terminal_checks import Loop, run_in_terminal
from testkit.cluster_rig import Cluster
from testkit.console_rig import console

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak, pytest.mark.timeout(300)]
SERVICE = {"image": "shoal-lab", "command": "sleep 100000", "stop_grace_period": "0s"}


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    directory = tmp_path_factory.mktemp("project")
    services = {
        node: {
            **SERVICE,
            "volumes": [f"{node}:/data"],
            "deploy": {"placement": {"constraints": [f"node.hostname=={node}"]}},
        }
        for node in ("m1", "w1")
    }
    file = {"name": "shop", "services": services, "volumes": dict.fromkeys(services)}
    (directory / "compose.yaml").write_text(json.dumps(file))
    return directory


@pytest.fixture(scope="module")
def manager(archive, project, tmp_path_factory):
    with Cluster("hangup", tmp_path_factory.mktemp("hup")) as cluster:
        manager = cluster.bring_up(managers=1, workers=1, archive=archive)
        for team in ("shop", "bank"):
            manager.shoal("team", "create", team, "--stack", team)
        manager.shoal("up", "-d", "-f", str(project / "compose.yaml"))
        yield manager


def issue_token(manager, user, role="deploy", *flags):
    return manager.shoal("user", "token", user, "--team", "shop", "--role", role, *flags).strip()


def as_user(manager, token, *words):
    return ("env", f"SHOAL_TOKEN={token}", sys.executable, "-m", "shoal.cli.main", "-H", manager.url, *words)


def revoke(manager, user):
    manager.shoal("user", "revoke", *manager.shoal("user", "credentials", "-q", user).split())


LOSSES = {
    "removed": lambda manager, user: manager.shoal("user", "rm", user),
    "revoked": revoke,
    "lowered": lambda manager, user: manager.shoal("team", "add", "shop", user, "--role", "view"),
    "left": lambda manager, user: manager.shoal("team", "remove", "shop", user),
}


@pytest.mark.parametrize(
    ("loss", "role", "node"),
    [
        ("removed", "deploy", "w1"),
        ("revoked", "deploy", "m1"),
        ("lowered", "lead", "w1"),
        ("left", "deploy", "w1"),
        ("removed", "admin", "m1"),
        ("lowered", "admin", "w1"),
    ],
)
def test_cli_terminal_is_hung_up(manager, loss, role, node):
    user = f"{loss}-{role}"
    token, loop = issue_token(manager, user, role), Loop(manager, f"shop_{node}", user)
    manager.shoal("team", "add", "bank", user, "--role", "deploy")
    with run_in_terminal(as_user(manager, token, "exec", "-it", loop.container, "sh"), loop):
        LOSSES[loss](manager, user)
        loop.wait_stopped()


def test_shell_that_ignores_the_signal_ends_when_the_token_expires(manager):
    loop = Loop(manager, "shop_w1", "expired")
    token = issue_token(manager, "brief", "deploy", "--expires", "12s")
    expires_at = time.monotonic() + 12
    with run_in_terminal(as_user(manager, token, "exec", "-it", loop.container, "sh"), loop, "trap '' HUP; "):
        time.sleep(max(0, expires_at - time.monotonic()))
        loop.wait_stopped()


def test_one_off_container_is_stopped(manager, project):
    token, loop = issue_token(manager, "runner"), Loop(manager, "shop_w1", "one-off")
    command = as_user(manager, token, "project", "run", "w1", "sh")
    with run_in_terminal(command, loop, cwd=project):
        manager.shoal("user", "rm", "runner")
        loop.wait_stopped()


def test_terminal_survives_changes_that_leave_access(manager):
    token, loop = issue_token(manager, "stays", "lead"), Loop(manager, "shop_w1", "stays")
    with run_in_terminal(as_user(manager, token, "exec", "-it", loop.container, "sh"), loop) as terminal:
        manager.shoal("team", "add", "shop", "stays", "--role", "deploy")
        manager.shoal("team", "add", "bank", "stays")
        time.sleep(4)
        loop.wait_running()
        assert terminal.process.poll() is None
        manager.shoal("user", "rm", "stays")
        loop.wait_stopped()


@pytest.mark.parametrize("closes_first", [False, True])
async def test_console_terminal_is_hung_up(manager, closes_first):
    """Signing out revokes the session, and closes its terminals at once."""
    user = f"browser-{closes_first}".lower()
    token, loop = issue_token(manager, user), Loop(manager, "shop_w1", user)
    with console(manager, team=(manager.url, token)) as served:
        async with aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as browser:
            (await browser.get(served.address)).close()
            url = f"{served.origin}/terminal?task={loop.task}"
            async with browser.ws_connect(url, origin=served.origin) as socket:
                await socket.receive_bytes()
                await socket.send_bytes(f"{loop.command}\n".encode())
                await asyncio.to_thread(loop.wait_running)
                revoke(manager, user)
                if closes_first:
                    await socket.close()
                await asyncio.to_thread(loop.wait_stopped)

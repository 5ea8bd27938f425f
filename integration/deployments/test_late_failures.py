"""After releases that stall or crash late, the way back leads to the version that responded."""

import json
from contextlib import suppress

import pytest

from integration.conftest import IMAGE
from testkit.assertions import fails_with
from testkit.commands import CommandFailed
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]


def fetch(manager, port, path):
    def request():
        with suppress(RuntimeError):
            return manager.host.run("curl", "-fsm2", f"http://{manager.address}:{port}{path}").strip()

    return wait_until(request, what="a response")


@pytest.mark.soak
@pytest.mark.parametrize("restart", ["no", "always"])
def test_rollback_skips_a_revision_that_crashed_after_its_success(manager, tmp_path, restart):
    def up(version, script):
        command = ["sh", "-c", f"echo {version} >/version; httpd -p 80 -h /; {script}"]
        web = {
            "image": IMAGE,
            "command": command,
            "ports": ["8074:80"],
            "restart": restart,
            "stop_grace_period": "0s",
        }
        (tmp_path / "compose.yaml").write_text(json.dumps({"services": {"web": web}}))
        manager.shoal("project", "--file", str(tmp_path / "compose.yaml"), "-p", "late", "up", "-d")

    def get_states():
        return manager.shoal("stack", "history", "--format", "{{.State}}", "late").split()

    up(1, "sleep 9999")
    with suppress(CommandFailed):  # on a busy machine, the crash precedes the success
        up(2, "sleep 3; exit 7")
    wait_until(lambda: get_states() == ["failed", "successful"], what="the revision fails")
    with fails_with("7"):
        up(2, "sleep 3; exit 7")
    up(3, "sleep 9999")
    manager.shoal("stack", "rollback", "late")
    assert fetch(manager, 8074, "/version") == "1"
    manager.shoal("stack", "rm", "late")


@pytest.mark.soak
def test_stalled_updates_never_replace_the_working_task(manager):
    def wait_for_rollback():
        def get_message():
            status = manager.get("/services/stall").get("UpdateStatus", {})
            return status.get("State") == "rollback_completed" and status["Message"]

        return wait_until(get_message, what="the update is rolled back")

    manager.shoal("secret", "create", "stall", "-", stdin=b"80")
    manager.shoal(
        *("service", "create", "--name=stall", "--no-resolve-image", "--secret=stall", "--publish=8075:80"),
        *("--readiness-tcp=80", "--update-order=start-first", "--stop-grace-period=0s"),
        *(IMAGE, "sh", "-c", "exec httpd -f -h / -p ${PORT:-$(cat /run/secrets/stall)}"),
    )
    hostname, update = fetch(manager, 8075, "/etc/hostname"), ("service", "update", "stall")
    for port in (81, 81, 82):
        manager.shoal(*update, "--detach", f"--env-add=PORT={port}")
        manager.wait_running("stall", 2)
    manager.shoal("service", "rollback", "stall")

    manager.shoal(*update, "--update-failure-action=rollback", "--update-progress-deadline=15s")
    with fails_with("80"):
        manager.shoal(*update, "--env-add=PORT=81")
    assert "80" in wait_for_rollback()
    with fails_with("previous spec"):
        manager.shoal("service", "rollback", "stall")
    with fails_with("80"):
        manager.shoal("secret", "update", "stall", "-", stdin=b"81")
    assert "80" in wait_for_rollback()
    assert fetch(manager, 8075, "/etc/hostname") == hostname

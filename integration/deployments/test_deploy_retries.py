"""Once the cause of a failure is gone, an unchanged deploy retries what failed, and only that."""

import json

import pytest

from testkit.assertions import fails_with
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
UP = ("up", "-d", "-p", "retry", "-f")
STACK_DEPLOY = ("stack", "deploy", "--detach=false", "--resolve-image", "never", "retry", "-c")
ATTEMPT = "test -e /state/ok || { echo unprepared; exit 7; }; echo $$0 >> /state/log"


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


@pytest.fixture
def state(tmp_path):
    (tmp_path / "state").mkdir()
    (tmp_path / "state" / "log").touch()
    return tmp_path / "state"


@pytest.fixture
def deploy(manager, state, tmp_path):
    def run(command, script, mode="replicated", **options):
        service = {
            "image": "shoal-lab",
            "command": ["sh", "-c", script, "task"],
            "stop_grace_period": "0s",
            "volumes": [f"{state}:/state"],
            "deploy": {
                "mode": mode,
                "restart_policy": {"condition": "none"},
                "placement": {"constraints": ["node.hostname == m1"]},
            },
            **options,
        }
        (tmp_path / "compose.yaml").write_text(json.dumps({"services": {"app": service}}))
        return manager.shoal(*command, str(tmp_path / "compose.yaml"))

    yield run
    manager.shoal("stack", "rm", "retry")
    if any(volume["Name"] == str(state) for volume in manager.get("/shoal/volumes")):
        manager.shoal("volume", "forget", str(state))


@pytest.mark.parametrize(
    ("command", "mode"),
    [
        (STACK_DEPLOY, "replicated-job"),
        soak(UP, "global"),
        soak(UP, "global-job"),
        soak(UP, "replicated-job"),
        soak(STACK_DEPLOY, "global-job"),
    ],
)
def test_failed_task_runs_again_once(manager, deploy, state, command, mode):
    if mode == "global":
        # Without a health check, the task could count as running before it exits.
        script = f"{ATTEMPT}; exec sleep 1000"
        options = {"healthcheck": {"test": "test -s /state/log", "interval": "1s", "retries": 100}}
    else:
        script, options = ATTEMPT, {}
    with fails_with("exit", "7") as failure:
        deploy(command, script, mode, **options)
    assert "| unprepared" in failure.value.output
    if (command, mode) == (UP, "replicated-job"):
        with fails_with("exit", "7"):
            manager.shoal("service", "run", "retry_app")
    (state / "ok").touch()
    for _ in range(2):
        deploy(command, script, mode, **options)
        assert (state / "log").read_text().split() == ["task"]


@pytest.mark.parametrize("command", [STACK_DEPLOY, soak(UP)])
def test_failed_pre_start_hook_runs_again_once(deploy, state, command):
    def release(version):
        hooks = {"pre_start": [{"command": ["sh", "-c", ATTEMPT, "hook"]}]}
        options = hooks if command == UP else {"x-shoal": hooks}
        deploy(command, f"echo {version} >> /state/log; exec sleep 1000", **options)

    for version in ("v1", "v2"):
        with fails_with("exit", "7"):
            release(version)
        (state / "ok").touch()
        release(version)
        release(version)
        (state / "ok").unlink()
    wait_until(lambda: "v2" in (state / "log").read_text(), what="the new version runs")
    assert (state / "log").read_text().split() == ["hook", "v1", "hook", "v2"]

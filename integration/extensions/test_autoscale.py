"""Services with as many tasks as their load takes, on a real cluster of a manager and two workers, under a
load that comes and goes.
"""

import shlex
from pathlib import Path

import pytest

from testkit.assertions import mentions
from testkit.cluster_rig import Daemon
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]

IMAGE = "shoal-lab"
QUICK = "up-after=1s,down-after=3s"
WORKER = (
    "while :; do if [ -e /load/busy ]; then i=0; while [ $i -lt 2000 ]; do i=$((i+1)); done; else sleep "
    "1; fi; done"
)
"""Uses all that its limit allows, on a busy machine a part of that, or next to nothing."""


@pytest.fixture
def load(tmp_path: Path) -> Path:
    """A folder that all tasks see."""
    tmp_path.chmod(0o755)
    return tmp_path


def create(
    manager: Daemon, name: str, autoscale: str, load: Path, *flags: str, command: tuple[str, ...]
) -> None:
    common = (
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--stop-grace-period",
        "0s",
        "--name",
        name,
        "--autoscale",
        autoscale,
    )
    manager.shoal(
        *common, "--mount", f"type=bind,source={load},target=/load,readonly", *flags, IMAGE, *command
    )


def scaled(manager: Daemon, name: str, number: int) -> None:
    manager.wait_running(name, number)
    assert manager.docker("service", "ls", "--filter", f"name={name}", "--format", "{{.Replicas}}").endswith(
        f"/{number}"
    )


def wait_said(manager: Daemon, name: str, *terms: object) -> None:
    wait_until(lambda: mentions(manager.shoal("service", "why", name), *terms), what=f"why reports {terms}")


def test_tasks_come_with_the_load_and_go_with_it(manager: Daemon, load: Path) -> None:
    create(
        manager,
        "work",
        f"min=1,max=3,cpu=10%,{QUICK}",
        load,
        "--limit-cpu",
        "0.05",
        command=("sh", "-c", WORKER),
    )
    scaled(manager, "work", 1)
    (load / "busy").touch()
    scaled(manager, "work", 3)
    wait_said(manager, "work", "autoscale", "3 of 1..3", "cpu")
    now = manager.docker("info", "--format", "{{.SystemTime}}")
    told = manager.docker(
        *("events", "--since", "0", "--until", now, "--filter", "type=service", "--filter", "event=update"),
        *("--format", '{{index .Actor.Attributes "replicas.new"}} {{.Actor.Attributes.reason}}'),
    )
    assert "3 cpu " in told
    service = manager.get("/services/work")
    assert "PreviousSpec" not in service, "it was no update"
    assert "UpdateStatus" not in service

    def cures() -> list[str]:
        troubles = manager.get("/shoal/status")["Troubles"]
        return [one["Cure"]["Command"] for one in troubles if one["Code"] == "max_replicas_reached"]

    commands = wait_until(cures, what="it is told that 3 tasks are not enough")
    manager.shoal(*shlex.split(commands[0])[1:], "--detach")
    assert manager.get("/services/work")["Shoal"]["Autoscale"]["Max"] > 3  # it may need all of them soon
    (load / "busy").unlink()
    scaled(manager, "work", 1)
    manager.shoal("service", "rm", "work")


@pytest.mark.soak
def test_a_number_that_the_service_answers_scales_it_whatever_other_clients_do(
    manager: Daemon, load: Path
) -> None:
    (load / "queue").write_text("25\n")
    wish = f"min=1,max=4,http=8080/queue,per-task=10,connections=1000,{QUICK}"
    create(
        manager,
        "web",
        wish,
        load,
        "--publish",
        "8491:8080",
        command=("httpd", "-f", "-p", "8080", "-h", "/load"),
    )
    scaled(manager, "web", 3)
    wait_said(manager, "web", "3 of 1..4", "number 25", 10, "connections 0", 1000, "no change")
    manager.docker("service", "update", "--detach", "--label-add", "a=b", "web")
    asked = manager.docker("service", "scale", "--detach", "web=2")
    assert manager.get("/services/web")["Shoal"]["Autoscale"]["PerTask"] == 10
    assert manager.get("/services/web")["Spec"]["Mode"]["Replicated"]["Replicas"] == 3, asked
    (load / "queue").write_text("none")
    wait_said(manager, "web", "'none'", "number")
    assert len(manager.tasks("web")) == 3
    (load / "queue").write_text("0")
    scaled(manager, "web", 1)

    def stats() -> list[list[str]]:
        return [line.split() for line in manager.shoal("service", "stats", "web").splitlines()]

    wait_until(
        lambda: [line[-2:] for line in stats()[:2]] == [["CONNECTIONS", "NUMBER"], ["0", "0"]],
        what="its task's figures",
    )
    assert stats()[-1][:4] == ["web:", "1", "of", "1..4:"]
    manager.shoal("service", "rm", "web")

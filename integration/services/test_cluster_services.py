"""Services on a real cluster as operators live with them: logs that are followed, updates that are taken
back, jobs that run again.
"""

from functools import partial

import pytest

from testkit.api_client import filtered
from testkit.cluster_rig import Cluster, Daemon
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]
QUICK = ("--detach", "--no-resolve-image")
SAYS_WHO = ("sh", "-c", "echo $HOSTNAME; exec sleep 100000")


def create(manager: Daemon, name: str, *flags: str, command: tuple[str, ...] = SAYS_WHO) -> None:
    manager.docker(
        "service",
        "create",
        *QUICK,
        "--stop-grace-period",
        "0s",
        "--name",
        name,
        *flags,
        "shoal-lab",
        *command,
    )


@pytest.mark.soak
def test_who_follows_a_service_hears_every_task_that_starts_later(cluster: Cluster, manager: Daemon) -> None:
    create(manager, "talk", "--replicas", "0")
    other = next(
        cluster.daemons[name] for name in ("m2", "m3") if cluster.daemons[name] is not cluster.leader()
    )
    with (
        cluster.leader().docker_in_background("service", "logs", "-f", "--raw", "talk") as here,
        other.docker_in_background("service", "logs", "-f", "--raw", "talk") as there,
    ):
        manager.docker("service", "scale", "--detach", "talk=3")
        wait_until(
            lambda: len(set(here())) == len(set(there())) == 3,
            what="both followers hear the first three tasks",
        )
        manager.docker("service", "update", *QUICK, "--force", "--update-parallelism", "0", "talk")
        wait_until(
            lambda: len(set(here())) == len(set(there())) == 6, what="both followers hear their successors"
        )
    assert len(here()) == 6, "each once"
    assert manager.docker("service", "logs", "--since", "2999-01-01", "talk") == ""
    assert len(manager.docker("service", "logs", "--since", "0001-01-01", "talk").splitlines()) >= 3


def test_an_update_moves_only_what_it_concerns_and_a_rollback_can_be_taken_back(manager: Daemon) -> None:
    create(manager, "web", "--replicas", "3", "--update-parallelism", "0", "--update-monitor", "100ms")
    before = {task["ID"]: task["NodeID"] for task in manager.wait_running("web", 3)}
    for change in (
        ("--constraint-add", "node.role!=none"),
        ("--placement-pref-add", "spread=node.labels.zone"),
        ("--replicas-max-per-node", "4"),
    ):
        manager.shoal("service", "update", *QUICK, *change, "web")
    left = next(iter(before.values()))
    manager.shoal("service", "update", *QUICK, "--constraint-add", f"node.id!={left}", "web")

    def moved() -> bool:
        running = manager.tasks("web")
        return len(running) == 3 and left not in {task["NodeID"] for task in running}

    wait_until(moved, what=f"nothing runs on {left} any more")
    assert {task["ID"] for task in manager.tasks("web")} >= {
        task_id for task_id, node_id in before.items() if node_id != left
    }

    # During an update, a rollback ends that, and keeps the number of tasks.
    wait_until(
        lambda: manager.get("/services/web")["UpdateStatus"]["State"] == "completed",
        what="the update is complete",
    )
    manager.docker("service", "scale", "--detach", "web=2")
    for replicas in (3, 2):
        manager.docker("service", "rollback", "--detach", "web")
        assert manager.get("/services/web")["Spec"]["Mode"]["Replicated"]["Replicas"] == replicas


@pytest.mark.soak
def test_a_job_keeps_its_earlier_runs_with_their_logs(manager: Daemon) -> None:
    def complete(runs: int) -> bool:
        ended = [
            task
            for task in manager.get(filtered("/tasks", service=["job"]))
            if task["Status"]["State"] == "complete"
        ]
        return len(ended) == runs

    def heard(runs: int) -> bool:
        return manager.docker("service", "logs", "--raw", "job").split() == ["done"] * runs

    create(manager, "job", "--mode", "replicated-job", command=("echo", "done"))
    for runs in (1, 2, 3):
        wait_until(partial(complete, runs), what=f"run {runs} is complete")
        wait_until(partial(heard, runs), what=f"{runs} runs are heard")
        assert manager.docker("service", "ls", "--format", "{{.Replicas}}") == "0/1 (1/1 completed)"
        if runs < 3:
            manager.docker("service", "update", *QUICK, "--force", "job")
    assert len(manager.docker("service", "ps", "-q", "job").split()) == 3


def test_long_numbers_in_names_leave_the_managers_responsive(cluster: Cluster, manager: Daemon) -> None:
    name = "ci_postgres-20270109114700-1799493406-12345-restore"
    create(manager, name)
    manager.wait_running(name, 1)
    for daemon in cluster.daemons.values():
        daemon.engine("tag", "shoal-lab", "localhost/shoal-lab:2")
    manager.docker("service", "update", *QUICK, "--image", "localhost/shoal-lab:2", name, timeout=60)
    wait_until(
        lambda: manager.get(f"/services/{name}").get("UpdateStatus", {}).get("State") == "completed",
        what="the update is complete",
    )
    image = f"localhost/{name.removeprefix('ci_')}"
    flags = ("--name", "restore", "--replicas", "0", "--mount", "source=restored,target=/data")
    manager.docker("service", "create", *QUICK, *flags, image, timeout=60)
    for daemon in (cluster.daemons[key] for key in ("m1", "m2", "m3")):
        assert daemon.docker("service", "ls", "--format", "{{.Name}}", timeout=60).split() == [
            name,
            "restore",
        ]
        assert daemon.get(filtered("/networks", name=["(.*)*(.*)*(.*)*!"])) == []
        assert daemon.get(filtered("/tasks", name=["(.*)*!"])) == []
    for daemon in cluster.daemons.values():
        daemon.engine("rmi", "localhost/shoal-lab:2")

"""What an engine does to tasks: it hangs, it refuses a start, it is pruned.

On the cluster that others use, which is left as it was.
"""

import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from integration.conftest import IMAGE
from testkit.cluster_rig import Cluster, Daemon
from testkit.engine_choice import is_containerd
from testkit.waits import wait_until
from worker.tasks.status_messages import EXIT_CODE_UNKNOWN_ERROR

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]

ON_WORKERS = ("--constraint", "node.role==worker")


@contextmanager
def held(daemon: Daemon) -> Iterator[None]:
    """Its engine takes calls and answers none."""
    engine = daemon.engine_pid
    os.kill(engine, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(engine, signal.SIGCONT)


def create(manager: Daemon, name: str, *flags: str) -> None:
    command = ("sleep", "100000")
    manager.docker(
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--name",
        name,
        *ON_WORKERS,
        *flags,
        IMAGE,
        *command,
    )


def place_of(cluster: Cluster, manager: Daemon, service: str) -> Daemon:
    (task,) = manager.wait_running(service, 1)
    return cluster.daemons[manager.get(f"/nodes/{task['NodeID']}")["Description"]["Hostname"]]


def ends(manager: Daemon, service: str) -> str:
    return manager.docker(
        "service", "ps", service, "--no-trunc", "--format", "{{.Node}} {{.CurrentState}} {{.Error}}"
    )


@pytest.mark.soak
def test_a_task_that_dies_while_its_engine_hangs_runs_elsewhere_before_the_engine_is_back(
    cluster: Cluster, manager: Daemon
) -> None:
    create(manager, "held", "--restart-delay", "100ms")
    before = place_of(cluster, manager, "held")
    (container,) = before.engine("ps", "-q", "--filter", "label=com.docker.swarm.service.name=held").split()
    process = int(before.engine("inspect", "--format", "{{.State.Pid}}", container))
    with held(before):
        os.kill(process, signal.SIGKILL)
        wait_until(lambda: EXIT_CODE_UNKNOWN_ERROR in ends(manager, "held"), what="its end is told")
        assert place_of(cluster, manager, "held") is not before
        assert "exit code is unknown" in manager.shoal("service", "why", "held")
    wait_until(lambda: "non-zero exit (137)" in ends(manager, "held"), what="the exit code is taken up")
    manager.docker("service", "rm", "held")


def test_a_port_that_another_program_has_there_sends_the_task_to_another_node_at_once(
    cluster: Cluster, manager: Daemon
) -> None:
    workers = [daemon for name, daemon in cluster.daemons.items() if name.startswith("w")]
    create(manager, "probe")
    other = next(
        daemon for daemon in workers if daemon is not place_of(cluster, manager, "probe")
    )  # the next task goes there
    other.engine("run", "--detach", "--name", "squatter", "--publish", "8497:80", IMAGE, "sleep", "100000")
    try:
        create(manager, "moved", "--publish", "mode=host,target=80,published=8497")
        manager.wait_running("moved", 1)
        assert place_of(cluster, manager, "moved") is not other
        assert ends(manager, "moved").count("Failed") <= 1
    finally:
        other.engine("rm", "--force", "squatter")
        manager.docker("service", "rm", "probe", "moved")


def test_prune_on_a_manager_takes_unused_overlays_and_names_them(cluster: Cluster, manager: Daemon) -> None:
    for name in ("pruned", "busy"):
        manager.docker("network", "create", "--driver", "overlay", "--label", "branch=old", name)
    create(manager, "busy", "--network", "busy")
    its_node = place_of(cluster, manager, "busy")
    assert is_containerd() or "shoal-" in its_node.engine("network", "ls")
    assert "shoal-" not in its_node.docker("network", "ls"), "the bridge under it is no network of a client's"
    assert manager.docker("network", "prune", "--force", "--filter", "label=branch=old").split() == [
        "Deleted",
        "Networks:",
        "pruned",
    ]
    manager.docker("service", "rm", "busy")
    wait_until(lambda: manager.docker("network", "rm", "busy"), what="its last task has let go of it")

"""Machines, processes and engines die or fall silent."""

import shutil
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from integration.faults.rig import create, managers_but, reachable, running, states
from testkit.api_client import send_request
from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import Cluster, Daemon, start_all
from testkit.recording_clients import Clients
from testkit.waits import scale_for_load, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]


@pytest.mark.soak
def test_a_killed_leader_costs_seconds_and_no_acknowledged_write(cluster: Cluster) -> None:
    before = running(cluster)
    leader = cluster.leader()
    others = managers_but(cluster, leader)
    with an_end_unseen(others[0], leader), Clients(others, seed=4, count=2) as writer:
        wait_until(lambda: len(writer.acknowledged) >= 20, what="twenty writes")
        count, killed = len(writer.acknowledged), time.monotonic()
        leader.kill()
        wait_until(lambda: len(writer.acknowledged) > count + 1, what="a write after the leader's death")
        took = time.monotonic() - killed
    wait_until(
        lambda: leader.get("/nodes") and len(reachable(others[0])) == 3,
        what="the killed one is a manager again",
    )
    print(f"killed leader: first write after {took:.2f} s of {len(writer.acknowledged)}")
    assert took <= scale_for_load(5)
    for daemon in (*others, leader):
        assert writer.missing(daemon) == set()
    assert running(cluster) == before
    assert {task["ID"] for task in others[0].wait_running("agent", 5)} == {one.task for one in before}


def test_a_killed_worker_goes_on_with_the_same_containers(cluster: Cluster) -> None:
    manager, worker = cluster.daemons["m1"], cluster.daemons["w1"]
    before = running(cluster)
    with an_end_unseen(manager, worker):
        worker.kill()
    assert running(cluster) == before
    assert {task["ID"] for task in manager.wait_running("agent", 5)} == {one.task for one in before}


@contextmanager
def an_end_unseen(manager: Daemon, killed: Daemon) -> Iterator[None]:
    """A container of a daemon that is killed in the block ends before it is started again: the exit is told
    with its code.
    """
    create(manager, "ends", "--constraint", f"node.hostname=={killed.name}", "--restart-condition", "none")
    (ends,) = manager.wait_running("ends", 1)
    yield
    killed.kill_container(ends["Status"]["ContainerStatus"]["ContainerID"])
    killed.start()

    def told() -> bool:
        status = manager.get(f"/tasks/{ends['ID']}")["Status"]
        return status["State"] == "failed" and status["ContainerStatus"]["ExitCode"] == 137

    wait_until(told, what="the exit in its absence is told with its code")


def test_a_manager_whose_log_was_taken_away_elects_nobody_until_it_has_begun_anew(cluster: Cluster) -> None:
    """It and one that was behind would be a majority that lacks what was acknowledged."""
    leader = cluster.leader()
    lost, behind = managers_but(cluster, leader)
    before = running(cluster)
    behind.kill()
    leader.docker("config", "create", "acknowledged", "-", stdin=b"x")
    for daemon in (leader, lost):
        daemon.kill()
    shutil.rmtree(lost.folder / "data" / "swarm" / "raft")
    start_all(behind, lost)
    wait_until(
        lambda: mentions(_trouble(lost), "Raft log", "--force-new-cluster"), what="it says what is wrong"
    )
    with fails_with("Raft log", "--force-new-cluster"):
        lost.docker("node", "ls")
    time.sleep(4)  # several election timeouts
    assert "shoal_raft_is_leader 1.0" not in send_request(behind, "GET", "/metrics").body
    leader.start()
    wait_until(lambda: len(reachable(behind)) == 3 and lost.get("/nodes"), what="it has begun anew")
    for daemon in (leader, lost, behind):
        assert (
            daemon.docker("config", "inspect", "--format", "{{.Spec.Name}}", "acknowledged") == "acknowledged"
        )
    wait_until(lambda: set(states(leader).values()) == {"ready"}, what="all is as it was")
    assert {task["ID"] for task in leader.wait_running("agent", 5)} == {one.task for one in before}
    assert running(cluster) == before
    leader.docker("config", "rm", "acknowledged")


def test_a_manager_whose_machine_was_set_back_to_a_snapshot_joins_again(cluster: Cluster) -> None:
    """The leader takes it for up to date, and would never send what it lacks."""
    leader = cluster.leader()
    back = managers_but(cluster, leader)[0]
    before = running(cluster)
    log, snapshot = back.folder / "data" / "swarm" / "raft", back.folder / "snapshot"
    back.stop()
    shutil.copytree(log, snapshot)
    back.start()
    wait_until(lambda: back.get("/nodes"), what="it is a manager again")
    leader.docker("config", "create", "newer", "-", stdin=b"x")
    assert back.docker("config", "inspect", "--format", "{{.Spec.Name}}", "newer") == "newer"
    back.stop()
    shutil.rmtree(log)
    snapshot.rename(log)
    back.start()
    # A request waits while the manager notices, ends, and joins again.
    assert back.docker("config", "inspect", "--format", "{{.Spec.Name}}", "newer") == "newer"
    wait_until(lambda: mentions(back.log.read_text(), "Raft log", "VM snapshot"), what="it noticed")
    assert running(cluster) == before
    shutil.rmtree(back.folder / "data" / "aside")
    leader.docker("config", "rm", "newer")


def _trouble(daemon: Daemon) -> str:
    return daemon.docker("info", "--format", "{{.Swarm.Error}}")


def test_a_killed_engine_comes_back_and_its_tasks_go_on(cluster: Cluster) -> None:
    manager, hurt = cluster.daemons["m1"], cluster.daemons["w1"]
    before = running(cluster)
    (victim,) = (one for one in before if one.daemon == "w1")
    with hurt.docker_in_background("events", "--filter", "event=die", "--format", "{{.ID}}") as heard:
        begun, engine = time.monotonic(), hurt.kill_engine()
        wait_until(lambda: hurt.engine("version") and hurt.engine_pid not in (0, engine), what="it is back")
        print(f"killed engine: back after {time.monotonic() - begun:.1f} s")
        assert running(cluster) == before
        assert {task["ID"] for task in manager.wait_running("agent", 5)} == {one.task for one in before}
        hurt.engine("kill", victim.container)
        wait_until(
            lambda: victim.task not in {task["ID"] for task in manager.tasks("agent")},
            what="its events reach the worker",
        )
        wait_until(lambda: victim.container in heard(), what="and who listened all the while")
    manager.wait_running("agent", 5)

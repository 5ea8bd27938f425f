"""Nodes that stay silent are marked as down, unless they have announced a restart."""

import errno
import socket
import time
from contextlib import ExitStack

import pytest

from integration.faults.rig import (
    create,
    local_state,
    managers_but,
    nodes,
    running,
    state_of,
    states,
)
from testkit.api_client import send_request
from testkit.cluster_rig import Cluster, Daemon
from testkit.recording_clients import Clients
from testkit.waits import WAIT_TIMEOUT, scale_for_load, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
ECHO = ("nc", "-ll", "-p", "8000", "-e", "sh", "-c", "echo $NODE; exec cat")


@pytest.fixture(autouse=True)
def short_timeout(down_after) -> None:
    down_after("5s")


def connect_to_task_on(daemon: Daemon, entry: Daemon, port: int) -> socket.socket:
    """Connect to a published port of an `ECHO` service until the task on this node answers."""

    def attempt() -> socket.socket | None:
        with ExitStack() as stack, entry.host.inside():
            client = stack.enter_context(socket.create_connection((entry.address, port), WAIT_TIMEOUT))
            if client.recv(100).strip() != daemon.name.encode():
                return None
            stack.pop_all()
            return client

    return wait_until(attempt, what=f"the task on {daemon.name} answers on port {port}")


def is_refused(entry: Daemon, port: int) -> bool:
    with entry.host.inside(), socket.socket() as client:
        client.settimeout(1)
        return client.connect_ex((entry.address, port)) == errno.ECONNREFUSED


def test_a_lost_worker_is_replaced_and_welcomed_back(
    cluster: Cluster, request: pytest.FixtureRequest
) -> None:
    """Clients get a reset if another task can serve them. A service's only task keeps its connections."""
    manager, lost = cluster.daemons["m1"], cluster.daemons["w2"]
    for name, replicas, port, constraint in (
        ("web", "2", 8080, "node.role==worker"),
        ("pair", "2", 8082, "node.role==worker"),
        ("pinned", "1", 8081, "node.hostname==w2"),
    ):
        flags = ("--replicas", replicas, "--constraint", constraint, "-p", f"{port}:8000")
        flags += ("--replicas-max-per-node", "1") if name == "pair" else ()
        create(manager, name, *flags, "-e", "NODE={{.Node.Hostname}}", command=ECHO)
    manager.wait_running("web", 2)
    manager.wait_running("pinned", 1)
    manager.wait_running("pair", 2)
    replaced, kept, paired = clients = [
        connect_to_task_on(lost, manager, port) for port in (8080, 8081, 8082)
    ]
    for client in clients:
        request.addfinalizer(client.close)
    before = {one for one in running(cluster) if one.daemon != "w2"}
    begun = time.monotonic()
    lost.kill()
    cluster.lab.unplug("w2")
    wait_until(lambda: state_of(manager, "w2") == "down", what="the node is down")
    down = time.monotonic() - begun
    here = nodes(manager)["w1"]["ID"]
    wait_until(
        lambda: [task["NodeID"] for task in manager.tasks("web")] == [here] * 2,
        what="its tasks run elsewhere",
    )
    print(f"lost worker: down after {down:.1f} s, replaced after {time.monotonic() - begun:.1f} s")
    assert before <= running(cluster), "nothing else was touched"
    for client in (replaced, paired):
        with pytest.raises(ConnectionAbortedError):
            client.recv(100)
    wait_until(lambda: is_refused(manager, 8081), what="new clients of the unreachable task are refused")
    cluster.lab.plug("w2")
    connect_to_task_on(lost, manager, 8081).close()  # the node is still down, but only its daemon is away
    lost.start()
    wait_until(lambda: state_of(manager, "w2") == "ready", what="the node is ready again")
    kept.sendall(b"ping")
    assert kept.recv(100) == b"ping"
    counts = {"agent": 5, "web": 2, "pair": 2, "pinned": 1}
    alive = {task["ID"] for name, count in counts.items() for task in manager.wait_running(name, count)}
    wait_until(
        lambda: {one.task for one in running(cluster)} == alive,
        what="the containers of its old tasks are gone",
    )
    assert before <= running(cluster)
    assert len(running(cluster)) == 10, "no task runs twice"


@pytest.mark.soak
def test_a_daemon_that_stood_still_is_lost_and_back_again(cluster: Cluster) -> None:
    manager, still = cluster.daemons["m1"], cluster.daemons["w2"]
    before = running(cluster)
    still.pause()
    wait_until(lambda: state_of(manager, "w2") == "down", what="the node is down")
    still.resume()
    wait_until(lambda: state_of(manager, "w2") == "ready", what="the node is ready again")
    manager.wait_running("agent", 5)
    wait_until(lambda: len(running(cluster)) == 5, what="one task a node")
    assert {one for one in before if one.daemon != "w2"} <= running(cluster)


def test_a_leader_that_vanishes_without_a_word_takes_nobody_along(cluster: Cluster) -> None:
    """No power, no network: no connection is closed, so everyone has to notice the silence."""
    leader = cluster.leader()
    others = managers_but(cluster, leader)
    create(others[0], "web", "--replicas", "3", "--constraint", "node.role==manager")
    others[0].wait_running("web", 3)
    gone = nodes(others[0])[leader.name]["ID"]
    kept = {one for one in running(cluster) if one.daemon != leader.name}
    with Clients(others, seed=3, count=2) as writer:
        wait_until(lambda: len(writer.acknowledged) >= 10, what="ten writes")
        count, begun = len(writer.acknowledged), time.monotonic()
        cluster.lab.unplug(leader.name)
        wait_until(
            lambda: len(writer.acknowledged) > count + 1, what="a write after the leader's disappearance"
        )
        took = time.monotonic() - begun
    wait_until(lambda: state_of(others[0], leader.name) == "down", what="its node is down")
    assert [*states(others[0]).values()].count("down") == 1, "nobody else is taken for lost"
    print(
        f"vanished leader: first write after {took:.2f} s, node down after {time.monotonic() - begun:.1f} s"
    )
    wait_until(
        lambda: [task["NodeID"] != gone for task in others[0].tasks("web")] == [True] * 3,
        what="its task runs elsewhere",
    )
    refused = send_request(leader, "POST", "/configs/create", {"Name": "alone", "Data": "eA=="})
    assert (refused.status, refused.code) == (503, "no_leader"), refused
    assert "does not have a leader" in leader.docker("info", "--format", "{{.Swarm.Error}}")
    cluster.lab.plug(leader.name)
    wait_until(lambda: set(states(others[0]).values()) == {"ready"}, what="it is back")
    assert took <= scale_for_load(5)
    wait_until(lambda: leader.get("/nodes"), what="it answers as a manager")
    assert writer.missing(leader) == set()
    assert "alone" not in {row["Spec"]["Name"] for row in leader.get("/configs")}
    alive = {task["ID"] for task in (*others[0].wait_running("web", 3), *others[0].wait_running("agent", 5))}
    wait_until(lambda: {one.task for one in running(cluster)} == alive, what="no task runs twice")
    assert kept <= running(cluster)


@pytest.mark.soak
def test_a_leader_that_stands_still_takes_nobody_along(cluster: Cluster) -> None:
    """Its kernel keeps all connections and takes what the nodes send."""
    leader = cluster.leader()
    others = managers_but(cluster, leader)
    kept = {one for one in running(cluster) if one.daemon != leader.name}
    leader.pause()
    wait_until(lambda: state_of(others[0], leader.name) == "down", what="its node is down")
    assert [*states(others[0]).values()].count("down") == 1, "nobody else is taken for lost"
    leader.resume()
    wait_until(lambda: set(states(others[0]).values()) == {"ready"}, what="it is back")
    assert kept <= running(cluster)


@pytest.mark.soak
def test_an_announced_absence_outlives_the_leader_that_heard_of_it(cluster: Cluster) -> None:
    """A worker and a manager are away for longer than three heartbeats while leadership changes hands, with a
    word and without.
    """
    away = cluster.daemons["w1"]
    before = running(cluster)
    away.stop()
    first = cluster.leader()
    first.stop()  # hands over
    survivors = managers_but(cluster, first)
    _is_expected_back(survivors[0], away, first, seconds=6)
    first.start()
    wait_until(lambda: first.get("/nodes"), what="three managers again")
    second = cluster.leader()
    asked = managers_but(cluster, second)[0]
    second.kill()
    second.start()
    _is_expected_back(asked, away, seconds=6)
    away.start()
    wait_until(lambda: local_state(away) == "active", what="it is back")
    kept = {
        one for one in before if one.daemon != second.name
    }  # that one said no word, and may have needed too long to start
    wait_until(
        lambda: {one.task for one in kept} <= {task["ID"] for task in asked.tasks("agent")},
        what="the same tasks run",
    )
    assert kept <= running(cluster)


def _is_expected_back(asked: Daemon, *daemons: Daemon, seconds: float) -> None:
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        assert "down" not in [state_of(asked, daemon.name) for daemon in daemons]
        time.sleep(0.25)

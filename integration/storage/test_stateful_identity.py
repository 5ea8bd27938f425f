"""Stateful replicas know their identity, and never run twice, even across a partition."""

import pytest

from testkit.cluster_rig import Cluster
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]
FLAGS = ("--detach", "--no-resolve-image", "--stop-grace-period", "0s", "--stateful")


def replicas(manager, service, count):
    return sorted(manager.wait_running(service, count), key=lambda task: task["Slot"])


def identity(manager, task):
    container = task["Status"]["ContainerStatus"]["ContainerID"]
    script = "echo $(hostname) $SHOAL_REPLICA $SHOAL_REPLICAS $SHOAL_PEERS"
    return manager.shoal("exec", container, "sh", "-c", script).split()


@pytest.mark.usefixtures("tidy")
def test_replicas_know_their_names_and_scaling_restarts_none(manager):
    manager.shoal("service", "create", "--name", "peer", *FLAGS, "shoal-lab", "sleep", "inf")
    (first,) = replicas(manager, "peer", 1)
    manager.shoal("service", "scale", "--detach", "peer=2")
    _, second = replicas(manager, "peer", 2)
    assert identity(manager, first) == ["peer-1", "1", "1", "peer-1"]
    assert identity(manager, second) == ["peer-2", "2", "2", "peer-1,peer-2"]


@pytest.mark.soak
def test_a_partitioned_replica_is_replaced_only_after_its_node_reports_it_stopped(archive, tmp_path_factory):
    with Cluster("ident", tmp_path_factory.mktemp("id"), network="10.97.52") as cluster:
        manager = cluster.bring_up(managers=1, workers=1, archive=archive)
        worker = cluster.daemons["w1"]
        for name, action in (("kept", "keep"), ("fenced", "stop")):
            options = ("--replicas", "2", "--on-disconnect", action, "--drain-timeout", "0s")
            manager.shoal("service", "create", "--name", name, *FLAGS, *options, "shoal-lab", "sleep", "inf")
        node = worker.get("/info")["Swarm"]["NodeID"]
        kept, fenced = (
            next(task for task in replicas(manager, name, 2) if task["NodeID"] == node)
            for name in ("kept", "fenced")
        )

        def is_running(task):
            return task["Status"]["ContainerStatus"]["ContainerID"][:12] in worker.running()

        assert is_running(fenced)
        cluster.lab.unplug("w1")
        wait_until(lambda: len(manager.problems("replica_node_down")) == 2, what="both replicas wait")
        wait_until(lambda: not is_running(fenced), what="the node stops the fenced replica", seconds=90)
        assert len(manager.problems("replica_node_down")) == 2
        assert f"service rebuild kept {kept['Slot']}" in manager.shoal("service", "why", "kept")

        cluster.lab.plug("w1")
        wait_until(lambda: not manager.problems("replica_node_down"), what="the node is back")
        assert is_running(kept)
        assert kept["ID"] in {task["ID"] for task in replicas(manager, "kept", 2)}
        wait_until(
            lambda: fenced["ID"] not in {task["ID"] for task in replicas(manager, "fenced", 2)},
            what="the fenced replica is replaced",
        )

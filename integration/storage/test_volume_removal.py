"""Pruning never deletes a sticky volume, and a stale copy can be removed right after a move."""

import pytest

from testkit import api_client
from testkit.commands import CommandFailed
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak, pytest.mark.usefixtures("tidy")]


def create(manager, name, node, mount):
    manager.shoal(
        *("service", "create", "--detach", "--no-resolve-image", "--stop-grace-period=0s", "--name", name),
        *("--constraint", node, "--mount", f"source={name},target=/data{mount}"),
        *("shoal-lab", "sh", "-c", "echo kept > /data/file; exec sleep 1000"),
    )
    return manager.wait_running(name, 1)[0]


@pytest.mark.parametrize("name", ["m2", "w1"])
def test_prune_keeps_a_volume_that_became_sticky_after_its_creation(cluster, manager, name):
    node, volume = cluster.daemons[name], f"late-{name}"
    create(manager, volume, f"node.hostname=={name}", "")
    manager.shoal("swarm", "update", "--sticky-volumes")
    try:
        manager.shoal("service", "scale", "--detach", f"{volume}=0")
        wait_until(lambda: volume in node.shoal("volume", "ls", "-qf", "dangling=true"), what="it is unused")
        node.shoal("volume", "create", "scratch")
        assert "scratch" in node.shoal("volume", "prune", "-af")
        assert api_client.send_request(node, "POST", "/v1.41/volumes/prune").status == 200
        assert volume in node.shoal("volume", "ls", "-q")
        manager.remove_services()
        node.shoal("volume", "prune", "-af")
        assert volume in node.shoal("volume", "ls", "-q")
    finally:
        manager.shoal("swarm", "update", "--sticky-volumes=false")
        manager.remove_services()
        manager.remove_volumes(volume, node=name)


def test_stale_copy_is_removed_although_an_ended_task_held_it(cluster, manager):
    task = create(manager, "moved", "node.role==worker", ",volume-label=io.shoal.sticky=true")
    source = manager.get(f"/nodes/{task['NodeID']}")["Description"]["Hostname"]
    target = "w2" if source == "w1" else "w1"
    try:
        manager.shoal("volume", "move", "moved", target)
        manager.shoal("volume", "rm", "--node", source, "moved")
        assert "moved" not in cluster.daemons[source].shoal("volume", "ls", "-q")
        manager.wait_running("moved", 1)
        with pytest.raises(CommandFailed, match="in use"):
            manager.shoal("volume", "rm", "--force", "--node", target, "moved")
    finally:
        manager.remove_services()
        manager.remove_volumes("moved", node=target)

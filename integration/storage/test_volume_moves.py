"""A volume goes to another node with its task, and every line that the task wrote is there."""

from collections.abc import Iterator

import pytest

from testkit.assertions import fails_with, mentions
from testkit.cluster_rig import Cluster, Daemon
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.usefixtures("tidy")]
IMAGE = "shoal-lab"
COUNTS = (
    "[ -e /more/state ] || printf pending=AAAA >/more/state; "
    r"""trap 'printf "pending=\0\0\0\0" >/more/state; exit' TERM; """
    "n=$(tail -n 1 /data/log 2>/dev/null || echo 0); while true; do n=$((n + 1)); echo $n >> /data/log; "
    "usleep 20000; done"
)
"""It continues from the last number that it finds, and overwrites the end of a file with zeros as it stops."""
STICKY = "type=volume,source={},target={},volume-label=io.shoal.sticky=true"


@pytest.fixture
def counter(manager: Daemon, cluster: Cluster) -> Iterator[Daemon]:
    """The node of a task that counts in a volume."""
    flags = (
        "--detach",
        "--no-resolve-image",
        "--stop-grace-period",
        "10s",
        "--constraint",
        "node.role==worker",
    )
    mounts = ("--mount", STICKY.format("count", "/data"), "--mount", STICKY.format("more", "/more"))
    manager.docker("service", "create", "--name", "counter", *flags, *mounts, IMAGE, "sh", "-c", COUNTS)
    yield home(manager, cluster)
    manager.remove_services()
    for name in ("w1", "w2"):
        manager.shoal("node", "update", "--availability", "active", name)
        manager.remove_volumes("count", "more", node=name)


def home(manager: Daemon, cluster: Cluster) -> Daemon:
    (task,) = manager.wait_running("counter", 1)
    return cluster.daemons[manager.get(f"/nodes/{task['NodeID']}")["Description"]["Hostname"]]


def counted(manager: Daemon) -> list[int]:
    """What the task's log has, read in its container."""
    (task,) = manager.wait_running("counter", 1)
    return [
        int(line)
        for line in manager.docker(
            "exec", task["Status"]["ContainerStatus"]["ContainerID"], "cat", "/data/log"
        ).split()
    ]


def test_a_volume_moves_with_its_task_and_back_and_leaves_a_drained_node(
    manager: Daemon, cluster: Cluster, counter: Daemon
) -> None:
    other = cluster.daemons["w2" if counter.name == "w1" else "w1"]
    before = wait_until(lambda: counted(manager), what="the task has counted")
    said = manager.shoal("volume", "move", "count", other.name)
    assert said.splitlines()[-1] == "count"
    assert home(manager, cluster) is other
    after = wait_until(
        lambda: now if len(now := counted(manager)) > len(before) else None, what="it goes on from there"
    )
    assert after == list(range(1, len(after) + 1)), "no line is missing or twice"
    (task,) = manager.wait_running("counter", 1)
    container = task["Status"]["ContainerStatus"]["ContainerID"]
    assert manager.docker("exec", container, "cat", "/more/state") == "pending=\0\0\0\0"
    with fails_with("count", other.name, "already"):
        manager.shoal("volume", "move", "count", other.name)

    manager.shoal("node", "update", "--availability", "drain", "--move-volumes", other.name)
    assert home(manager, cluster) is counter, "the drain moved it back"
    last = counted(manager)
    assert last == list(range(1, len(last) + 1))
    assert len(last) >= len(after)


def test_drain_carries_only_what_is_within_the_limit_and_names_what_it_leaves(manager, cluster, counter):
    drain = ("node", "update", "--availability", "drain")
    wait_until(lambda: counted(manager), what="the task has counted")
    assert mentions(manager.shoal(*drain, "--dry-run", counter.name), "volume count of counter.1 moves to")
    assert "moves to" not in manager.shoal(*drain, "--dry-run", "--move-volumes=false", counter.name)
    manager.shoal("swarm", "update", "--carry-limit", "1KB")
    try:
        assert mentions(manager.shoal(*drain, "--dry-run", counter.name), "stays", "--carry-limit")
        manager.docker(*drain, counter.name)
        problem, _ = wait_until(lambda: manager.problems("volume_drain_blocked"), what="the drain gives up")
        assert mentions(problem["Reason"], "--carry-limit")
        wait_until(lambda: not manager.tasks("counter"), what="the task is drained")
        manager.shoal(*drain, "--move-volumes", counter.name)
    finally:
        manager.shoal("swarm", "update", "--carry-limit", "5GB")
    other = home(manager, cluster)
    assert other is not counter
    manager.docker("node", "update", "--availability", "active", counter.name)
    manager.shoal(*drain, "--detach=false", other.name)
    assert home(manager, cluster) is counter
    numbers = counted(manager)
    assert numbers == list(range(1, len(numbers) + 1))


def test_directory_that_two_nodes_share_is_not_removed_as_a_stale_copy(manager, tmp_path):
    share = tmp_path / "share"
    share.mkdir()
    (share / "table").write_text("rows")
    manager.shoal("volume", "set-primary", str(share), "w1")
    try:
        manager.shoal("volume", "set-primary", str(share), "w2")
        assert "volume rm" not in str(manager.get("/shoal/status"))
        for force in ((), ("--force",)):
            with fails_with("w1", "w2", "shares its storage"):
                manager.shoal("volume", "rm", *force, "--node", "w1", str(share))
        wait_until(lambda: str(share) not in str(manager.get("/shoal/status")), what="there is no stale copy")
        assert [file.read_text() for file in share.iterdir()] == ["rows"]
    finally:
        manager.shoal("volume", "forget", str(share))

"""A disk becomes full while a volume moves: the task continues with all that it wrote, and a copy that has no
room is removed.
"""

import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import CommandFailed
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine, pytest.mark.soak, pytest.mark.usefixtures("tidy")]
DISKS = {"w1": 100, "w2": 400}
"""MB that these nodes have for volumes."""
WORK = """
trap 'cp /data/work /data/last; exit' TERM
[ -f /data/work ] || head -c {size}m /dev/urandom > /data/work
while true; do echo x >> /data/log; usleep 20000; done
"""
"""It writes as much again at its stop signal."""
FULL = "No space left on device"


@pytest.fixture(scope="module")
def cluster(archive: Path) -> Iterator[Cluster]:
    folder = Path(tempfile.mkdtemp(prefix="shoal-full-"))
    with Cluster("full", folder, network="10.96.0") as running:
        running.bring_up(managers=1, workers=2, archive=archive)
        for (
            name,
            size,
        ) in DISKS.items():  # once their engines run, as these would hide what is mounted in their folder
            disk = disk_of(running.daemons[name])
            subprocess.run(("mount", "-t", "tmpfs", "-o", f"size={size}m", "none", str(disk)), check=True)
        yield running
    shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture
def tidy(manager: Daemon) -> Iterator[None]:
    yield
    manager.remove_services()
    for name in DISKS:
        manager.remove_volumes("data", node=name)


def disk_of(daemon: Daemon) -> Path:
    return daemon.folder / "data" / "engine" / "data" / "volumes"


def files_of(daemon: Daemon) -> Path:
    return disk_of(daemon) / "data" / "_data"


def leave(daemon: Daemon, megabytes: int) -> Path:
    """Fill the node's disk up to this."""
    ballast = disk_of(daemon) / "ballast"
    ballast.write_bytes(bytes(max(0, shutil.disk_usage(disk_of(daemon)).free - (megabytes << 20))))
    return ballast


def start(manager: Daemon, daemon: Daemon, size: int, flags: Sequence[str] = ()) -> None:
    """Start a task that writes this many MB on a node, and lines for as long as it runs."""
    mount = "type=volume,source=data,target=/data,volume-label=io.shoal.sticky=true"
    how = (
        "--detach",
        "--no-resolve-image",
        "--restart-delay",
        "100ms",
        "--mount",
        mount,
        "--constraint",
        "node.role==worker",
        *flags,
    )
    others = [name for name in DISKS if name != daemon.name]
    manager.shoal("node", "update", "--availability", "drain", *others)
    manager.shoal(
        "service", "create", "--name", "writer", *how, "shoal-lab", "sh", "-c", WORK.format(size=size)
    )
    wait_until((files_of(daemon) / "log").exists, what="it writes lines")
    manager.shoal("node", "update", "--availability", "active", *others)


def containers(daemon: Daemon) -> Sequence[str]:
    return daemon.engine("ps", "-q", "--filter", "name=writer.").split()


def test_the_targets_disk_becomes_full_while_the_task_runs(cluster: Cluster, manager: Daemon) -> None:
    home, target = cluster.daemons["w2"], cluster.daemons["w1"]
    more = "sh -c 'touch /data/waits; until [ -f /data/go ]; do usleep 50000; done; cp /data/work /data/more'"
    start(manager, home, 30, ("--volume-move-cmd", more))
    before = containers(home)
    manager.shoal("volume", "move", "--detach", "data", target.name)
    wait_until((files_of(home) / "waits").exists, what="the first passes are over")
    ballast = leave(target, 10)
    (files_of(home) / "go").touch()
    ended = wait_until(
        lambda: now if (now := manager.get("/shoal/volumes/data/move"))["Ended"] else None,
        what="the move is over",
    )
    assert FULL in ended["Error"]
    assert containers(home) == before, "the task never stopped"
    ballast.unlink()
    wait_until(lambda: not files_of(target).exists(), what="the copy is removed")


def test_the_targets_disk_becomes_full_by_what_the_task_writes_at_its_end(
    cluster: Cluster, manager: Daemon
) -> None:
    home, target = cluster.daemons["w2"], cluster.daemons["w1"]
    start(manager, home, 30)
    lines = (files_of(home) / "log").stat().st_size
    ballast = leave(target, 45)
    with pytest.raises(CommandFailed, match=FULL):
        manager.shoal("volume", "move", "data", target.name)
    manager.wait_running("writer", 1)
    assert containers(home)
    assert not containers(target)
    assert (files_of(home) / "last").stat().st_size == 30 << 20
    wait_until(lambda: (files_of(home) / "log").stat().st_size > lines, what="it goes on from there")
    ballast.unlink()
    wait_until(lambda: not files_of(target).exists(), what="the copy is removed")


def test_a_volume_leaves_a_node_whose_disk_is_full(cluster: Cluster, manager: Daemon) -> None:
    home, target = cluster.daemons["w1"], cluster.daemons["w2"]
    start(manager, home, 40)
    leave(home, 0)
    lines = (files_of(home) / "log").stat().st_size
    manager.shoal("volume", "move", "data", target.name)
    manager.wait_running("writer", 1)
    assert containers(target)
    assert (files_of(target) / "work").stat().st_size == 40 << 20
    wait_until(lambda: (files_of(target) / "log").stat().st_size > lines, what="it writes again")

"""Every file of a real manager's and worker's state directory is damaged in each way, or deleted.

The daemon recovers, or names the file and a remedy in one line. Containers keep running either way.
"""

import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.cluster_rig import Cluster, Daemon
from testkit.file_corruption import DAMAGES, damage
from testkit.netlab import engine_skip_reason
from testkit.waits import wait_until

IMAGE = "localhost/busybox"
pytestmark = pytest.mark.soak


@pytest.fixture(scope="module")
def cluster(archive: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A manager and a worker in a WireGuard mesh, which has the most files."""
    if reason := engine_skip_reason():
        pytest.skip(reason)
    with Cluster("damage", tmp_path_factory.mktemp("damage")) as running:
        manager, worker = running.add("m1").start(), running.add("w1").start()
        manager.shoal("swarm", "init", "--wireguard", "--advertise-addr", manager.address)
        manager.shoal("swarm", "update", "--keep-logs", "1d")
        running.join(worker, manager, "worker")
        for daemon in (manager, worker):
            daemon.import_image(IMAGE, archive, "ENV PATH=/bin")
        manager.shoal(
            "service",
            "create",
            "-d",
            "--no-resolve-image",
            "--name",
            "web",
            "--mode",
            "global",
            IMAGE,
            "sleep",
            "1d",
        )
        manager.wait_running("web", 2)
        yield running


def state_files(data: Path) -> list[Path]:
    """Return the daemon's own files, without those of the engine."""
    own = (path for path in data.iterdir() if path.name not in ("engine", "containerd"))
    return sorted(file for path in own for file in (path, *path.rglob("*")) if file.is_file())


def start_and_wait(daemon: Daemon) -> str:
    """Start the daemon. Return its error, or an empty string once the node works."""
    logged = daemon.log.stat().st_size
    daemon.start(wait=False)

    def outcome() -> list[str] | None:
        if not daemon.is_up:
            return [daemon.tail(1)]
        swarm = daemon.get("/info")["Swarm"]
        output = daemon.log.read_bytes()[logged:].decode(errors="replace")
        if failures := [line for line in output.splitlines() if "manager failed, retrying" in line]:
            return failures
        return (
            [""]
            if swarm["LocalNodeState"] == "active" and "established session with manager" in output
            else None
        )

    error = wait_until(outcome, what=f"{daemon.name} works or reports an error")[0]
    assert b"Traceback" not in daemon.log.read_bytes()[logged:]
    return error


@pytest.mark.parametrize("how", DAMAGES)
@pytest.mark.parametrize("name", ["m1", "w1"])
def test_the_daemon_recovers_or_names_the_file(cluster: Cluster, name: str, how: str) -> None:
    daemon = cluster.daemons[name]
    data, containers = daemon.folder / "data", daemon.running()
    daemon.stop()
    files = state_files(data)
    assert data / "swarm" / "node.crt" in files
    for path in files:
        saved = {file: file.read_bytes() for file in state_files(data)}
        if path not in saved:
            continue
        damage(path, how)
        error = start_and_wait(daemon)
        daemon.stop()
        if not error:
            continue
        is_in_log = data / "swarm" / "raft" in path.parents
        assert str(data / "swarm" / "raft" if is_in_log else path) in error
        assert "recover" in error or "restore a snapshot" in error or "`rm " in error
        report = daemon.offline("recover")
        assert str(path) in report or "Raft log is unreadable" in report or "no Raft log" in report, report
        for file, content in saved.items():
            file.write_bytes(content)
    assert start_and_wait(daemon) == ""
    assert daemon.running() == containers
    cluster.daemons["m1"].wait_running("web", 2)


def test_a_worker_returns_with_its_containers_by_the_steps_of_recover(cluster: Cluster) -> None:
    manager, worker = cluster.daemons["m1"], cluster.daemons["w1"]
    node_id, containers = worker.get("/info")["Swarm"]["NodeID"], worker.running()
    worker.stop()
    damage(worker.folder / "data" / "swarm" / "node.crt", "empty")
    commands = [
        shlex.split(line) for line in worker.offline("recover").splitlines() if line.startswith("    ")
    ]
    (move,) = (command for command in commands if command[0] == "mv")
    shutil.move(*move[1:])
    worker.start()
    (join,) = (command for command in commands if command[:3] == ["shoal", "swarm", "join"])
    values = {"TOKEN": manager.get("/swarm")["JoinTokens"]["Manager"], "MANAGER": manager.address}
    worker.shoal(*(values.get(word, word) for word in join[1:]))
    assert (worker.get("/info")["Swarm"]["NodeID"], worker.running()) == (node_id, containers)

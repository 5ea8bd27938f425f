"""Benchmark task downtime during volume migration, backup and replication.

- `pages`: migrates 1 GB in 20,000 files while a writer modifies 60 random pages per second, appends to a log
  and creates files.
- `postgres`: migrates a 1.2 GB database (Debian's PostgreSQL) at 60 transactions per second, with a
  checkpoint as `--volume-move-cmd`. No acknowledged transaction may be lost.
- `backup`: freeze time of the `pages` workload during a backup, versus stopping it for a full restic run.
- `copy`: freeze time of the `postgres` workload during replication, versus rsync with the container frozen
  for the final pass.
- `leader`: CPU time of the leader daemon during a `pages` migration, with and without a second manager.

The baseline for `pages` and `postgres` is stop, copy, start. It copies between the engines' directories on
the same disk, so it has no network overhead.

    make bench-volumes
    .venv/bin/python -m bench.storage.volumes pages         a single part
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path

from bench.report import Measurement, publish_partial_results
from testkit import postgres
from testkit.cluster_rig import Cluster, Daemon
from testkit.waits import wait_until
from worker.engines.cgroups import find_freezer_file
from worker.volumes.fs_snapshot import freeze_cgroups

FILES, PAGES_PER_SECOND = 20_000, 60
"""Number of 50 kB files, and page writes per second."""
WRITER_SCRIPT = f"""
cd /data
n=0
while true; do
  n=$((n + 1))
  cut -d' ' -f1 /proc/uptime >> beats
  dd if=/dev/urandom of=file$((n * 7919 % {FILES})) bs=8k count=1 seek=$((n % 6)) conv=notrunc 2>/dev/null
  [ $((n % {PAGES_PER_SECOND})) = 0 ] && echo new > new$n
  usleep {800_000 // PAGES_PER_SECOND}
done
"""
IMAGE = "shoal-lab"
WORKER_CONSTRAINTS = ("--constraint", "node.hostname!=m1", "--constraint", "node.hostname!=m2")
SCALE = 60
"""pgbench scale factor: 1.2 GB including the WAL."""
SMALL_SCALE = 15
"""pgbench scale factor for 0.4 GB."""
SETTLE_TIME = 5.0
"""Seconds between rounds, to let the workload modify the volume."""


def main() -> int:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("part", nargs="?", choices=(*PARTS, "all"), default="all")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    if not postgres.is_installed():
        print(f"bench.storage.volumes needs PostgreSQL: {postgres.INSTALL}", file=sys.stderr)
        return 1
    for part in PARTS if args.part == "all" else [args.part]:
        with (
            tempfile.TemporaryDirectory(prefix="shoal-volumes-") as name,
            Cluster("volumes", Path(name), network="10.95.0") as cluster,
        ):
            managers = 2 if part == "leader" else 1
            manager = cluster.bring_up(
                managers=managers, workers=2, archive=postgres.postgres_archive(Path(name))
            )
            manager.docker(
                "swarm", "update", "--task-history-limit", "1"
            )  # exited containers would pin the stale copies
            publish_partial_results("volumes", [PARTS[part](cluster, manager, args.rounds)])
    return 0


def _bench_pages(cluster: Cluster, manager: Daemon, rounds: int) -> Measurement:
    return Measurement(
        "volumes.pages_away_s",
        "s",
        *_measure_downtime(cluster, manager, _PageWriter(cluster, manager), rounds),
        "at most 4",
    )


def _bench_postgres(cluster: Cluster, manager: Daemon, rounds: int) -> Measurement:
    return Measurement(
        "volumes.postgres_away_s",
        "s",
        *_measure_downtime(cluster, manager, _Database(manager), rounds),
        "at most 6",
    )


def _bench_backup(cluster: Cluster, manager: Daemon, rounds: int) -> Measurement:
    workload = _PageWriter(cluster, manager)
    directory = _ensure_volume(_find_primary(cluster, manager, workload.name), workload.name)
    repository = manager.folder / "backups"
    manager.shoal("secret", "create", "keys", "-", stdin=b"RESTIC_PASSWORD=bench\n")
    manager.shoal("swarm", "update", "--backup-repository", str(repository), "--backup-keys", "keys")
    manager.shoal("volume", "backup", workload.name, timeout=900)

    def backup_offline() -> None:
        manager.docker("service", "scale", "--detach", f"{workload.name}=0")
        primary = _find_node_by_path(cluster, directory)
        wait_until(
            lambda: not primary.engine("ps", "-q", "--filter", f"name={workload.name}."),
            what="the task has stopped",
        )
        environment = {**os.environ, "RESTIC_REPOSITORY": str(repository), "RESTIC_PASSWORD": "bench"}
        subprocess.run(("restic", "backup", "--quiet", directory), check=True, env=environment)
        manager.docker("service", "scale", "--detach", f"{workload.name}=1")

    online_times, offline_times = list[float](), list[float]()
    for _ in range(rounds):
        online_times.append(
            workload.measure_downtime(lambda: manager.shoal("volume", "backup", workload.name, timeout=900))
        )
        offline_times.append(workload.measure_downtime(backup_offline))
    return Measurement("volumes.backup_still_s", "s", online_times, offline_times, "at most 1")


def _bench_replication(cluster: Cluster, manager: Daemon, rounds: int) -> Measurement:
    database = _Database(manager, SMALL_SCALE)
    name = database.name
    primary, target = _find_move_endpoints(cluster, manager, name)
    source, staging_dir = _ensure_volume(primary, name), target.folder / "by-hand"

    def replicate() -> float:
        """Replicate the volume and return the freeze duration."""
        manager.shoal("volume", "copy", "--every", "30d", name, timeout=900)
        return float(manager.get(f"/shoal/volumes/{name}/copy")["StoodStill"])

    def replicate_with_rsync() -> float:
        """Copy the volume with plain rsync and return the freeze duration."""
        command = ("rsync", "-aHAX", "--inplace", "--delete", f"{source}/", f"{staging_dir}/")
        # Ignore errors: the running database creates and deletes files.
        subprocess.run(command, check=False, capture_output=True)
        (container,) = primary.engine("ps", "-q", "--no-trunc", "--filter", f"name={name}.").split()
        freezer = find_freezer_file(
            int(primary.engine("inspect", "-f", "{{.State.Pid}}", container)), container
        )
        assert freezer is not None
        start = time.monotonic()
        with freeze_cgroups([freezer], 60):
            subprocess.run(command, check=True)
        return time.monotonic() - start

    replicate()
    with database.client("pgbench", "-N", "-c", "4", "-R", "60", "-T", "3600", "postgres") as load:
        freeze_times, rsync_freeze_times = list[float](), list[float]()
        try:
            for _ in range(rounds):
                freeze_times.append(replicate())
                rsync_freeze_times.append(replicate_with_rsync())
        finally:
            load.kill()
    return Measurement("volumes.copy_still_s", "s", freeze_times, rsync_freeze_times, "at most 1")


def _bench_leader_cpu(cluster: Cluster, manager: Daemon, rounds: int) -> Measurement:
    workload = _PageWriter(cluster, manager)

    def read_cpu_seconds() -> float:
        user, system = Path(f"/proc/{manager.pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        return (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")

    def measure_moves() -> list[float]:
        cpu_times = []
        for _ in range(rounds):
            primary, target = _find_move_endpoints(cluster, manager, workload.name)
            _remove_stale_copy(manager, target, workload.name)
            before = read_cpu_seconds()
            _move(manager, workload.name, primary, target)
            cpu_times.append(read_cpu_seconds() - before)
        return cpu_times

    two_manager_times = measure_moves()
    manager.docker("node", "demote", "m2")
    wait_until(
        lambda: not cluster.daemons["m2"].get("/info")["Swarm"]["ControlAvailable"], what="m2 is a worker"
    )
    return Measurement("volumes.leader_processor_s", "s", two_manager_times, measure_moves())


def _measure_downtime(
    cluster: Cluster, manager: Daemon, workload: _PageWriter | _Database, rounds: int
) -> tuple[list[float], list[float]]:
    """Alternate between `volume move` and stop-copy-start, and return the downtimes of each in seconds."""
    move_times, copy_times = list[float](), list[float]()
    name = workload.name
    for _ in range(rounds):
        for times, method in ((move_times, _move), (copy_times, _stop_copy_start)):
            primary, target = _find_move_endpoints(cluster, manager, name)
            _remove_stale_copy(manager, target, name)  # a leftover copy would make the transfer incremental
            time.sleep(SETTLE_TIME)
            times.append(workload.measure_downtime(partial(method, manager, name, primary, target)))
    manager.docker("service", "rm", name)
    return move_times, copy_times


def _move(manager: Daemon, name: str, _: Daemon, target: Daemon) -> None:
    manager.shoal("volume", "move", name, target.name, timeout=900)


def _stop_copy_start(manager: Daemon, name: str, primary: Daemon, target: Daemon) -> None:
    manager.docker("service", "scale", "--detach", f"{name}=0")
    wait_until(
        lambda: not primary.engine("ps", "-q", "--filter", f"name={name}."), what="the task has stopped"
    )
    subprocess.run(
        (
            "rsync",
            "-aHAX",
            "--delete",
            f"{_ensure_volume(primary, name)}/",
            f"{_ensure_volume(target, name)}/",
        ),
        check=True,
    )
    manager.shoal("volume", "home", name, target.name)
    manager.docker("service", "scale", "--detach", f"{name}=1")


def _remove_stale_copy(manager: Daemon, target: Daemon, name: str) -> None:
    def try_remove() -> bool:
        if name in target.engine("volume", "ls", "-q").split():
            manager.shoal("volume", "rm", "--node", target.name, name)
        return name not in target.engine("volume", "ls", "-q").split()

    wait_until(try_remove, what="the old copy is gone")


def _find_primary(cluster: Cluster, manager: Daemon, name: str) -> Daemon:
    (task,) = manager.wait_running(name, 1)
    return next(
        daemon
        for daemon in cluster.daemons.values()
        if daemon.get("/info")["Swarm"]["NodeID"] == task["NodeID"]
    )


def _find_move_endpoints(cluster: Cluster, manager: Daemon, name: str) -> tuple[Daemon, Daemon]:
    """Return the volume's primary node and the target of its next move."""
    primary = _find_primary(cluster, manager, name)
    return primary, cluster.daemons["w2" if primary.name == "w1" else "w1"]


def _find_node_by_path(cluster: Cluster, directory: Path) -> Daemon:
    return next(daemon for daemon in cluster.daemons.values() if directory.is_relative_to(daemon.folder))


def _ensure_volume(daemon: Daemon, name: str) -> Path:
    """Create the volume on the node's engine if necessary, and return its mount point."""
    return Path(
        daemon.engine("volume", "create", name)
        and daemon.engine("volume", "inspect", "--format", "{{.Mountpoint}}", name)
    )


class _PageWriter:
    """Workload that rewrites pages and logs a timestamp to its volume for each write."""

    name = "pages"

    def __init__(self, cluster: Cluster, manager: Daemon) -> None:
        self._manager = manager
        mount = f"type=volume,source={self.name},target=/data,volume-label=io.shoal.sticky=true"
        flags = (
            "--detach",
            "--no-resolve-image",
            "--stop-grace-period",
            "0s",
            *WORKER_CONSTRAINTS,
            "--mount",
            mount,
        )
        script = f"until [ -f /data/full ]; do sleep 1; done; {WRITER_SCRIPT}"
        manager.shoal("service", "create", "--name", self.name, *flags, IMAGE, "sh", "-c", script)
        directory = _ensure_volume(_find_primary(cluster, manager, self.name), self.name)
        for number in range(FILES):
            (directory / f"file{number}").write_bytes(os.urandom(50_000))
        (directory / "full").touch()
        wait_until(
            lambda: len(self._read_timestamps()) > PAGES_PER_SECOND, what="the program works", seconds=300
        )

    def _read_timestamps(self) -> list[float]:
        (task,) = self._manager.wait_running(self.name, 1)
        container = task["Status"]["ContainerStatus"]["ContainerID"]
        return [float(line) for line in self._manager.docker("exec", container, "cat", "/data/beats").split()]

    def measure_downtime(self, change: Callable[[], object]) -> float:
        before = self._read_timestamps()[-1]
        change()
        wait_until(lambda: self._read_timestamps()[-1] > before + 1, what="the program works again")
        time.sleep(1)
        timestamps = [timestamp for timestamp in self._read_timestamps() if timestamp >= before]
        return max(later - timestamp for timestamp, later in pairwise(timestamps))


class _Database(postgres.Postgres):
    def __init__(self, manager: Daemon, scale: int = SCALE) -> None:
        super().__init__(manager, IMAGE, *WORKER_CONSTRAINTS)
        self.run("pgbench", "-i", "-q", "-s", str(scale), "postgres")

    def measure_downtime(self, change: Callable[[], object]) -> float:
        load = self.client("pgbench", "-N", "-c", "4", "-R", "60", "-T", "900", "postgres")
        try:
            with self.writers():
                start = self.times[-1]
                change()
                since = time.monotonic()
                wait_until(lambda: self.times[-1] > since, what="the database answers again")
        finally:
            load.kill()
            load.wait()
        if lost := self.lost():
            raise SystemExit(f"{len(lost)} acknowledged transactions are lost")
        times = [timestamp for timestamp in self.times if timestamp >= start]
        return max(later - timestamp for timestamp, later in pairwise(times))


PARTS = {
    "pages": _bench_pages,
    "postgres": _bench_postgres,
    "backup": _bench_backup,
    "copy": _bench_replication,
    "leader": _bench_leader_cpu,
}


if __name__ == "__main__":
    sys.exit(main())

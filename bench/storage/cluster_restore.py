"""Benchmark the restore of a cluster with ten volumes, compared with plain `restic restore`.

Shoal's time runs from the start of `shoal cluster restore` on an empty daemon until all data is back. The
baseline restores the same ten backups one after another with an empty cache, and then flushes them to disk, as
Shoal does. The daemon's peak memory is compared with that for a hundredth of the data.

    make bench-cluster_restore
    .venv/bin/python -m bench.storage.cluster_restore --megabytes 100 --rounds 1    a trial that saves no results
"""

import argparse
import hashlib
import os
import re
import shutil
import subprocess
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from bench.report import Measurement, print_results, publish_results
from testkit.cluster_rig import Cluster, Daemon
from testkit.images import busybox_archive
from testkit.waits import wait_until

VOLUMES = tuple(f"data{number}" for number in range(10))
FILES_PER_VOLUME = 100
FULL_SIZE = 2000
PASSWORD = "benchmark"


class _Round(NamedTuple):
    seconds: float
    restic_seconds: float
    peak_megabytes: float


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=FULL_SIZE)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    small, full = _measure(options.megabytes * 10**4, 1), _measure(options.megabytes * 10**6, options.rounds)
    measurements = [
        Measurement(
            f"restore {options.megabytes} MB",
            "s",
            [run.seconds for run in full],
            [run.restic_seconds for run in full],
            "<= 1.5 x restic",
        ),
        Measurement(
            "daemon's peak memory",
            "MB",
            [run.peak_megabytes for run in full],
            [run.peak_megabytes for run in small],
            "as with 1% of the data",
        ),
    ]
    (publish_results if options.megabytes == FULL_SIZE else print_results)("cluster_restore", measurements)


def _measure(size: int, rounds: int) -> list[_Round]:
    with tempfile.TemporaryDirectory(prefix="br-") as name, Cluster("brest", Path(name)) as cluster:
        directory = Path(name)
        old = cluster.bring_up(
            managers=1, workers=0, archive=busybox_archive(directory), image="localhost/lab"
        )
        _fill_volumes(old, size)
        (directory / "keys").write_text(f"RESTIC_PASSWORD={PASSWORD}\n")
        recovery_file = str(directory / "recovery")
        files = ("--credentials", str(directory / "keys"), "--recovery-file", recovery_file)
        old.shoal("cluster", "backup", "enable", str(directory / "repository"), *files, timeout=1800)
        backups, digest = old.shoal("volume", "backups", "--quiet").split(), _hash_volumes(old)
        assert len(backups) == len(VOLUMES)
        cluster.daemons.pop(old.name).destroy()
        results = []
        for number in range(rounds):
            restic_seconds = _time_restic(directory, backups)
            new = cluster.add(f"new{number}").start()
            seconds = _time_shoal(new, recovery_file)
            (peak,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{new.pid}/status").read_text())
            if _hash_volumes(new) != digest:
                raise SystemExit("the restored data differs from the original")
            cluster.daemons.pop(new.name).destroy()
            results.append(_Round(seconds, restic_seconds, int(peak) * 1024 / 10**6))
        return results


def _fill_volumes(daemon: Daemon, size: int) -> None:
    for name in VOLUMES:
        mount = f"type=volume,source={name},target=/data,volume-label=io.shoal.sticky=true"
        daemon.shoal(
            "service",
            "create",
            "-d",
            "--no-resolve-image",
            "--name",
            name,
            "--mount",
            mount,
            "localhost/lab",
            "sleep",
            "inf",
        )
    for name in VOLUMES:
        daemon.wait_running(name, 1)
        directory = _find_volume(daemon, name)
        for number in range(FILES_PER_VOLUME):
            (directory / str(number)).write_bytes(os.urandom(size // len(VOLUMES) // FILES_PER_VOLUME))


def _find_volume(daemon: Daemon, name: str) -> Path:
    return Path(daemon.get(f"/volumes/{name}")["Mountpoint"])


def _hash_volumes(daemon: Daemon) -> str:
    digest = hashlib.sha256()
    for name in VOLUMES:
        for path in sorted(_find_volume(daemon, name).iterdir()):
            digest.update(path.read_bytes())
    return digest.hexdigest()


def _time_shoal(daemon: Daemon, recovery_file: str) -> float:
    os.sync()
    started_at = time.monotonic()
    daemon.shoal("cluster", "restore", "--detach", "--advertise-addr", daemon.address, recovery_file)
    wait_until(
        lambda: daemon.get("/shoal/cluster/restore")["Ended"], what="the data is back", seconds=900, every=0.2
    )
    return time.monotonic() - started_at


def _time_restic(directory: Path, backups: list[str]) -> float:
    target = directory / "plain"
    restic = ("restic", "--quiet", "-r", str(directory / "repository"), "--cache-dir", str(target / "cache"))
    os.sync()
    started_at = time.monotonic()
    for backup in backups:
        command = (*restic, "restore", backup, "--target", str(target / backup))
        subprocess.run(command, env={**os.environ, "RESTIC_PASSWORD": PASSWORD}, check=True)
    os.sync()
    seconds = time.monotonic() - started_at
    shutil.rmtree(target)
    return seconds


if __name__ == "__main__":
    main()

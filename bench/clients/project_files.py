"""Benchmark uploads of a project's directory from a client that shares no files with the nodes.

Traffic is counted on the client's network interface, in both directions. For growth, the baseline is the same
measurement with a tenth of the files, so linear cost gives a ratio of at most 10.

    make bench-project_files
    .venv/bin/python -m bench.clients.project_files --megabytes 5 --files 500    a trial that saves no results
"""

import argparse
import os
import re
import sys
import tempfile
import time
from pathlib import Path

from bench.report import Measurement, print_results, publish_results
from testkit.commands import run
from testkit.images import busybox_archive
from testkit.remote_checkout import SERVICE, Checkout, RemoteCluster, start_remote_cluster

FULL_SIZE = (500, 50_000)
_ON_MANAGER = {**SERVICE, "deploy": {"placement": {"constraints": ["node.role == manager"]}}}
_PRINT_PEAK = (
    "import resource, subprocess, sys; subprocess.run(sys.argv[1:], check=True); "
    "print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"
)
"""A process inherits its parent's peak memory, so the client needs a small parent."""
_Results = dict[tuple[str, str], float]
"""By metric and unit."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=FULL_SIZE[0])
    parser.add_argument("--files", type=int, default=FULL_SIZE[1])
    parser.add_argument("--mode", choices=("rw", "ro"), help="measure only one kind of mount")
    options = parser.parse_args()
    for mode in (options.mode,) if options.mode else ("rw", "ro"):
        with (
            tempfile.TemporaryDirectory() as name,
            start_remote_cluster("bfile", busybox_archive(Path(name))) as remote,
        ):
            few, many = (_measure(remote, mode, count, 100) for count in (options.files // 10, options.files))
            large = _measure(remote, mode, 100, options.megabytes * 10**4)
        measurements = [Measurement(*key, [many[key]], [few[key]], "<= 10 x") for key in many]
        traffic = [large["edit, traffic", "kB"]]
        measurements.append(
            Measurement(f"edit in {options.megabytes} MB, traffic", "kB", traffic, (), "< 1000")
        )
        is_full = (options.megabytes, options.files) == FULL_SIZE
        (publish_results if is_full else print_results)(f"project_files_{mode}", measurements)


def _measure(remote: RemoteCluster, mode: str, count: int, size: int) -> _Results:
    checkout = remote.checkout(f"ann/files-{count}-{size}")
    checkout.define(_ON_MANAGER, app=[f"./data:/data:{mode}"])
    for number in range(count):
        path = checkout.directory / f"data/{number // 100}/{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(os.urandom(size))
    results = _deploy(remote, checkout, "first up") | _deploy(remote, checkout, "unchanged")
    with (checkout.directory / "data/0/0").open("r+b") as file:
        file.write(b"edited")
    results |= _deploy(remote, checkout, "edit")
    assert checkout.shell("app", "find /data -type f | wc -l; head -c 6 /data/0/0") == f"{count}\nedited"
    (peak,) = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{remote.manager.pid}/status").read_text())
    return results | {("daemon's peak memory", "MB"): int(peak) / 1000}


def _deploy(remote: RemoteCluster, checkout: Checkout, step: str) -> _Results:
    before, start = _count_traffic(remote), time.monotonic()
    peak = int(run((sys.executable, "-ISc", _PRINT_PEAK, *checkout.command("up", "-d"))).split()[-1])
    return {
        (f"{step}, time", "s"): time.monotonic() - start,
        (f"{step}, client's memory", "MB"): peak / 1000,
        (f"{step}, traffic", "kB"): (_count_traffic(remote) - before) / 1000,
    }


def _count_traffic(remote: RemoteCluster) -> int:
    lines = run(remote.client.command("cat", "/proc/net/dev")).splitlines()[2:]
    return sum(int(line.partition(":")[2].split()[column]) for line in lines for column in (0, 8))


if __name__ == "__main__":
    main()

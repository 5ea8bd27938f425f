"""Benchmark the leader's CPU usage with 1,000 workers.

    python -m bench.scalability.leader_load [--nodes 1000] [--services 100] [--tasks 100] [--seconds 20] [--rounds 1]
                          [--in-memory] [--beside DIRECTORY]

The phases are heartbeats, status reports, task failures, and a reconnect after all connections are dropped.
`--in-memory` omits TLS and the worker subprocess, to isolate the leader's work. `--beside` alternates with
the leader of another version, whose source tree (for example from `git archive`) is in DIRECTORY.

CPU time is normalized by the work that the workers completed, so other load has little effect. Writes
bench/results/leader_load.json or leader_load_in_memory.json.
"""

import argparse
import asyncio
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from bench.report import Measurement, publish_results
from bench.scalability.leader_load_process import LeaderMetrics

ROOT = Path(__file__).resolve().parents[2]
HARNESS_PACKAGES = ("bench", "testkit")
"""Packages taken from this checkout for both versions."""
METRICS = (
    ("beats", "cores", "<= 0.5"),
    ("reports", "cores", "<= 0.5"),
    ("failures", "cores", "<= 0.5"),
    ("report_us", "us", ""),
    ("return_s", "s", "<= 15"),
    ("return_cpu_s", "s", ""),
    ("lost", "nodes", "<= 0"),
    ("memory_mib", "MiB", ""),
    ("disk_mib", "MiB", ""),
)


async def measure(args: argparse.Namespace) -> list[Measurement]:
    ours, baseline = list[LeaderMetrics](), list[LeaderMetrics]()
    with baseline_source_tree(args.beside) as baseline_dir:
        for _ in range(args.rounds):
            ours.append(await run_leader_benchmark(args, ROOT))
            if baseline_dir is not None:
                baseline.append(await run_leader_benchmark(args, baseline_dir))
    metrics = []
    for name, unit, target in METRICS:
        # Reconnect metrics are not available in in-memory mode.
        if getattr(ours[0], name) is None:
            continue
        values = [float(getattr(result, name)) for result in ours]
        peer = [float(getattr(result, name)) for result in baseline]
        metrics.append(Measurement(f"leader_load.{name}", unit, values, peer, target=target))
    return metrics


@contextmanager
def baseline_source_tree(source: Path | None) -> Iterator[Path | None]:
    """Yield a temporary tree that combines another version's source with this checkout's harness."""
    if source is None:
        yield None
        return
    with tempfile.TemporaryDirectory(prefix="shoal-bench-beside-") as name:
        directory = Path(name)
        for entry in source.resolve().iterdir():
            if entry.name not in HARNESS_PACKAGES:
                (directory / entry.name).symlink_to(entry)
        for package in HARNESS_PACKAGES:
            (directory / package).symlink_to(ROOT / package)
        yield directory


async def run_leader_benchmark(args: argparse.Namespace, directory: Path) -> LeaderMetrics:
    arguments = [f"--{name}={getattr(args, name)}" for name in ("nodes", "services", "tasks", "seconds")]
    if args.in_memory:
        arguments.append("--in-memory")
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "bench.scalability.leader_load_process",
        *arguments,
        cwd=directory,
        env={**os.environ, "PYTHONPATH": str(directory)},
        stdout=asyncio.subprocess.PIPE,
    )
    output, _ = await process.communicate()
    if process.returncode:
        raise RuntimeError(f"the leader from {directory} ended with status {process.returncode}")
    return msgspec.json.decode(output, type=LeaderMetrics)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--nodes", type=int, default=1_000)
    parser.add_argument("--services", type=int, default=100)
    parser.add_argument("--tasks", type=int, default=100, help="of each service")
    parser.add_argument("--seconds", type=int, default=20, help="length of each part")
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--in-memory", action="store_true", help="workers without TLS")
    parser.add_argument("--beside", type=Path, help="folder with the source of another version")
    args = parser.parse_args()
    name = "leader_load_in_memory" if args.in_memory else "leader_load"
    publish_results(name, asyncio.run(measure(args)))


if __name__ == "__main__":
    main()

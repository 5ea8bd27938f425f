"""Shared benchmark helpers: wait for an idle machine, print results, and write bench/results/NAME.json.

Where possible, results are ratios to a baseline or limit measured in the same run, so that they carry over to
other machines.
"""

import argparse
import asyncio
import json
import platform
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from bench.engines import ComparedVersions
from shoal_common.version import VERSION

Samples = dict[tuple[str, str], list[float]]
"""Per-round values, keyed by (metric, variant)."""
RESULTS = Path(__file__).resolve().parent / "results"


class Measurement(NamedTuple):
    """The samples of one metric for Shoal (`ours`) and, if measured, for the baseline (`peer`)."""

    metric: str
    unit: str
    ours: Sequence[float]
    peer: Sequence[float] = ()
    target: str = ""

    @property
    def value(self) -> float:
        return statistics.median(self.ours)

    @property
    def ratio(self) -> float | None:
        peer = statistics.median(self.peer) if self.peer else 0
        return self.value / peer if peer else None


def describe_machine() -> str:
    """Return the core count, CPU model, and kernel and Python versions."""
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    model = next(
        (line.partition(":")[2].strip() for line in lines if line.startswith("model name")),
        platform.machine(),
    )
    cores = sum(line.startswith("processor") for line in lines)
    return f"{cores} x {model}, Linux {platform.release()}, Python {platform.python_version()}"


def print_results(
    name: str, measurements: Sequence[Measurement], versions: ComparedVersions | None = None
) -> None:
    """Print the measurements as a table."""
    print(f"\n{name}: {describe_machine()}")
    if versions is not None:
        print(f"ours: {versions.ours}; peer: {versions.peer or 'none'}")
    print(f"{'metric':<34}{'ours':>12}{'[min - max]':>22}{'peer':>12}{'ratio':>8}  target")
    for measurement in measurements:
        peer = f"{statistics.median(measurement.peer):.4g}" if measurement.peer else ""
        ratio = "" if measurement.ratio is None else f"{measurement.ratio:.2f}"
        spread = f"[{min(measurement.ours):.4g} - {max(measurement.ours):.4g}] {measurement.unit}"
        print(
            f"{measurement.metric:<34}{measurement.value:>12.4g}{spread:>22}{peer:>12}{ratio:>8}  {measurement.target}"
        )


def publish_results(
    name: str, measurements: Sequence[Measurement], versions: ComparedVersions | None = None
) -> None:
    """Print the results table and write the results file.

    `versions` is set by benchmarks that compare Shoal with another orchestrator.
    """
    print_results(name, measurements, versions)
    save_results(name, measurements, versions)


def save_results(
    name: str, measurements: Sequence[Measurement], versions: ComparedVersions | None = None
) -> None:
    """Write the results file without printing a table."""
    _write(name, _build_rows(measurements, versions))


def publish_partial_results(
    name: str, measurements: Sequence[Measurement], versions: ComparedVersions | None = None
) -> None:
    """Print the results of a partial run and merge them into the results file."""
    print_results(name, measurements, versions)
    save_partial_results(name, measurements, versions)


def save_partial_results(
    name: str, measurements: Sequence[Measurement], versions: ComparedVersions | None = None
) -> None:
    """Merge measurements into the results file. Other rows are preserved with their original timestamps."""
    file = RESULTS / f"{name}.json"
    previous = json.loads(file.read_text()) if file.exists() else []
    measured = {row["metric"]: row for row in _build_rows(measurements, versions)}
    merged = [measured.pop(row["metric"], row) for row in previous]
    _write(name, [*merged, *measured.values()])


def _build_rows(
    measurements: Sequence[Measurement], versions: ComparedVersions | None
) -> list[dict[str, object]]:
    timestamp = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
    versions = versions or ComparedVersions(f"Shoal {VERSION}", "")
    return [
        {
            "metric": measurement.metric,
            "value": measurement.value,
            "unit": measurement.unit,
            "n": len(measurement.ours),
            "min": min(measurement.ours),
            "max": max(measurement.ours),
            "peer": statistics.median(measurement.peer) if measurement.peer else None,
            "ratio": measurement.ratio,
            "when": timestamp,
            "machine": describe_machine(),
            "ours_is": versions.ours,
            "peer_is": versions.peer or None,
        }
        for measurement in measurements
    ]


def _write(name: str, rows: Sequence[dict[str, object]]) -> None:
    RESULTS.mkdir(exist_ok=True)
    (RESULTS / f"{name}.json").write_text(json.dumps(rows, indent=1) + "\n")


def wait_for_idle_cpu(*, timeout: float = 10.0, window: float = 0.5, min_idle: float = 0.85) -> bool:
    """Wait until the CPUs are mostly idle. Return False on timeout."""
    deadline = time.monotonic() + timeout
    while time.monotonic() < deadline:
        total, idle_ticks = read_cpu_ticks()
        time.sleep(window)
        total_after, idle_ticks_after = read_cpu_ticks()
        if (idle_ticks_after - idle_ticks) >= min_idle * (total_after - total):
            return True
    return False


def read_cpu_ticks() -> tuple[int, int]:
    """Return the ticks of all CPUs so far, and how many of them were idle."""
    fields = [int(field) for field in Path("/proc/stat").read_text().splitlines()[0].split()[1:]]
    return sum(fields[:8]), fields[3] + fields[4]


def measure_interleaved[Workload](
    variants: Sequence[str],
    workloads: Mapping[str, Workload],
    run: Callable[[Workload, str], float],
    *,
    rounds: int,
) -> Samples:
    """Run every workload on every variant in each round, and return the samples.

    The variant order rotates between rounds to avoid thermal and cache bias. `run` returns one sample.
    """
    samples: Samples = {(metric, variant): [] for metric in workloads for variant in variants}
    for number in range(rounds):
        offset = number % len(variants)
        for metric, workload in workloads.items():
            wait_for_idle_cpu(timeout=6.0, window=0.2)
            for variant in (*variants[offset:], *variants[:offset]):
                samples[metric, variant].append(run(workload, variant))
    return samples


def parse_wrk_rate(output: str) -> float:
    """Return the requests per second from wrk output. Raises RuntimeError if any request failed."""
    if "Non-2xx" in output or "Socket errors" in output:
        raise RuntimeError(f"wrk: {output}")
    return float(output.partition("Requests/sec:")[2].split()[0])


def run_benchmark_cli[Result](
    name: str,
    description: str,
    tools: Mapping[str, str],
    bench: Callable[[Path, int, int], Coroutine[None, None, Result]],
    summarize: Callable[[Result], Sequence[Measurement]],
) -> int:
    """Parse the command line, run a multi-round benchmark and publish its results. Return the exit status.

    `tools` maps required executables to their Debian packages. `bench` receives a temporary directory, the
    number of rounds, and the seconds per measurement.
    """
    parser = argparse.ArgumentParser(description=description.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=10)
    parser.add_argument("--seconds", type=int, default=1, help="of each measurement (default %(default)s)")
    args = parser.parse_args()
    if missing := [package for tool, package in tools.items() if shutil.which(tool) is None]:
        print(
            (
                f"bench-{name} needs {', '.join(missing)}: apt-get install -y --no-install-recommends "
                f"{' '.join(missing)}"
            ),
            file=sys.stderr,
        )
        return 1
    with tempfile.TemporaryDirectory(prefix=f"shoal-{name}-", ignore_cleanup_errors=True) as directory:
        result = asyncio.run(bench(Path(directory), args.rounds, args.seconds))
    publish_results(name, summarize(result))
    return 0

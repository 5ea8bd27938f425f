"""Benchmark the total run time of commands such as `service ls` against the Docker CLI on the same socket.

    python -m bench.clients.cli [--socket PATH] [--runs 20] [--engine 28]

Prints a table and writes bench/results/cli.json. Without `--socket`, starts a dockerd in swarm mode.
"""

import argparse
import json
import os
import platform
import resource
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from bench.engines import ComparedVersions, add_engine_option, fetch_version_label, use_engine
from shoal_common.version import VERSION
from testkit.netlab import engine_skip_reason
from testkit.worker_rig import dockerd

RESULTS = Path(__file__).parents[1] / "results" / "cli.json"
ROOT = Path(__file__).resolve().parents[2]
SHOAL = [sys.executable, "-S", "-c", "import shoal.cli.main; shoal.cli.main.main()"]
"""Equivalent of the installed entry point, without the import hook overhead of an editable install."""
TARGET_MS = 60.0
COMMANDS = {
    "cli.service_ls_ms": ("service", "ls"),
    "cli.service_ps_ms": ("service", "ps", "bench-cli"),
    "cli.node_ls_ms": ("node", "ls"),
    "cli.help_ms": ("--help",),
}


class Timings(NamedTuple):
    """Wall-clock and CPU time of each run, in milliseconds."""

    wall: list[float]
    cpu: list[float]


def time_commands(commands: Sequence[Sequence[str]], runs: int) -> list[Timings]:
    """Return the timings of each command.

    Runs are interleaved and wait for the machine to be idle. The first round warms the caches and is
    discarded.
    """
    timings = [Timings([], []) for _ in commands]
    for number in range(runs + 1):
        wait_quiet()
        for command, times in zip(commands, timings, strict=True):
            cpu_start, start = _children_cpu_seconds(), time.perf_counter()
            subprocess.run(command, cwd=ROOT, check=True, capture_output=True)
            if number:
                times.wall.append((time.perf_counter() - start) * 1000)
                times.cpu.append((_children_cpu_seconds() - cpu_start) * 1000)
    return timings


def wait_quiet(*, within: float = 3.0, window: float = 0.2, idle: float = 0.8) -> None:
    """Wait until the CPUs are mostly idle, so that unrelated load does not skew the results.

    Gives up after `within` seconds.
    """
    deadline = time.monotonic() + within
    while time.monotonic() < deadline:
        before = _read_cpu_ticks()
        time.sleep(window)
        total, idle_ticks = (after - start for after, start in zip(_read_cpu_ticks(), before, strict=True))
        if idle_ticks >= idle * total:
            return


def _read_cpu_ticks() -> tuple[int, int]:
    fields = [int(field) for field in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:]]
    return sum(fields), fields[3] + fields[4]


def _children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@contextmanager
def benchmark_swarm(existing_socket: str | None) -> Iterator[str]:
    """Yield the API socket of a swarm that has the benchmark service."""
    if existing_socket:
        with benchmark_service(existing_socket):
            yield existing_socket
        return
    if missing := engine_skip_reason():
        sys.exit(f"bench.clients.cli: {missing}")
    with dockerd("cli-bench", settings={"live-restore": False}) as rig:
        rig.docker("swarm", "init", "--advertise-addr", "127.0.0.1")
        socket = rig.address.removeprefix("unix://")
        with benchmark_service(socket):
            yield socket
        rig.docker("swarm", "leave", "--force")


@contextmanager
def benchmark_service(socket: str) -> Iterator[None]:
    base = ["docker", "-H", f"unix://{socket}", "service"]
    options = ["--detach", "--no-resolve-image", "--replicas", "0", "--name", "bench-cli"]
    subprocess.run([*base, "create", *options, "shoal-test:1"], check=True, capture_output=True)
    try:
        yield
    finally:
        subprocess.run([*base, "rm", "bench-cli"], check=True, capture_output=True)


def fetch_client_versions(socket: str) -> ComparedVersions:
    """Return the versions of both CLIs and of the daemon they connect to."""
    docker_version = (
        subprocess.run(("docker", "--version"), check=True, capture_output=True, text=True)
        .stdout.split()[2]
        .rstrip(",")
    )
    daemon_version = fetch_version_label(Path(socket))
    return ComparedVersions(
        f"shoal {VERSION}, asking {daemon_version}", f"docker {docker_version}, asking {daemon_version}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--socket", help="of a manager, ours or Docker's")
    parser.add_argument("--runs", type=int, default=20)
    add_engine_option(parser)
    args = parser.parse_args()
    use_engine(args.engine)
    machine = f"{platform.machine()}, {os.cpu_count()} cpus, Python {platform.python_version()}"
    rows = []
    print(f"{machine}; load {os.getloadavg()[0]:.1f}; medians of {args.runs} [min-max], ms, whole process")
    with benchmark_swarm(args.socket) as socket:
        versions = fetch_client_versions(socket)
        print(
            f"ours: {versions.ours}; peer: "
            f"{versions.peer}\n\n{'':<22}{'shoal':>22}{'cpu':>8}{'docker':>22}{'ratio':>8}"
        )
        for metric, command in COMMANDS.items():
            times = time_commands(
                [[*executable, "-H", f"unix://{socket}", *command] for executable in (SHOAL, ["docker"])],
                args.runs,
            )
            walls = [timing.wall for timing in times]
            medians = [statistics.median(wall) for wall in walls]
            cells = [
                f"{median:.1f} [{min(wall):.1f}-{max(wall):.1f}]"
                for median, wall in zip(medians, walls, strict=True)
            ]
            cpu = statistics.median(times[0].cpu)
            print(f"{metric:<22}{cells[0]:>22}{cpu:>8.1f}{cells[1]:>22}{medians[0] / medians[1]:>8.2f}")
            rows.append(
                {
                    "metric": metric,
                    "value": round(medians[0], 1),
                    "unit": "ms",
                    "n": args.runs,
                    "min": round(min(walls[0]), 1),
                    "max": round(max(walls[0]), 1),
                    "peer": round(medians[1], 1),
                    "ratio": round(medians[0] / medians[1], 2),
                    "when": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
                    "machine": machine,
                    "cpu_ms": round(cpu, 1),
                    "ours_is": versions.ours,
                    "peer_is": versions.peer,
                }
            )
    RESULTS.parent.mkdir(exist_ok=True)
    RESULTS.write_text(json.dumps(rows, indent=1) + "\n")
    target_met = float(rows[0]["value"]) <= TARGET_MS
    print(
        f"\nservice ls: {rows[0]['value']} ms, to be at most {TARGET_MS:g}: {'met' if target_met else 'MISSED'}"
    )
    sys.exit(0 if target_met else 1)


if __name__ == "__main__":
    main()

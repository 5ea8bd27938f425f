"""Compare a single Shoal node with Nomad and Docker swarm mode, in one run.

    make bench-comparison ENGINE=28
    .venv/bin/python -m bench.tasks.comparison --rounds 1 --idle-seconds 10 --no-save

Measures idle CPU, idle memory and restart time against Nomad, bulk transfers against Docker, and task startup
against both. Each system has its own network namespace and engine. Writes bench/results/comparison.json.
"""

import argparse
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from bench.clients import docker_commands
from bench.engines import ComparedVersions, add_engine_option, use_engine
from bench.network.dns import read_cpu_seconds
from bench.peers import SystemUnderTest, start_systems, time_until
from bench.report import Measurement, measure_interleaved, print_results, publish_results
from bench.tasks import converge
from bench.tasks.nomad import Nomad, start_nomad
from testkit.api_client import send_request
from testkit.cluster_rig import Daemon

SETTLE_TIME = 10.0
"""Seconds between startup and the idle measurements."""
RESTART_POLL_INTERVAL = 0.005
TRANSFERS = {
    "load": f"`load`, {docker_commands.MIB} MiB",
    "exec_output": f"`exec`, {docker_commands.MIB} MiB out",
}
Run = Callable[[], float]


def compare(runs: Mapping[str, Run], rounds: int) -> dict[str, list[float]]:
    """Return the samples of each system, measured in rotating order."""
    samples = measure_interleaved(tuple(runs), {"": runs}, lambda run, name: run[name](), rounds=rounds)
    return {name: samples["", name] for name in runs}


def read_anonymous_mib(pid: int) -> float:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("RssAnon:")) / 1024


def measure_idle(shoald: Daemon, nomad: Nomad, seconds: float) -> list[Measurement]:
    """Measure both daemons over the same period. Their engines are not counted."""
    pids = (shoald.pid, nomad.pid)
    time.sleep(SETTLE_TIME)
    before = [read_cpu_seconds(pid) for pid in pids]
    time.sleep(seconds)
    ours, peer = (
        [(read_cpu_seconds(pid) - start) / seconds * 1000] for pid, start in zip(pids, before, strict=True)
    )
    our_memory, peer_memory = ([read_anonymous_mib(pid)] for pid in pids)
    return [
        Measurement("nomad.idle_cpu", "ms/s", ours, peer, "ratio <= 0.8"),
        Measurement("nomad.idle_anonymous_memory", "MiB", our_memory, peer_memory, "ratio <= 1.4"),
    ]


def measure_restarts(shoald: Daemon, nomad: Nomad, rounds: int) -> Measurement:
    """Measure the time from starting a stopped daemon until its API responds."""

    def restart_shoal() -> float:
        shoald.stop()
        shoald.start(wait=False)
        return time_until(
            lambda: send_request(shoald, "GET", "/nodes").status == 200, every=RESTART_POLL_INTERVAL
        )

    def restart_nomad() -> float:
        nomad.stop()
        nomad.start()
        elapsed = time_until(nomad.is_responding, every=RESTART_POLL_INTERVAL)
        nomad.wait_ready()
        return elapsed

    samples = compare({"shoal": restart_shoal, "nomad": restart_nomad}, rounds)
    return Measurement("nomad.restart", "s", samples["shoal"], samples["nomad"], "ratio <= 3")


def measure_task_startup(
    sides: Sequence[SystemUnderTest], nomad: Nomad, count: int, rounds: int
) -> list[Measurement]:
    shoal, docker = sides
    every = converge.POLL_INTERVAL * count**0.5
    samples = compare(
        {
            "shoal": lambda: converge.measure_convergence(shoal, count),
            "docker": lambda: converge.measure_convergence(docker, count),
            "nomad": lambda: nomad.measure_convergence(count, every=every),
        },
        rounds,
    )
    return [
        Measurement(f"{peer}.start_{count}_tasks", "s", samples["shoal"], samples[peer])
        for peer in ("docker", "nomad")
    ]


def measure_transfers(sides: Sequence[SystemUnderTest], directory: Path, rounds: int) -> list[Measurement]:
    nodes = [docker_commands.Node(side, directory / side.name) for side in sides]
    for node in nodes:
        node.directory.mkdir()
        docker_commands.prepare_containers(node)
    table = docker_commands.Table("Shoal")
    rows = {f"docker.{name}": docker_commands.SINGLE_NODE_BENCHMARKS[row] for name, row in TRANSFERS.items()}
    docker_commands.measure_rows(rows, "", rounds, nodes, table)
    return [measurement._replace(target="ratio <= 1.2") for measurement in table.to_metrics()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--idle-seconds", type=float, default=120)
    parser.add_argument("--tasks", type=int, nargs="+", default=converge.SIZES, help="service sizes")
    parser.add_argument("--no-save", action="store_true", help="write nothing to bench/results")
    add_engine_option(parser)
    args = parser.parse_args()
    use_engine(args.engine)
    with (
        tempfile.TemporaryDirectory(prefix="shoal-comparison-") as directory,
        start_nomad(Path(directory)) as nomad,
        start_systems() as sides,
    ):
        shoald = sides[0].daemon
        assert shoald is not None
        # Restart first, so that neither daemon's memory includes what it needed to create the cluster.
        measurements = [measure_restarts(shoald, nomad, args.rounds)]
        measurements += measure_idle(shoald, nomad, args.idle_seconds)
        measure_task_startup(sides, nomad, 1, 1)  # warm-up: an engine's first container is slower
        for count in args.tasks:
            measurements += measure_task_startup(sides, nomad, count, args.rounds)
        measurements += measure_transfers(sides, Path(directory), args.rounds)
        versions = ComparedVersions(sides[0].release, f"{sides[1].release}, {nomad.release}")
    (print_results if args.no_save else publish_results)("comparison", measurements, versions)


if __name__ == "__main__":
    main()

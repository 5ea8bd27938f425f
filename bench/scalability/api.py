"""Benchmark service creation throughput over 1 and 8 keep-alive API connections.

Compares Shoal with Docker swarm mode, with one manager and with three. With three, requests go to the leader
and to a follower, which forwards them. Also compares the time of one creation among 5,000 services and among 500.

    make bench-api
    .venv/bin/python -m bench.scalability.api --rounds 1 --managers 3 --engine 28
    .venv/bin/python -m bench.scalability.api --baseline 1e9549a    # also measure an earlier commit, in the same run
"""

import argparse
import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext
from pathlib import Path

from bench.docker_swarm import DockerSwarm
from bench.engines import add_engine_option, fetch_version_label, use_engine
from bench.peers import IMAGE, Connection, SystemUnderTest, build_service_spec, get_versions, start_systems
from bench.report import (
    Measurement,
    print_results,
    publish_partial_results,
    wait_for_idle_cpu,
)
from bench.source_trees import export_commit
from testkit.cluster_rig import REPOSITORY, SHOALD, Cluster
from testkit.images import busybox_archive
from testkit.netlab import Lab

REQUESTS = 800
CONNECTIONS = (1, 8)
FEW_SERVICES, MANY_SERVICES = 500, 5000
TARGETS = {(1, 1): 1.2, (1, 8): 1.2, (3, 1): 2, (3, 8): 4}
"""Minimum ratio to swarm mode, by number of managers and connections."""


@contextmanager
def one_manager(tag: str, network: str, image: str, source: Path = REPOSITORY) -> Iterator[SystemUnderTest]:
    directory = Path(tempfile.mkdtemp(prefix="shoal-bench-"))
    with Cluster(tag, directory, network=network, source=source) as cluster:
        daemon = cluster.bring_up(managers=1, workers=0)
        yield SystemUnderTest(tag, daemon.socket, image, (daemon.pid,))
    shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def three_managers(
    tag: str = "bench", network: str = "10.95.0", program: Sequence[str] = SHOALD, source: Path = REPOSITORY
) -> Iterator[tuple[SystemUnderTest, SystemUnderTest]]:
    """Start three Shoal managers and yield the leader and a follower."""
    directory = Path(tempfile.mkdtemp(prefix="shoal-bench-"))
    with Cluster(tag, directory, network=network, program=program, source=source) as cluster:
        cluster.bring_up(managers=3, workers=0)
        leader = cluster.leader()
        follower = next(daemon for daemon in cluster.daemons.values() if daemon is not leader)
        version = fetch_version_label(leader)
        yield (
            SystemUnderTest("leader", leader.socket, "none", (leader.pid,), version),
            SystemUnderTest("follower", follower.socket, "none", (follower.pid,), version),
        )
    shutil.rmtree(directory, ignore_errors=True)


@contextmanager
def three_docker_managers() -> Iterator[tuple[SystemUnderTest, SystemUnderTest]]:
    """Start three Docker swarm mode managers and yield the leader and a follower."""
    directory = Path(tempfile.mkdtemp(prefix="shoal-bench-"))
    with Lab("bench-docker") as lab:
        swarm = DockerSwarm(
            lab, directory, "10.97.0", archive=busybox_archive(directory), image=IMAGE, managers=3
        )
        leader = swarm.leader()
        follower = next(engine for engine in swarm.managers if engine is not leader)
        version = fetch_version_label(leader)
        yield (
            SystemUnderTest("docker's leader", leader.socket, "none", (), version),
            SystemUnderTest("docker's follower", follower.socket, "none", (), version),
        )
    shutil.rmtree(directory, ignore_errors=True)


def time_requests(side: SystemUnderTest, method: str, names: Sequence[str], connections: int) -> float:
    """Create (POST) or remove (DELETE) services, and return the elapsed seconds. Raises if a request fails."""

    def send_requests(index: int) -> None:
        with closing(Connection(side.socket)) as connection:
            for name in names[index::connections]:
                if method == "POST":
                    connection.call("POST", "/services/create", build_service_spec(side, name, 0))
                else:
                    connection.call("DELETE", f"/services/{name}")

    start = time.monotonic()
    with ThreadPoolExecutor(connections) as threads:
        list(threads.map(send_requests, range(connections)))
    return time.monotonic() - start


def measure_create_rate(
    side: SystemUnderTest, connections: int, round_: int, requests: int = REQUESTS
) -> float:
    """Return the number of services created per second. Removing them afterwards is not timed."""
    wait_for_idle_cpu()
    names = [f"s{round_}-{connections}-{number}" for number in range(requests)]
    elapsed = time_requests(side, "POST", names, connections)
    time_requests(side, "DELETE", names, max(CONNECTIONS))
    return requests / elapsed


Rates = dict[tuple[int, str], list[float]]


def measure(
    sides: Sequence[SystemUnderTest], rounds: int, requests: int, concurrency: Sequence[int] = CONNECTIONS
) -> Rates:
    rates: Rates = defaultdict(list)
    for number in range(rounds):
        for side in sides if number % 2 else sides[::-1]:
            for connections in concurrency:
                create_rate = measure_create_rate(side, connections, number, requests)
                print(f"{side.name}, {connections} connections: {create_rate:.0f} /s", flush=True)
                rates[connections, side.name].append(create_rate)
    return rates


def compare(rates: Rates, managers: int, ours: str, peer: str, suffix: str = "") -> list[Measurement]:
    """Return a row for each number of connections with which `ours` was measured."""
    return [
        Measurement(
            f"api.create_per_s_{managers}m_{connections}c{suffix}",
            "/s",
            rates[connections, ours],
            rates[connections, peer],
            "" if suffix else f"ratio >= {TARGETS[managers, connections]}",
        )
        for connections in CONNECTIONS
        if rates[connections, ours]
    ]


def bench_one_manager(rounds: int, requests: int, baseline: Path | None) -> None:
    with start_systems() as systems, ExitStack() as stack:
        sides = [*systems]
        if baseline is not None:
            sides.append(stack.enter_context(one_manager("base", "10.96.0", systems[0].image_id, baseline)))
        rates = measure(sides, rounds, requests)
    publish_partial_results("api", compare(rates, 1, "shoal", "docker"), get_versions(systems))
    if baseline is not None:
        print_results("baseline", compare(rates, 1, "base", "docker", "_baseline"))


def bench_three_managers(rounds: int, requests: int, baseline: Path | None, *, followers: bool) -> None:
    with three_managers() as ours, three_docker_managers() as peers, ExitStack() as stack:
        sides = [*ours, *peers] if followers else [ours[0], peers[0]]
        if baseline is not None:
            leader, _ = stack.enter_context(three_managers("base", "10.96.0", source=baseline))
            sides.append(leader._replace(name="base"))
        rates = measure(sides, rounds, requests)
    figures = compare(rates, 3, "leader", "docker's leader")
    for figure in compare(rates, 3, "follower", "docker's follower", "_follower"):
        figures.append(figure._replace(target="0.9 of the leader's"))
    publish_partial_results("api", figures, get_versions((ours[0], peers[0])))
    if baseline is not None:
        print_results("baseline", compare(rates, 3, "base", "docker's leader", "_baseline"))


def bench_growth(rounds: int) -> None:
    """Alternate between two managers. Samples are short, so that each stays close to its number of services."""
    image = "localhost/bench:1"  # unlike an ID, a tag is looked up among the images of other services
    with one_manager("few", "10.95.0", image) as few, one_manager("many", "10.96.0", image) as many:
        for side, count in ((few, FEW_SERVICES), (many, MANY_SERVICES)):
            time_requests(side, "POST", [f"existing-{number}" for number in range(count)], max(CONNECTIONS))
        rates = measure((few, many), 3 * rounds, FEW_SERVICES // 5, (1,))
    ours, peer = ([1000 / rate for rate in rates[1, side.name]] for side in (many, few))
    metric = f"api.create_ms_{MANY_SERVICES}_vs_{FEW_SERVICES}"
    publish_partial_results("api", [Measurement(metric, "ms", ours, peer, "ratio <= 1.2")])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--requests", type=int, default=REQUESTS, help="creations per throughput sample")
    only = parser.add_mutually_exclusive_group()
    only.add_argument("--managers", type=int, choices=(1, 3), help="measure only this cluster's throughput")
    only.add_argument("--growth", action="store_true", help="measure only 5,000 services against 500")
    parser.add_argument("--no-followers", action="store_true", help="send requests only to leaders")
    parser.add_argument("--baseline", metavar="COMMIT", help="also measure this commit's throughput")
    add_engine_option(parser)
    args = parser.parse_args()
    use_engine(args.engine)
    if not args.growth:
        with export_commit(args.baseline) if args.baseline else nullcontext() as baseline:
            if args.managers != 3:
                bench_one_manager(args.rounds, args.requests, baseline)
            if args.managers != 1:
                bench_three_managers(args.rounds, args.requests, baseline, followers=not args.no_followers)
    if args.managers is None:
        bench_growth(args.rounds)


if __name__ == "__main__":
    main()

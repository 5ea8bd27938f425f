"""Benchmark API stalls and task rescheduling time after a node failure.

    make bench-failover                             three managers and two workers, about ten minutes
    python -m bench.availability.failover --only kill            a single fault type

Daemons are killed with SIGKILL under continuous reads and writes. The same faults are then injected into a
five-node Docker swarm, using the installed version or the one selected with `--engine 28`. Writes
bench/results/failover.json.
"""

import argparse
import re
import shutil
import signal
import tempfile
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from bench.availability import failover_peer
from bench.availability.client import Client
from bench.availability.failover_peer import IMAGE, REPLICAS, SETTLE_TIME, Samples, repeat_fault
from bench.engines import ComparedVersions, add_engine_option, fetch_version_label, use_engine
from bench.report import Measurement, print_results, publish_partial_results, publish_results
from testkit.api_client import send_request
from testkit.cluster_rig import Cluster, Daemon
from testkit.images import busybox_archive
from testkit.waits import wait_until

_SESSION_METRIC = re.compile(r'^shoal_node_session\{manager="(.+):\d+"\}', re.MULTILINE)


def list_managers(cluster: Cluster) -> list[Daemon]:
    return [daemon for name, daemon in cluster.daemons.items() if name.startswith("m")]


def list_other_nodes(cluster: Cluster, excluded: Daemon) -> list[Daemon]:
    return [daemon for daemon in cluster.daemons.values() if daemon is not excluded]


def wait_until_healthy(cluster: Cluster) -> None:
    """Wait until all nodes are ready and all three managers are reachable and responding."""

    def is_healthy() -> bool:
        node_lists = [daemon.get("/nodes") for daemon in list_managers(cluster)]
        ready = all(node["Status"]["State"] == "ready" for nodes in node_lists for node in nodes)
        reachable = [
            node for node in node_lists[0] if node.get("ManagerStatus", {}).get("Reachability") == "reachable"
        ]
        return ready and len(reachable) == 3

    wait_until(is_healthy, what="the cluster is whole", seconds=60)
    wait_for_sessions(list(cluster.daemons.values()))
    time.sleep(SETTLE_TIME)


def measure_leader_failure(
    cluster: Cluster, inject_fault: Callable[[Daemon], object], restore: Callable[[Daemon], object]
) -> Samples:
    """Run one round: fail the leader while clients read and write through the surviving managers."""
    leader = cluster.leader()
    survivors = [daemon for daemon in list_managers(cluster) if daemon is not leader]
    with (
        Client.writing(survivors[0]) as writer_a,
        Client.writing(survivors[1]) as writer_b,
        Client.reading(survivors[0]) as reader,
    ):
        time.sleep(SETTLE_TIME)
        failed_at = time.monotonic()
        inject_fault(leader)
        wait_until(
            lambda: writer_a.first_success_after(failed_at) and writer_b.first_success_after(failed_at),
            what="both survivors write",
            every=0.01,
        )
        # Polling earlier would compete with the election. Only a leader accepts sessions anyway.
        wait_for_sessions(list_other_nodes(cluster, leader), except_with=leader)
        reconnected_at = time.monotonic()
        time.sleep(SETTLE_TIME)
    failed = [
        response
        for client in (writer_a, writer_b, reader)
        for response in client.answers
        if response.status >= 400
    ]
    if failed:
        print(f"    {len(failed)} refused, first: {failed[0].body}")
    restore(leader)
    wait_until_healthy(cluster)
    return {
        "first_write": [
            min(writer_a.first_success_after(failed_at), writer_b.first_success_after(failed_at)) - failed_at
        ],
        "write_stall": [writer_a.longest_gap(), writer_b.longest_gap()],
        "read_stall": [reader.longest_gap()],
        "sessions": [reconnected_at - failed_at],
        "refused": [len(failed)],
    }


def wait_for_sessions(daemons: list[Daemon], *, except_with: Daemon | None = None) -> None:
    """Wait until each daemon has a session with a manager other than `except_with`."""

    def has_session(daemon: Daemon) -> bool:
        match = _SESSION_METRIC.search(send_request(daemon, "GET", "/metrics").body)
        return match is not None and (except_with is None or match[1] != except_with.address)

    for daemon in daemons:
        wait_until(partial(has_session, daemon), what=f"{daemon.name} has a session", every=0.01)


def measure_leader_kill(cluster: Cluster) -> Samples:
    return measure_leader_failure(cluster, Daemon.kill, Daemon.start)


def measure_leader_shutdown(cluster: Cluster) -> Samples:
    """Stop the leader with SIGTERM, as an upgrade does.

    The relevant metric is the longest write stall, not the first successful write, because the leader still
    accepts writes during shutdown.
    """

    def terminate(leader: Daemon) -> None:
        assert leader.process is not None
        leader.process.send_signal(signal.SIGTERM)
        leader.process.wait(30)

    return measure_leader_failure(cluster, terminate, Daemon.start)


def measure_leader_disconnect(cluster: Cluster) -> Samples:
    """Disconnect the leader's host without closing its connections, to simulate a power failure."""
    lab = cluster.lab
    return measure_leader_failure(
        cluster, lambda leader: lab.unplug(leader.name), lambda leader: lab.plug(leader.name)
    )


def measure_worker_failure(cluster: Cluster) -> Samples:
    """Kill and disconnect a worker, and measure the time until all replicas run on other nodes."""
    manager, worker = cluster.leader(), cluster.daemons["w2"]
    create_args = (
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--name",
        "web",
        "--replicas",
        str(REPLICAS),
    )
    manager.docker(*create_args, "--stop-grace-period", "1ms", IMAGE, "sleep", "100000")
    manager.wait_running("web", REPLICAS)
    worker_id = next(node["ID"] for node in manager.get("/nodes") if node["Description"]["Hostname"] == "w2")
    start = time.monotonic()
    worker.kill()
    cluster.lab.unplug("w2")

    def is_rescheduled() -> bool:
        return len([task for task in manager.tasks("web") if task["NodeID"] != worker_id]) == REPLICAS

    wait_until(is_rescheduled, what="all replicas run elsewhere", every=0.02)
    elapsed = time.monotonic() - start
    cluster.lab.plug("w2")
    worker.start()
    manager.docker("service", "rm", "web")
    wait_until(lambda: manager.get("/tasks") == [], what="all tasks are gone")
    wait_until_healthy(cluster)
    return {"worker": [elapsed]}


def measure_quorum_loss(cluster: Cluster) -> Samples:
    """Kill both followers, and measure how long the leader takes to reject each of two consecutive writes."""
    survivor = cluster.leader()
    for daemon in list_managers(cluster):
        if daemon is not survivor:
            daemon.kill()
    times, message = list[float](), ""
    for number in range(2):
        start = time.monotonic()
        response = send_request(
            survivor,
            "POST",
            "/configs/create",
            {"Name": f"minority-{start}-{number}", "Data": "eA=="},
            timeout=60,
        )
        times.append(time.monotonic() - start)
        if response.status != 503:
            raise RuntimeError(f"a manager without a quorum answered {response}")
        message = response.message
    print(f"    {message}")
    for daemon in list_managers(cluster):
        if daemon is not survivor:
            daemon.start(wait=False)
    wait_until_healthy(cluster)
    return {"quorum_first": times[:1], "quorum_next": times[1:]}


FAULTS: dict[str, tuple[Callable[[Cluster], Samples], int]] = {
    "kill": (measure_leader_kill, 20),
    "stop": (measure_leader_shutdown, 10),
    "vanish": (measure_leader_disconnect, 5),
    "worker": (measure_worker_failure, 3),
    "quorum": (measure_quorum_loss, 3),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--only", choices=FAULTS, help="this fault alone; the results of the others stay")
    parser.add_argument(
        "--rounds", type=int, help="of each fault; with this nothing is written to bench/results"
    )
    add_engine_option(parser)
    args = parser.parse_args()
    use_engine(args.engine)
    samples: dict[str, Samples] = {}
    directory = Path(tempfile.mkdtemp(prefix="shoal-failover-"))
    with Cluster("failover", directory, network="10.94.0") as cluster:
        cluster.bring_up(managers=3, workers=2, archive=busybox_archive(directory), image=IMAGE)
        wait_until_healthy(cluster)
        for name, (fault, rounds) in FAULTS.items():
            if args.only in (None, name):
                samples[name] = repeat_fault(name, fault, cluster, args.rounds or rounds)
        shoal_version = fetch_version_label(cluster.leader())
    shutil.rmtree(directory, ignore_errors=True)
    docker_samples, docker_version = failover_peer.measure(args.only, args.rounds)
    report = print_results if args.rounds else publish_partial_results if args.only else publish_results
    report(
        "failover",
        build_measurements(samples, docker_samples),
        ComparedVersions(shoal_version, docker_version),
    )


def build_measurements(
    samples: Mapping[str, Samples], docker_samples: Mapping[str, Samples]
) -> list[Measurement]:
    rows = (
        ("leader_kill_s", "kill", "first_write", "<= 1.0, max <= 2.0"),
        ("leader_kill_write_stall_s", "kill", "write_stall", ""),
        ("leader_kill_read_stall_s", "kill", "read_stall", ""),
        ("leader_kill_sessions_s", "kill", "sessions", ""),
        ("leader_stop_s", "stop", "write_stall", "<= 0.3"),
        ("leader_stop_read_stall_s", "stop", "read_stall", ""),
        ("leader_vanish_s", "vanish", "first_write", ""),
        ("leader_vanish_read_stall_s", "vanish", "read_stall", ""),
        ("leader_vanish_sessions_s", "vanish", "sessions", ""),
        ("worker_loss_s", "worker", "worker", "<= 25"),
        ("no_quorum_first_answer_s", "quorum", "quorum_first", ""),
        ("no_quorum_next_answer_s", "quorum", "quorum_next", ""),
    )
    return [
        Measurement(
            f"failover.{name}", "s", samples[fault][key], docker_samples.get(fault, {}).get(key, ()), target
        )
        for name, fault, key, target in rows
        if fault in samples
    ]


if __name__ == "__main__":
    main()

"""Benchmark the time to start N tasks and to replace a killed task, against Docker swarm mode.

    make bench-converge                             five rounds
    .venv/bin/python -m bench.tasks.converge --rounds 3 --engine 28

Each side has a separate engine, and the order alternates between rounds. The table also shows how long
Shoal's engine takes to start the containers without an orchestrator.
"""

import argparse
import os
import signal
import time
from collections import defaultdict

from bench.engines import add_engine_option, use_engine
from bench.peers import (
    Connection,
    SystemUnderTest,
    build_service_spec,
    fetch_running_tasks,
    get_versions,
    remove_service,
    start_systems,
    wait_running,
)
from bench.report import Measurement, publish_results, wait_for_idle_cpu
from bench.tasks.engine_baseline import capture_task_container_config, measure_engine_start

SIZES = (1, 10, 50)
POLL_INTERVAL = 0.01
"""Seconds between polls for a single task. Larger services are polled less often, because the daemon's cost
per poll grows with the number of tasks.
"""
TARGETS = {1: "ratio <= 0.5", 10: "ratio <= 0.8", 50: "ratio <= 1.0"}


def measure_convergence(side: SystemUnderTest, count: int) -> float:
    connection = Connection(side.socket)
    wait_for_idle_cpu()
    start = time.monotonic()
    connection.call("POST", "/services/create", build_service_spec(side, "bench", count))
    wait_running(connection, "bench", count, every=POLL_INTERVAL * count**0.5)
    elapsed = time.monotonic() - start
    remove_service(connection, "bench")
    return elapsed


def measure_task_replacement(side: SystemUnderTest) -> float:
    """Return the seconds from killing a task with SIGKILL until its replacement runs, with no restart delay."""
    connection = Connection(side.socket)
    connection.call("POST", "/services/create", build_service_spec(side, "bench", 1))
    wait_running(connection, "bench", 1)
    (task,) = fetch_running_tasks(connection, "bench")
    wait_for_idle_cpu()
    start = time.monotonic()
    os.kill(int(task["Status"]["ContainerStatus"]["PID"]), signal.SIGKILL)
    while not [
        candidate for candidate in fetch_running_tasks(connection, "bench") if candidate["ID"] != task["ID"]
    ]:
        time.sleep(0.01)
    elapsed = time.monotonic() - start
    remove_service(connection, "bench")
    return elapsed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    add_engine_option(parser)
    args = parser.parse_args()
    rounds = args.rounds
    use_engine(args.engine)
    times: dict[tuple[str, str], list[float]] = defaultdict(list)
    with start_systems() as sides:
        for side in sides:
            measure_convergence(side, 1)  # warm-up: an engine's first container is slower
        container_config = capture_task_container_config(sides[0])
        for number in range(rounds):
            for side in sides if number % 2 else sides[::-1]:
                for count in SIZES:
                    times[f"converge.n{count}_ratio", side.name].append(measure_convergence(side, count))
                times["failover.task_kill_ratio", side.name].append(measure_task_replacement(side))
            for count in SIZES:
                times[f"converge.n{count}_ratio", "alone"].append(
                    measure_engine_start(sides[0], container_config, count)
                )
    metrics = []
    for count in SIZES:
        name = f"converge.n{count}_ratio"
        ours, peer, engine_only = (times[name, side_name] for side_name in ("shoal", "docker", "alone"))
        metrics += [
            Measurement(name, "s", ours, peer, TARGETS[count]),
            Measurement(f"converge.engine_alone_n{count}_ratio", "s", engine_only, peer),
        ]
    kill_metric = "failover.task_kill_ratio"
    publish_results(
        "converge",
        [
            *metrics,
            Measurement(
                kill_metric, "s", times[kill_metric, "shoal"], times[kill_metric, "docker"], "ratio <= 1.0"
            ),
        ],
        get_versions(sides),
    )


if __name__ == "__main__":
    main()

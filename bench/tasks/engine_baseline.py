"""Time for the engine to start task-like containers without an orchestrator.

This is the lower bound for any orchestrator.
"""

import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from bench.peers import (
    Connection,
    SystemUnderTest,
    build_service_spec,
    fetch_running_tasks,
    remove_service,
    wait_running,
)
from bench.report import wait_for_idle_cpu

START_CONCURRENCY = 8
"""Containers started concurrently. Matches a worker on two cores."""
NAME = "bench"


def capture_task_container_config(side: SystemUnderTest) -> Mapping[str, Any]:
    """Run a task and return a container create request equivalent to the one that the worker sent."""
    connection = Connection(side.socket)
    connection.call("POST", "/services/create", build_service_spec(side, NAME, 1))
    wait_running(connection, NAME, 1)
    (task,) = fetch_running_tasks(connection, NAME)
    container = Connection(side.engine).call(
        "GET", f"/containers/{task['Status']['ContainerStatus']['ContainerID']}/json"
    )
    remove_service(connection, NAME)
    config = {
        name: value for name, value in container["Config"].items() if name not in ("Hostname", "Labels")
    }
    return {**config, "HostConfig": container["HostConfig"]}


def measure_engine_start(side: SystemUnderTest, config: Mapping[str, Any], count: int) -> float:
    """Return the seconds needed to start `count` containers. The containers are removed afterwards."""

    def start(offset: int) -> list[str]:
        connection, container_ids = Connection(side.engine), list[str]()
        for number in range(offset, count, START_CONCURRENCY):
            container_ids.append(
                connection.call("POST", f"/containers/create?name={NAME}-{number}", config)["Id"]
            )
            connection.call("POST", f"/containers/{container_ids[-1]}/start")
        return container_ids

    wait_for_idle_cpu()
    started_at = time.monotonic()
    with ThreadPoolExecutor(START_CONCURRENCY) as executor:
        container_ids = [
            container
            for batch in executor.map(start, range(min(START_CONCURRENCY, count)))
            for container in batch
        ]
    elapsed = time.monotonic() - started_at
    connection = Connection(side.engine)
    for container in container_ids:
        connection.call("DELETE", f"/containers/{container}?force=1")
    return elapsed

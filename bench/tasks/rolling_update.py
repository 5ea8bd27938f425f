"""The time for a rolling update, one of the scenarios of `bench.tasks.containerd`."""

import time
from collections.abc import Callable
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

UPDATE_REPLICAS = 20
UPDATE_TIMEOUT = 300.0


def measure_rolling_update(side: SystemUnderTest) -> float:
    """Return the seconds to complete a rolling update of all tasks with parallelism 1 and no delay."""
    connection = Connection(side.socket)
    service_spec: Any = build_service_spec(side, "bench", UPDATE_REPLICAS)
    service_spec["UpdateConfig"] = {"Parallelism": 1, "Delay": 0, "Monitor": 1, "Order": "stop-first"}
    connection.call("POST", "/services/create", service_spec)
    wait_running(connection, "bench", UPDATE_REPLICAS)
    service = connection.call("GET", "/services/bench")
    service_spec["TaskTemplate"]["ContainerSpec"]["Env"] = ["VERSION=2"]
    wait_for_idle_cpu()
    start = time.monotonic()
    connection.call(
        "POST", f"/services/{service['ID']}/update?version={service['Version']['Index']}", service_spec
    )
    _wait(lambda: _is_updated(connection), "the update to complete")
    elapsed = time.monotonic() - start
    remove_service(connection, "bench")
    return elapsed


def _is_updated(connection: Connection) -> bool:
    if (connection.call("GET", "/services/bench").get("UpdateStatus") or {}).get("State") != "completed":
        return False
    updated_tasks = [
        task
        for task in fetch_running_tasks(connection, "bench")
        if task["Spec"]["ContainerSpec"].get("Env") == ["VERSION=2"]
    ]
    return len(updated_tasks) == UPDATE_REPLICAS


def _wait(condition: Callable[[], bool], description: str) -> None:
    deadline = time.monotonic() + UPDATE_TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {UPDATE_TIMEOUT:g} s in vain for {description}")
        time.sleep(0.05)

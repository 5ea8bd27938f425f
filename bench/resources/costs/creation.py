"""A single manager's CPU time for each service that clients create, without tasks."""

import statistics
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

from bench.daemon_costs import read_process_seconds, use_compiled_modules
from bench.resources.costs import Row
from testkit.api_client import Connection
from testkit.cluster_rig import Cluster, Daemon

ROWS = (
    Row(80, "creation_1", "CPU per service creation, 1 connection", "ms", "ratio <= 1.1"),
    Row(81, "creation_8", "CPU per service creation, 8 connections", "ms", "ratio <= 1.1"),
)
ROUNDS = 2
BATCHES, BATCH_SIZE = 5, 160


def create_services(manager: Daemon, prefix: str, count: int) -> None:
    template = {
        "ContainerSpec": {
            "Image": f"sha256:{'a' * 64}",
            "Args": ["sleep", "100000"],
            "StopGracePeriod": 10**6,
        },
        "RestartPolicy": {"Condition": "any", "Delay": 0},
    }
    with closing(Connection(manager.socket)) as connection:
        for number in range(count):
            spec = {
                "Name": f"{prefix}-{number}",
                "TaskTemplate": template,
                "Mode": {"Replicated": {"Replicas": 0}},
            }
            response = connection.begin("POST", "/services/create", spec)
            body = response.read()
            if response.status != 201:
                raise RuntimeError(f"cannot create a service: {body!r}")


def measure_batch(manager: Daemon, name: str, connections: int) -> float:
    before = read_process_seconds(manager.pid)
    with ThreadPoolExecutor(connections) as pool:
        prefixes = [f"{name}-{connections}-{number}" for number in range(connections)]
        list(pool.map(lambda prefix: create_services(manager, prefix, BATCH_SIZE // connections), prefixes))
    return 1000 * (read_process_seconds(manager.pid) - before) / BATCH_SIZE


def measure(directory: Path) -> dict[str, float]:
    use_compiled_modules()
    with Cluster("costcr", directory) as cluster:
        manager = cluster.bring_up(managers=1, workers=0)
        measure_batch(manager, "warm", 1)
        return {
            f"creation_{connections}": statistics.median(
                measure_batch(manager, f"s{batch}", connections) for batch in range(BATCHES)
            )
            for connections in (1, 8)
        }

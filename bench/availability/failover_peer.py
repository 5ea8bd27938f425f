"""Docker Swarm baseline for `bench.availability.failover`: leader kill and worker failure in a five-node swarm."""

import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from pathlib import Path

from bench.availability.client import Client
from bench.docker_swarm import RECOVERY_TIMEOUT, DockerSwarm
from bench.engines import fetch_version_label
from testkit.api_client import filtered, get
from testkit.images import busybox_archive
from testkit.netlab import Lab
from testkit.waits import wait_until

IMAGE = "bench"
REPLICAS = 10
SETTLE_TIME = 0.3
"""Seconds of client load before and after the fault."""

Samples = dict[str, list[float]]


def repeat_fault[Swarm](name: str, fault: Callable[[Swarm], Samples], swarm: Swarm, rounds: int) -> Samples:
    """Inject the fault `rounds` times and merge the samples."""
    samples: Samples = defaultdict(list)
    for number in range(1, rounds + 1):
        round_samples = fault(swarm)
        print(
            f"{name} {number}: "
            + ", ".join(f"{key} {max(values):.3f}" for key, values in round_samples.items()),
            flush=True,
        )
        for key, values in round_samples.items():
            samples[key] += values
    return samples


def measure_leader_kill(swarm: DockerSwarm) -> Samples:
    """Kill the leader while clients read and write through the surviving managers."""
    leader = swarm.leader()
    survivors = [engine for engine in swarm.managers if engine is not leader]
    with (
        Client.writing(survivors[0]) as writer_a,
        Client.writing(survivors[1]) as writer_b,
        Client.reading(survivors[0]) as reader,
    ):
        time.sleep(SETTLE_TIME)
        failed_at = time.monotonic()
        leader.kill()
        wait_until(
            lambda: writer_a.first_success_after(failed_at) and writer_b.first_success_after(failed_at),
            what="both survivors write",
            seconds=RECOVERY_TIMEOUT,
            every=0.01,
        )
        time.sleep(SETTLE_TIME)
    leader.start()
    swarm.wait_whole()
    return {
        "first_write": [
            min(writer_a.first_success_after(failed_at), writer_b.first_success_after(failed_at)) - failed_at
        ],
        "write_stall": [writer_a.longest_gap(), writer_b.longest_gap()],
        "read_stall": [reader.longest_gap()],
    }


def measure_worker_failure(swarm: DockerSwarm) -> Samples:
    """Kill and disconnect a worker, and measure the time until all replicas run on other nodes."""
    manager, worker = swarm.leader(), swarm.nodes["dw2"]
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

    def are_replicas_running(*, elsewhere: bool) -> bool:
        tasks = get(manager.socket, filtered("/tasks", service=["web"], **{"desired-state": ["running"]}))
        running_tasks = [task for task in tasks if task["Status"]["State"] == "running"]
        return len(running_tasks) == REPLICAS and not (
            elsewhere and any(task["NodeID"] == swarm.node_id("dw2") for task in running_tasks)
        )

    wait_until(lambda: are_replicas_running(elsewhere=False), what="all replicas run")
    start = time.monotonic()
    worker.kill()
    swarm.lab.unplug("dw2")
    wait_until(
        lambda: are_replicas_running(elsewhere=True),
        what="all replicas run elsewhere",
        seconds=RECOVERY_TIMEOUT,
        every=0.02,
    )
    elapsed = time.monotonic() - start
    swarm.lab.plug("dw2")
    worker.start()
    manager.docker("service", "rm", "web")
    swarm.wait_whole()
    return {"worker": [elapsed]}


FAULTS: Mapping[str, tuple[Callable[[DockerSwarm], Samples], int]] = {
    "kill": (measure_leader_kill, 5),
    "worker": (measure_worker_failure, 3),
}


def measure(only: str | None, rounds: int | None) -> tuple[dict[str, Samples], str]:
    """Run the selected faults that have a Docker Swarm baseline. Return the samples and the Docker version."""
    selected = {name: fault for name, fault in FAULTS.items() if only in (None, name)}
    if not selected:
        return {}, ""
    directory = Path(tempfile.mkdtemp(prefix="shoal-failover-"))
    with Lab("failover-docker") as lab:
        swarm = DockerSwarm(
            lab, directory, "10.94.0", archive=busybox_archive(directory), image=IMAGE, managers=3, workers=2
        )
        swarm.wait_whole()
        samples = {
            name: repeat_fault(f"docker: {name}", fault, swarm, rounds or default_rounds)
            for name, (fault, default_rounds) in selected.items()
        }
        docker_version = fetch_version_label(swarm.managers[0])
    shutil.rmtree(directory, ignore_errors=True)
    return samples, docker_version

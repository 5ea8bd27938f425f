"""Benchmark a containerd node against Docker swarm mode: latency, CPU time per task start, and memory.

    python -m bench.tasks.containerd [--rounds 5] [--engine 28] [--only n1,n10,overlay]

CPU time per start covers the daemons, their child processes and the container, until all tasks are running.
It is less sensitive to machine load than wall-clock time, so the table also shows the load average. Plain
runc is the lower bound.
"""

import argparse
import asyncio
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from itertools import product
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

from bench.cpu_accounting import BenchmarkCgroup, read_container_cpu_seconds, temporary_cgroup
from bench.docker_swarm import DockerSwarm
from bench.engines import ComparedVersions, add_engine_option, fetch_version_label, use_engine
from bench.peers import (
    CONVERGE_TIMEOUT,
    Connection,
    SystemUnderTest,
    build_service_spec,
    fetch_running_tasks,
    remove_service,
)
from bench.report import Measurement, publish_partial_results, wait_for_idle_cpu
from bench.tasks.converge import measure_task_replacement
from bench.tasks.rolling_update import measure_rolling_update
from shoal_common.version import VERSION
from testkit.cluster_rig import Cluster
from testkit.commands import run
from testkit.containerd_rig import IMAGE, Containerd, isolated_containerd, load_image
from testkit.images import busybox_archive
from testkit.leftovers import find_processes
from testkit.waits import wait_until
from worker.engines.containerd.creation import NAME_LABEL

TASK_COUNTS = {"n1": 1, "n10": 10, "overlay": 10, "n50": 50, "n100": 100}
"""Number of tasks per start scenario. `overlay` attaches its tasks to an overlay network."""
SEQUENTIAL_SCENARIOS: Mapping[str, Callable[[SystemUnderTest], float]] = {
    "task_kill": measure_task_replacement,
    "update20": measure_rolling_update,
}
SCENARIO_ORDER = ("n1", "task_kill", "n10", "overlay", "update20", "n50", "n100")
"""Each scenario runs all its rounds before the next. Those that delete the most files come last: ext4 scans
recently deleted inodes on every file creation, so a start is 50% slower after 100 tasks are removed.
"""
TARGETS = {
    "n1": "ratio <= 0.25",
    "n10": "ratio <= 0.45",
    "n50": "ratio <= 0.5",
    "n100": "ratio <= 0.5",
    "overlay": "ratio <= 0.5",
    "remove100": "ratio <= 0.5",
    "update20": "ratio <= 0.15",
    "task_kill": "ratio <= 0.4",
}
RUNC_STARTS = 10
"""Number of plain runc starts per round."""
SETTLE_DELAY = 5.0
SERVICE = "bench"
NETWORK = "bench-overlay"


class Deployment(NamedTuple):
    side: SystemUnderTest
    daemons: BenchmarkCgroup
    containers: Callable[[], object]
    """Lists the engine's containers in any state, excluding the shims' placeholder containers."""


@contextmanager
def start_deployments(directory: Path) -> Iterator[tuple[Deployment, Deployment, Containerd]]:
    """Start Shoal on containerd and Docker swarm mode, and yield them in that order, then containerd.

    Both have the image loaded. Runtime files are on tmpfs, like /run, because creating files on disk is slow
    after many deletions.
    """
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster("ctrbench", directory, network="10.94.0"))
        daemon = cluster.add("m1")
        containerd_dir = directory / "containerd"
        for runtime in (daemon.folder / "run", containerd_dir / "state"):
            runtime.mkdir(parents=True)
            run(("mount", "-t", "tmpfs", "shoal-bench", str(runtime)))
        containerd = stack.enter_context(
            isolated_containerd(daemon.host.command(), folder=containerd_dir, namespace="shoal")
        )
        asyncio.run(load_image(containerd))
        daemon.start("--engine", f"containerd://{containerd.socket}")
        stack.callback(daemon.stop)
        daemon.docker("swarm", "init", "--advertise-addr", daemon.address)
        archive = busybox_archive(directory)
        (peer,) = DockerSwarm(cluster.lab, directory, "10.94.0", archive=archive, image=SERVICE).managers
        image = containerd.ctr("images", "ls", f"name~={IMAGE}").split("sha256:")[1].split()[0]
        ours = SystemUnderTest(
            "shoal",
            daemon.socket,
            f"sha256:{image}",
            (),
            f"Shoal {VERSION} on containerd {'.'.join(map(str, containerd.version))}",
        )
        baseline = SystemUnderTest(
            "docker",
            peer.socket,
            peer.docker("images", "-q", "--no-trunc", SERVICE),
            (),
            fetch_version_label(peer),
        )
        groups = [stack.enter_context(temporary_cgroup(side.name)) for side in (ours, baseline)]
        groups[0].add_processes(find_processes(daemon.folder) | find_processes(containerd_dir))
        groups[1].add_processes(find_processes(directory / peer.host.name))
        yield (
            Deployment(
                ours,
                groups[0],
                lambda: containerd.ctr("containers", "ls", "--quiet", f'labels."{NAME_LABEL}"').strip(),
            ),
            Deployment(
                baseline, groups[1], lambda: Connection(peer.socket).call("GET", "/containers/json?all=1")
            ),
            containerd,
        )


class Samples:
    """Measured values, keyed by metric and side name."""

    def __init__(self) -> None:
        self._values: dict[tuple[str, str], list[float]] = defaultdict(list)

    def add(self, deployment: Deployment, metric: str, value: float) -> None:
        self._values[metric, deployment.side.name].append(value)

    def figure(self, metric: str, unit: str, target: str = "") -> Measurement | None:
        """Return the result for a metric, or None if it was not measured."""
        ours = self._values.get((metric, "shoal"))
        return (
            None
            if ours is None
            else Measurement(
                f"converge.containerd_{metric}", unit, ours, self._values[metric, "docker"], target
            )
        )


def measure_convergence(deployment: Deployment, count: int, *networks: str) -> tuple[float, float]:
    """Return the seconds until all tasks are running, and the CPU seconds per task.

    The tasks are left running.
    """
    connection = Connection(deployment.side.socket)
    wait_for_idle_cpu(timeout=2)
    before, start = deployment.daemons.read_cpu_seconds(), time.monotonic()
    service_spec = build_service_spec(
        deployment.side, SERVICE, count, Networks=[{"Target": network} for network in networks]
    )
    connection.call("POST", "/services/create", service_spec)
    description = f"{count} tasks run"
    wait_until(
        lambda: count_running(connection) == count,
        what=description,
        seconds=CONVERGE_TIMEOUT,
        every=0.005 * count**0.5,
    )
    elapsed, cpu_seconds = time.monotonic() - start, deployment.daemons.read_cpu_seconds() - before
    return elapsed, (cpu_seconds + sum(map(read_container_cpu_seconds, fetch_task_pids(deployment)))) / count


def count_running(connection: Connection) -> int:
    """Return the number of running tasks, as reported by `service ls`.

    Listing all tasks would add significantly to the CPU time being measured.
    """
    (service,) = connection.call(
        "GET", f"/services?status=true&filters={quote(json.dumps({'name': [SERVICE]}))}"
    )
    count: int = service["ServiceStatus"]["RunningTasks"]
    return count


def fetch_task_pids(deployment: Deployment) -> list[int]:
    return [
        int(task["Status"]["ContainerStatus"]["PID"])
        for task in fetch_running_tasks(Connection(deployment.side.socket), SERVICE)
    ]


def tear_down_service(deployment: Deployment) -> float:
    """Remove the service and return the seconds until its containers are removed.

    Also waits until the engine has no containers left, so that cleanup does not affect the next measurement.
    """
    start = time.monotonic()
    remove_service(Connection(deployment.side.socket), SERVICE)
    elapsed = time.monotonic() - start
    wait_until(lambda: not deployment.containers(), what="all containers are gone", seconds=90, every=0.2)
    return elapsed


def measure(deployment: Deployment, name: str, samples: Samples) -> None:
    if (scenario := SEQUENTIAL_SCENARIOS.get(name)) is not None:
        samples.add(deployment, f"{name}_ratio", scenario(deployment.side))
        return
    before, count = deployment.daemons.read_memory_mib(), TASK_COUNTS[name]
    elapsed, cpu_seconds = measure_convergence(deployment, count, *((NETWORK,) if name == "overlay" else ()))
    samples.add(deployment, f"{name}_ratio", elapsed)
    samples.add(deployment, f"{name}_processor_ratio", 1000 * cpu_seconds)
    if name == "n100":
        samples.add(deployment, "memory_task", (deployment.daemons.read_memory_mib() - before) / count)
    elapsed = tear_down_service(deployment)
    if name == "n100":
        samples.add(deployment, "remove100_ratio", elapsed)


def measure_runc_start(containerd: Containerd, directory: Path) -> float:
    """Return the CPU seconds per start of plain runc, using the rootfs and spec of a running container."""
    bundle = next(
        (containerd.folder / "state" / "io.containerd.runtime.v2.task" / "shoal").glob("*/rootfs/bin")
    ).parents[1]
    oci_spec = json.loads((bundle / "config.json").read_text())
    oci_spec["root"]["path"] = str(bundle / "rootfs")
    cpu_seconds = 0.0
    for number in range(RUNC_STARTS):
        name = f"alone-{number}"
        oci_spec["linux"]["cgroupsPath"] = f"/shoal/{name}-{os.getpid()}"
        (directory / name).mkdir()
        (directory / name / "config.json").write_text(json.dumps(oci_spec))
        runc = ("runc", "--root", str(directory / "runc"))
        with temporary_cgroup(name) as cgroup:
            runc_in_cgroup = ("sh", "-c", f'echo $$ > {cgroup.procs_file}; exec "$@"', "sh", *runc)
            _run_quietly(
                *runc_in_cgroup,
                "create",
                "--bundle",
                str(directory / name),
                "--pid-file",
                str(directory / name / "pid"),
                name,
            )
            _run_quietly(*runc_in_cgroup, "start", name)
            cpu_seconds += cgroup.read_cpu_seconds() + read_container_cpu_seconds(
                int((directory / name / "pid").read_text())
            )
        subprocess.run((*runc, "delete", "--force", name), check=True)
        shutil.rmtree(directory / name)
    return cpu_seconds / RUNC_STARTS


def _run_quietly(*command: str) -> None:
    """Run a command and discard its output.

    The container inherits the streams, so a pipe would never reach EOF.
    """
    devnull = subprocess.DEVNULL
    subprocess.run(command, check=True, stdin=devnull, stdout=devnull, stderr=devnull)


def build_metrics(samples: Samples) -> list[Measurement]:
    """Return the results for all metrics that were measured."""
    metrics = [samples.figure(f"{name}_ratio", "s", target) for name, target in TARGETS.items()]
    metrics += [samples.figure(f"{name}_processor_ratio", "ms a start") for name in TASK_COUNTS]
    metrics += [samples.figure("memory_quiet", "MiB", "<= 150"), samples.figure("memory_task", "MiB", "<= 1")]
    return [figure for figure in metrics if figure is not None]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument(
        "--only", default=",".join(SCENARIO_ORDER), help="of these, some (default %(default)s)"
    )
    add_engine_option(parser)
    args = parser.parse_args()
    selected = frozenset(args.only.split(","))
    use_engine(args.engine)
    samples, load = Samples(), list[float]()
    directory = Path(tempfile.mkdtemp(prefix="shoal-bench-"))
    tempfile.tempdir = "/dev/shm"  # stands in for /run for the Docker engine
    with start_deployments(directory) as (ours, baseline, containerd):
        versions = ComparedVersions(ours.side.release, baseline.side.release)
        for deployment in (ours, baseline):
            measure_convergence(deployment, 1)  # warm-up: an engine's first container is slower
            tear_down_service(deployment)
            Connection(deployment.side.socket).call(
                "POST", "/networks/create", {"Name": NETWORK, "Driver": "overlay"}
            )
            time.sleep(SETTLE_DELAY)
            samples.add(deployment, "memory_quiet", deployment.daemons.read_memory_mib())
        measure_convergence(ours, 1)
        runc_cpu_ms = [1000 * measure_runc_start(containerd, directory) for _ in range(args.rounds)]
        tear_down_service(ours)
        for name, number in product(
            (name for name in SCENARIO_ORDER if name in selected), range(args.rounds)
        ):
            for deployment in (ours, baseline) if number % 2 else (baseline, ours):
                measure(deployment, name, samples)
                load.append(os.getloadavg()[0])
    shutil.rmtree(directory, ignore_errors=True)
    limits = [
        Measurement("converge.runc_alone_processor", "ms a start", runc_cpu_ms),
        Measurement("converge.containerd_machine_load", "", load),
    ]
    publish_partial_results("containerd", [*build_metrics(samples), *limits], versions)


if __name__ == "__main__":
    main()

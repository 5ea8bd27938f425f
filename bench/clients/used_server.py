"""Measure whether a command costs more on a server that holds much else.

    make bench-used_server ENGINE=28-containerd

Compares the engine's CPU time for an unchanged `up` beside 500 other images and beside 5, and the daemon's CPU
time for `service why` beside 5,000 pending tasks and beside none. Both include the background work meanwhile.
"""

import argparse
import sys
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from bench.cpu_accounting import temporary_cgroup
from bench.engines import ComparedVersions, add_engine_option, fetch_version_label, use_engine
from bench.report import Measurement, publish_partial_results, wait_for_idle_cpu
from testkit.api_client import send_request
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import run
from testkit.images import busybox_archive, import_small_images
from testkit.waits import wait_until

IMAGE = "localhost/app"
FEW_IMAGES, MANY_IMAGES = 5, 500
PENDING_SERVICES, REPLICAS = 500, 10
COMMANDS_PER_SAMPLE = 5


def sample_cpu(pids: Sequence[int], command: Callable[[], object], rounds: int) -> list[float]:
    """Return the milliseconds of CPU time that the processes spend on one command."""
    samples = []
    command()
    with temporary_cgroup("used") as cgroup:
        cgroup.add_processes(pids)
        for _ in range(rounds):
            wait_for_idle_cpu(timeout=4.0)
            before = cgroup.read_cpu_seconds()
            for _ in range(COMMANDS_PER_SAMPLE):
                command()
            samples.append((cgroup.read_cpu_seconds() - before) * 1000 / COMMANDS_PER_SAMPLE)
    return samples


def list_engine_pids(node: Daemon) -> list[int]:
    """Return dockerd and its containerd."""
    pid = node.engine_pid
    lists = Path(f"/proc/{pid}/task").glob("*/children")
    return [pid, *(int(child) for file in lists for child in file.read_text().split())]


def create_pending_tasks(node: Daemon) -> None:
    template = {"ContainerSpec": {"Image": IMAGE}, "Placement": {"Constraints": ["node.labels.absent==1"]}}
    for number in range(PENDING_SERVICES):
        spec = {
            "Name": f"p{number}",
            "TaskTemplate": template,
            "Mode": {"Replicated": {"Replicas": REPLICAS}},
        }
        assert send_request(node, "POST", "/services/create", spec).status == 201

    def are_pending() -> bool:
        states = [task["Status"]["State"] for task in node.get("/tasks?brief=1")]
        return states.count("pending") == PENDING_SERVICES * REPLICAS

    wait_until(are_pending, what="all tasks are pending", every=1)


def measure(node: Daemon, directory: Path, rounds: int) -> list[Measurement]:
    file = directory / "compose.yaml"
    file.write_text(f"name: shop\nservices: {{web: {{image: {IMAGE}, init: true, command: sleep 100000}}}}\n")
    shoal = (str(Path(sys.executable).with_name("shoal")), "-H", node.url)

    def sample_up() -> list[float]:
        return sample_cpu(list_engine_pids(node), lambda: run((*shoal, "up", "-d", "-f", str(file))), rounds)

    def sample_why() -> list[float]:
        return sample_cpu([node.pid], lambda: run((*shoal, "service", "why", "shop_web")), rounds)

    import_small_images(node, range(FEW_IMAGES))
    beside_few, beside_none = sample_up(), sample_why()
    import_small_images(node, range(FEW_IMAGES, MANY_IMAGES))
    beside_many = sample_up()
    create_pending_tasks(node)
    return [
        Measurement("unchanged up, engine", "ms", beside_many, beside_few, "ratio <= 1.2"),
        Measurement("service why, daemon", "ms", sample_why(), beside_none, "ratio <= 2"),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5)
    add_engine_option(parser)
    args = parser.parse_args()
    use_engine(args.engine or "28-containerd")
    with tempfile.TemporaryDirectory(prefix="bu-") as name, Cluster("bused", Path(name)) as cluster:
        node = cluster.bring_up(managers=1, workers=0, archive=busybox_archive(Path(name)), image=IMAGE)
        measurements, label = measure(node, Path(name), args.rounds), fetch_version_label(node)
    publish_partial_results("used_server", measurements, ComparedVersions(label, label))


if __name__ == "__main__":
    main()

"""Benchmark the CPU time that the continuous port check adds to a daemon.

    python -m bench.resources.readiness [--tasks 100] [--rounds 3] [--seconds 60] [--no-save]

One node runs idle web servers. In each round, the daemon's CPU time is measured while they have a hostname,
so that their ports are checked, and while they have none. The difference also includes the daemon's other
work for HTTP ingress, so it is an upper bound. Writes bench/results/readiness.json.
"""

import argparse
import tempfile
import time
from pathlib import Path

from bench.network.dns import read_cpu_seconds
from bench.peers import IMAGE
from bench.report import Measurement, print_results, publish_results, wait_for_idle_cpu
from testkit.cluster_rig import Cluster, Daemon
from testkit.images import busybox_archive
from testkit.waits import wait_until
from worker.tasks.port_watch import LISTEN_TIMEOUT

SERVICE = "site"
START_TIMEOUT = 600


def list_ready_tasks(daemon: Daemon) -> set[str]:
    return {task["ID"] for task in daemon.tasks(SERVICE) if task["Shoal"]["Ready"]}


def measure_cpu(daemon: Daemon, flags: tuple[str, ...], seconds: float) -> float:
    """Update the service, and return the idle daemon's CPU usage as a percentage of one core."""
    tasks = list_ready_tasks(daemon)
    daemon.shoal("service", "update", "--detach", *flags, SERVICE)
    time.sleep(LISTEN_TIMEOUT)  # new tasks and ports are checked more thoroughly at first
    wait_for_idle_cpu()
    before = read_cpu_seconds(daemon.pid)
    time.sleep(seconds)
    used = read_cpu_seconds(daemon.pid) - before
    if list_ready_tasks(daemon) != tasks:
        raise RuntimeError("tasks were replaced or became unready during the measurement")
    return 100 * used / seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--tasks", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=60, help="of each measurement")
    parser.add_argument("--no-save", action="store_true", help="write nothing to bench/results")
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="shoal-readiness-") as directory,
        Cluster("bready", Path(directory), network="10.95.7") as cluster,
    ):
        daemon = cluster.add("m1").start()
        daemon.import_image(IMAGE, busybox_archive(Path(directory)), "ENV PATH=/bin")
        daemon.shoal("swarm", "init", "--advertise-addr", daemon.address)
        daemon.shoal("network", "create", "--driver=overlay", "--subnet=10.95.128.0/20", "front")
        daemon.shoal(
            *("service", "create", "--detach", "--no-resolve-image", f"--name={SERVICE}", "--network=front"),
            *(f"--replicas={args.tasks}", "--stop-grace-period=0s", IMAGE, "httpd", "-f", "-p", "80"),
        )
        wait_until(
            lambda: len(list_ready_tasks(daemon)) == args.tasks,
            what="all tasks are ready",
            seconds=START_TIMEOUT,
        )
        checked, unchecked = list[float](), list[float]()
        for _ in range(args.rounds):
            checked.append(measure_cpu(daemon, ("--web=site.test=80", "--web-plain"), args.seconds))
            unchecked.append(measure_cpu(daemon, ("--no-web",), args.seconds))
    added = [first - second for first, second in zip(checked, unchecked, strict=True)]
    measurements = [
        Measurement("readiness.tasks", "", [args.tasks]),
        Measurement("readiness.with_hostnames", "%", checked),
        Measurement("readiness.without_hostnames", "%", unchecked),
        Measurement("readiness.added_core_percent", "%", added, target="< 0.5"),
    ]
    (print_results if args.no_save else publish_results)("readiness", measurements)


if __name__ == "__main__":
    main()

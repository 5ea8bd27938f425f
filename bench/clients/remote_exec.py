"""Benchmark cross-node container access: `docker exec` through a manager versus on the container's node.

make bench-remote_exec
"""

import subprocess
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from bench.report import Measurement, publish_results
from testkit.cluster_rig import Cluster, Daemon
from testkit.images import busybox_archive

ROUNDS = 15
BULK_ROUNDS = 3
TRANSFER_MIB = 256


def main() -> None:
    with (
        tempfile.TemporaryDirectory(prefix="shoal-reach-") as directory,
        Cluster("reach", Path(directory), network="10.95.0") as cluster,
    ):
        manager = cluster.bring_up(managers=1, workers=1, archive=busybox_archive(Path(directory)))
        worker = cluster.daemons["w1"]
        flags = ("--detach", "--no-resolve-image", "--constraint", "node.role==worker")
        manager.docker("service", "create", "--name", "talk", *flags, "shoal-lab", "sleep", "100000")
        (task,) = manager.wait_running("talk", 1)
        container = task["Status"]["ContainerStatus"]["ContainerID"]
        download = ("exec", container, "dd", "if=/dev/zero", "bs=1M", f"count={TRANSFER_MIB}")
        upload = ("exec", "-i", container, "dd", "of=/dev/null", "bs=1M")
        publish_results(
            "remote_exec",
            [
                _measure_latency("remote_exec.exec_ms", manager, worker, ("exec", container, "true")),
                _measure_latency("remote_exec.inspect_ms", manager, worker, ("inspect", container)),
                _measure_latency("remote_exec.logs_ms", manager, worker, ("logs", container)),
                _measure_throughput("remote_exec.stdout_mib_s", manager, worker, download),
                _measure_throughput("remote_exec.stdin_mib_s", manager, worker, upload, with_stdin=True),
            ],
        )


def _measure_latency(metric: str, manager: Daemon, worker: Daemon, arguments: Sequence[str]) -> Measurement:
    """Measure the end-to-end CLI time in ms, alternating between the manager and the worker.

    The first round is discarded as warm-up.
    """
    remote, local = list[float](), list[float]()
    for _ in range(ROUNDS + 1):
        for daemon, times in ((manager, remote), (worker, local)):
            times.append(_time_command(daemon, arguments) * 1000)
    return Measurement(metric, "ms", remote[1:], local[1:])


def _measure_throughput(
    metric: str, manager: Daemon, worker: Daemon, arguments: Sequence[str], *, with_stdin: bool = False
) -> Measurement:
    rates: list[list[float]] = [[], []]
    for _ in range(BULK_ROUNDS):
        for daemon, samples in zip((manager, worker), rates, strict=True):
            samples.append(TRANSFER_MIB / _time_command(daemon, arguments, with_stdin=with_stdin))
    return Measurement(metric, "MiB/s", rates[0], rates[1])


def _time_command(daemon: Daemon, arguments: Sequence[str], *, with_stdin: bool = False) -> float:
    source = (
        subprocess.Popen(("head", "-c", str(TRANSFER_MIB << 20), "/dev/zero"), stdout=subprocess.PIPE)
        if with_stdin
        else None
    )
    start = time.perf_counter()
    command = ("docker", "-H", daemon.url, *arguments)
    stdin = source.stdout if source is not None else subprocess.DEVNULL
    subprocess.run(command, stdin=stdin, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, check=True)
    elapsed = time.perf_counter() - start
    if source is not None:
        source.wait()
    return elapsed


if __name__ == "__main__":
    main()

"""The start time and the anonymous memory of an idle worker's daemon, without its helper processes."""

import re
import statistics
import time
from pathlib import Path

from bench.daemon_costs import read_process_seconds, use_compiled_modules
from bench.resources.costs import Row
from testkit.cluster_rig import Cluster
from testkit.waits import wait_until

ROWS = (
    Row(70, "worker_memory", "Anonymous memory of an idle worker", "MiB", "<= 38"),
    Row(71, "worker_start", "CPU of a worker's start, until it has a session", "ms", "ratio <= 1.1"),
)
ROUNDS = 1
STARTS = 5
IDLE_SECONDS = 4.0
"""Longer than the delay after which the daemon frees its startup buffers."""


def measure(directory: Path) -> dict[str, float]:
    use_compiled_modules()
    with Cluster("costws", directory) as cluster:
        cluster.bring_up(managers=1, workers=1)
        worker, seconds = cluster.daemons["w1"], []
        for _ in range(STARTS):
            worker.stop()
            offset = worker.log.stat().st_size
            worker.start()
            wait_until(lambda: b"established session" in worker.log.read_bytes()[offset:], what="a session")  # noqa: B023
            seconds.append(read_process_seconds(worker.pid))
        time.sleep(IDLE_SECONDS)
        (kib,) = re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{worker.pid}/status").read_text())
    return {"worker_memory": int(kib) / 1024, "worker_start": 1000 * statistics.median(seconds)}

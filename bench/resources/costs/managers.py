"""An unchanged `up`, the leader's failover, and a manager's restart and memory, with three managers."""

import json
import re
import resource
import statistics
import sys
import time
from collections import defaultdict
from itertools import count
from pathlib import Path

from bench.daemon_costs import read_process_seconds, use_compiled_modules
from bench.resources.costs import Row
from testkit.api_client import send_request
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import run
from testkit.images import busybox_archive
from testkit.waits import wait_until

ROWS = (
    Row(72, "manager_memory", "Anonymous memory of a manager after a restart", "MiB", "ratio <= 1.1"),
    Row(73, "manager_start", "CPU of a manager's restart, until it answers", "ms", "ratio <= 1.1"),
    Row(74, "manager_restart", "Duration of that restart", "ms", "ratio <= 1.1"),
    Row(75, "failover", "From killing the leader to the next write", "ms", "ratio <= 1.1"),
    Row(88, "up_unchanged_cpu", "Client CPU of an unchanged `up`", "ms", "ratio <= 1.1"),
    Row(89, "up_unchanged", "Duration of an unchanged `up`", "ms", "ratio <= 1.1"),
)
ROUNDS = 2
SAMPLES = 7
IMAGE = "localhost/app"
IDLE_SECONDS = 4.0
"""Longer than the delay after which the daemon frees its startup buffers."""
_numbers = count()


def time_up(manager: Daemon, file: Path) -> dict[str, float]:
    start, before = time.monotonic(), sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    run((sys.executable, "-P", "-m", "shoal", "-H", manager.url, "up", "-d", "-f", str(file)))
    cpu = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before
    return {"up_unchanged": time.monotonic() - start, "up_unchanged_cpu": cpu}


def wait_for_write(manager: Daemon) -> None:
    def write() -> bool:
        config = {"Name": f"c{next(_numbers)}", "Data": "eA=="}
        return send_request(manager, "POST", "/configs/create", config).status == 201

    wait_until(write, what="a write succeeds", every=0.005)


def time_failover_and_restart(cluster: Cluster, leader: Daemon) -> dict[str, float]:
    follower = next(daemon for daemon in cluster.daemons.values() if daemon is not leader)
    killed_at = time.monotonic()
    leader.kill()
    wait_for_write(follower)
    started_at = time.monotonic()
    leader.start(wait=False)
    wait_until(lambda: leader.get("/nodes"), what="the manager answers", every=0.005)
    times = {"failover": started_at - killed_at, "manager_restart": time.monotonic() - started_at}
    times["manager_start"] = read_process_seconds(leader.pid)
    wait_for_write(leader)
    time.sleep(1)  # until it follows the new leader again
    return times


def measure(directory: Path) -> dict[str, float]:
    use_compiled_modules()
    service = {"image": IMAGE, "pull_policy": "never", "init": True, "command": "sleep 1000"}
    file = directory / "shop/compose.yaml"
    file.parent.mkdir()
    file.write_text(json.dumps({"services": dict.fromkeys(("web", "worker", "cache"), service)}))
    with Cluster("costmg", directory) as cluster:
        first = cluster.bring_up(managers=3, workers=0, archive=busybox_archive(directory), image=IMAGE)
        time_up(first, file)
        samples = [time_up(first, file) for _ in range(SAMPLES)]
        samples += [time_failover_and_restart(cluster, cluster.leader()) for _ in range(SAMPLES - 1)]
        samples.append(time_failover_and_restart(cluster, restarted := cluster.leader()))
        time.sleep(IDLE_SECONDS)
        (kib,) = re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{restarted.pid}/status").read_text())
    seconds = defaultdict[str, list[float]](list)
    for key, value in (item for sample in samples for item in sample.items()):
        seconds[key].append(value)
    medians = {key: 1000 * statistics.median(values) for key, values in seconds.items()}
    return {"manager_memory": int(kib) / 1024, **medians}

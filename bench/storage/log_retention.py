"""Benchmark retaining and searching the log of a removed task.

    python -m bench.storage.log_retention [--rounds 3]

A container on a real dockerd writes 200,000 access log lines. CPU time includes both the reader and dockerd.
Writes bench/results/log_retention.json.
"""

import argparse
import asyncio
import tempfile
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from bench.report import Measurement, publish_results, wait_for_idle_cpu
from bench.storage.logs import read_cpu_ms
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.line_search import open_line_search
from shoal_common.api.assignment import AssignedTask, LogRange
from shoal_common.api.specs import ContainerSpec, TaskSpec
from shoal_common.api.states import TaskState
from testkit.worker_rig import IMAGE, DockerdRig, dockerd
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.engine import DockerEngine
from worker.logs.retention import RetainedLogs

LINES = 200_000
LINE = (
    r"10.0.0.%d - - [24/Dec/2026:03:%02d:%02d +0000] \"GET /shop/item/%d?ref=mail HTTP/1.1\" 200 %d "
    r"\"https://shop.example.org/\" \"Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Firefox/128.0\"\n"
)
VALUES = "i * 31 % 251, i / 3600 % 60, i / 60 % 60, i, i * 7919 % 99991"
SCRIPT = f'BEGIN {{ for (i = 1; i <= {LINES}; i++) printf("{LINE}", {VALUES}) }}'
TASK = AssignedTask(
    id="task",
    service_id="service",
    service_name="web",
    slot=1,
    node_id="node",
    spec=TaskSpec(container_spec=ContainerSpec(image=IMAGE)),
    desired_state=TaskState.REMOVE,
)


async def measure_round(rig: DockerdRig, directory: Path) -> Sequence[float]:
    """Retain one log and search it.

    Returns the wall-clock and CPU seconds to retain the log, its size in MB, and the search time in seconds.
    """
    container = rig.docker("run", "--detach", "--network", "none", IMAGE, "awk", SCRIPT)
    rig.docker("wait", container)
    wait_for_idle_cpu()
    clock, pid = SystemClock(), rig.launcher.find_running_pid()
    with closing(DockerEngine(parse_engine_address(rig.address), clock=clock)) as engine:
        retained_logs = RetainedLogs(directory, engine, clock)
        retained_logs.configure("14d,5GB")
        dockerd_cpu_start, start, own_cpu_start = read_cpu_ms(pid), time.perf_counter(), time.process_time()
        await retained_logs.retain(TASK, container)
        retain_time = time.perf_counter() - start
        cpu_time = time.process_time() - own_cpu_start + (read_cpu_ms(pid) - dockerd_cpu_start) / 1000
        size = sum(path.stat().st_size for path in (directory / "lines").iterdir()) / 1e6

        start, matches = time.perf_counter(), 0
        async with open_line_search(f"item/{LINES}[?]", clock) as search:
            async for _, lines in retained_logs.query("web", LogRange(), has_container=lambda _: False):
                matches += len(await search.find_matches([line.line.rstrip(b"\n") for line in lines]))
        if matches != 1:
            raise AssertionError(f"the last line was found {matches} times")
        search_time = time.perf_counter() - start
    rig.docker("rm", container)
    return retain_time, cpu_time, size, search_time


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    rounds = []
    with dockerd("bench-kept") as rig:
        for _ in range(parser.parse_args().rounds):
            with tempfile.TemporaryDirectory(prefix="shoal-bench-kept-") as directory:
                rounds.append(asyncio.run(measure_round(rig, Path(directory))))
    retain_time, cpu_time, size, search_time = zip(*rounds, strict=True)
    measurements = [
        Measurement("log_retention.keep", "s", retain_time),
        Measurement("log_retention.keep_cpu", "s", cpu_time),
        Measurement("log_retention.disk", "MB", size),
        Measurement("log_retention.search", "s", search_time),
    ]
    publish_results("log_retention", measurements)


if __name__ == "__main__":
    main()

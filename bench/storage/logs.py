"""Benchmark log writing and reading against Docker.

    make bench-logs ENGINE=28                       use a specific Docker version
    .venv/bin/python -m bench.storage.logs --rounds 1

Reading is measured by `log_reading`. Write cost is the CPU time per megabyte of container output in the
logging process: Shoal's log helper, or dockerd with the `json-file` driver. The shim is excluded. With Shoal,
the workload writes directly to the pipe, so lines arrive without the batching that a shim would add.
"""

import argparse
import asyncio
import os
import subprocess
import tempfile
from pathlib import Path

from bench.engines import add_engine_option, use_engine
from bench.report import Measurement, publish_partial_results, publish_results
from bench.storage import log_reading
from shoal_common.aio.clock import SystemClock
from testkit.worker_rig import IMAGE, DockerdRig, dockerd
from worker.engines.containerd.logs.task_logs import TaskLogs

MEGABYTES = 60
LINE = "x" * 99
WRITE_SCRIPTS = {
    "blocks": f"yes {LINE} | head -c {MEGABYTES}000000",
    "lines": f"awk 'BEGIN {{ for (i = 0; i < {MEGABYTES}0000; i++) {{ print \"{LINE}\"; fflush() }} }}'",
}


def read_cpu_ms(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) * 1000 / os.sysconf("SC_CLK_TCK")


def measure_docker(rig: DockerdRig, script: str) -> float:
    pid = rig.launcher.find_running_pid()
    before = read_cpu_ms(pid)
    container = rig.docker("run", "--detach", "--network", "none", IMAGE, "sh", "-c", script)
    rig.docker("wait", container)
    cpu_ms = read_cpu_ms(pid) - before
    rig.docker("rm", container)
    return cpu_ms / MEGABYTES


async def measure_shoal(logs: TaskLogs, control_socket: Path, script: str) -> float:
    stdout, _ = await logs.open("bench", terminal=False)
    marker = os.fsencode(control_socket)
    pid = next(
        int(entry.parent.name)
        for entry in Path("/proc").glob("[0-9]*/cmdline")
        if marker in entry.read_bytes()
    )
    before = read_cpu_ms(pid)
    with open(stdout, "wb") as pipe:
        await asyncio.to_thread(subprocess.run, ("busybox", "sh", "-c", script), stdout=pipe, check=False)
    await logs.finish("bench")
    cpu_ms = read_cpu_ms(pid) - before
    await logs.remove("bench")
    return cpu_ms / MEGABYTES


async def measure(rounds: int, directory: Path, rig: DockerdRig) -> list[Measurement]:
    shoal_samples: dict[str, list[float]] = {name: [] for name in WRITE_SCRIPTS}
    docker_samples: dict[str, list[float]] = {name: [] for name in WRITE_SCRIPTS}
    logs = TaskLogs(logs_dir=directory / "logs", runtime_dir=directory / "run", clock=SystemClock())
    try:
        for _ in range(rounds):
            for name, script in WRITE_SCRIPTS.items():
                shoal_samples[name].append(await measure_shoal(logs, directory / "run" / "logs.sock", script))
                docker_samples[name].append(await asyncio.to_thread(measure_docker, rig, script))
    finally:
        await logs.stop()
    return [
        Measurement(
            f"logs.{name}_cpu_per_mb", "ms", shoal_samples[name], docker_samples[name], target="<= 1x"
        )
        for name in WRITE_SCRIPTS
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    add_engine_option(parser)
    args = parser.parse_args()
    rounds = args.rounds
    use_engine(args.engine)
    with dockerd("bench-logs") as rig, tempfile.TemporaryDirectory(prefix="shoal-bench-logs-") as directory:
        measurements = asyncio.run(measure(rounds, Path(directory), rig))
    publish_results("logs", measurements)
    with tempfile.TemporaryDirectory(prefix="shoal-bench-logs-", ignore_cleanup_errors=True) as directory:
        publish_partial_results("logs", *log_reading.measure(Path(directory), rounds))


if __name__ == "__main__":
    main()

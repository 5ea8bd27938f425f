"""Benchmark reading service logs against Docker Swarm on the same machine. Run by `bench.storage.logs`.

Both swarms have three managers, and logs are read through a follower. Each reader is a separate process:
`docker service logs` on both swarms, plus `shoal` on Shoal. The benchmark fails if a reader misses a line.
"""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from bench.docker_swarm import DockerSwarm
from bench.engines import ComparedVersions, fetch_version_label
from bench.report import Measurement
from testkit.cluster_rig import Cluster
from testkit.images import busybox_archive
from testkit.waits import wait_until

IMAGE = "shoal-lab"
SHOAL = (sys.executable, "-S", "-c", "import shoal.cli.main; shoal.cli.main.main()")
"""Equivalent of the installed entry point script."""
ROOT = Path(__file__).resolve().parents[2]
SMALL_LOG_LINES, LARGE_LOG_LINES, TASKS, READERS = 60_000, 1_000_000, 10, 8
LINES_PER_SECOND, FOLLOW_SECONDS = 50_000, 10
Command = tuple[str, ...]


def start_reader(command: Command) -> subprocess.Popen[bytes]:
    """Start a client whose output is a pipe. `SHOAL` needs the import path, because it skips `site`."""
    libraries = (path for path in sys.path if "site-packages" in path)
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join((str(ROOT), *libraries))}
    return subprocess.Popen(command, stdout=subprocess.PIPE, env=environment, cwd=ROOT)


def count_lines(*commands: Command) -> tuple[list[int], float]:
    """Run the readers concurrently. Return their line counts and the total elapsed seconds."""
    start = time.perf_counter()
    readers = [start_reader(command) for command in commands]
    counters = [
        subprocess.Popen(("wc", "-l"), stdin=reader.stdout, stdout=subprocess.PIPE) for reader in readers
    ]
    for reader in readers:
        assert reader.stdout is not None
        reader.stdout.close()
    line_counts = [int(counter.communicate()[0]) for counter in counters]
    for reader in readers:
        if reader.wait():
            raise AssertionError(f"a reader ended with exit status {reader.returncode}")
    return line_counts, time.perf_counter() - start


def time_readers(expected: int, *commands: Command) -> float:
    line_counts, seconds = count_lines(*commands)
    if line_counts != [expected] * len(commands):
        raise AssertionError(f"{expected} lines were written, and {line_counts} read")
    return seconds


def create_service(docker: Callable[..., str], name: str, script: str, *, replicas: int = 1) -> None:
    docker(
        *("service", "create", "--detach", "--name", name, "--replicas", str(replicas), "--no-resolve-image"),
        IMAGE,
        "sh",
        "-c",
        script,
    )


def wait_for_last_lines(command: Command, expected: int) -> None:
    """Wait until the engine has logged the last line of every task."""
    wait_until(
        lambda: (
            subprocess.run(
                (*command, "--tail", "1"), capture_output=True, text=True, check=False
            ).stdout.count("end")
            == expected
        ),
        what="all is written",
        seconds=300,
        every=1,
    )


def measure_follow_lag(docker: Callable[..., str], command: Command) -> float:
    """Return the delay in seconds between writing the last line and receiving it with `--follow`.

    The task writes `LINES_PER_SECOND` lines per second.
    """
    write_loop = f"i=0; while [ $i -lt {FOLLOW_SECONDS * 10} ]; do seq {LINES_PER_SECOND // 10}; i=$((i+1)); usleep 100000; done"
    script = f"{write_loop}; read up rest </proc/uptime; echo end-$up; sleep 10000"
    create_service(docker, "fast", script)
    lines, lag = 0, 0.0
    wait_until(lambda: docker("service", "ps", "-q", "fast"), what="it has a task", seconds=30)
    with subprocess.Popen((*command, "fast"), stdout=subprocess.PIPE, cwd=ROOT) as reader:
        assert reader.stdout is not None
        for line in reader.stdout:
            lines += 1
            if line.startswith(b"end-"):
                lag = float(Path("/proc/uptime").read_text().split()[0]) - float(line[4:])
                break
        reader.kill()
    docker("service", "rm", "fast")
    if lines != FOLLOW_SECONDS * LINES_PER_SECOND + 1:
        raise AssertionError(
            f"{FOLLOW_SECONDS * LINES_PER_SECOND + 1} lines were written, and {lines} followed"
        )
    return lag


def measure(directory: Path, rounds: int) -> tuple[Sequence[Measurement], ComparedVersions]:
    archive = busybox_archive(directory)
    with Cluster("logs", directory, network="10.96.0") as cluster:
        first = cluster.bring_up(managers=3, workers=0, archive=archive, image=IMAGE)
        swarm = DockerSwarm(
            cluster.lab, directory / "swarm", "10.95.0", archive=archive, image=IMAGE, managers=3
        )
        shoal_follower = next(daemon for daemon in cluster.daemons.values() if daemon is not cluster.leader())
        docker_follower = next(engine for engine in swarm.managers if engine is not swarm.leader())
        docker_command: Command = ("docker", "-H", shoal_follower.url, "service", "logs", "--raw")
        shoal_command = (*SHOAL, "-H", shoal_follower.url, "service", "logs", "--raw")
        baseline_command = ("docker", "-H", f"unix://{docker_follower.socket}", "service", "logs", "--raw")
        for docker in (first.docker, docker_follower.docker):
            create_service(docker, "one", f"seq {SMALL_LOG_LINES - 1}; echo end; sleep 10000")
        create_service(
            first.docker, "many", f"seq {LARGE_LOG_LINES // TASKS - 1}; echo end; sleep 10000", replicas=TASKS
        )
        for command, tasks in (
            ((*docker_command, "one"), 1),
            ((*baseline_command, "one"), 1),
            ((*docker_command, "many"), TASKS),
        ):
            wait_for_last_lines(command, tasks)
        measurements = []
        commands: Sequence[Command] = (docker_command, shoal_command, baseline_command)
        for name, expected, service, readers, target in (
            ("one_task", SMALL_LOG_LINES, "one", 1, "<= 0.8x"),
            ("eight_readers", SMALL_LOG_LINES, "one", READERS, "<= 0.8x"),
            ("ten_tasks", LARGE_LOG_LINES, "many", 1, "<= 10 s"),
        ):
            samples = {command: list[float]() for command in commands}
            for _ in range(rounds):
                for command, seconds in samples.items():
                    if (
                        command != baseline_command or expected < LARGE_LOG_LINES
                    ):  # the large log takes minutes on Docker
                        seconds.append(time_readers(expected, *[(*command, service)] * readers))
                        print(name, command[:3], f"{seconds[-1]:.2f} s", flush=True)
            measurements.append(
                Measurement(
                    f"logs.read_{name}", "s", samples[docker_command], samples[baseline_command], target
                )
            )
            measurements.append(
                Measurement(
                    f"logs.read_{name}_by_shoal",
                    "s",
                    samples[shoal_command],
                    samples[baseline_command],
                    target,
                )
            )
        lags = [measure_follow_lag(first.docker, (*docker_command, "-f")) for _ in range(rounds)]
        measurements.append(
            Measurement(
                "logs.follower_is_late",
                "s",
                lags,
                [measure_follow_lag(docker_follower.docker, (*baseline_command, "-f"))],
                "<= 1 s",
            )
        )
        return measurements, ComparedVersions(
            fetch_version_label(shoal_follower), fetch_version_label(docker_follower.socket)
        )

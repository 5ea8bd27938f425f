"""Benchmark reading a log through each of Shoal's interfaces, against Docker.

    make bench-log_interfaces ENGINE=28

Each side has a manager and a worker, and every client connects to the manager. The baseline for a container's
log is `docker logs` on the socket of the engine that runs it. The baseline for a service's log is
`docker service logs` in Docker's swarm mode. Times include the start of the client, except for the console. A
reader that misses a line fails the benchmark.
"""

import argparse
import asyncio
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from itertools import islice, product
from pathlib import Path

import aiohttp

from bench.docker_swarm import DockerSwarm
from bench.engines import ComparedVersions, add_engine_option, fetch_version_label, use_engine
from bench.report import Measurement, publish_results
from bench.storage.log_reading import SHOAL, Command, start_reader, time_readers, wait_for_last_lines
from testkit.cluster_rig import Cluster, Daemon
from testkit.console_rig import RunningConsole, console
from testkit.images import busybox_archive
from testkit.netlab import Engine

IMAGE = "localhost/logs"
FEW_LINES, MANY_LINES = 10, 200_000
LINE = "level=info method=GET path=/api/orders/%d status=200 duration=12ms agent=Mozilla/5.0"
PLACES = {"local": ("manager", "m1"), "remote": ("worker", "w1")}
"""The role of the task's node, and that node's name in Shoal's cluster."""
BASELINES = {
    "docker logs": "engine",
    "shoal logs": "engine",
    "docker service logs": "swarm",
    "shoal service logs": "swarm",
    "shoal project logs": "swarm",
    "console": "swarm",
}
Reader = Callable[[], float]


def create_service(docker: Callable[..., str], name: str, role: str, lines: int) -> None:
    """Create the only service of the stack `name`. Its log is not rotated."""
    script = f'BEGIN {{ for (i = 1; i < {lines}; i++) printf "{LINE}\\n", i; print "end" }}'
    docker(
        *("service", "create", "--detach", "--no-resolve-image", "--name", f"{name}_app"),
        *("--label", f"com.docker.stack.namespace={name}", "--constraint", f"node.role=={role}"),
        *("--log-driver", "json-file", "--log-opt", "max-size=1g"),
        *(IMAGE, "sh", "-c", f"awk '{script}'; sleep 10000"),
    )


def time_follower(lines: int, command: Command) -> float:
    """Return the seconds until a reader with `--follow` has printed the existing lines."""
    start = time.perf_counter()
    with start_reader(command) as reader:
        assert reader.stdout is not None
        last = next(islice(reader.stdout, lines - 1, None), b"")
        elapsed = time.perf_counter() - start
        reader.kill()
    if not last.endswith(b"end\n"):
        raise AssertionError(f"{command}: line {lines} is {last!r}")
    return elapsed


def time_console(manager: Daemon, service: str, tail: str, lines: int) -> float:
    """Return the seconds until the console's WebSocket has delivered the lines. It always follows."""

    async def read(running: RunningConsole) -> float:
        async with aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as session:
            (await session.get(running.address)).raise_for_status()
            socket = await session.ws_connect(f"{running.origin}/live", origin=running.origin, max_msg_size=0)
            start, received = time.perf_counter(), 0
            parameters = {"service": service, "tail": tail}
            await socket.send_json({"open": 1, "channel": "logs", "parameters": parameters})
            while received < lines:
                received += len((await socket.receive_json(timeout=60))["items"])
            return time.perf_counter() - start

    with console(manager) as running:
        return asyncio.run(read(running))


def build_commands(manager: Daemon, node: Daemon, swarm: Engine, name: str) -> Mapping[str, Command]:
    service = f"{name}_app"
    container = manager.wait_running(service, 1)[0]["Status"]["ContainerStatus"]["ContainerID"]
    docker, shoal = ("docker", "-H", manager.url), (*SHOAL, "-H", manager.url)
    return {
        "engine": ("docker", "-H", node.engine_url, "logs", container),
        "swarm": ("docker", "-H", f"unix://{swarm.socket}", "service", "logs", service),
        "docker logs": (*docker, "logs", container),
        "shoal logs": (*shoal, "logs", container),
        "docker service logs": (*docker, "service", "logs", service),
        "shoal service logs": (*shoal, "service", "logs", service),
        "shoal project logs": (*shoal, "project", "-p", name, "logs"),
    }


def list_cases(cluster: Cluster, swarm: Engine) -> Iterator[tuple[str, Mapping[str, Reader]]]:
    """Create the services, and yield the name and the readers of each case."""
    manager = cluster.daemons["m1"]
    for (place, (role, node)), lines in product(PLACES.items(), (FEW_LINES, MANY_LINES)):
        name = f"{place}{lines}"
        for docker in (manager.docker, swarm.docker):
            create_service(docker, name, role, lines)
        commands = build_commands(manager, cluster.daemons[node], swarm, name)
        for baseline in ("engine", "swarm"):
            wait_for_last_lines(commands[baseline], 1)
        cases: list[tuple[str, Callable[[int, Command], float], int, Command]]
        cases = [(f"{lines:,} lines", time_readers, lines, ())]
        if lines == MANY_LINES:
            cases.append((f"--tail {FEW_LINES}", time_readers, FEW_LINES, ("--tail", str(FEW_LINES))))
            cases.append(("--follow", time_follower, lines, ("--follow",)))
        for case, time_reader, count, flags in cases:
            readers: dict[str, Reader] = {
                reader: partial(time_reader, count, (*command, *flags))
                for reader, command in commands.items()
            }
            if time_reader is time_readers:
                tail = str(count) if flags else "all"
                readers["console"] = partial(time_console, manager, f"{name}_app", tail, count)
            yield f"{place}, {case}", readers


def measure(directory: Path, rounds: int) -> tuple[list[Measurement], ComparedVersions]:
    archive, measurements = busybox_archive(directory), []
    with Cluster("logs", directory, network="10.96.0") as cluster:
        manager = cluster.bring_up(managers=1, workers=1, archive=archive, image=IMAGE)
        (swarm,) = DockerSwarm(
            cluster.lab, directory / "swarm", "10.95.0", archive=archive, image=IMAGE, workers=1
        ).managers
        for case, readers in list_cases(cluster, swarm):
            samples = {name: list[float]() for name in readers}
            for number in range(rounds):
                for name in reversed([*readers]) if number % 2 else readers:
                    samples[name].append(readers[name]())
            print(case, {name: round(min(seconds), 3) for name, seconds in samples.items()}, flush=True)
            measurements += [
                Measurement(f"{name}, {case}", "s", samples[name], samples[baseline])
                for name, baseline in BASELINES.items()
                if name in samples
            ]
        return measurements, ComparedVersions(fetch_version_label(manager), fetch_version_label(swarm.socket))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    add_engine_option(parser)
    args = parser.parse_args()
    use_engine(args.engine)
    with tempfile.TemporaryDirectory(prefix="shoal-bench-logs-", ignore_cleanup_errors=True) as directory:
        publish_results("log_interfaces", *measure(Path(directory), args.rounds))


if __name__ == "__main__":
    main()

"""Benchmark `shoal up` against `docker compose up`, with the same file and engine.

    make bench-compose ENGINE=28

A single Shoal node and Docker Compose alternate on the node's engine. Times entire commands (an initial `up
-d` of ten services and a no-op `up -d`), and the delay until a saved file is synced into the container. The
engine has 50 other images, and the project has had twelve releases before its no-op `up -d`.
"""

import argparse
import os
import resource
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from bench.engines import (
    ComparedVersions,
    add_engine_option,
    fetch_version_label,
    format_compose_label,
    use_engine,
)
from bench.report import Measurement, publish_partial_results, wait_for_idle_cpu
from testkit.cluster_rig import Cluster
from testkit.images import busybox_archive, import_small_images
from testkit.waits import wait_until

SERVICES = 10
IMAGE = "shoal-lab"
SAVES_PER_ROUND = 5
OTHER_IMAGES, EARLIER_RELEASES = 50, 12
BUNDLED_COMPOSE = Path(__file__).parents[2] / ".engines" / "compose" / "bin" / "docker-compose"


class ComposeTool(NamedTuple):
    """A CLI that runs Compose projects."""

    name: str
    command: tuple[str, ...]
    environment: Mapping[str, str]

    def run(self, file: Path, *args: str) -> tuple[float, float]:
        """Run a command to completion and return its wall-clock and CPU seconds."""
        cpu_start, start = _children_cpu_seconds(), time.perf_counter()
        subprocess.run(
            self.build_command(file, *args), check=True, capture_output=True, env=self._full_environment()
        )
        return time.perf_counter() - start, _children_cpu_seconds() - cpu_start

    def build_command(self, file: Path, *args: str) -> tuple[str, ...]:
        return (*self.command, "--file", str(file), *args)

    def _full_environment(self) -> dict[str, str]:
        return {**os.environ, **self.environment}

    @contextmanager
    def watching(self, file: Path) -> Iterator[None]:
        command = self.build_command(file, "watch", "--no-up")
        process = subprocess.Popen(
            command, env=self._full_environment(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        try:
            yield
        finally:
            process.terminate()
            process.wait()


def _children_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def write_project(directory: Path) -> Path:
    """Write a project with ten services, one of which watches a directory."""
    (directory / "src").mkdir(parents=True)
    (directory / "src" / "file").write_text("0")
    service = f"{{image: {IMAGE}, init: true, command: sleep 100000, stop_grace_period: 1s}}"
    services = [f"  s{number}: {service}\n" for number in range(1, SERVICES)]
    watch = "develop: {watch: [{path: ./src, target: /src, action: sync}]}"
    watched = f"  watched: {service.replace('}', f', {watch}}}', 1)}\n"
    file = directory / "compose.yaml"
    file.write_text(f"name: {directory.name}\nservices:\n{''.join(services)}{watched}")
    return file


def add_history(tool: ComposeTool, file: Path) -> None:
    """Release a change to one service several times, ending with the original file."""
    original = file.read_text()
    for number in reversed(range(EARLIER_RELEASES)):
        file.write_text(original.replace("sleep 100000", f"sleep {100000 + number}", 1))
        tool.run(file, "up", "-d")


def measure_file_sync(file: Path, engine: Path, project: str) -> float:
    """Modify the watched file and return the seconds until the change reaches the container."""
    query = (
        "docker",
        "-H",
        f"unix://{engine}",
        "ps",
        "-q",
        "--no-trunc",
        "--filter",
        f"name={project}.watched",
    )
    container = subprocess.run(query, check=True, capture_output=True, text=True).stdout.strip()
    inspect = ("docker", "-H", f"unix://{engine}", "inspect", "-f", "{{.State.Pid}}", container)
    pid = subprocess.run(inspect, check=True, capture_output=True, text=True).stdout.strip()
    synced_path, text = Path(f"/proc/{pid}/root/src/file"), str(time.time_ns())
    start = time.perf_counter()
    (file.parent / "src" / "file").write_text(text)
    wait_until(
        lambda: synced_path.exists() and synced_path.read_text() == text,
        what="the file is there",
        every=0.002,
    )
    return time.perf_counter() - start


def measure(
    tools: Sequence[ComposeTool], engine: Path, directory: Path, rounds: int
) -> dict[str, dict[str, list[float]]]:
    """Return the durations in seconds, keyed by step and tool name."""
    samples: dict[str, dict[str, list[float]]] = {}

    def add(metric: str, tool: ComposeTool, elapsed: float) -> None:
        samples.setdefault(metric, {}).setdefault(tool.name, []).append(elapsed)

    files = {tool.name: write_project(directory / tool.name) for tool in tools}
    for number in range(rounds):
        # Alternate the order between rounds.
        for tool in tools if number % 2 else tools[::-1]:
            file = files[tool.name]
            wait_for_idle_cpu(timeout=6.0, window=0.2)
            add(f"first `up -d` of {SERVICES} services", tool, tool.run(file, "up", "-d")[0])
            add_history(tool, file)
            wait_for_idle_cpu(timeout=6.0, window=0.2)
            elapsed, cpu_seconds = tool.run(file, "up", "-d")
            add("`up -d` without a change", tool, elapsed)
            add("the same, processor time of the command", tool, cpu_seconds)
            with tool.watching(file):
                time.sleep(3)  # neither tool signals when its watcher is ready
                for _ in range(SAVES_PER_ROUND):
                    add(
                        "from a saved file to the container", tool, measure_file_sync(file, engine, tool.name)
                    )
            add("`down`", tool, tool.run(file, "down")[0])
    return samples


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    installed = shutil.which(BUNDLED_COMPOSE) or shutil.which("docker-compose")
    parser.add_argument("--compose", default=installed, help="Docker's Compose")
    add_engine_option(parser)
    args = parser.parse_args()
    if not args.compose:
        sys.exit("docker-compose is not installed; name it with --compose")
    use_engine(args.engine)
    load = os.getloadavg()[0]
    with tempfile.TemporaryDirectory(prefix="bc-") as name, Cluster("bcomp", Path(name)) as cluster:
        node = cluster.bring_up(managers=1, workers=0, archive=busybox_archive(Path(name)))
        import_small_images(node, range(OTHER_IMAGES))
        engine = node.folder / "run" / "engine" / "docker.sock"
        shoal = (str(Path(sys.executable).with_name("shoal")), "-H", node.url, "project")
        tools = (
            ComposeTool("shoal", shoal, {"XDG_CACHE_HOME": name}),
            ComposeTool("compose", (args.compose,), {"DOCKER_HOST": f"unix://{engine}"}),
        )
        samples = measure(tools, engine, Path(name), args.rounds)
        version = subprocess.run(
            (args.compose, "version", "--short"), capture_output=True, text=True, check=True
        )
        versions = ComparedVersions(fetch_version_label(node), format_compose_label(version.stdout))
    publish_partial_results(
        "compose",
        [
            Measurement(metric, "s", by_tool["shoal"], by_tool["compose"])
            for metric, by_tool in samples.items()
        ],
        versions,
    )
    print(f"\nLoad average before and after: {load:.1f}, {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    main()

"""Benchmark `shoal up` against `docker compose up` from a laptop, over SSH with a round-trip time of 80 ms.

    make bench-laptop ENGINE=28

Both tools use the same engine, sshd and buildx. The project has four services, three of which are built from
100 source files each. `shoal up` always builds, so Compose gets `--build`. After an edit, the new line must be in
the running container.

The first series has a default SSH configuration, and every command starts without a login. The second has the
`ControlMaster` settings that Docker recommends, and every command finds a login that is already open.
"""

import argparse
import json
import random
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

from bench.clients.compose import BUNDLED_COMPOSE, ComposeTool
from bench.engines import (
    ComparedVersions,
    add_engine_option,
    fetch_version_label,
    format_compose_label,
    use_engine,
)
from bench.report import Measurement, publish_results, wait_for_idle_cpu
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.commands import run
from testkit.images import busybox_archive
from testkit.netlab import Host
from testkit.slow_link import LinkQuality
from testkit.sshd import SshClient, Sshd

IMAGE = "localhost/lab"
LINK = LinkQuality(delay_ms=40, megabits=20)
BUILDX_PLUGINS = REPOSITORY / ".engines/buildx-debian/root/usr/libexec/docker/cli-plugins"
BUILT = ("web", "api", "worker")


def write_project(directory: Path) -> Path:
    service = {"init": True, "command": "sleep 100000"}
    services: dict[str, object] = {"db": {**service, "image": IMAGE}}
    rng = random.Random(directory.name)
    for name in BUILT:
        # BuildKit identifies an uploaded context by its base name, so the tools must not share one.
        context = directory / f"{directory.name}-{name}"
        services[name] = {**service, "build": context.name}
        context.mkdir(parents=True)
        (context / "Dockerfile").write_text(f"FROM {IMAGE}\nCOPY . /app\n")
        for number in range(100):
            (context / f"{number}.txt").write_text(rng.randbytes(5000).hex())
    (directory / "compose.yaml").write_text(json.dumps({"services": services}))
    return directory / "compose.yaml"


def count_sent_bytes(host: Host) -> int:
    (link,) = json.loads(host.run("ip", "-j", "-s", "link", "show", "eth0"))
    return int(link["stats64"]["tx"]["bytes"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=2)
    add_engine_option(parser)
    args = parser.parse_args()
    use_engine(args.engine)
    run((str(REPOSITORY / "packaging/engines.sh"), "compose", "buildx-debian"), timeout=900)
    samples: dict[tuple[str, str], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with tempfile.TemporaryDirectory(prefix="bl-") as name, Cluster("blap", Path(name)) as cluster:
        directory = Path(name)
        node = cluster.bring_up(managers=1, workers=0, archive=busybox_archive(directory), image=IMAGE)
        laptop = SshClient(cluster.client(), directory / "laptop")
        server = Sshd(node, laptop)
        (laptop.directory / ".docker").mkdir()
        (laptop.directory / ".docker/cli-plugins").symlink_to(BUILDX_PLUGINS)
        shoal = (str(Path(sys.executable).with_name("shoal")), "-H", server.url, "project")
        tools = (
            ComposeTool("shoal", shoal, laptop.env),
            ComposeTool("compose", (str(BUNDLED_COMPOSE),), {**laptop.env, "DOCKER_HOST": server.url}),
        )
        files = {tool.name: write_project(directory / tool.name) for tool in tools}
        for tool in tools:
            tool.run(files[tool.name], "up", "-d")
        cluster.lab.set_link("client", LINK)

        def measure(step: str, tool: ComposeTool, *, is_shared: bool) -> None:
            logins, sent = server.count_logins(), count_sent_bytes(laptop.host)
            if is_shared:
                step += ", shared login"
            else:
                laptop.configure(f"SetEnv RUN={logins}")  # Shoal reuses no login after a change of settings
            wait_for_idle_cpu(timeout=3.0, window=0.2)
            samples[step, "s"][tool.name].append(tool.run(files[tool.name], "up", "-d", "--build")[0])
            samples[f"{step}, logins", ""][tool.name].append(server.count_logins() - logins)
            samples[f"{step}, sent", "kB"][tool.name].append((count_sent_bytes(laptop.host) - sent) / 1000)

        def run_series(*, is_shared: bool) -> None:
            for number in range(args.rounds):
                for tool in tools if number % 2 else tools[::-1]:
                    measure("unchanged `up -d`", tool, is_shared=is_shared)
                    line = f"edit {number} {is_shared}"
                    (directory / tool.name / f"{tool.name}-web/0.txt").write_text(line)
                    measure("`up -d` after an edit", tool, is_shared=is_shared)
                    container = node.engine("ps", "-q", "--filter", f"name={tool.name}.web").strip()
                    assert node.engine("exec", container, "cat", "/app/0.txt") == line

        run_series(is_shared=False)
        laptop.configure("ControlMaster auto", f"ControlPath {directory}/control", "ControlPersist 60")
        for tool in tools:
            tool.run(files[tool.name], "up", "-d")
        run_series(is_shared=True)
        version = run((str(BUNDLED_COMPOSE), "version", "--short"))
        versions = ComparedVersions(fetch_version_label(node), format_compose_label(version))
    measurements = [
        Measurement(
            metric,
            unit,
            values["shoal"],
            values["compose"],
            "ratio <= 0.5" if unit == "s" and "shared" not in metric else "",
        )
        for (metric, unit), values in samples.items()
    ]
    publish_results("laptop", measurements, versions)


if __name__ == "__main__":
    main()

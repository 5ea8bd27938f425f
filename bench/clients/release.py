"""Benchmark a one-line change to a built web application, from the command until a visitor gets the new version.

    make bench-release ENGINE=28-containerd
    .venv/bin/python -m bench.clients.release --engine 28-containerd --only two-nodes

    one-node     `shoal up -d` against `docker compose up -d --build --wait`, on the same engine
    two-nodes    `shoal up -d` against `docker build`, `docker push` and `docker stack deploy`
    large-base   `shoal up -d` on two nodes, with a base of 1 GB against one of 100 MB
    upload       the bytes that a team member sends for staging and production, against the new layer

In the first two, each engine has 50 other images. Each project has had twelve earlier releases.

The base is 200 MB of random data, and every tool builds with buildx. On two nodes, the application runs on the
worker, so its image must travel. Each tool stops the old container first, and no visitor waits for the health
check. That favors Swarm: its task publishes a host port, because the routing mesh needs a kernel with IPVS.
"""

import argparse
import json
import os
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, NamedTuple

from bench.clients.compose import BUNDLED_COMPOSE, EARLIER_RELEASES, OTHER_IMAGES
from bench.clients.laptop import BUILDX_PLUGINS, count_sent_bytes
from bench.docker_swarm import DockerSwarm
from bench.engines import (
    ComparedVersions,
    add_engine_option,
    fetch_version_label,
    format_compose_label,
    use_engine,
)
from bench.peers import REGISTRY_PORT, serve_plain_registry, time_until
from bench.report import Measurement, publish_partial_results, wait_for_idle_cpu
from testkit.cluster_rig import REPOSITORY, Cluster, Daemon
from testkit.commands import run
from testkit.images import busybox_archive, import_small_images
from testkit.netlab import Host
from testkit.sshd import SshClient, Sshd

NETWORK = "10.92.0"
BASE = "localhost/base"
BASE_MB, SMALL_BASE_MB, LARGE_BASE_MB = 200, 100, 1000
ASSET_BYTES = 45_000
VISIT_INTERVAL = 0.01
SHOAL = str(Path(sys.executable).with_name("shoal"))
ON_WORKER: Mapping[str, Any] = {"deploy": {"placement": {"constraints": ["node.role == worker"]}}}
Result = tuple[Sequence[Measurement], ComparedVersions]


class Application(NamedTuple):
    """A project whose page is its version."""

    directory: Path
    port: int

    def write(self, base: str = BASE, **settings: object) -> Application:
        # BuildKit identifies an uploaded context by its base name, so each project has its own.
        (self.directory / "www").mkdir(parents=True)
        (self.directory / "www/asset").write_bytes(os.urandom(ASSET_BYTES))
        (self.directory / "Dockerfile").write_text(
            f'FROM {base}\nCOPY www /www\nCMD ["/bin/httpd", "-f", "-p", "8080", "-h", "/www"]\n'
        )
        test = ["CMD", "/bin/wget", "-qO/dev/null", "http://127.0.0.1:8080/"]
        web = {
            "build": ".",
            "init": True,
            "ports": [f"{self.port}:8080"],
            "healthcheck": {"test": test, "start_period": "30s", "start_interval": "1s"},
        }
        (self.directory / "compose.yaml").write_text(json.dumps({"services": {"web": web | settings}}))
        return self

    def edit(self) -> str:
        version = str(time.time_ns())
        (self.directory / "www/index.html").write_text(version)
        return version

    def run(self, *command: str, **env: str) -> None:
        env = {**os.environ, **_get_client_settings(self.directory.parent), **env}
        done = subprocess.run(command, cwd=self.directory, env=env, capture_output=True, check=False)
        if done.returncode:
            raise RuntimeError(f"{' '.join(command)}: {(done.stdout + done.stderr).decode()}")


class Contestant(NamedTuple):
    application: Application
    address: str
    deploy: Callable[[str], None]
    """Runs the commands that release this version."""


def _get_client_settings(directory: Path) -> Mapping[str, str]:
    return {"DOCKER_CONFIG": str(directory / "docker"), "XDG_CACHE_HOME": str(directory / "cache")}


@contextmanager
def open_cluster() -> Iterator[Cluster]:
    with (
        tempfile.TemporaryDirectory(prefix="br-") as name,
        Cluster("brel", Path(name), network=NETWORK) as cluster,
    ):
        (cluster.folder / "docker").mkdir()
        (cluster.folder / "docker/cli-plugins").symlink_to(BUILDX_PLUGINS)
        yield cluster


@contextmanager
def write_base(directory: Path, megabytes: int) -> Iterator[Path]:
    """Yield a root file system with busybox and incompressible data."""
    archive = busybox_archive(directory)
    with tarfile.open(archive, "a") as tar, Path("/dev/urandom").open("rb") as noise:
        entry = tarfile.TarInfo("data")
        entry.size = megabytes * 10**6
        tar.addfile(entry, noise)
    yield archive
    archive.unlink()


def import_base(engine_url: str, directory: Path, megabytes: int = BASE_MB, name: str = BASE) -> None:
    with write_base(directory, megabytes) as archive:
        run(("docker", "-H", engine_url, "import", str(archive), name), timeout=600)


def enter_shoal(node: Daemon, application: Application) -> Contestant:
    return Contestant(application, node.address, lambda _: application.run(SHOAL, "-H", node.url, "up", "-d"))


class Times(NamedTuple):
    """Seconds from the start of each release."""

    served: list[float]
    ended: list[float]


def time_release(visitor: Host, contestant: Contestant, times: Times) -> None:
    """Change the page, deploy it, and record when the visitor gets it and when the command ends."""
    version = contestant.application.edit()

    def deploy() -> None:
        start = time.monotonic()
        contestant.deploy(version)
        times.ended.append(time.monotonic() - start)

    def is_served() -> bool:
        if command.done():
            command.result()
        with closing(HTTPConnection(contestant.address, contestant.application.port, timeout=0.2)) as client:
            try:
                client.request("GET", "/")
                page = client.getresponse().read().decode()
            except HTTPException:
                return False
        return page == version

    with ThreadPoolExecutor(1) as pool:
        command = pool.submit(deploy)
        with visitor.inside():
            times.served.append(time_until(is_served, every=VISIT_INTERVAL))
        command.result()


def time_pairs(cluster: Cluster, pair: Sequence[Contestant], rounds: int) -> list[Times]:
    """Return each contestant's times after its earlier releases. The order alternates."""
    visitor, samples = cluster.client(), [Times([], []) for _ in pair]
    for contestant in pair:
        contestant.deploy(contestant.application.edit())
        for _ in range(EARLIER_RELEASES - 1):
            time_release(visitor, contestant, Times([], []))
    for number in range(rounds):
        for index in (0, 1) if number % 2 else (1, 0):
            wait_for_idle_cpu(timeout=4.0)
            time_release(visitor, pair[index], samples[index])
    return samples


def measure_one_node(cluster: Cluster, rounds: int) -> Result:
    node = cluster.bring_up(managers=1, workers=0)
    import_base(node.engine_url, cluster.folder)
    import_small_images(node, range(OTHER_IMAGES))
    theirs = Application(cluster.folder / "theirs", 8081).write()
    up = (str(BUNDLED_COMPOSE), "up", "-d", "--build", "--wait")
    compose = Contestant(theirs, node.address, lambda _: theirs.run(*up, DOCKER_HOST=node.engine_url))
    ours = enter_shoal(node, Application(cluster.folder / "ours", 8080).write())
    shoal_times, compose_times = time_pairs(cluster, (ours, compose), rounds)
    version = run((str(BUNDLED_COMPOSE), "version", "--short"))
    return (
        [
            Measurement(
                "one node, against Compose", "s", shoal_times.served, compose_times.served, "ratio <= 1.1"
            ),
            Measurement("one node, until the command ends", "s", shoal_times.ended, compose_times.ended),
        ],
        ComparedVersions(fetch_version_label(node), format_compose_label(version)),
    )


def measure_two_nodes(cluster: Cluster, rounds: int) -> Result:
    node = cluster.bring_up(managers=1, workers=1)
    import_base(node.engine_url, cluster.folder)
    ours = enter_shoal(node, Application(cluster.folder / "ours", 8080).write(**ON_WORKER))
    registry_host = cluster.client("registry")
    with (
        write_base(cluster.folder, BASE_MB) as archive,
        serve_plain_registry(registry_host, cluster.folder) as registry,
    ):
        settings = {"insecure-registries": [f"{registry_host.address}:{REGISTRY_PORT}"]}
        swarm = DockerSwarm(
            cluster.lab, cluster.folder, NETWORK, archive=archive, image=BASE, workers=1, settings=settings
        )
        for daemon, engine in zip(cluster.daemons.values(), swarm.nodes.values(), strict=True):
            import_small_images(daemon, range(OTHER_IMAGES))
            import_small_images(engine.socket, range(OTHER_IMAGES))
        manager, port = swarm.managers[0], {"target": 8080, "published": 8080, "mode": "host"}
        theirs = Application(cluster.folder / "theirs", 8080)
        theirs.write(BASE, image=f"{registry}/web:${{VERSION}}", ports=[port], **ON_WORKER)

        def deploy(version: str) -> None:
            docker, image = ("docker", "-H", f"unix://{manager.socket}"), f"{registry}/web:{version}"
            theirs.run(*docker, "build", "--tag", image, ".")
            theirs.run(*docker, "push", image)
            theirs.run(*docker, "stack", "deploy", "--detach", "-c", "compose.yaml", "shop", VERSION=version)

        peer = Contestant(theirs, swarm.nodes["dw1"].host.address, deploy)
        shoal_times, swarm_times = time_pairs(cluster, (ours, peer), rounds)
    return (
        [
            Measurement(
                "two nodes, against Swarm", "s", shoal_times.served, swarm_times.served, "ratio <= 0.3"
            )
        ],
        ComparedVersions(fetch_version_label(node), fetch_version_label(manager.socket)),
    )


def measure_large_base(cluster: Cluster, rounds: int) -> Result:
    node, pair = cluster.bring_up(managers=1, workers=1), []
    for port, megabytes in enumerate((LARGE_BASE_MB, SMALL_BASE_MB), 8080):
        base = f"{BASE}:{megabytes}"
        import_base(node.engine_url, cluster.folder, megabytes, base)
        application = Application(cluster.folder / f"base{megabytes}", port).write(base, **ON_WORKER)
        pair.append(enter_shoal(node, application))
    large, small = time_pairs(cluster, pair, rounds)
    label = fetch_version_label(node)
    return (
        [Measurement("two nodes, 1 GB against 100 MB", "s", large.served, small.served, "ratio <= 1.3")],
        ComparedVersions(label, label),
    )


def measure_upload(cluster: Cluster, _rounds: int) -> Result:
    """Count all that a laptop sends over SSH. One round is enough, because the result hardly varies."""
    node, projects = cluster.bring_up(managers=1, workers=0), ("shop-staging", "shop")
    node.shoal("team", "create", "shop", *(f"--stack={project}" for project in projects))
    token = node.shoal("user", "token", "ci", "--team", "shop", "--role", "deploy").strip()
    laptop = SshClient(cluster.client(), cluster.folder / "laptop")
    server, docker = Sshd(node, laptop), f"unix://{laptop.host.engine(cluster.folder / 'engine').socket}"
    import_base(docker, cluster.folder)
    application = Application(cluster.folder / "shop", 0).write(ports=[])
    env = {**laptop.env, **_get_client_settings(cluster.folder), "SHOAL_TOKEN": token, "DOCKER_HOST": docker}

    def release() -> float:
        version, before = application.edit(), count_sent_bytes(laptop.host)
        for project in projects:
            application.run(SHOAL, "-H", server.url, "up", "-d", "-p", project, **env)
            assert node.shoal("exec", f"{project}_web.1", "/bin/cat", "/www/index.html") == version
        return (count_sent_bytes(laptop.host) - before) / 1000

    release()
    return (
        [
            Measurement(
                "sent by a member, two projects", "kB", [release()], [ASSET_BYTES / 1000], "peer + 1000"
            )
        ],
        ComparedVersions(fetch_version_label(node), ""),
    )


MEASURES = {
    "one-node": measure_one_node,
    "two-nodes": measure_two_nodes,
    "large-base": measure_large_base,
    "upload": measure_upload,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=6, help="pairs of releases (default %(default)s)")
    parser.add_argument("--only", choices=MEASURES, action="append", help="run only this measure")
    add_engine_option(parser)
    args = parser.parse_args()
    use_engine(args.engine or "28-containerd")  # the image store that new hosts have
    run((str(REPOSITORY / "packaging/engines.sh"), "compose", "buildx-debian"), timeout=900)
    for name in args.only or MEASURES:
        with open_cluster() as cluster:
            measurements, versions = MEASURES[name](cluster, args.rounds)
        publish_partial_results("release", measurements, versions)


if __name__ == "__main__":
    main()

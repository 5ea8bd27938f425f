"""Benchmark deployments against the previous release, and `docker stack deploy` against Docker's swarm mode.

    .venv/bin/python -m bench.clients.deployments --only stack --services 3 --rounds 3

    stack   `docker stack deploy` of a new, a changed and an unchanged file. Every service changes, and serves
            its version on a host port. A release has arrived when a visitor gets it from all of them.
    wait    `docker stack deploy --detach=false`, which monitors each service in turn, here for one second
    up      `shoal up -d` of a quiet site and its backend, and of one changed line in a built image

Each system is one node with its own engine, and they take turns.
"""

import argparse
import json
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any, NamedTuple

from bench.clients.release import NETWORK, SHOAL, VISIT_INTERVAL, Application, import_base, open_cluster
from bench.docker_swarm import DockerSwarm
from bench.engines import ComparedVersions, add_engine_option, fetch_version_label, use_engine
from bench.peers import time_until
from bench.report import Measurement, publish_partial_results, wait_for_idle_cpu
from bench.source_trees import export_commit
from testkit.api_client import get
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.commands import run
from testkit.images import busybox_archive
from testkit.netlab import Host
from testkit.releases import PREVIOUS_RELEASE, RELEASES
from testkit.waits import wait_until

IMAGE = "localhost/bench:1"
FIRST_PORT = 8100
HOSTNAME = "shop.localhost"
"""A local name, because `up` would look up any other."""
SERVE = "mkdir /www; echo -n $$VERSION >/www/index.html; exec httpd -f -p 80 -h /www"
Sample = tuple[str, float]


class System(NamedTuple):
    name: str
    address: str
    socket: Path
    engine: Path
    source: Path | None
    """Shoal's source tree, or None for swarm mode."""


class Round(NamedTuple):
    system: System
    visitor: Host
    directory: Path
    services: int

    def time(self, command: Callable[[], object], version: str, ports: Sequence[int]) -> tuple[float, float]:
        """Return the seconds until the command ends, and until each port has served the version."""
        waiting = [*ports]

        def time_command() -> float:
            start = time.monotonic()
            command()
            return time.monotonic() - start

        def is_served() -> bool:
            if ended.done():
                ended.result()
            while waiting and fetch_page(self.system.address, waiting[-1]) == version:
                waiting.pop()
            return not waiting

        wait_for_idle_cpu(timeout=1.0, window=0.2)
        with ThreadPoolExecutor(1) as pool:
            ended = pool.submit(time_command)
            with self.visitor.inside():
                served = time_until(is_served, every=VISIT_INTERVAL * (1 + len(ports) // 10))
            return ended.result(), served

    def deploy_stack(self, version: str, *flags: str) -> tuple[float, float]:
        ports = range(FIRST_PORT, FIRST_PORT + self.services)
        services = {
            f"s{port}": define_server(version)
            | {"ports": [{"target": 80, "published": port, "mode": "host"}]}
            | {"deploy": {"update_config": {"monitor": "1s"}}}
            for port in ports
        }
        (file := self.directory / "stack.yml").write_text(json.dumps({"services": services}))
        deploy = ("stack", "deploy", "--resolve-image=never", "-c", str(file), *flags, "stack")
        return self.time(partial(self.docker, *deploy), version, ports)

    def wait_for_updates(self) -> None:
        """Swarm rejects a deployment as "out of sequence" if an update ends during it."""

        def is_updating() -> bool:
            services = get(self.system.socket, "/services")
            return any(item.get("UpdateStatus", {}).get("State") == "updating" for item in services)

        wait_until(lambda: not is_updating(), what="the updates have ended", seconds=120)

    def remove_stack(self) -> None:
        self.docker("stack", "rm", "stack")
        wait_until(
            lambda: (
                not get(self.system.engine, "/containers/json?all=1")
                and all(item["Name"] != "stack_default" for item in get(self.system.socket, "/networks"))
            ),
            what="the stack is gone",
        )

    def docker(self, *arguments: str) -> None:
        run(("docker", "-H", f"unix://{self.system.socket}", *arguments))

    def up(self, application: Application) -> None:
        url, source = f"unix://{self.system.socket}", str(self.system.source)
        application.run(SHOAL, "-H", url, "up", "-d", PYTHONPATH=source)


def fetch_page(address: str, port: int) -> str:
    with closing(HTTPConnection(address, port, timeout=0.2)) as client:
        try:
            client.request("GET", "/", headers={"Host": HOSTNAME})
            return client.getresponse().read().decode()
        except HTTPException:
            return ""


def define_server(version: str) -> dict[str, Any]:
    return {"image": IMAGE, "init": True, "command": ["sh", "-c", SERVE], "environment": {"VERSION": version}}


def measure_stack(step: Round) -> Iterator[Sample]:
    for kind, version in (("first", "1"), ("changed", "2"), ("unchanged", "2")):
        ended, served = step.deploy_stack(version, "--detach")
        yield f"{kind} stack of {step.services}, command", ended
        if kind != "unchanged":
            yield f"{kind} stack of {step.services}, served", served
            step.wait_for_updates()
    step.remove_stack()


def measure_wait(step: Round) -> Iterator[Sample]:
    for kind, version in (("first", "1"), ("changed", "2")):
        yield (
            f"{kind} stack of {step.services}, --detach=false",
            step.deploy_stack(version, "--detach=false")[0],
        )
    step.remove_stack()


def measure_up(step: Round) -> Iterator[Sample]:
    shop = Application(step.directory / "shop", 80)
    built = Application(step.directory / "built", 8080)

    def release(site: str, backend: str) -> float:
        services = {
            "site": define_server(site) | {"x-shoal": {"web": {"routes": [f"{HOSTNAME}=80"]}}},
            "backend": define_server(backend),
        }
        (shop.directory / "compose.yaml").write_text(json.dumps({"services": services}))
        # With a visitor, `up` would wait for the next report of its requests.
        return step.time(partial(step.up, shop), site, ())[0]

    if not shop.directory.exists():
        shop.directory.mkdir()
        (step.directory / "docker").symlink_to(step.directory.parent / "docker")
        import_base(f"unix://{step.system.engine}", step.directory, megabytes=1)
        built.write().edit()
        step.up(built)
    version = str(time.time_ns())
    if not (shop.directory / "compose.yaml").exists():
        release("0", "0")
    yield "`up` of a site", release(version, "0")
    yield "`up` of a site's backend", release(version, version)
    yield "`up` without a change", release(version, version)
    ended, served = step.time(partial(step.up, built), built.edit(), [built.port])
    yield "one-line release, command", ended
    yield "one-line release, served", served


MEASURES: Mapping[str, Callable[[Round], Iterator[Sample]]] = {
    "stack": measure_stack,
    "wait": measure_wait,
    "up": measure_up,
}


def start_shoal(cluster: Cluster, name: str, source: Path, archive: Path) -> System:
    node = cluster.add(name)
    node.source = source
    node.start().import_image(IMAGE, archive, "ENV PATH=/bin")
    node.enter_by_api("init", AdvertiseAddr=node.address)
    return System(name, node.address, node.socket, node.engine_socket, source)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--services", type=int, default=3, help="of the stack (default %(default)s)")
    parser.add_argument("--only", choices=MEASURES, action="append", help="run only this measure")
    parser.add_argument("--against", choices=("release", "swarm"), help="use only this baseline")
    add_engine_option(parser)
    args = parser.parse_args()
    use_engine(args.engine or "28")
    run((str(REPOSITORY / "packaging/engines.sh"), "buildx-debian"), timeout=900)
    samples: dict[str, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with export_commit(RELEASES[PREVIOUS_RELEASE]) as release, open_cluster() as cluster:
        archive, visitor = busybox_archive(cluster.folder), cluster.client()
        systems = [start_shoal(cluster, "ours", REPOSITORY, archive)]
        if args.against != "swarm":
            systems.append(start_shoal(cluster, "release", release, archive))
        if args.against != "release":
            (peer,) = DockerSwarm(cluster.lab, cluster.folder, NETWORK, archive=archive, image=IMAGE).managers
            systems.append(System("swarm", peer.host.address, peer.socket, peer.socket, None))
        for name in args.only or MEASURES:
            for number in range(args.rounds):
                for system in systems[::-1] if number % 2 else systems:
                    (directory := cluster.folder / f"{system.name}-client").mkdir(exist_ok=True)
                    if system.source or name != "up":
                        for metric, seconds in MEASURES[name](
                            Round(system, visitor, directory, args.services)
                        ):
                            samples[metric][system.name].append(seconds)
                            print(f"{system.name}: {metric}: {seconds:.3f} s", flush=True)
        labels = [fetch_version_label(system.socket) for system in systems]
    for system, label in zip(systems[1:], labels[1:], strict=True):
        rows = [
            Measurement(metric, "s", times["ours"], times[system.name])
            for metric, times in samples.items()
            if system.name in times
        ]
        publish_partial_results(f"deployments_{system.name}", rows, ComparedVersions(labels[0], label))


if __name__ == "__main__":
    main()

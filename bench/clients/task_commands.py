"""Benchmark the commands that start or examine one task, each against what a user would do without it.

    .venv/bin/python -m bench.clients.task_commands --services 50

Docker's CLI and Compose use the node's own engine. A start is timed from the API request that creates a
service until a visitor gets its page, against the same service without the option.
"""

import argparse
import json
import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from bench.clients.compose import BUNDLED_COMPOSE
from bench.clients.deployments import FIRST_PORT, IMAGE, SERVE, define_server, fetch_page
from bench.clients.release import SHOAL, open_cluster
from bench.engines import ComparedVersions, add_engine_option, fetch_version_label, use_engine
from bench.peers import Connection, remove_service, time_until
from bench.report import Measurement, publish_partial_results, wait_for_idle_cpu
from testkit.cluster_rig import REPOSITORY, Daemon
from testkit.commands import run
from testkit.images import busybox_archive
from testkit.netlab import Host

SYSLOG = {"Name": "syslog", "Options": {"syslog-address": "udp://127.0.0.1:5514"}}


class Pair(NamedTuple):
    """Each function returns the seconds of one sample."""

    metric: str
    ours: Callable[[], float]
    peer: Callable[[], float]


def time_command(*command: str, **env: str) -> float:
    start = time.monotonic()
    run(command, stdin=b"", env={**os.environ, **env})
    return time.monotonic() - start


def time_start(
    node: Daemon, visitor: Host, labels: Mapping[str, str], log_driver: Mapping[str, object] | None = None
) -> float:
    """`log_driver` is the cluster's default."""
    connection, swarm = Connection(node.socket), node.get("/swarm")
    settings = swarm["Spec"] | {"TaskDefaults": {"LogDriver": log_driver or {}}}
    connection.call("POST", f"/swarm/update?version={swarm['Version']['Index']}", settings)
    secret = {"SecretID": node.get("/secrets/key")["ID"], "SecretName": "key"}
    container = {
        "Image": IMAGE,
        "Init": True,
        "Args": ["sh", "-c", SERVE.replace("$$", "$")],
        "Env": ["VERSION=1"],
        "Secrets": [secret | {"File": {"Name": "key", "UID": "0", "GID": "0", "Mode": 0o444}}],
    }
    spec = {
        "Name": "started",
        "Labels": labels,
        "TaskTemplate": {"ContainerSpec": container, "Networks": [{"Target": "shop_default"}]},
        "EndpointSpec": {"Ports": [{"TargetPort": 80, "PublishedPort": FIRST_PORT, "PublishMode": "host"}]},
    }
    start = time.monotonic()
    connection.call("POST", "/services/create", spec)
    with visitor.inside():
        time_until(lambda: fetch_page(node.address, FIRST_PORT) == "1", every=0.005)
    elapsed = time.monotonic() - start
    remove_service(connection, "started")
    connection.close()
    return elapsed


def list_pairs(node: Daemon, visitor: Host, count: int) -> Iterator[Pair]:
    """Deploy a stack of `count` services that have a volume each."""
    services = {f"s{n}": define_server("1") | {"volumes": [f"v{n}:/data"]} for n in range(count)}
    volumes = {f"v{n}": None for n in range(count)}
    (file := node.folder / "compose.yaml").write_text(json.dumps({"services": services, "volumes": volumes}))
    node.shoal("stack", "deploy", "-d", "--resolve-image=never", "-c", str(file), "shop")
    node.shoal("secret", "create", "key", "-", stdin=b"swordfish")
    task, *_ = (node.wait_running(f"shop_{name}", 1)[0] for name in services)
    shared = f"container:{task['Status']['ContainerStatus']['ContainerID']}"

    def shoal(*arguments: str) -> Callable[[], float]:
        return partial(time_command, SHOAL, "-H", node.url, *arguments)

    def docker(*arguments: str) -> Callable[[], float]:
        return partial(time_command, "docker", "-H", node.engine_url, *arguments)

    compose = (str(BUNDLED_COMPOSE), "-p", "peer", "-f", str(file), "run", "--rm", "s0", "true")
    one_off = shoal("service", "run", "shop_s0", "true")
    yield Pair("service run, against docker run", one_off, docker("run", "--rm", IMAGE, "true"))
    yield Pair(
        "service run, against compose run",
        one_off,
        partial(time_command, *compose, DOCKER_HOST=node.engine_url),
    )
    yield Pair(
        "exec --image, against docker run",
        shoal("exec", "--image", IMAGE, "shop_s0", "true"),
        docker("run", "--rm", "--network", shared, "--pid", shared, IMAGE, "true"),
    )
    yield Pair(
        "service why --to, against exec nc",
        shoal("service", "why", "shop_s0", "--to", "shop_s1:80"),
        docker("exec", shared.partition(":")[2], "nc", "shop_s1", "80", "-e", "true"),
    )
    yield Pair(
        "volume ls --long, against df -v", shoal("volume", "ls", "--long"), docker("system", "df", "-v")
    )
    start = partial(time_start, node, visitor)
    yield Pair(
        "start with --secret-env", partial(start, {"io.shoal.secret-env": "KEY=key"}), partial(start, {})
    )
    yield Pair(
        "start with --egress", partial(start, {"io.shoal.egress": "api.shop.test"}), partial(start, {})
    )
    yield Pair("start with a default log driver", partial(start, {}, SYSLOG), partial(start, {}))


def measure(pair: Pair, rounds: int, suffix: str) -> Measurement:
    """The first round only fills the caches."""
    samples: Sequence[list[float]] = ([], [])
    for number in range(rounds + 1):
        for index in (0, 1) if number % 2 else (1, 0):
            wait_for_idle_cpu(timeout=0.4, window=0.1)
            samples[index].append((pair.ours, pair.peer)[index]())
    return Measurement(pair.metric + suffix, "s", samples[0][1:], samples[1][1:])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--services", type=int, default=3, help="that run on the node (default %(default)s)")
    add_engine_option(parser)
    args = parser.parse_args()
    use_engine(args.engine or "28")
    run((str(REPOSITORY / "packaging/engines.sh"), "compose"), timeout=900)
    with open_cluster() as cluster:
        node = cluster.bring_up(managers=1, workers=0, archive=busybox_archive(cluster.folder), image=IMAGE)
        pairs = list_pairs(node, cluster.client(), args.services)
        rows = [measure(pair, args.rounds, f", {args.services} services") for pair in pairs]
        publish_partial_results("task_commands", rows, ComparedVersions(fetch_version_label(node), ""))


if __name__ == "__main__":
    main()

"""Compare the CPU cost of HTTP ingress with that of another commit: per request, and per change of endpoints.

    python -m bench.network.ingress_costs [--against COMMIT]

Each version runs a real data plane and HAProxy in a process of its own, and their short batches alternate.
Requests use plain HTTP and nginx replicas, so that routing is as large a part of the cost as it can be.
Writes bench/results/ingress_costs.json.
"""

import argparse
import asyncio
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from pathlib import Path

from bench.network.endpoints import SHAPES
from bench.network.simulated_cluster import measured_node, one_machine
from bench.report import Measurement, publish_partial_results
from bench.source_trees import export_commit
from shoal_common.api.ingress.web import WebProxyConfig, WebRoute, WebSite
from shoal_common.api.specs import PortConfig
from shoal_common.rpc import loop
from testkit.cluster_rig import REPOSITORY
from testkit.plane_rig import Machines, network, rig
from testkit.releases import PREVIOUS_RELEASE, RELEASES
from testkit.wrk import parse_wrk_output

_HOSTNAME = "app.example.org"
_PORT = PortConfig(
    protocol="tcp", published_port=32000, target_port=80, publish_mode="ingress", host_ip="127.0.0.1"
)
_NGINX_CONFIG = """daemon off; master_process off; pid {path}.pid; events {{ worker_connections 900; }}
http {{ access_log off; keepalive_requests 1000000; server {{ listen 80; return 200 hello; }} }}"""
_WORKLOADS = {"GET": "-c16", "GET, one client": "-c1", "POST": "-c16 -s post.lua"}


async def _serve_batches(measure: Callable[[], Awaitable[dict[str, float]]]) -> None:
    """Print the microseconds of one batch for each line of input."""
    while await asyncio.to_thread(sys.stdin.readline):
        print(json.dumps(await measure()), flush=True)


async def _measure_changes(hosts: Machines, shape: str) -> None:
    async with measured_node(hosts, SHAPES[shape]._replace(kinds=("hostname",))) as node:

        async def measure() -> dict[str, float]:
            messages = [message for _ in range(4) for message in node.leader.replace_task()]
            return {f"endpoint change, {shape}": 1000 * await node.measure_milliseconds(messages)}

        await _serve_batches(measure)


async def _measure_requests(hosts: Machines, replicas: int, cleanup: ExitStack) -> None:
    directory = hosts.folder / "requests"
    directory.mkdir()
    async with rig(hosts, directory, containers=False) as cluster:
        cluster.answers = WebProxyConfig()
        site = WebSite(routes=(WebRoute(host=_HOSTNAME, port=80),), ports={80: _PORT.published_port})
        cluster.service("app", network(1), ports=[_PORT], web=site)
        (node,), client = cluster.nodes, cluster.lab.host("client", "10.99.0.9/24")
        for number in range(replicas):
            path = directory / f"{number}.conf"
            path.write_text(_NGINX_CONFIG.format(path=path))
            with (await cluster.run("app", node, serve=False)).inside():
                _start_nginx(path, cleanup)
        (directory / "hosts").write_text(f"{node.host.address} {_HOSTNAME}\n")
        (directory / "post.lua").write_text('wrk.method, wrk.body = "POST", string.rep("x", 500)\n')
        await asyncio.sleep(1)
        threads = Path(f"/proc/{await node.plane._proxy._query_pid()}/task")  # noqa: SLF001

        def read_microseconds() -> float:
            return sum(int(path.read_text().split()[0]) for path in threads.glob("*/schedstat")) / 1000

        def run_wrk(flags: str) -> float:
            before, wrk = read_microseconds(), f"wrk -t1 -d1s {flags} http://{_HOSTNAME}/"
            script = f"cd {directory} && mount --bind hosts /etc/hosts && exec {wrk}"
            count = parse_wrk_output(client.run("unshare", "--mount", "sh", "-c", script))
            if count.failed:
                raise RuntimeError(f"{count.failed} requests failed")
            return (read_microseconds() - before) / count.requests

        async def measure() -> dict[str, float]:
            return {f"{title}, {replicas} replicas": run_wrk(flags) for title, flags in _WORKLOADS.items()}

        await _serve_batches(measure)


def _start_nginx(config: Path, cleanup: ExitStack) -> None:
    process = subprocess.Popen(("nginx", "-e", "stderr", "-c", config), stdin=subprocess.DEVNULL)
    cleanup.callback(cleanup.enter_context(process).kill)


def _run_batch(process: subprocess.Popen[str]) -> dict[str, float]:
    print(file=process.stdin, flush=True)
    return dict(json.loads(next(line for line in process.stdout or () if line.startswith("{"))))


def _compare(case: str, control: Path, rounds: int) -> list[Measurement]:
    command, pipe = (sys.executable, "-P", __file__, "--worker", case), subprocess.PIPE
    ours, theirs = batches = list[dict[str, float]](), list[dict[str, float]]()
    with ExitStack() as cleanup:
        workers = []
        for tree in (REPOSITORY, control):
            env = {**os.environ, "PYTHONPATH": str(tree)}
            process = subprocess.Popen(command, cwd=tree, env=env, stdin=pipe, stdout=pipe, text=True)
            workers.append(cleanup.enter_context(process))
            _run_batch(process)  # warms up
        for number in range(rounds):
            for side in (number % 2, 1 - number % 2):
                batches[side].append(_run_batch(workers[side]))
    return [
        Measurement(name, "µs", [batch[name] for batch in ours], [batch[name] for batch in theirs], "1.15")
        for name in ours[0]
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "cases",
        nargs="*",
        default=("3", "30", "medium"),
        help="numbers of replicas, or shapes of bench.network.endpoints",
    )
    parser.add_argument(
        "--against", default=RELEASES[PREVIOUS_RELEASE], help="the control (default: the previous release)"
    )
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    args = parser.parse_args()
    with ExitStack() as cleanup:
        if case := args.worker:
            directory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="shoal-costs-"))
            hosts = cleanup.enter_context(one_machine(Path(directory)))
            loop.run(
                _measure_changes(hosts, case)
                if case in SHAPES
                else _measure_requests(hosts, int(case), cleanup)
            )
        else:
            control = cleanup.enter_context(export_commit(args.against))
            publish_partial_results(
                "ingress_costs", [row for case in args.cases for row in _compare(case, control, args.rounds)]
            )


if __name__ == "__main__":
    main()

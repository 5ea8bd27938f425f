"""Benchmark an encrypted overlay network against an unencrypted one between the same two nodes.

    make bench-crypt                                ten rounds, a minute and a half
    .venv/bin/python -m bench.network.crypt --rounds 3

Each host runs an engine and a data plane. The workloads are a single stream (iperf3) and HTTP requests over
16 keep-alive connections and over one (wrk to nginx). The client, the server and both encryption helpers
share this machine's cores, while unencrypted packets are only copied within one kernel, so the ratios are
worse than on a real network. For capacity planning, use the encryption throughput per core.
"""

import asyncio
import json
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench.network.dns import read_cpu_seconds
from bench.network.vip import NGINX_CONFIG, STREAM_PORT, WEB_PORT, run_in_netns, start_in_netns
from bench.report import Measurement, parse_wrk_rate, run_benchmark_cli, wait_for_idle_cpu
from testkit.plane_rig import Rig, machines, network, rig
from testkit.plane_tasks import Task
from testkit.waits import eventually

TOOLS = {"wrk": "wrk", "iperf3": "iperf3", "nginx": "nginx-light"}
"""Required executables and their Debian packages."""
MODES = ("plain", "encrypted")


class Testbed(NamedTuple):
    """The clients, servers and encryption helpers under test."""

    clients: dict[str, Task]
    servers: dict[str, str]
    """Server address for each mode."""
    crypto_pids: tuple[int, int]
    """PIDs of the encryption helpers on the client's node and the server's node."""

    def run(self, mode: str, *command: str) -> str:
        return run_in_netns(self.clients[mode], *command)


def measure_throughput(testbed: Testbed, mode: str, seconds: int) -> float:
    report = json.loads(
        testbed.run(
            mode, "iperf3", "-J", "-c", testbed.servers[mode], "-p", str(STREAM_PORT), "-t", str(seconds)
        )
    )
    if "error" in report:
        raise RuntimeError(f"{mode}: iperf3: {report['error']}")
    return float(report["end"]["sum_received"]["bits_per_second"]) / 1e9


def _run_wrk(testbed: Testbed, mode: str, seconds: int, connections: int) -> float:
    command = (
        "wrk",
        "-t1",
        f"-c{connections}",
        f"-d{seconds}s",
        f"http://{testbed.servers[mode]}:{WEB_PORT}/",
    )
    return parse_wrk_rate(testbed.run(mode, *command))


def measure_request_rate(testbed: Testbed, mode: str, seconds: int) -> float:
    return _run_wrk(testbed, mode, seconds, 16)


def measure_sequential_rate(testbed: Testbed, mode: str, seconds: int) -> float:
    return _run_wrk(testbed, mode, seconds, 1)


MEASUREMENTS: dict[str, Callable[[Testbed, str, int], float]] = {
    "stream_gbit_s": measure_throughput,
    "kept_requests_s": measure_request_rate,
    "one_by_one_requests_s": measure_sequential_rate,
}


def measure(testbed: Testbed, rounds: int, seconds: int) -> dict[tuple[str, str], list[float]]:
    """Return per-round samples keyed by metric and mode, plus per-core encryption and decryption rates."""
    samples: dict[tuple[str, str], list[float]] = {
        (metric, mode): [] for metric in MEASUREMENTS for mode in MODES
    }
    samples["core", "sealed"], samples["core", "opened"] = [], []
    for number in range(rounds):
        for metric, measurement in MEASUREMENTS.items():
            wait_for_idle_cpu(timeout=6.0, window=0.2, min_idle=0.85)
            for mode in MODES if number % 2 else reversed(MODES):
                before = [read_cpu_seconds(pid) for pid in testbed.crypto_pids]
                rate = measurement(testbed, mode, seconds)
                samples[metric, mode].append(rate)
                if (metric, mode) == ("stream_gbit_s", "encrypted"):
                    cpu_seconds = [
                        read_cpu_seconds(pid) - start
                        for pid, start in zip(testbed.crypto_pids, before, strict=True)
                    ]
                    samples["core", "sealed"].append(rate * seconds / cpu_seconds[0])
                    samples["core", "opened"].append(rate * seconds / cpu_seconds[1])
    return samples


async def bench(directory: Path, rounds: int, seconds: int) -> dict[tuple[str, str], list[float]]:
    with machines("benchcrypt", directory, hosts=2) as hosts:
        async with rig(hosts, directory) as cluster:
            client_node, server_node = cluster.nodes
            clients, servers, addresses = {}, [], {}
            for mode, net in zip(MODES, (network(1), network(2, encrypted=True)), strict=True):
                for name in (f"{mode}client", f"{mode}server"):
                    cluster.service(name, net)
                clients[mode] = await cluster.run(f"{mode}client", client_node, serve=False)
                servers.append(await cluster.run(f"{mode}server", server_node, serve=False))
                addresses[mode] = servers[-1].address(net)
            await eventually(lambda: _check_peers_reachable(cluster), what="all nodes have met")
            with ExitStack() as stack:
                for number, task in enumerate(servers):
                    nginx_dir = directory / f"nginx{number}"
                    nginx_dir.mkdir()
                    (nginx_dir / "conf").write_text(NGINX_CONFIG.format(folder=nginx_dir, port=WEB_PORT))
                    start_in_netns(
                        stack, task, WEB_PORT, "nginx", "-p", str(nginx_dir), "-c", str(nginx_dir / "conf")
                    )
                    start_in_netns(stack, task, STREAM_PORT, "iperf3", "-s", "-p", str(STREAM_PORT))
                testbed = Testbed(
                    clients=clients,
                    servers=addresses,
                    crypto_pids=(client_node.encryption_helper_pid(), server_node.encryption_helper_pid()),
                )
                return await asyncio.to_thread(measure, testbed, rounds, seconds)


async def _check_peers_reachable(cluster: Rig) -> bool:
    for node in cluster.nodes:
        await node.plane.repair()
    return not any(node.encryption.unreachable for node in cluster.nodes)


def build_metrics(samples: dict[tuple[str, str], list[float]]) -> list[Measurement]:
    metrics: list[Measurement] = []
    for metric in MEASUREMENTS:
        unit = "Gbit/s" if metric == "stream_gbit_s" else "/s"
        encrypted, plain = samples[metric, "encrypted"], samples[metric, "plain"]
        metrics += (
            Measurement(
                f"crypt.{metric}_of_plain",
                "x",
                [rate / baseline for rate, baseline in zip(encrypted, plain, strict=True)],
            ),
            Measurement(f"crypt.{metric}", unit, encrypted, plain),
        )
    metrics += (
        Measurement(f"crypt.{operation}_gbit_per_core_second", "Gbit", samples["core", operation])
        for operation in ("sealed", "opened")
    )
    return metrics


def main() -> int:
    return run_benchmark_cli("crypt", __doc__, TOOLS, bench, build_metrics)


if __name__ == "__main__":
    sys.exit(main())

"""Benchmark the userspace load balancer for published ports against direct connections and HAProxy.

    make bench-balance                              ten rounds, three minutes
    .venv/bin/python -m bench.network.balance --rounds 3

One host runs the client. The other runs nginx and iperf3, which stand in for tasks. The `here` route uses the
published port on the tasks' host (one proxy hop), and `relayed` uses the one on the client's host (two hops).
HAProxy is set up like `here`. All processes share the same cores, so only the ratios are meaningful.
"""

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench.network.vip import NGINX_CONFIG, TOOLS
from bench.report import Measurement, Samples, measure_interleaved, parse_wrk_rate, run_benchmark_cli
from testkit.netlab import Host, Lab, terminate_process
from worker.data_plane.plan.published_ports import PublishedPort
from worker.data_plane.userspace.driver import BalancerDriver
from worker.data_plane.userspace.plan import BalancerPlan

WEB, STREAM, PUBLISHED, PUBLISHED_STREAM = 8000, 5201, 8080, 5202
PROXY_WEB, PROXY_STREAM = 9080, 9202
ROUTES = ("direct", "here", "relayed", "haproxy")
CONNECTIONS = 16
HAPROXY = """global
 nbthread 1
defaults
 mode tcp
 timeout connect 5s
 timeout client 1m
 timeout server 1m
listen web
 bind {address}:{proxy_web}
 server s {address}:{web}
listen stream
 bind {address}:{proxy_stream}
 option splice-auto
 server s {address}:{stream}
"""


class Testbed(NamedTuple):
    client: Host
    address: str
    """Address of the tasks."""

    def http_address(self, route: str) -> str:
        port = {"direct": WEB, "haproxy": PROXY_WEB}.get(route, PUBLISHED)
        return f"{self._host(route)}:{port}"

    def stream_address(self, route: str) -> tuple[str, int]:
        return self._host(route), {"direct": STREAM, "haproxy": PROXY_STREAM}.get(route, PUBLISHED_STREAM)

    def _host(self, route: str) -> str:
        return "127.0.0.1" if route == "relayed" else self.address


# -- Measurements --------------------------------------------------------------------------------------------
def measure_throughput(testbed: Testbed, route: str, seconds: int) -> float:
    (address, port), last_error = testbed.stream_address(route), ""
    for _ in range(50):
        command = testbed.client.command("iperf3", "-J", "-c", address, "-p", str(port), "-t", str(seconds))
        report = json.loads(subprocess.run(command, capture_output=True, text=True, check=False).stdout)
        if "error" not in report:
            return float(report["end"]["sum_received"]["bits_per_second"]) / 1e9
        last_error = report["error"]
        time.sleep(0.1)  # the server may still be finishing the previous test
    raise RuntimeError(f"{route}: iperf3: {last_error}")


def measure_request_rate(testbed: Testbed, route: str, seconds: int) -> float:
    return _run_wrk(testbed, route, seconds)


def measure_connection_rate(testbed: Testbed, route: str, seconds: int) -> float:
    return _run_wrk(testbed, route, seconds, "-H", "Connection: close")


def _run_wrk(testbed: Testbed, route: str, seconds: int, *flags: str) -> float:
    return parse_wrk_rate(
        testbed.client.run(
            "wrk",
            "-t2",
            f"-c{CONNECTIONS}",
            f"-d{seconds}s",
            *flags,
            f"http://{testbed.http_address(route)}/",
        )
    )


MEASUREMENTS: dict[str, Callable[[Testbed, str, int], float]] = {
    "stream_gbit_s": measure_throughput,
    "kept_requests_s": measure_request_rate,
    "new_connections_s": measure_connection_rate,
}


# -- Setup ---------------------------------------------------------------------------------------------------
async def bench(directory: Path, rounds: int, seconds: int) -> Samples:
    with Lab("benchbal") as lab, ExitStack() as stack:
        client_host, server_host = (lab.host(f"h{number}", f"10.88.0.{number}/24") for number in (1, 2))
        _start_servers(stack, server_host, directory)
        drivers = [
            BalancerDriver(control=directory / f"{host.name}.sock", namespace=host.namespace)
            for host in (client_host, server_host)
        ]
        for driver, this_host, peer in zip(
            drivers, (client_host, server_host), (server_host, client_host), strict=True
        ):
            local, remote = (
                ((), {server_host.address: 1}) if this_host is client_host else ((server_host.address,), {})
            )
            published = tuple(
                PublishedPort(protocol="tcp", port=port, target=target, local=local, remote=remote)
                for port, target in ((PUBLISHED, WEB), (PUBLISHED_STREAM, STREAM))
            )
            await driver.apply(
                BalancerPlan(
                    local_address=this_host.address, published=published, userspace_peers=(peer.address,)
                ),
                recheck=True,
            )
        try:
            testbed = Testbed(client_host, server_host.address)
            return await asyncio.to_thread(
                measure_interleaved,
                ROUTES,
                MEASUREMENTS,
                lambda measure, route: measure(testbed, route, seconds),
                rounds=rounds,
            )
        finally:
            for driver in drivers:
                await driver.stop()


def _start_servers(stack: ExitStack, host: Host, directory: Path) -> None:
    """Start nginx, iperf3 and HAProxy, and register their shutdown on `stack`."""
    config_path = directory / "haproxy.cfg"
    ports = {"web": WEB, "stream": STREAM, "proxy_web": PROXY_WEB, "proxy_stream": PROXY_STREAM}
    config_path.write_text(HAPROXY.format(address=host.address, **ports))
    (directory / "conf").write_text(NGINX_CONFIG.format(folder=directory, port=WEB))
    for command, port in (
        (("nginx", "-p", str(directory), "-c", str(directory / "conf")), WEB),
        (("iperf3", "-s", "-p", str(STREAM)), STREAM),
        (("haproxy", "-db", "-f", str(config_path)), PROXY_WEB),
    ):
        process = host.start(*command, log=directory / f"{command[0]}.log")
        stack.callback(terminate_process, process)
        deadline = time.monotonic() + 10
        while f":{port} " not in host.run("ss", "-Htln"):
            if process.poll() is not None or time.monotonic() > deadline:
                raise RuntimeError(
                    f"{command[0]} does not listen: {(directory / f'{command[0]}.log').read_text()}"
                )
            time.sleep(0.02)


def build_metrics(samples: Samples) -> list[Measurement]:
    """Return each route's rates and its per-round ratios to `direct`, which are reported as medians."""
    metrics = []
    for metric in MEASUREMENTS:
        unit = "Gbit/s" if metric == "stream_gbit_s" else "/s"
        direct = samples[metric, "direct"]
        for route in ROUTES[1:]:
            ratios = [rate / baseline for rate, baseline in zip(samples[metric, route], direct, strict=True)]
            metrics += [
                Measurement(f"{route}.{metric}_of_direct", "x", ratios),
                Measurement(f"{route}.{metric}", unit, samples[metric, route], direct),
            ]
    return metrics


def main() -> int:
    return run_benchmark_cli("balance", __doc__, TOOLS, bench, build_metrics)


if __name__ == "__main__":
    sys.exit(main())

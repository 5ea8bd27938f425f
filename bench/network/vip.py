"""Benchmark a service VIP across two nodes against direct task addresses and HAProxy.

    make bench-vip                                  ten rounds, about 2.5 minutes
    .venv/bin/python -m bench.network.vip --rounds 3

Two hosts, each with an engine and a data plane, share an overlay network. The client runs on one and the
tasks on the other. The workloads are a single TCP stream (iperf3), and HTTP requests with and without
keep-alive (wrk against four nginx tasks). `direct` runs in a namespace without Shoal's rules, so connection
tracking counts as VIP overhead. HAProxy runs in the client's namespace, the best case for a proxy. `ipv6` is
the same VIP over IPv6. All processes share the same cores, so only the ratios are meaningful.
"""

import asyncio
import json
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from bench.report import Measurement, Samples, measure_interleaved, parse_wrk_rate, run_benchmark_cli
from shoal_common.api.network.addresses import derive_ipv6
from shoal_common.api.network.endpoint import OverlayNetwork
from testkit.netlab import terminate_process
from testkit.plane_rig import Rig, machines, network, rig
from testkit.plane_tasks import Task

TOOLS = {"wrk": "wrk", "iperf3": "iperf3", "haproxy": "haproxy", "nginx": "nginx-light"}
"""Required executables and their Debian packages."""
TASKS = 4
WEB_PORT, STREAM_PORT = 8000, 5201
PROXY_ADDRESS = "127.0.0.1"
VARIANTS = ("direct", "vip", "ipv6", "haproxy")
CONNECTIONS = 16

NGINX_CONFIG = """daemon off; master_process off; error_log {folder}/nginx.log; pid {folder}/nginx.pid;
events {{ worker_connections 4096; }}
http {{ access_log off; keepalive_requests 100000000;
 server {{ listen [::]:{port} ipv6only=off backlog=4096; location / {{ return 200 "of {folder}"; }} }} }}
"""
HAPROXY_CONFIG = """global
 nbthread 2
defaults
 mode tcp
 timeout connect 5s
 timeout client 1m
 timeout server 1m
listen web
 bind {proxy}:{web}
 balance roundrobin
{servers}
listen stream
 bind {proxy}:{stream}
 server s {streamer}:{stream}
"""
WRK_SPREAD_SCRIPT = """-- Each thread has an address of its own: without a balancer the client knows all of them.
local number = 0
function setup(thread)
  local those = {{{addresses}}}
  thread.addr = wrk.lookup(those[number % #those + 1], "{port}")[1]
  number = number + 1
end
"""


class Tasks(NamedTuple):
    client: Task
    bare: Task
    """Client with no nftables rules, for the `direct` baseline."""
    web: list[Task]
    stream: Task
    network: OverlayNetwork


def run_in_netns(task: Task, *command: str) -> str:
    """Run a command in the task's network namespace and return its output."""
    result = subprocess.run(
        (*("nsenter", f"--net=/proc/{task.container.pid}/ns/net"), *command),
        capture_output=True,
        text=True,
        check=False,
    )
    if result.returncode:
        raise RuntimeError(f"{' '.join(command)}: {result.stderr.strip() or result.stdout.strip()}")
    return result.stdout


class Testbed(NamedTuple):
    """The client task and server addresses of each variant."""

    clients: dict[str, Task]
    web: dict[str, str]
    stream: dict[str, str]
    script: Path

    def run(self, variant: str, *command: str) -> str:
        return run_in_netns(self.clients[variant], *command)


# -- workloads -----------------------------------------------------------------------------------------------
def measure_bandwidth(testbed: Testbed, variant: str, seconds: int) -> float:
    command = ("iperf3", "-J", "-c", testbed.stream[variant], "-p", str(STREAM_PORT), "-t", str(seconds))
    result = json.loads(testbed.run(variant, *command))
    for _ in range(50):
        if "busy" not in result.get("error", ""):
            break
        time.sleep(0.1)  # the iperf3 server may still be finishing the previous test
        result = json.loads(testbed.run(variant, *command))
    if "error" in result:
        raise RuntimeError(f"{variant}: iperf3: {result['error']}")
    return float(result["end"]["sum_received"]["bits_per_second"]) / 1e9


def measure_request_rate(testbed: Testbed, variant: str, seconds: int) -> float:
    return _run_wrk(testbed, variant, seconds)


def measure_connection_rate(testbed: Testbed, variant: str, seconds: int) -> float:
    return _run_wrk(testbed, variant, seconds, "-H", "Connection: close")


def _run_wrk(testbed: Testbed, variant: str, seconds: int, *flags: str) -> float:
    spread = ("-s", str(testbed.script)) if variant == "direct" else ()
    host = f"[{testbed.web[variant]}]" if ":" in testbed.web[variant] else testbed.web[variant]
    command = ("wrk", f"-t{TASKS}", f"-c{CONNECTIONS}", f"-d{seconds}s", *spread, *flags)
    return parse_wrk_rate(testbed.run(variant, *command, f"http://{host}:{WEB_PORT}/"))


WORKLOADS: dict[str, Callable[[Testbed, str, int], float]] = {
    "stream_gbit_s": measure_bandwidth,
    "kept_requests_s": measure_request_rate,
    "new_connections_s": measure_connection_rate,
}


# -- setup ---------------------------------------------------------------------------------------------------
async def bench(directory: Path, rounds: int, seconds: int) -> Samples:
    with machines("benchvip", directory, hosts=2) as hosts:
        async with rig(hosts, directory) as cluster:
            client_node, server_node = cluster.nodes
            net = network(1, ipv6=True)
            for name in ("client", "web", "stream"):
                cluster.service(name, net)
            tasks = Tasks(
                client=await cluster.run("client", client_node, serve=False),
                bare=await cluster.run("client", client_node, serve=False),
                web=[await cluster.run("web", server_node, serve=False) for _ in range(TASKS)],
                stream=await cluster.run("stream", server_node, serve=False),
                network=net,
            )
            with run_servers(directory, tasks):
                testbed = _build_testbed(cluster, tasks, directory)
                testbed.run("direct", "nft", "flush", "ruleset")
                return await asyncio.to_thread(
                    measure_interleaved,
                    VARIANTS,
                    WORKLOADS,
                    lambda workload, variant: workload(testbed, variant, seconds),
                    rounds=rounds,
                )


def _build_testbed(cluster: Rig, tasks: Tasks, directory: Path) -> Testbed:
    addresses = [task.address(tasks.network) for task in tasks.web]
    script = directory / "spread.lua"
    script.write_text(
        WRK_SPREAD_SCRIPT.format(addresses=", ".join(f'"{address}"' for address in addresses), port=WEB_PORT)
    )
    subnet, web, stream = tasks.network.ipv6_subnet, cluster.vip("web"), cluster.vip("stream")
    return Testbed(
        clients={"direct": tasks.bare, **dict.fromkeys(VARIANTS[1:], tasks.client)},
        web={"direct": addresses[0], "vip": web, "ipv6": derive_ipv6(subnet, web), "haproxy": PROXY_ADDRESS},
        stream={
            "direct": tasks.stream.address(tasks.network),
            "vip": stream,
            "ipv6": derive_ipv6(subnet, stream),
            "haproxy": PROXY_ADDRESS,
        },
        script=script,
    )


@contextmanager
def run_servers(directory: Path, tasks: Tasks) -> Iterator[None]:
    """Start nginx and iperf3 in the tasks' namespaces, and HAProxy in the client's."""
    with ExitStack() as stack:
        for number, task in enumerate(tasks.web):
            prefix = directory / f"nginx{number}"
            prefix.mkdir()
            (prefix / "conf").write_text(NGINX_CONFIG.format(folder=prefix, port=WEB_PORT))
            start_in_netns(stack, task, WEB_PORT, "nginx", "-p", str(prefix), "-c", str(prefix / "conf"))
        start_in_netns(stack, tasks.stream, STREAM_PORT, "iperf3", "-s", "-p", str(STREAM_PORT))
        servers = "\n".join(
            f" server t{number} {task.address(tasks.network)}:{WEB_PORT}"
            for number, task in enumerate(tasks.web)
        )
        stream_address = tasks.stream.address(tasks.network)
        config_file = directory / "haproxy.cfg"
        config_file.write_text(
            HAPROXY_CONFIG.format(
                proxy=PROXY_ADDRESS,
                web=WEB_PORT,
                stream=STREAM_PORT,
                servers=servers,
                streamer=stream_address,
            )
        )
        start_in_netns(stack, tasks.client, WEB_PORT, "haproxy", "-db", "-f", str(config_file))
        yield


def start_in_netns(stack: ExitStack, task: Task, port: int, *command: str) -> None:
    """Start a server in the task's network namespace and wait until it listens. `stack` stops it on exit."""
    nsenter = ("nsenter", f"--net=/proc/{task.container.pid}/ns/net")
    process = subprocess.Popen(
        (*nsenter, *command), stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    stack.callback(terminate_process, process)
    deadline = time.monotonic() + 10
    while not _is_listening(task, port):
        if process.poll() is not None or time.monotonic() > deadline:
            raise RuntimeError(f"{command[0]} does not listen at port {port}: ended with {process.poll()}")
        time.sleep(0.02)


def _is_listening(task: Task, port: int) -> bool:
    with task.inside(), socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def build_measurements(samples: dict[tuple[str, str], list[float]]) -> list[Measurement]:
    """Return each variant's rates and its per-round ratios to `direct` (IPv6: to the IPv4 VIP).

    The ratios are largely insensitive to other load on the machine.
    """
    measurements: list[Measurement] = []
    for metric, target in (
        ("stream_gbit_s", "0.90"),
        ("kept_requests_s", "0.90"),
        ("new_connections_s", "0.85"),
    ):
        unit = "Gbit/s" if metric == "stream_gbit_s" else "/s"
        direct = samples[metric, "direct"]
        for variant, threshold in (("vip", f">= {target}"), ("haproxy", "")):
            ratios = [
                rate / baseline for rate, baseline in zip(samples[metric, variant], direct, strict=True)
            ]
            measurements += (
                Measurement(f"{variant}.{metric}_of_direct", "x", ratios, target=threshold),
                Measurement(f"{variant}.{metric}", unit, samples[metric, variant], direct),
            )
        ipv4_rates = samples[metric, "vip"]
        ratios = [rate / baseline for rate, baseline in zip(samples[metric, "ipv6"], ipv4_rates, strict=True)]
        measurements.append(Measurement(f"ipv6.{metric}_of_ipv4", "x", ratios, target=">= 0.95"))
    return measurements


def main() -> int:
    return run_benchmark_cli("vip", __doc__, TOOLS, bench, build_measurements)


if __name__ == "__main__":
    sys.exit(main())

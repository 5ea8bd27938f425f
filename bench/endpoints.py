"""Benchmark a node's CPU time when one of 1,000 services changes, and when one of 300 replicas is replaced.

    make bench-endpoints                            with 1 and with 11 tasks on the network
    .venv/bin/python -m bench.endpoints --changes 50

Measures a real data plane, including the kernel and the DNS server, from the endpoint update to its
acknowledgment. Each change removes one backend from one service. Comparing two local task counts separates
the per-node cost from the per-task cost. A replacement takes three updates, and the service has a published
port and three replicas on each of 100 nodes.
"""

import argparse
import asyncio
import os
import shutil
import statistics
import tempfile
import time
from pathlib import Path
from random import Random
from typing import Any

import msgspec

from bench.report import Measurement, publish_results, wait_for_idle_cpu
from cluster.api.endpoint import Backend, EndpointUpdate, OverlayNetwork, ServiceEndpoint, ServiceNetwork
from cluster.api.specs import PortConfig
from testkit.plane_rig import Rig, machines, network, rig

SERVICES = 1000
BACKENDS = 5
MIN_LOCAL_TASKS, MAX_LOCAL_TASKS = 1, 11
NODES, REPLICAS_PER_NODE = 100, 3
CHANGES_PER_SAMPLE = 10
"""Changes are measured in batches, because the kernel reports the DNS server's CPU time in 10 ms ticks."""


def make_large_network() -> OverlayNetwork:
    """Return an overlay network large enough for all services and backends."""
    return msgspec.structs.replace(network(1), subnet="10.64.0.0/16", gateway="10.64.0.1")


def make_service_endpoints(net: OverlayNetwork) -> list[ServiceEndpoint]:
    """Return the service endpoints. Each has a VIP, and backends on a remote node that is not measured."""
    endpoints = []
    for number in range(SERVICES):
        backends = tuple(
            Backend(
                task_id=f"far{number}x{replica}".ljust(25, "0"),
                node_id="elsewhere",
                ready=True,
                addresses={net.network_id: f"10.64.{128 + number // 50}.{number % 50 * 5 + replica + 1}"},
                container_name=f"s{number}.{replica}",
            )
            for replica in range(BACKENDS)
        )
        service_network = ServiceNetwork(
            network_id=net.network_id, vip=f"10.64.{64 + number // 250}.{number % 250 + 1}"
        )
        endpoints.append(
            ServiceEndpoint(
                service_id=f"s{number}".ljust(25, "0"),
                name=f"s{number}",
                networks=(service_network,),
                backends=backends,
            )
        )
    return endpoints


async def measure(cluster: Rig, changes: int) -> list[float]:
    """Return the CPU milliseconds per change, one sample per batch."""
    (node,) = cluster.nodes
    server, samples = node.name_server(), []
    targets = [service for service in cluster.services.values() if service.name.startswith("s")]
    for block in range(max(1, changes // CHANGES_PER_SAMPLE)):
        wait_for_idle_cpu(timeout=2.0, window=0.2, min_idle=0.7)
        before = time.process_time() + _read_cpu_seconds(server)
        for number in range(CHANGES_PER_SAMPLE):
            target = targets[(block * CHANGES_PER_SAMPLE + number) * 7 % len(targets)]
            changed = msgspec.structs.replace(target, backends=target.backends[1:])
            cluster.version += 1
            applied_version = await node.plane.update(
                EndpointUpdate(version=cluster.version, services=(changed,))
            )
            if applied_version != cluster.version:
                raise RuntimeError("the change is not in force")
        samples.append((time.process_time() + _read_cpu_seconds(server) - before) * 1000 / CHANGES_PER_SAMPLE)
        await cluster.tell()
    return samples


async def measure_replacements(cluster: Rig, net: OverlayNetwork, replacements: int) -> list[float]:
    """Return the CPU milliseconds per replacement of a remote replica, one sample per batch."""
    (node,), replace = cluster.nodes, msgspec.structs.replace
    cluster.service("web", net, ports=[PortConfig(protocol="tcp", target_port=80, published_port=8080)])
    for _ in range(REPLICAS_PER_NODE):
        await cluster.run("web", node, serve=False)
    service, server, samples = cluster.services["web"], node.name_server(), []
    peers = [
        replace(node.peer, node_id=f"far{n}", number=n + 2, addr=f"10.99.0.{n + 20}")
        for n in range(NODES - 1)
    ]

    def make_backend(slot: int, serial: int) -> Backend:
        return Backend(
            task_id=f"far{serial}",
            node_id=peers[slot % len(peers)].node_id,
            slot=slot,
            ready=True,
            addresses={net.network_id: f"10.64.{1 + serial // 250}.{1 + serial % 250}"},
            container_name=f"web.{slot}.far{serial}",
            container_id=f"{serial:012x}",
        )

    async def send(**changes: Any) -> None:
        cluster.version += 1
        changed = replace(service, backends=(*service.backends, *backends.values()))
        update = EndpointUpdate(version=cluster.version, services=(changed,), **changes)
        if await node.plane.update(update) != cluster.version:
            raise RuntimeError("the change was not applied")

    backends = {slot: make_backend(slot, slot) for slot in range(1, 1 + REPLICAS_PER_NODE * len(peers))}
    await send(peers=(node.peer, *peers))
    for block in range(max(1, replacements // CHANGES_PER_SAMPLE)):
        before = time.process_time() + _read_cpu_seconds(server)
        for slot in Random(block).sample(sorted(backends), CHANGES_PER_SAMPLE):
            new = make_backend(slot, len(backends) + cluster.version)
            for backend in (replace(backends[slot], ready=False), replace(new, ready=False), new):
                backends[slot] = backend
                await send()
        samples.append((time.process_time() + _read_cpu_seconds(server) - before) * 1000 / CHANGES_PER_SAMPLE)
    return samples


def _read_cpu_seconds(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


async def bench(directory: Path, changes: int) -> tuple[list[float], list[float], list[float]]:
    with machines("benchends", directory, hosts=1) as hosts:
        async with rig(hosts, directory) as cluster:
            (node,) = cluster.nodes
            net = make_large_network()
            cluster.service("client", net)
            for service in make_service_endpoints(net):
                cluster.services[service.name] = service
            for _ in range(MIN_LOCAL_TASKS):
                await cluster.run("client", node, serve=False)
            min_task_samples = await measure(cluster, changes)
            for _ in range(MAX_LOCAL_TASKS - MIN_LOCAL_TASKS):
                await cluster.run("client", node, serve=False)
            max_task_samples = await measure(cluster, changes)
        (directory / "replicas").mkdir()
        async with rig(hosts, directory / "replicas") as cluster:
            return min_task_samples, max_task_samples, await measure_replacements(cluster, net, changes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--changes", type=int, default=200)
    directory = Path(tempfile.mkdtemp(prefix="shoal-endpoints-"))
    try:
        min_task_samples, max_task_samples, replacement_samples = asyncio.run(
            bench(directory, parser.parse_args().changes)
        )
    finally:
        shutil.rmtree(directory, ignore_errors=True)
    per_task_ms = (statistics.median(max_task_samples) - statistics.median(min_task_samples)) / (
        MAX_LOCAL_TASKS - MIN_LOCAL_TASKS
    )
    publish_results(
        "endpoints",
        [
            Measurement(f"endpoints.change_ms_{MIN_LOCAL_TASKS}_sandbox", "ms", min_task_samples),
            Measurement(f"endpoints.change_ms_{MAX_LOCAL_TASKS}_sandboxes", "ms", max_task_samples),
            Measurement(
                "endpoints.node_ms",
                "ms",
                [statistics.median(min_task_samples) - MIN_LOCAL_TASKS * per_task_ms],
                target="<= 2",
            ),
            Measurement("endpoints.each_sandbox_ms", "ms", [per_task_ms], target="<= 1"),
            Measurement("endpoints.replacement_ms", "ms", replacement_samples),
        ],
    )


if __name__ == "__main__":
    main()

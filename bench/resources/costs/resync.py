"""A node's CPU time for a periodic resync that finds nothing to repair, with 1,000 nodes and 10,000 tasks."""

import asyncio
from pathlib import Path
from statistics import median

from bench.network.simulated_cluster import MeasuredNode, Shape, measured_node, one_machine
from bench.resources.costs import Row
from shoal_common.rpc import loop
from testkit.plane_rig import Machines

ROWS = (
    Row(40, "resync", "Resync with 1,000 nodes and 10,000 tasks", "ms", "ratio <= 1.1"),
    Row(41, "resync_after_commit", "The same after Docker changes its own rules", "ms", "ratio <= 1.1"),
)
ROUNDS = 1
SHAPE = Shape(nodes=1000, services=1000, replicas=10)
_SAMPLES = 7
_ENGINE_RULE = ("DOCKER", "-d", "172.17.0.99", "-p", "tcp", "--dport", "80", "-j", "ACCEPT")
"""What Docker adds for a container that publishes a port."""


async def _measure_resync(measured: MeasuredNode) -> float:
    before = measured.read_cpu_seconds()
    await measured.node.plane.repair()
    return 1000 * (measured.read_cpu_seconds() - before)


async def _measure(hosts: Machines) -> dict[str, float]:
    async with measured_node(hosts, SHAPE) as measured:
        quiet, after_commit = [], []
        for sample in range(_SAMPLES):
            quiet.append(await _measure_resync(measured))
            measured.node.host.run("iptables", "-w", "-D" if sample % 2 else "-A", *_ENGINE_RULE)
            after_commit.append(await _measure_resync(measured))
            # A reload wakes the change monitor, whose repair must not count toward the next sample.
            await asyncio.sleep(1.5)
            await measured.node.plane.repair()
        return {"resync": median(quiet), "resync_after_commit": median(after_commit)}


def measure(directory: Path) -> dict[str, float]:
    with one_machine(directory) as hosts:
        return loop.run(_measure(hosts))

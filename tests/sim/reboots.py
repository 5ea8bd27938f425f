"""The reboot command of a simulated host, and the invariants of `shoal node reboot`."""

import asyncio

from manager.queries.nodes.maintenance import get_maintenance
from shoal_common.api.operations.maintenance import MaintenanceState, RebootPhase
from tests.sim.faults import shut_down
from tests.sim.invariants.violation import Violation

FAILURE_RATE = 0.05
BOOT_SECONDS = (2, 5, 5, 20, 20, 90)
"""The longest exceeds the timeout of the `reboot_nodes` step."""
SECONDS_PER_NODE = 300


async def reboot_host(host):
    world = host.world
    if host.rng.random() < FAILURE_RATE:
        return "the reboot is inhibited"
    key = (world.snapshot.cluster.maintenance.id, host.id)
    if world.ordered_reboots.setdefault(key, host.boot_count) != host.boot_count:
        raise Violation("exactly-once", f"one operation rebooted {host.name} twice")
    world.log(f"{host.name} reboots")
    world.counts["ordered reboots"] += 1
    world.loop.spawn(shut_down(world, f"h{host.number}", host.rng.choice(BOOT_SECONDS)))
    return ""


async def wait_for_reboots(world):
    """Without faults, the operation ends or halts, and does not leave a node drained."""
    deadline = world.loop.now + SECONDS_PER_NODE * len(world.hosts)
    while (operation := get_maintenance(world.snapshot)) is not None:
        current = operation.reboot.current
        is_released = current is None or current.phase is RebootPhase.RECOVERING
        if operation.state is MaintenanceState.HALTED and is_released:
            world.counts["halted reboots"] += 1
            return
        if world.loop.now > deadline:
            raise Violation("convergence", f"the reboot neither ended nor halted: {operation}")
        await asyncio.sleep(2)

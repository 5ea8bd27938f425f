"""Runs a script in a new world, and checks what must hold during and after it."""

import asyncio
from contextlib import suppress
from unittest.mock import patch

from shoal_common.api.commands import RemoveService
from shoal_common.api.errors import ShoalError
from shoal_common.api.features import FEATURE_LEVEL
from testkit.consensus.linearizability import check_linearizability
from tests.sim.invariants.convergence import explain_divergence, find_leak, get_bound
from tests.sim.invariants.drains import check_drain
from tests.sim.invariants.failover import FailoverChecker
from tests.sim.invariants.reports import explain_disagreement
from tests.sim.invariants.resyncs import ResyncingLoop
from tests.sim.invariants.status import StatusChecker
from tests.sim.invariants.violation import Violation
from tests.sim.reboots import wait_for_reboots
from tests.sim.registers import Register
from tests.sim.seeded_loop import START_TIME
from tests.sim.steps import STEP_TYPES
from tests.sim.workload import ConfigClient
from tests.sim.world import create_world

CHECK_INTERVAL = 1.0


def simulate(script, output=None):
    """Return the world after the run. Raises Violation, or any exception that the product did not handle."""
    with create_world(script.settings, output) as world, patch("manager.manager.LeaderLoop", ResyncingLoop):
        world.loop.run(_run(world, script.steps))
        world.counts["simulated seconds"] = round(world.loop.now - START_TIME)
        world.final_digest = world.digest.hexdigest()
    return world


async def _run(world, steps):
    status = StatusChecker(world)
    for host in world.hosts:
        host.start()
    world.loop.spawn(_check_periodically(world))
    await _wait_until(world, "convergence", lambda: explain_divergence(world))

    running = []
    for step in steps:
        await asyncio.sleep(step.delay)
        running.append(world.loop.spawn(_run_step(world, step)))
    await asyncio.sleep(0)
    status.check_remedies()
    while True:
        world.end_faults()
        if all(task.done() for task in running):
            break
        await asyncio.wait(running, timeout=CHECK_INTERVAL)
    for host in world.hosts:
        if host.feature_level < FEATURE_LEVEL:
            host.kill_daemon()
            host.feature_level = FEATURE_LEVEL
            host.start()

    await wait_for_reboots(world)
    await _wait_until(world, "convergence", lambda: explain_divergence(world), status.explain_inaccuracy)
    status.check_remedies()
    for volume in world.snapshot.volumes.values():
        world.ledger.check_primary(volume)
    await _check_history(world)
    await check_drain(world)
    await _remove_services(world)
    await _wait_until(world, "no-leak", lambda: find_leak(world))
    if status.rejected_remedies:
        raise Violation("accepted-remedy", status.rejected_remedies[0])


async def _run_step(world, step):
    world.log(f"STEP {step}")
    world.counts[f"step {step.name}"] += 1
    try:
        await STEP_TYPES[step.name].run(world, **step.arguments)
    except ShoalError as error:
        world.print(f"{step.name} failed: {error}")


async def _check_periodically(world):
    failovers, checked = FailoverChecker(world), None
    while True:
        await asyncio.sleep(CHECK_INTERVAL)
        world.ledger.write_all()
        world.copies.write_all()
        world.consensus.check_leaders()
        failovers.check()
        world.waits.check_updates()
        if checked is not world.snapshot:
            checked = world.snapshot
            if disagreement := explain_disagreement(checked, world.hosts[0].clock.wall()):
                raise Violation("reports-agree", disagreement)


async def _wait_until(world, invariant, explain, explain_status=lambda: ""):
    """Wait until the checks have nothing to object to, twice in a row."""
    start, bound, passes = world.loop.now, 0, 0
    while passes < 2:
        await asyncio.sleep(max(0.5, (world.loop.now - start) / 20))
        reason = explain()
        violation = Violation(invariant, reason) if reason else None
        if not reason and (reason := explain_status()):
            violation = Violation("accurate-status", reason)
        passes = 0 if reason else passes + 1
        bound = max(bound, get_bound(reason))
        if reason and world.loop.now > start + bound:
            raise violation
    world.log(f"passed: {invariant}")


async def _check_history(world):
    if world.config_history:
        for _ in world.hosts:
            with suppress(ShoalError):
                await ConfigClient(world).read()
        if (verdict := check_linearizability(world.config_history, Register())) is not None:
            raise Violation("linearizability", verdict)


async def _remove_services(world):
    for _ in range(10):
        for service in sorted(world.snapshot.services.values(), key=lambda service: service.id):
            with suppress(ShoalError):  # for example, a main service that still has a sidecar
                if service.hook_run is None:
                    await world.execute(RemoveService(request_id=world.generate_id(), id=service.id))

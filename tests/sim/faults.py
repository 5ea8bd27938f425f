"""The steps that inject faults. Each fault ends after its `seconds`, or when the script ends."""

import asyncio
import os
from contextlib import suppress
from functools import partial

from shoal_common.api.errors import NotFound, ShoalError
from shoal_common.api.features import FEATURE_LEVEL
from tests.sim.steps import find_host, step

SHUTDOWN_TIMEOUT = 90.0
"""Seconds that the init system waits for a daemon to exit."""


def _set_for(world, target, attribute, value, seconds):
    setattr(target, attribute, value)
    world.undo_after(seconds, partial(setattr, target, attribute, type(value)()))


# -- daemons and hosts ---------------------------------------------------------------------------------------
@step(weight=2)
async def kill_daemon(world, host, seconds):
    target = find_host(world, host)
    target.kill_daemon()
    world.undo_after(seconds, target.start)


@step()
async def pause_daemon(world, host, seconds):
    if (daemon := find_host(world, host).daemon) is not None:
        daemon.pause()
        world.network.start_keepalive()
        world.undo_after(seconds, daemon.resume)


async def _stop_cleanly(host, *, is_host_shutdown):
    """Return True if the daemon was running, and was not killed meanwhile."""
    daemon = host.daemon
    if daemon is not None:
        stopping = daemon.spawn(daemon.announce_stop(is_host_shutdown=is_host_shutdown))
        await asyncio.wait([stopping], timeout=SHUTDOWN_TIMEOUT)
    return daemon is not None and daemon is host.daemon


@step()
async def restart_daemon(world, host):
    """A clean restart, which also upgrades an older version."""
    target = find_host(world, host)
    if await _stop_cleanly(target, is_host_shutdown=False):
        target.kill_daemon()
        target.feature_level = FEATURE_LEVEL
        world.undo_after(1.0, target.start)


@step()
async def shut_down(world, host, seconds):
    if await _stop_cleanly(target := find_host(world, host), is_host_shutdown=True):
        _power_off(world, target, seconds)


def _power_off(world, host, seconds):
    host.power_off()
    world.undo_after(seconds, host.start)


@step(weight=2)
async def reboot(world, host, seconds):
    """A power failure, which empties the runtime directory and loses unflushed data."""
    _power_off(world, find_host(world, host), seconds)


@step(weight=0.3)
async def reboot_all(world, flag):
    """With `flag`, at the worst moment: disks are slow, and a command has just been acknowledged."""

    def power_off():
        for host in world.hosts:
            _power_off(world, host, world.rng.uniform(0.1, 5))

    if flag:
        _set_for(world, world, "slow_sync_rate", 0.3, 5)
        world.on_next_response = power_off
    else:
        power_off()


@step(weight=0.5)
async def reboot_during_sync(world, host):
    target = find_host(world, host)
    target.on_next_sync = partial(_power_off, world, target, 1.0)
    world.undo_after(10, partial(setattr, target, "on_next_sync", None))


@step(weight=2)
async def change_leader(world):
    """The only manager of a cluster starts a new term by restarting."""
    leader = find_host(world, "leader")
    if len(leader.daemon.raft.configuration.value.voters) == 1:
        await kill_daemon(world, "leader", 0.3)
        return
    with suppress(ShoalError):
        await world.call(lambda manager: manager.transfer_leadership(), host=leader)


@step()
async def jump_clock(world, host, offset, seconds):
    clock = find_host(world, host).clock

    def jump(offset):
        clock.offset += offset

    jump(offset)
    world.undo_after(seconds, partial(jump, -offset))


# -- engines and containers ----------------------------------------------------------------------------------
@step()
async def hang_engine(world, host, seconds):
    engine = find_host(world, host).engine
    engine.hold()
    world.undo_after(seconds, engine.go_on)


@step(weight=0.5)
async def kill_engine(world, host, seconds):
    """Containers keep running, as with `live-restore`."""
    engine = find_host(world, host).engine
    engine.die()
    world.undo_after(seconds, engine.revive)


def _choose_container(world, service):
    if containers := [container for container in world.running if container.service_name == service]:
        return world.rng.choice(containers)
    raise NotFound(f"{service} has no running container")


@step()
async def kill_container(world, service, flag):
    """Like `docker kill` with `flag`, otherwise like `docker rm --force`."""
    container = _choose_container(world, service)
    engine = container.host.engine
    (engine.kill if flag else engine.remove_externally)(container.id)


@step()
async def fail_checks(world, service, seconds):
    """A container fails its readiness and health checks."""
    container = _choose_container(world, service)
    world.undo_after(seconds, partial(container.set_healthy, is_healthy=True))
    container.set_healthy(is_healthy=False)


@step(weight=0.3)
async def fail_dependency(world, service, seconds):
    """Something that Shoal doesn't run is down, so every version of a service crashes soon after its start."""
    service_id, ended = _choose_container(world, service).service_id, []

    def crash():
        if ended:
            return
        for container in [*world.running]:
            if container.service_id == service_id:
                container.host.engine.kill(container.id, 1)
        world.loop.schedule(2, crash)

    world.undo_after(seconds, partial(ended.append, True))
    crash()


# -- disks ---------------------------------------------------------------------------------------------------
@step()
async def fill_disk(world, host, seconds):
    _set_for(world, find_host(world, host), "is_disk_full", True, seconds)


@step(weight=0.3)
async def truncate_journal(world, host):
    """A power failure that loses the end of the worker's journal."""
    target = find_host(world, host)
    _power_off(world, target, 1.0)
    path = target.directory / "worker" / "tasks.journal"
    os.truncate(path, max(0, path.stat().st_size - world.rng.randrange(3000)))


@step(weight=0.5)
async def slow_down_disks(world, seconds):
    _set_for(world, world, "slow_sync_rate", 0.05, seconds)


@step(weight=0)
async def slow_down_transfers(world, seconds):
    """Moves, backups and restores last long enough for other steps to meet them."""
    _set_for(world, world, "transfer_delay", 5.0, seconds)


@step(weight=0)
async def pass_a_day(world):
    """Stale copies, and the files that restores have replaced, expire."""
    for host in world.hosts:
        host.clock.offset += 25 * 3600


# -- the network ---------------------------------------------------------------------------------------------
def _cut(world, links, seconds):
    world.network.cut(links)
    world.undo_after(seconds, partial(world.network.heal, links))


@step(weight=3)
async def partition(world, host, seconds):
    isolated = find_host(world, host)
    others = [other.id for other in world.hosts if other is not isolated]
    _cut(world, [link for other in others for link in ((isolated.id, other), (other, isolated.id))], seconds)


@step()
async def partition_one_way(world, host, flag, seconds):
    """With `flag`, the host cannot send. Otherwise it cannot receive."""
    isolated = find_host(world, host)
    links = [(isolated.id, other.id) for other in world.hosts if other is not isolated]
    _cut(world, links if flag else [link[::-1] for link in links], seconds)


@step(weight=0.5)
async def cut_random_links(world, seconds):
    links = [(one.id, other.id) for one in world.hosts for other in world.hosts if one is not other]
    _cut(world, world.rng.sample(links, k=world.rng.randint(1, 1 + len(links) // 3)), seconds)


@step(weight=0.5)
async def reset_connections(world, host):
    node_id = find_host(world, host).id
    world.network.reset_connections(lambda call: node_id in (call.client.id, call.server.id))


@step(weight=0.5)
async def degrade_network(world, seconds):
    _set_for(world, world.network, "error_rate", world.rng.choice((0.02, 0.1)), seconds)

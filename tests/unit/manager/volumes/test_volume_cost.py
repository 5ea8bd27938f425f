"""Work on many volumes grows linearly. The tests count steps, which don't depend on the machine's load."""

import asyncio
from functools import cache

import pytest
from msgspec.structs import replace

from manager.controlapi.storage.second_servers import iter_server_pairs
from manager.data.listing import list_volumes
from manager.data.volume_data import is_mounted
from manager.data.volumes import find_mounting_services, service_mounts_volume
from manager.diagnostics.drain import TaskOutcome, preview_drain
from manager.diagnostics.node_change import preview_removal
from manager.queries.backups.service_backups import find_other_users
from manager.scheduler.plan import schedule_tasks
from manager.store.store import Store
from manager.volumes.cluster_backups.coverage import find_uncovered_data
from manager.volumes.monitor import group_expected_volumes
from manager.volumes.moves import drains
from manager.volumes.moves.controller import MoveController
from node_agent.docker_api.resources.cluster.status import build_status_json
from node_agent.docker_api.resources.storage.volumes import volume_to_json
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import STACK_LABEL, Mount, VolumeOptions
from shoal_common.api.states import Availability
from shoal_common.api.storage.volumes import DRAIN_VOLUMES, STICKY_LABEL, MovePhase
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.scale.work_counter import count_steps, find_superlinear
from tests.unit.manager.volumes.test_single_databases import TARGET, DatabaseWorld, postgres

STICKY = VolumeOptions(labels={STICKY_LABEL: "true"})


def build_world(services):
    """Half of the databases run on each of two nodes. They pin their data in four different ways."""
    world = DatabaseWorld(2)
    world.names = lambda task: ()
    world.start = lambda task: None
    for number in range(services):
        mount = (
            Mount(type="volume", source=f"data{number}", target=TARGET, volume_options=STICKY),
            Mount(type="volume", source=f"data{number}", target=TARGET),
            Mount(type="volume", source="{{.Service.Name}}-data", target=TARGET),
            Mount(type="bind", source=f"/srv/data{number}", target=TARGET),
        )[number // 2 % 4]
        spec = postgres(mount, name=f"shop_db{number:03}", labels={STACK_LABEL: "shop"})
        world.create(spec, spec.name, extensions=Extensions(backup_schedule="@daily" * (number // 8 % 2)))
    world.orchestrate()
    world.equip()
    world.unscheduled = world.now
    world.settle()
    volumes = world.now.volumes.values()
    world.do(*(Put(object=replace(volume, scheduled_through=1), base=volume.version) for volume in volumes))
    assert len(world.now.volumes) == services
    return world


@cache
def build_snapshots(services):
    """Return the cluster before scheduling, at rest, when a drain begins, and while its volumes switch."""
    world = build_world(services)
    steady = world.now
    world.change_node("n1", availability=Availability.DRAIN, **{DRAIN_VOLUMES: "move"})
    draining = world.now
    for name in [*drains.find_pending_evacuations(world.now)]:
        world.do(*drains.plan_evacuation(world.now, name, name, avoid={}, at=1))
        volume = world.volume(name)
        switching = replace(volume, move=replace(volume.move, phase=MovePhase.SWITCHING))
        world.do(Put(object=switching, base=volume.version))
    world.orchestrate()
    return {"new": world.unscheduled, "steady": steady, "draining": draining, "switching": world.now}


def preview_carrying(snapshot):
    preview = preview_drain(snapshot, snapshot.nodes["n1"])
    assert len(preview.carried) == len(snapshot.services) * 3 // 8


def preview(snapshot, *, moves_volumes):
    tasks = preview_drain(snapshot, snapshot.nodes["n1"], moves_volumes=moves_volumes).tasks
    outcome = TaskOutcome.MOVES if moves_volumes else TaskOutcome.WAITS
    assert [task.outcome for task in tasks] == [outcome] * (len(snapshot.services) // 2)


def evacuate(snapshot):
    for name in drains.find_pending_evacuations(snapshot):
        assert not drains.must_wait_for_dependents(snapshot, name, 1)
        assert drains.plan_evacuation(snapshot, name, name, avoid={}, at=1)


OPERATIONS = {
    "scheduling": ("new", schedule_tasks),
    "drain preview": ("steady", lambda snapshot: preview(snapshot, moves_volumes=False)),
    "drain preview with volumes": ("steady", lambda snapshot: preview(snapshot, moves_volumes=True)),
    "drain preview with carried volumes": ("steady", preview_carrying),
    "removal preview": ("steady", lambda snapshot: preview_removal(snapshot, snapshot.nodes["n1"])),
    "evacuation": ("draining", evacuate),
    "monitor": ("steady", group_expected_volumes),
    "listing": (
        "steady",
        lambda snapshot: [volume_to_json(snapshot, item) for item in list_volumes(snapshot)],
    ),
    "status": ("steady", lambda snapshot: build_status_json(snapshot, at=1)),
    "status during moves": ("switching", lambda snapshot: build_status_json(snapshot, at=1)),
    "backup coverage": ("steady", find_uncovered_data),
    "other users": ("steady", lambda snapshot: find_other_users(snapshot, (), snapshot.volumes)),
    "mounted": ("steady", lambda snapshot: [is_mounted(snapshot, name) for name in snapshot.volumes]),
    "second servers": ("steady", lambda snapshot: [*iter_server_pairs(snapshot, snapshot.services.values())]),
}


@pytest.mark.slow
@pytest.mark.parametrize(("state", "operation"), OPERATIONS.values(), ids=OPERATIONS)
def test_work_grows_linearly(state, operation):
    def count(services):
        snapshot = build_snapshots(services)[state]
        with count_steps() as steps:
            operation(snapshot)
        return steps

    small, large = count(16), count(128)
    assert large
    assert not find_superlinear(small, large, factor=8)


@cache
def build_stateful_snapshots(replicas):
    world = DatabaseWorld(2)
    world.names, world.start = lambda task: (), lambda task: None
    spec = postgres(Mount(type="volume", source="data", target=TARGET), replicas=replicas)
    world.create(spec, extensions=Extensions(stateful=True))
    world.wait(2)
    assert len(world.running()) == replicas
    steady = world.now
    world.change_node("n1", availability=Availability.DRAIN, **{DRAIN_VOLUMES: "move"})
    return {"steady": steady, "draining": world.now}


@pytest.mark.slow
@pytest.mark.parametrize("state", ["steady", "draining"])
def test_work_grows_linearly_with_the_replicas_of_a_stateful_service(state):
    def count(replicas):
        snapshot = build_stateful_snapshots(replicas)[state]
        with count_steps() as steps:
            if state == "draining":
                evacuate(snapshot)
            else:
                tasks = preview_drain(snapshot, snapshot.nodes["n1"], moves_volumes=True).tasks
                assert [task.outcome for task in tasks] == [TaskOutcome.MOVES] * (replicas // 2)
        return steps

    superlinear = find_superlinear(count(8), count(64), factor=8)
    assert not superlinear, sorted(superlinear.items())


async def test_event_loop_runs_between_the_plans_of_an_evacuation(monkeypatch):
    store, turns, planned_in = Store(build_snapshots(16)["draining"]), 0, []
    monkeypatch.setattr(drains, "plan_evacuation", lambda *_, **__: planned_in.append(turns) or ())
    clock = ManualClock()
    controller = MoveController(store, MemoryProposer(store, clock), None, clock, term=1, generate_id=str)
    async with background(controller.run):
        while len(planned_in) < 8:
            turns += 1
            await asyncio.sleep(0)
    assert len(set(planned_in)) == 8


def test_index_finds_the_services_that_a_scan_finds():
    world = build_world(8)
    mounts = (Mount(type="volume", source="wal", target=TARGET), Mount(type="volume", target="/cache"))
    world.create(postgres(*mounts, name="stopped", replicas=0), "s1", extensions=Extensions(stateful=True))
    numbered = Mount(type="volume", source="part{{.Task.Slot}}", target=TARGET)
    world.create(postgres(numbered, name="numbered", replicas=0), "s2")
    snapshot = world.now
    for name in (*snapshot.volumes, "wal", "wal.3", "stopped.2_cache", "part7", "unknown"):
        scanned = [item for item in snapshot.services.values() if service_mounts_volume(snapshot, item, name)]
        assert find_mounting_services(snapshot, name) == scanned
        assert len(scanned) == (name != "unknown")

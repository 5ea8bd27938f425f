"""A drain carries the volumes of proxies and only replicas, and otherwise leaves them and says why."""

from contextlib import asynccontextmanager
from functools import partial

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.data.node_copies import list_node_copies
from manager.data.volumes import VolumeUsers
from manager.diagnostics.drain import TaskOutcome, preview_drain
from manager.diagnostics.explain_budget import list_pending_evictions
from manager.diagnostics.node_change import list_left_data, preview_removal
from manager.maintenance.reboot import build_drained_spec
from manager.store.apply import apply_change_set
from manager.store.store import Store
from manager.volumes.moves.controller import MoveController
from node_agent.docker_api.resources.services.tasks import show_switching_tasks
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import ChangeSet, Put, Remove, TaskChange
from shoal_common.api.commands import CancelVolumeMove, CreateService, MoveVolume, RemoveNode, UpdateNode
from shoal_common.api.errors import FailedPrecondition, StaleSnapshot
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.labels import DRAIN_FORCE, DRAIN_ORDER
from shoal_common.api.services.extensions import Dependency, Extensions
from shoal_common.api.specs import (
    SECOND,
    EndpointSpec,
    Mount,
    Placement,
    PortConfig,
    ReplicatedJobMode,
    ServiceMode,
)
from shoal_common.api.states import Availability, Kind, NodeState, TaskState
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.carry_limit import CARRY_LIMIT_LABEL, parse_carry_limit
from shoal_common.api.storage.cluster_backups import PENDING_RESTORE_NODE
from shoal_common.api.storage.volume_transfer import CopyProgress, VolumeInfo
from shoal_common.api.storage.volumes import DRAIN_VOLUMES, VolumeJobResult
from testkit.assertions import mentions, raises_code
from tests.remedies.admission import status
from tests.unit.manager.data.test_claims import ClaimWorld, labeled
from tests.unit.manager.orchestrator.conftest import web
from tests.unit.manager.volumes.test_default_pins import FILES, app, on
from tests.unit.manager.volumes.test_single_databases import nodes_of, postgres, volume
from tests.unit.manager.volumes.volume_world import VolumeWorld

pytestmark = pytest.mark.slow
GIB = 1 << 30
SITE = Mount(type="volume", source="site", target="/srv")
CONFIG = Mount(type="bind", source="/etc/app", target="/config", read_only=True)
HOST_PORT = EndpointSpec(ports=(PortConfig(target_port=80, published_port=80, publish_mode="host"),))


def caddy(*mounts, **fields):
    return postgres(*(mounts or (FILES, SITE)), image="caddy:2", name="proxy", **fields)


class WorldClock(ManualClock):
    def __init__(self, world):
        super().__init__()
        self._world = world

    def wall(self):
        return self._world.at.wall


class DrainWorld(ClaimWorld):
    """Runs the real move controller, and plays its nodes. A copy lists the tasks that wrote to it."""

    def __init__(self, nodes=3, history=5):
        super().__init__(nodes)
        self.store, self.clock = Store(self.now), WorldClock(self)
        self.size, self.free, self.paths, self.empty_paths = 100, {}, {}, set()
        self.is_copying_stuck = self.is_final_pass_stuck = False
        cluster = self.now.cluster
        orchestration = replace(cluster.spec.orchestration, task_history_retention_limit=history)
        self.configure(orchestration=orchestration)

    def configure(self, **fields):
        cluster = self.now.cluster
        self.do(Put(object=replace(cluster, spec=replace(cluster.spec, **fields)), base=cluster.version))

    def names(self, task):
        mounts = self.now.template_of(task).spec.container.mounts
        return [mount.source for mount in mounts if mount.type == "volume"]

    def start(self, task):
        for name in self.names(task):
            self.disks[task.node_id].setdefault(name, []).append(task.id)

    @asynccontextmanager
    async def led(self):
        ids = (f"move{number}" for number in range(1000))
        controller = MoveController(self.store, self, self, self.clock, term=1, generate_id=ids.__next__)
        async with background(controller.run):
            yield self

    async def run(self, seconds=6):
        for _ in range(seconds):
            self.wait(1, step=1)
            self.store.latest.set(self.now)
            await self.clock.advance(1)

    def set_availability(self, node_id, availability, **labels):
        node = self.now.nodes[node_id]
        spec = replace(node.spec, availability=availability, labels={**node.spec.labels, **labels})
        self.ask(UpdateNode(request_id=f"r{self.now.version}", id=node_id, version=node.version, spec=spec))

    async def drain(self, node_id, **labels):
        self.set_availability(node_id, Availability.DRAIN, **labels)
        await self.run()

    def list_entries(self):
        report = status(self.now, at=self.at.wall)
        return [one for one in (*report.problems, *report.notes) if one.code == "volume_drain_blocked"]

    def preview(self, node_id, **options):
        return preview_drain(self.now, self.now.nodes[node_id], **options)

    async def propose(self, changes):
        if apply_change_set(self.now, self.now.version + 1, ChangeSet(at=0, changes=tuple(changes)))[1]:
            raise StaleSnapshot("conflict")
        self.do(*changes)
        self.store.latest.set(self.now)

    async def inspect(self, node_id, request):
        if request.name.startswith("/"):
            return VolumeInfo(is_empty=node_id in self.empty_paths)
        files = self.disks.get(node_id, {}).get(request.name)
        return VolumeInfo(
            size=self.size if files else 0, free=self.free.get(node_id, 99 * GIB), is_empty=not files
        )

    async def find_missing(self, node_id, names, *, term):
        return [name for name in names if node_id not in self.paths.get(name, self.now.nodes)]

    async def execute(self, node_id, request):
        if isinstance(request, ops.Remove):
            self.disks.get(node_id, {}).pop(request.name, None)

    async def pull_image(self, *_, **__):
        pass

    async def copy(self, request, source, target, _):
        self.disks.setdefault(target, {})[request.name] = ["unfinished"]
        while self.is_final_pass_stuck if request.require_idle else self.is_copying_stuck:
            await self.clock.sleep(1)
        self.disks[target][request.name] = [*self.disks[source][request.name]]
        return CopyProgress()


@pytest.fixture
async def world():
    async with DrainWorld().led() as world:
        yield world


CARRIED = {
    "database": postgres(volume()),
    "application": app(),
    "sticky": app(labeled("true")),
    "proxy": caddy(),
}
each_carried = pytest.mark.parametrize("spec", CARRIED.values(), ids=CARRIED)


# -- what is carried -----------------------------------------------------------------------------------------
async def test_preview_says_that_a_moved_task_waits_for_its_dependency(world):
    old = world.deploy(app())
    service = world.now.services[old.service_id]
    world.create(web(name="cache", placement=Placement(constraints=("node.labels.cache==1",))), "cache")
    needs_cache = Extensions(depends_on=(Dependency(service="cache", condition="service_healthy"),))
    world.do(Put(object=replace(service, extensions=needs_cache), base=service.version))
    preview = world.preview(old.node_id)
    (effect,) = preview.tasks
    assert (effect.outcome, preview.services[0].min_running) == (TaskOutcome.WAITS, 0)
    assert mentions(effect.reason, "moves with volume", "waiting for service cache")
    await world.drain(old.node_id)
    assert world.alive() == []


@each_carried
@pytest.mark.parametrize("labels", [{}, {DRAIN_VOLUMES: "move"}], ids=["plain", "on request"])
async def test_data_follows_its_task_through_several_drains(world, spec, labels):
    writers = [world.deploy(spec)]
    for _ in range(4):
        source = writers[-1].node_id
        (effect,) = world.preview(source, moves_volumes=bool(labels) or None).tasks
        assert (effect.outcome, list_left_data(world.now, effect)) == (TaskOutcome.MOVES, [])
        await world.drain(source, **labels)
        writers += world.alive()
        assert writers[-1].node_id == effect.node_id != source
        for name in world.names(writers[-1]):
            assert world.written(name)[effect.node_id] == [task.id for task in writers]
        assert not world.list_entries()
        world.set_availability(source, Availability.ACTIVE)
        assert not world.now.nodes[source].spec.labels


@pytest.mark.parametrize("history", [1, 5])
async def test_task_counts_as_running_until_its_data_has_arrived(history):
    async with DrainWorld(history=history).led() as world:
        first = world.deploy(app())
        world.is_copying_stuck = world.is_final_pass_stuck = True
        await world.drain(first.node_id)
        assert world.alive() == [first]
        world.is_copying_stuck = False
        await world.run()
        assert not world.alive()
        (shown,) = show_switching_tasks(world.now).values()
        assert (shown.id, shown.state, shown.desired_state) == (
            first.id,
            TaskState.RUNNING,
            TaskState.RUNNING,
        )
        (pending,) = list_pending_evictions(world.now, world.now.nodes[first.node_id], world.at.wall)
        assert mentions(pending.reason, "data", world.volume().move.target)
        world.is_final_pass_stuck = False
        await world.run()
        assert not show_switching_tasks(world.now)
        assert nodes_of(world.alive()) == [world.home()] != [first.node_id]


async def test_task_that_crashes_during_the_copy_restarts_beside_its_data(world):
    first = world.deploy(caddy())
    world.is_copying_stuck = True
    await world.drain(first.node_id)
    world.report(first.id, TaskState.FAILED)
    await world.run(10)
    assert nodes_of(world.alive()) == [first.node_id]


NOT_CARRIED = {
    "stateful": (app(), {"extensions": Extensions(stateful=True)}, {}),
    "host-mode port": (replace(app(), endpoint_spec=HOST_PORT), {}, {}),
    "writable host path": (postgres(volume(), replace(CONFIG, read_only=False)), {}, {}),
    "declined": (app(), {}, {DRAIN_VOLUMES: "keep"}),
    "forced": (app(), {}, {DRAIN_FORCE: "true"}),
}


@pytest.mark.parametrize(("spec", "fields", "labels"), NOT_CARRIED.values(), ids=NOT_CARRIED)
async def test_other_tasks_stay_down_until_their_volumes_are_moved_on_request(world, spec, fields, labels):
    source = world.deploy(spec, **fields).node_id
    await world.drain(source, **labels)
    assert (world.alive(), [*world.written()]) == ([], [source])
    await world.drain(source, **{DRAIN_VOLUMES: "move"})
    assert nodes_of(world.alive()) == [world.home()] != [source]


async def test_replica_that_a_start_first_drain_keeps_running_is_not_stopped(world):
    first = world.deploy(app())
    await world.drain(first.node_id, **{DRAIN_ORDER: "start-first"})
    assert world.alive() == [first]


@pytest.mark.parametrize("cause", ["reboot", "upgrade"])
async def test_reboots_and_drains_from_before_the_upgrade_move_nothing(world, cause):
    source = world.deploy(app()).node_id
    if cause == "reboot":
        node = world.now.nodes[source]
        world.do(Put(object=replace(node, spec=build_drained_spec(node.spec)), base=node.version))
    else:
        world.set_level(LEVEL_3_0 - 1)
        world.set_availability(source, Availability.DRAIN)
        world.set_level(LEVEL_3_0)
    await world.drain(source, rack="2")
    assert (world.alive(), [*world.written()]) == ([], [source])


async def test_limit_applies_to_the_volumes_of_a_task_together(world):
    source = world.deploy(postgres(volume(), SITE)).node_id
    world.size = 3 * GIB
    sources = dict.fromkeys(world.preview(source).carried, VolumeInfo(size=world.size))
    preview = world.preview(source, sources=sources)
    assert [effect.outcome for effect in preview.tasks] == [TaskOutcome.WAITS]
    await world.drain(source)
    assert (world.alive(), [*world.written()]) == ([], [source])
    assert [entry.reason for entry in world.list_entries()] == [effect.reason for effect in preview.copies]
    assert mentions(world.list_entries()[0].reason, "6 GiB", "5 GiB", "--carry-limit")

    world.set_availability(source, Availability.ACTIVE)
    world.configure(labels={CARRY_LIMIT_LABEL: "7GB"})
    await world.run()
    await world.drain(source)
    assert nodes_of(world.alive()) == [world.home()] != [source]


@pytest.mark.parametrize("text", ["much", "-1", "5 light years", "1e99"])
def test_invalid_limit_is_rejected(text):
    with pytest.raises(ValueError, match=CARRY_LIMIT_LABEL):
        parse_carry_limit({CARRY_LIMIT_LABEL: text})


# -- the destination -----------------------------------------------------------------------------------------
@pytest.mark.parametrize("lack", ["space", "host path"])
async def test_destination_is_checked_before_the_task_stops(world, lack):
    first = world.deploy(postgres(volume(), CONFIG))
    preferred = world.preview(first.node_id).tasks[0].node_id
    (other,) = {*world.now.nodes} - {first.node_id, preferred}
    if lack == "space":
        world.free[preferred] = 10
    else:
        world.paths[CONFIG.source] = [first.node_id, other]
    await world.drain(first.node_id)
    assert world.written() == {first.node_id: [first.id], other: [first.id, world.alive()[0].id]}


@pytest.mark.parametrize("lack", ["missing", "empty"])
async def test_requested_move_does_not_strand_a_task_without_its_host_path(world, lack):
    first = world.deploy(postgres(volume(), replace(CONFIG, read_only=False)))
    world.do(TaskChange(id=first.id, status=replace(first.status, filled_mounts=(CONFIG.source,))))
    if lack == "missing":
        world.paths[CONFIG.source] = [first.node_id]
    else:
        world.empty_paths = {*world.now.nodes} - {first.node_id}
    await world.drain(first.node_id, **{DRAIN_VOLUMES: "move"})
    assert [task.id for task in world.alive()] == [first.id]
    assert mentions(world.list_entries()[0].reason, CONFIG.source, lack)


# -- giving up -----------------------------------------------------------------------------------------------
def get_other_nodes(world, task):
    return sorted({*world.now.nodes} - {task.node_id})


@each_carried
@pytest.mark.parametrize("cause", ["disk space", "deadline", "canceled", "forced", "leave the volumes"])
async def test_task_is_drained_without_its_data_if_the_move_fails(world, spec, cause):
    first = world.deploy(spec, extensions=Extensions(update_progress_deadline=12 * SECOND))
    world.is_copying_stuck = True
    world.free = dict.fromkeys(get_other_nodes(world, first), 10) if cause == "disk space" else {}
    await world.drain(first.node_id)
    assert (first in world.alive()) == (cause != "disk space")
    if cause == "canceled":
        world.ask(CancelVolumeMove(request_id="cancel", name="data"))
    elif cause in ("forced", "leave the volumes"):
        labels = {DRAIN_FORCE: "true"} if cause == "forced" else {DRAIN_VOLUMES: "keep"}
        world.set_availability(first.node_id, Availability.DRAIN, **labels)
    await world.run(12)
    is_proxy = spec.name == "proxy"
    assert len(world.alive()) == is_proxy
    assert first.node_id not in nodes_of(world.alive())
    assert world.written()[first.node_id] == [first.id]
    assert all("unfinished" not in files for files in world.written().values())
    entry = world.list_entries()[0]
    assert mentions(entry.reason, cause)
    assert entry.is_note == is_proxy


async def test_task_that_no_other_node_can_run_is_drained_at_once(world):
    world.deploy(app(placement=on("node.hostname==n1")))
    preview = world.preview("n1")
    assert [effect.outcome for effect in preview.tasks] == [TaskOutcome.WAITS]
    await world.drain("n1")
    assert not world.alive()
    assert mentions(world.list_entries()[0].reason, "node.hostname")
    assert world.list_entries()[0].reason == preview.copies[0].reason


@pytest.mark.parametrize("labels", [{}, {DRAIN_VOLUMES: "move"}], ids=["plain", "on request"])
@pytest.mark.parametrize("is_switching", [False, True])
async def test_reactivation_cancels_the_move(world, labels, is_switching):
    first = world.deploy(app())
    world.is_copying_stuck, world.is_final_pass_stuck = not is_switching, True
    await world.drain(first.node_id, **labels)
    world.set_availability(first.node_id, Availability.ACTIVE)
    await world.run()
    assert (world.volume().move, nodes_of(world.alive())) == (None, [first.node_id])
    assert (first in world.alive()) != is_switching
    assert [*world.written()] == [first.node_id]


async def test_reactivation_leaves_a_move_that_a_user_started(world):
    first = world.deploy(app())
    world.is_copying_stuck = True
    world.ask(MoveVolume(request_id="m", name="data", target=get_other_nodes(world, first)[0]))
    await world.drain(first.node_id)
    world.set_availability(first.node_id, Availability.ACTIVE)
    await world.run()
    assert world.volume().move.id == "m"


@pytest.mark.parametrize("is_switching", [False, True])
async def test_proxy_fails_over_if_its_node_shuts_down_during_the_move(is_switching):
    async with DrainWorld(2).led() as world:
        first = world.deploy(caddy())
        world.is_copying_stuck, world.is_final_pass_stuck = not is_switching, True
        await world.drain(first.node_id)
        world.change_node(first.node_id, state=NodeState.DOWN)
        await world.run()
        (second,) = (task for task in world.alive() if task.id != first.id)
        assert world.written() == {first.node_id: [first.id], second.node_id: [second.id]}


async def test_another_destination_is_tried_if_the_first_goes_down(world):
    first = world.deploy(app())
    world.is_final_pass_stuck = True
    await world.drain(first.node_id)
    lost = world.volume().move.target
    world.change_node(lost, state=NodeState.DOWN)
    world.is_final_pass_stuck = False
    await world.run()
    assert world.home() not in (first.node_id, lost)
    assert nodes_of(world.alive()) == [world.home()]


async def test_proxy_keeps_serving_until_its_only_destination_is_back():
    async with DrainWorld(2).led() as world:
        first = world.deploy(caddy())
        world.is_copying_stuck = True
        await world.drain(first.node_id)
        target = world.volume().move.target
        world.change_node(target, state=NodeState.DOWN)
        world.is_copying_stuck = False
        await world.run()
        assert world.alive() == [first]
        world.change_node(target, state=NodeState.READY)
        await world.run(10)
        assert world.written()[target] == [first.id, world.alive()[0].id]


def test_volume_on_a_down_node_is_not_moved():
    world = DrainWorld()
    first = world.deploy(app())
    world.lose(first)
    with raises_code(FailedPrecondition, "volume_node_down") as caught:
        world.ask(MoveVolume(request_id="m", name="data", target=get_other_nodes(world, first)[0]))
    assert "restore" not in str(caught.value), "the volume has no backup"


# -- pins ----------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("labels", [{}, {DRAIN_VOLUMES: "move"}], ids=["plain", "on request"])
@pytest.mark.parametrize("nodes", [2, 3])
async def test_moved_proxy_still_fails_over(labels, nodes):
    async with DrainWorld(nodes).led() as world:
        first = world.deploy(caddy())
        await world.drain(first.node_id, **labels)
        world.set_availability(first.node_id, Availability.ACTIVE)
        (second,) = world.alive()
        world.lose(second)
        assert len([task for task in world.alive() if task.id != second.id]) == 1


@pytest.mark.parametrize("node_id", ["n1", "n2", "n3"])
async def test_carried_proxy_waits_for_its_backup_in_a_restored_cluster(world, node_id):
    source = world.deploy(caddy(FILES, replace(SITE, read_only=True))).node_id
    await world.drain(source)
    world.set_availability(source, Availability.ACTIVE)

    def change_volumes(**fields):
        volumes = world.now.volumes.values()
        world.do(*(Put(object=replace(one, stale_copies=(), **fields), base=one.version) for one in volumes))

    world.do(*(Remove(kind=Kind.TASK, id=task_id) for task_id in world.now.tasks))
    change_volumes(primary_node=PENDING_RESTORE_NODE, last_move=None)
    world.wait(2)
    assert not world.alive()
    assert VolumeUsers(world.now).find_colocated("data") == ("data", "site")
    change_volumes(primary_node=node_id, restore_result=VolumeJobResult(id="r", at=world.at.wall))
    world.wait(2)
    assert nodes_of(world.alive()) == [node_id]


async def test_reader_of_a_carried_volume_follows_it_but_is_not_pinned(world):
    world.change_node("n2", availability=Availability.PAUSE)
    world.change_node("n3", availability=Availability.PAUSE)
    world.deploy(caddy())
    world.deploy(app(replace(FILES, read_only=True)), "s2")
    world.revive("n2")
    world.revive("n3")
    await world.drain("n1")
    assert nodes_of(world.alive()) == [world.home()] * 2
    world.lose(world.alive()[0])
    assert len([task for task in world.alive() if task.node_id != world.home()]) == 2


async def test_proxy_that_has_failed_over_takes_its_newer_copy_and_overwrites_no_other():
    async with DrainWorld(4).led() as world:
        first = world.deploy(caddy())
        await world.drain(first.node_id)
        (second,) = world.alive()
        world.lose(second)
        world.revive(second.node_id)
        (third,) = world.alive()
        await world.drain(third.node_id)
        (fourth,) = world.alive()
        assert world.written()[fourth.node_id] == [third.id, fourth.id]
        assert world.written()[second.node_id] == [first.id, second.id]


async def test_copy_that_another_replica_wrote_is_not_overwritten():
    async with DrainWorld(2).led() as world:
        first = world.deploy(app())
        world.scale(2)
        world.wait(2)
        second = world.running()[1]
        world.scale(1)
        world.wait(2)
        preview = world.preview(first.node_id)
        await world.drain(first.node_id)
        assert world.written() == {first.node_id: [first.id], second.node_id: [second.id]}
        assert (preview.tasks[0].outcome, world.alive()) == (TaskOutcome.WAITS, [])
        assert world.list_entries()[0].reason == preview.copies[0].reason


async def test_each_replica_of_a_proxy_takes_its_own_copy():
    async with DrainWorld(4).led() as world:
        world.deploy(caddy(replicas=2))
        for old in world.running():
            await world.drain(old.node_id)
            (new,) = (task for task in world.alive() if task.slot == old.slot)
            assert world.written()[new.node_id] == [old.id, new.id]


# -- the copies on a node ------------------------------------------------------------------------------------
def test_preview_names_the_volume_of_a_stopped_service():
    world = DrainWorld()
    source = world.deploy(app()).node_id
    world.scale(0)
    world.wait(10)
    (effect,) = world.preview(source).copies
    assert (effect.copy.name, effect.copy.users, effect.node_id, effect.is_movable) == (
        "data",
        ("app.1",),
        "",
        True,
    )
    (effect,) = world.preview(source, moves_volumes=True).copies
    assert effect.node_id not in ("", source)


@pytest.mark.parametrize("spec", [app(), caddy(FILES)], ids=["application", "proxy"])
async def test_volume_that_has_only_a_claim_moves_on_request_while_its_service_is_stopped(world, spec):
    world.keep = partial(VolumeWorld.keep, world)  # the service stops before its volume has a record
    first = world.deploy(spec)
    world.scale(0)
    world.wait(5)
    assert not world.now.volumes
    assert [effect.is_movable for effect in world.preview(first.node_id).copies] == [True]
    await world.drain(first.node_id, **{DRAIN_VOLUMES: "move"})
    world.scale(1)
    await world.run()
    (second,) = world.alive()
    assert world.written()[second.node_id] == [first.id, second.id]


def test_preview_names_an_anonymous_volume():
    world = DrainWorld()
    task = world.deploy(postgres(image="wiki:1", name="wiki"))
    world.do(TaskChange(id=task.id, status=replace(task.status, anonymous_targets=("/pages",))))
    preview = world.preview(task.node_id)
    assert mentions(*list_left_data(world.now, preview.tasks[0]), "/pages")
    assert mentions(preview.copies[0].copy.description, "anonymous", "/pages", "wiki.1")
    assert mentions(*preview_removal(world.now, world.now.nodes[task.node_id]).volumes, "/pages")


@pytest.mark.parametrize("first_count", [1, 2])
async def test_further_replicas_copy_is_named_by_the_preview_and_the_removal(world, first_count):
    world.deploy(app(replicas=first_count))
    world.scale(2)
    world.wait(5)
    node_id = world.running()[1].node_id
    (effect,) = world.preview(node_id, moves_volumes=True).copies
    assert (effect.copy.name, effect.copy.users, effect.node_id) == ("data", ("app.2",), "")
    await world.drain(node_id)
    world.change_node(node_id, state=NodeState.DOWN)
    (warning,) = admit(world.now, RemoveNode(id=node_id)).warnings
    assert mentions(warning, "data", "app.2", node_id)


@pytest.mark.parametrize("mount", [FILES, labeled("true")], ids=["unlabeled", "sticky"])
def test_node_is_removed_without_force_once_no_existing_replica_stays_with_its_data(mount):
    world = DrainWorld()
    node_id = world.deploy(app(mount)).node_id
    world.deploy(caddy(SITE, placement=on(f"node.id=={node_id}")), "s2")
    world.scale(0)
    world.wait(5)
    world.change_node(node_id, state=NodeState.DOWN)
    with raises_code(FailedPrecondition, "node_has_volumes") as caught:
        admit(world.now, RemoveNode(id=node_id))
    assert mentions(str(caught.value), "data", "site")
    world.remove()
    world.wait(5)
    assert [copy.name for copy in list_node_copies(world.now, world.now.nodes[node_id])] == ["data", "site"]
    assert len(admit(world.now, RemoveNode(id=node_id)).warnings) == 2


def test_node_with_the_sticky_volume_of_a_job_is_not_removed_without_force():
    world = DrainWorld()
    job = replace(app(labeled("true")), mode=ServiceMode(replicated_job=ReplicatedJobMode()))
    world.ask(CreateService(id="job", spec=job))
    world.wait(5)
    world.report(world.alive()[0].id, TaskState.COMPLETE)
    world.change_node(world.home(), state=NodeState.DOWN)
    with raises_code(FailedPrecondition, "node_has_volumes"):
        admit(world.now, RemoveNode(id=world.home()))

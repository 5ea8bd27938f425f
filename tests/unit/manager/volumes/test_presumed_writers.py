"""An only replica of any image gets no second writer while its daemon is silent and its host answers."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.dispatcher.nodes import plan_absence, plan_node_updates, plan_orphaned_tasks
from manager.store.store import Store
from manager.volumes.host_watch import HostWatch
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put
from shoal_common.api.commands import RemoveNode, RemoveService
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.objects import NodeStatus
from shoal_common.api.reports import VolumeKind
from shoal_common.api.specs import ContainerSpec, DriverConfig, Mount, UpdateConfig, VolumeOptions
from shoal_common.api.states import Availability, NodeState
from testkit.assertions import mentions
from testkit.fakes.memory_proposer import MemoryProposer
from tests.remedies.admission import status
from tests.unit.manager.orchestrator.conftest import World, web


def bind(path, **fields):
    return Mount(type="bind", source=path, target="/app", **fields)


def volume(driver="local", **options):
    config = VolumeOptions(driver_config=DriverConfig(name=driver, options=options))
    return Mount(type="volume", source="files", target="/app", volume_options=config)


NFS = volume(type="nfs", o="addr=nas", device=":/files")
SHAREABLE = {
    "nfs": NFS,
    "plugin": volume("disk"),
    "bound": volume(type="none", o="bind", device="/nas/files"),
    "external": Mount(type="volume", source="external", target="/app"),
    "host path": bind("/srv/files"),
    "mount point": bind("/mnt"),
}


def app(mount=NFS, **fields):
    spec = web(**fields)
    container = ContainerSpec(image="acme:1", mounts=(mount,))
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


@pytest.fixture
def world():
    world = World()
    for node in world.now.nodes.values():
        description = replace(node.description, named_volumes={"external": VolumeKind.SHARED})
        world.do(Put(object=replace(node, description=description), base=node.version))
    return world


def deploy(world, spec):
    world.create(spec)
    world.wait(2)
    return world.running()[0]


def lose_daemon(world, task):
    world.do(*plan_node_updates(world.now, {}, [task.node_id], at=world.at.wall))
    world.wait(30)


def list_started_elsewhere(world, task):
    running = (one for service_id in world.now.services for one in world.running(service_id))
    return [one for one in running if one.slot == task.slot and one.node_id != task.node_id]


def lose_host(world, task):
    node = world.now.nodes[task.node_id]
    outage = replace(node.status.outage, host_presumed_up=False)
    world.do(Put(object=replace(node, status=replace(node.status, outage=outage)), base=node.version))
    world.wait(30)


@pytest.mark.parametrize("mount", SHAREABLE.values(), ids=SHAREABLE)
def test_it_waits_until_its_host_is_gone(world, mount):
    task = deploy(world, app(mount))
    lose_daemon(world, task)
    assert world.tasks() == [task]
    assert plan_orphaned_tasks(world.now, [task.node_id], limit=10) == []
    lose_host(world, task)
    assert len(list_started_elsewhere(world, task)) == 1


def test_it_continues_when_the_daemon_is_back(world):
    task = deploy(world, app())
    lose_daemon(world, task)
    node = world.now.nodes[task.node_id]
    world.do(Put(object=replace(node, status=NodeStatus(state=NodeState.READY)), base=node.version))
    world.wait(30)
    assert world.tasks() == [task]


def test_status_names_the_way_out(world):
    task = deploy(world, app())
    lose_daemon(world, task)
    (problem,) = (one for one in status(world.now, at=world.at.wall).problems if one.code == "task_node_down")
    assert mentions(problem.remediation.text, "shoald", "power")
    assert problem.remediation.command == f"shoal node rm --force {task.node_id}"
    world.do(*admit(world.now, RemoveNode(id=task.node_id, force=True)).changes)
    world.wait(10)
    assert len(list_started_elsewhere(world, task)) == 1


def scale_down_and_up(world, task):
    world.update(app(replicas=0))
    world.wait(10)
    world.update(app())


def create_again(world, task):
    world.do(*admit(world.now, RemoveService(id="s1")).changes)
    world.wait(10)
    world.create(app(), "s2")


@pytest.mark.parametrize(
    "change",
    [
        lambda world, task: world.update(app(force_update=1)),
        lambda world, task: world.update(
            replace(app(force_update=1), update_config=UpdateConfig(order="start-first"))
        ),
        lambda world, task: world.change_node(task.node_id, availability=Availability.DRAIN),
        scale_down_and_up,
        create_again,
    ],
    ids=["update", "start-first", "drain", "scale", "create again"],
)
def test_no_change_starts_a_second_writer(world, change):
    task = deploy(world, app())
    lose_daemon(world, task)
    change(world, task)
    world.wait(60)
    assert not [one for one in world.now.tasks.values() if one.is_ready and one.id != task.id]
    assert "task_node_down" in [one.code for one in status(world.now, at=world.at.wall).problems]
    lose_host(world, task)
    assert len([one for one in world.now.tasks.values() if one.is_ready and one.id != task.id]) == 1


@pytest.mark.parametrize(
    "spec",
    [
        app(replicas=2),
        app(replace(NFS, read_only=True)),
        app(volume(type="tmpfs", device="tmpfs")),
        *(
            app(bind(path))
            for path in ("/var/run/docker.sock", "/etc/localtime", "/var/log/app", "/", "/tmp")
        ),
    ],
)
def test_other_services_fail_over_at_once(world, spec):
    task = deploy(world, spec)
    lose_daemon(world, task)
    assert len(list_started_elsewhere(world, task)) == 1


def test_a_local_volume_is_left_to_its_pin(world):
    task = deploy(world, app(volume()))
    lose_daemon(world, task)
    assert world.now.nodes[task.node_id].status.outage is None


def test_a_host_that_shuts_down_is_not_waited_for(world):
    task = deploy(world, app())
    world.do(*plan_absence(world.now, task.node_id, seconds=0))
    world.wait(10)
    assert len(list_started_elsewhere(world, task)) == 1


def test_nothing_is_stored_that_an_older_manager_would_drop(world):
    task = deploy(world, app())
    snapshot = replace(world.now, cluster=replace(world.now.cluster, feature_level=LEVEL_3_0 - 1))
    (change,) = plan_node_updates(snapshot, {}, [task.node_id])
    assert change.object.status.outage is None


@pytest.mark.parametrize(
    ("answers_while_silent", "answers_later", "delay"),
    [(False, False, 0), (True, False, 10), (False, True, None), (True, True, None)],
    ids=["power loss", "power loss after the daemon", "healed partition", "dead daemon"],
)
async def test_the_leader_releases_the_writer_once_the_host_does_not_answer(
    world, answers_while_silent, answers_later, delay
):
    task, clock, store = deploy(world, app()), ManualClock(), Store()
    proposer, answers = MemoryProposer(store, clock), answers_while_silent
    objects = (world.now.cluster, *world.now.nodes.values(), *world.now.services.values())
    await proposer.propose([Put(object=replace(one, version=0)) for one in objects])
    version = store.snapshot.services["s1"].template_version
    await proposer.propose([Put(object=replace(task, version=0, template_version=version))])

    async def ping(snapshot, node_id):
        for _ in range(8):
            if answers:
                return True
            await clock.sleep(1)
        return False

    async with background(HostWatch(store, proposer, clock, ping).run):
        node = store.snapshot.nodes[task.node_id]
        silent = replace(node, status=replace(node.status, silent_since=1))
        await proposer.propose([Put(object=silent, base=node.version)])
        await clock.advance(15)
        answers = answers_later
        await clock.advance(2)
        await proposer.propose(plan_node_updates(store.snapshot, {}, [node.id]))
        await clock.advance(600 if delay is None else delay)
        assert store.snapshot.nodes[node.id].status.outage.host_presumed_up is (delay is None)

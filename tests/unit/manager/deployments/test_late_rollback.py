"""A service that rolls back on failure also does so during its probation, unless the fault lies elsewhere."""

from asyncio import sleep
from itertools import product

import pytest
from msgspec.structs import replace

from manager.queries.availability.reserves import has_serving_task
from manager.web.traffic import TrafficHistory
from node_agent.docker_api.resources.stacks.stack_revisions import mark_degraded_services
from shoal_common.api.commands import CreateNetwork, CreateService, RemoveService
from shoal_common.api.ingress.web import Web, WebRoute
from shoal_common.api.objects import NodeStatus, Volume
from shoal_common.api.services.extensions import Dependency
from shoal_common.api.services.progress import ProgressState
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    Mount,
    NetworkSpec,
    Placement,
    RestartPolicy,
    UpdateConfig,
)
from shoal_common.api.states import Availability, NodeState, TaskState, UpdateState
from shoal_common.api.storage.volumes import MoveResult, VolumeBackup, VolumeJobResult, VolumeRestore
from testkit.assertions import mentions
from tests.remedies.admission import status
from tests.soak import soak_except
from tests.unit.manager.deployments.rig import ONE_SHOT, service, with_rig

START_FIRST = UpdateConfig(parallelism=1, order="start-first")
ROLLS_BACK = replace(START_FIRST, failure_action="rollback")
STOP_FIRST = replace(ROLLS_BACK, order="stop-first")
"""Such a service has no reserve, so only an outage excuses it."""
ON_N1, ON_N2 = (Placement(constraints=(f"node.hostname == {name}",)) for name in ("n1", "n2"))
ENTRY_POINTS = ("project", "revision", "drift", "service")
FAILURES = {
    "crash-7": "keeps crashing",
    "crash-14": "keeps crashing",
    "crash-20": "keeps crashing",
    "crash-50": "keeps crashing",
    "exit-15": "keeps exiting",
    "close-3": "port 80 is closed",
    "close-55": "port 80 is closed",
}


def web(image, **fields):
    defaults = {"update_config": ROLLS_BACK, "rollback_config": START_FIRST, "restart": RestartPolicy()}
    defaults["update_reserve"] = True
    routes = Web(routes=(WebRoute(host="a.test", port=80),), plain=True)
    return service("web", image, web=routes, **{**defaults, **fields})


def database(image="v1"):
    mounts = (Mount(type="volume", source="data", target="/data"),)
    return service("db", container=ContainerSpec(image=image, mounts=mounts), placement=ON_N2)


def without_stack(definition):
    return replace(definition[0], labels={}), definition[1]


async def create_ingress(rig):
    spec = NetworkSpec(name="ingress", ingress=True)
    await rig.execute(CreateNetwork(id=rig.generate_id(), spec=spec))


async def release(rig, entry_point, image, *others, **fields):
    """Run a working version, and then start the update to `image`."""
    await create_ingress(rig)
    if entry_point == "service":
        spec, extensions = without_stack(web("v1", **fields))
        await rig.execute(CreateService(id=rig.generate_id(), spec=spec, extensions=extensions))
        await sleep(100)
        await rig.update(*without_stack(web(image, **fields)))
        return
    await rig.deploy(web("v1", **fields), *others)
    await sleep(100)
    if entry_point == "drift":
        await rig.update(*web(image, **fields))
    else:
        await rig.deploy(web(image, **fields), rollback_on_failure=entry_point == "revision")


@pytest.mark.parametrize(
    "case",
    soak_except(
        [*product(ENTRY_POINTS, FAILURES)],
        [*product(["project"], FAILURES), *product(ENTRY_POINTS, ["crash-50", "exit-15", "close-55"])],
    ),
)
@with_rig
async def test_late_failure_is_rolled_back_within_a_minute(rig, case):
    entry_point, image = case
    await release(rig, entry_point, image)
    await sleep(int(image.partition("-")[2]) + 60)
    assert rig.serving("web") == ["v1"]
    if entry_point in ("project", "revision"):
        assert rig.states[1] == "failed"
        assert mentions(rig.snapshot.deployments["shop/2"].message, FAILURES[image])
    if entry_point != "revision":
        assert mentions(rig.get("web").update_status.message, FAILURES[image])


@pytest.mark.parametrize("case", ["crash-20", "exit-20"])
@with_rig
async def test_only_replica_that_is_not_restarted_is_rolled_back_at_once(rig, case):
    await release(rig, "project", case, restart=ONE_SHOT)
    await sleep(25)
    assert rig.serving("web") == ["v1"]


@pytest.mark.parametrize("case", [10, 25, 50, 70])
@with_rig
async def test_new_leader_finishes_the_probation(rig, case):
    await release(rig, "service", "crash-45")
    await sleep(case)
    await rig.change_leader()
    await sleep(120)
    assert rig.serving("web") == ["v1"]


@with_rig
async def test_update_whose_first_replica_closed_its_port_is_rolled_back_before_its_deadline(rig):
    await release(rig, "service", "close-3", replicas=3, update_config=replace(ROLLS_BACK, delay=10**11))
    await sleep(40)
    assert rig.serving("web") == ["v1"] * 3


@pytest.mark.parametrize("case", ["crash-70", "close-70"])
@with_rig
async def test_failure_after_the_probation_is_not_rolled_back(rig, case):
    await release(rig, "project", case)
    await sleep(80)
    await rig.change_leader()
    await sleep(400)
    assert rig.image("web") == case


@pytest.mark.parametrize("case", [{"failure_action": "pause"}, {"max_failure_ratio": 1.0}])
@with_rig
async def test_service_that_tolerates_failures_is_not_rolled_back(rig, case):
    await release(rig, "service", "crash-20", update_config=replace(ROLLS_BACK, **case))
    await sleep(200)
    assert rig.image("web") == "crash-20"


@with_rig
async def test_restart_is_not_rolled_back(rig):
    await release(rig, "service", "crash-70")
    await sleep(30)
    await rig.execute(rig.build_restart("web"))
    await sleep(10)
    await crash(rig, times=3, every=15)
    assert rig.get("web").update_status.state is UpdateState.COMPLETED


async def crash(rig, *, times, every=7):
    for _ in range(times):
        await rig.store.latest.wait_until(lambda snapshot: has_serving_task(snapshot, rig.get("web")))
        await rig.report("web")
        await sleep(every)


@with_rig
async def test_stack_status_is_degraded_between_the_crashes_of_an_established_service(rig):
    def get_state():
        (service_id,) = rig.snapshot.services
        row = {"ID": service_id, "State": ProgressState.HEALTHY}
        mark_degraded_services([row], rig.snapshot, TrafficHistory(), rig.clock.wall())
        return row["State"]

    await release(rig, "project", "v2")
    await sleep(400)
    await crash(rig, times=2, every=20)
    assert (rig.serving("web"), get_state()) == (["v2"], ProgressState.DEGRADED)
    await sleep(45)
    assert get_state() is ProgressState.HEALTHY


@with_rig
async def test_crashes_that_end_within_seconds_are_not_rolled_back(rig):
    await release(rig, "project", "v2")
    await sleep(10)
    await crash(rig, times=3)
    await sleep(400)
    assert (rig.serving("web"), rig.states[-1]) == (["v2"], "successful")


async def restart_database(rig):
    await rig.update(*database("slow"))


async def crash_database(rig):
    rig.held.add("db-v1")
    await rig.report("db")


async def lose_node(rig):
    await rig.put(rig.snapshot.nodes["n2"], status=NodeStatus(state=NodeState.DOWN))


def assert_stays(rig, *, is_monitored):
    """An outage prevents the rollback, but a command that is still watching the crashes reports them."""
    assert (rig.serving("web"), rig.states[-1]) == (["v2"], "failed" if is_monitored else "successful")


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", [(fault, at) for fault in (restart_database, crash_database, lose_node) for at in (2, 20)]
)
@with_rig
async def test_outage_of_an_undeclared_database_is_not_the_fault_of_the_release(rig, case):
    fault, at = case
    await release(rig, "project", "v2", database("db-v1"), placement=ON_N1, update_config=STOP_FIRST)
    await sleep(at)
    await fault(rig)
    await sleep(0.5)
    await crash(rig, times=6)
    await sleep(400)
    assert_stays(rig, is_monitored=at < 5)


@pytest.mark.slow
@pytest.mark.parametrize("case", [2, 10], ids=["monitor_period", "probation"])
@with_rig
async def test_verdict_waits_until_a_silent_node_is_marked_as_down(rig, case):
    await release(rig, "project", "v2", database(), placement=ON_N1, update_config=STOP_FIRST)
    await sleep(case)
    rig.silent.add("n2")
    await crash(rig, times=5)
    await lose_node(rig)
    await sleep(400)
    assert_stays(rig, is_monitored=case < 5)


@with_rig
async def test_crash_in_the_monitor_period_is_rolled_back_once_a_silent_node_responds(rig):
    await release(rig, "project", "v2", database(), placement=ON_N1)
    await sleep(2)
    rig.silent.add("n2")
    await crash(rig, times=1)
    rig.silent.clear()
    await sleep(30)
    assert rig.serving("web") == ["v1"]


@with_rig
async def test_faulty_release_is_rolled_back_once_its_database_is_back(rig):
    await release(rig, "project", "close-20", database(), update_config=STOP_FIRST)
    await sleep(10)
    await restart_database(rig)
    await sleep(100)
    assert rig.image("web") == "close-20"
    rig.held.clear()
    await sleep(30)
    assert rig.serving("web") == ["v1"]


RESTORES = {
    "moved database": ("data", 10, "", "v2"),
    "move before the release": ("data", -10, "", "v1"),
    "move of its own volume": ("own", 10, "", "v2"),
    "own data, monitor period": ("own", 2, "", "v2"),
    "own data": ("own", 10, "", "v2"),
    "database": ("data", 10, "", "v2"),
    "failed": ("own", 10, "no such backup", "v1"),
    "another application's": ("other", 10, "", "v1"),
    "before the release": ("own", -50, "", "v1"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", RESTORES)
@with_rig
async def test_restored_data_is_not_the_fault_of_the_release(rig, case):
    volume, at, error, expected = RESTORES[case]

    def app(image):
        mounts = (Mount(type="volume", source="own", target="/data"),)
        return web(image, container=ContainerSpec(image=image, mounts=mounts), placement=ON_N1)

    await create_ingress(rig)
    for name, node in (("own", "n1"), ("data", "n2"), ("other", "n2")):
        await rig.put(Volume(id=name, primary_node=node))
    await rig.deploy(app("v1"), database())
    await sleep(100)
    await rig.deploy(app("v2"), rollback_on_failure=at > 2)
    result = VolumeJobResult(id="restore", at=rig.clock.wall() + at * SECOND, error=error)
    await sleep(max(at, 2))
    move = MoveResult(id="move", at=result.at, error=error)
    await rig.put(
        rig.snapshot.volumes[volume],
        **({"last_move": move} if "move" in case else {"restore_result": result}),
    )
    await crash(rig, times=5)
    await sleep(400)
    assert (rig.serving("web"), rig.states[1] == "successful") == ([expected], expected == "v2" and at != 2)


@with_rig
async def test_later_outage_is_not_blamed_on_a_revision_that_was_rolled_back(rig):
    await release(rig, "revision", "crash-7", placement=ON_N1)
    await sleep(100)
    node = rig.snapshot.nodes["n1"]
    await rig.put(node, spec=replace(node.spec, availability=Availability.DRAIN))
    await sleep(100)
    problems = status(rig.snapshot, at=rig.clock.wall()).problems
    revisions = {problem.code: problem.details.get("revision") for problem in problems}
    assert (revisions["task_pending"], revisions["deployment_failed"]) == (None, 2)


NEIGHBORS = {
    "always broken": database("crash"),
    "stopped": service("db", replicas=0),
    "finished": service("db", "exit", restart=ONE_SHOT),
    "crashes without data": service("db", "crash-105", restart=ONE_SHOT),
    "dependent": (
        database("close-105")[0],
        replace(database()[1], depends_on=(Dependency(service="shop_web"),)),
    ),
}


@pytest.mark.parametrize("case", NEIGHBORS)
@with_rig
async def test_unrelated_outage_does_not_excuse_a_release(rig, case):
    await release(rig, "project", "close-20", NEIGHBORS[case], update_config=STOP_FIRST)
    await sleep(60)
    assert rig.serving("web") == ["v1"]


@with_rig
async def test_services_with_the_same_fault_do_not_excuse_each_other(rig):
    await create_ingress(rig)
    await rig.deploy(web("v1"), database())
    await sleep(100)
    await rig.deploy(web("close-20", update_config=STOP_FIRST), database("close-20"))
    await sleep(60)
    assert rig.serving("web") == ["v1"]


@with_rig
async def test_rollback_returns_to_the_node_that_has_the_previous_image(rig):
    await create_ingress(rig)
    await rig.deploy(web("v1"))
    await sleep(10)
    (first,) = rig.snapshot.tasks.values()
    await rig.deploy(service("other", replicas=5, placement=ON_N1 if first.node_id == "n1" else ON_N2))
    await sleep(10)
    await rig.deploy(web("crash-20"))
    await sleep(80)
    tasks = rig.snapshot.tasks_of(first.service_id).values()
    assert ([task.node_id for task in tasks if task.is_ready], rig.serving("web")) == (
        [first.node_id],
        ["v1"],
    )


@pytest.mark.parametrize("case", [0, 1])
@with_rig
async def test_service_without_replicas_in_the_same_release_is_no_excuse(rig, case):
    await rig.deploy(service("app"), service("console", replicas=case))
    await sleep(100)
    changed = (service("app", "crash-20"), service("console", "crash-20", replicas=0))
    await rig.deploy(*changed, rollback_on_failure=True)
    await sleep(80)
    assert rig.serving("app") == ["v1"]


async def remove_database(rig):
    await rig.execute(RemoveService(id=rig.get("db").id))


async def stop_database(rig):
    await rig.update(*service("db", replicas=0))


async def make_database_unready(rig):
    await rig.report("db", TaskState.RUNNING, "readiness: exit code 1", ready=False)


async def break_database(rig):
    await rig.update(*database("crash"))


async def start_download(rig):
    restore = VolumeRestore(id="restore", backup=VolumeBackup(id="backup"), target="n2")
    await rig.put(rig.snapshot.volumes["data"], restore=restore)


EARLIER_FAULTS = (
    remove_database, stop_database, make_database_unready, break_database, restart_database, lose_node,
    start_download,
)  # fmt: skip
NEEDS_DATABASE = (Dependency(service="shop_db"),)


@pytest.mark.parametrize(
    "case",
    [
        *product(EARLIER_FAULTS, ["crash", "close-20"], [()]),
        *product([make_database_unready], ["crash", "close-20"], [NEEDS_DATABASE]),
    ],
    ids=lambda case: f"{case[0].__name__}-{case[1]}-{len(case[2])}",
)
@with_rig
async def test_outage_that_predates_the_release_is_no_excuse(rig, case):
    fault, image, depends_on = case
    await create_ingress(rig)
    await rig.put(Volume(id="data", primary_node="n2"))
    await rig.deploy(web("v1", placement=ON_N1, depends_on=depends_on), database("db-v1"))
    await sleep(10)
    await fault(rig)
    await sleep(3)
    await rig.update(*web(image, placement=ON_N1, depends_on=depends_on, update_config=STOP_FIRST))
    await sleep(50)
    assert (rig.image("web"), rig.serving("web")) == ("v1", ["v1"])


@with_rig
async def test_dependency_remains_an_excuse_after_the_history_loses_its_first_crash(rig):
    await rig.limit_history(2)
    await release(
        rig,
        "project",
        "close-10",
        service("db", "db-v1"),
        depends_on=NEEDS_DATABASE,
        update_config=STOP_FIRST,
    )
    await sleep(15)
    for _ in range(4):
        await rig.report("db")
        await rig.store.latest.wait_until(lambda _: bool(rig.serving("db")))
        await make_database_unready(rig)
        await sleep(2)
    await crash_database(rig)
    await sleep(60)
    assert rig.image("web") == "close-10"

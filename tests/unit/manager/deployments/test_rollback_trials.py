"""A late rollback takes place only if it can help, and it takes the services of the same build along."""

from asyncio import sleep
from itertools import product

import pytest
from msgspec.structs import replace

from manager.orchestrator.dependencies import COMPLETED, HEALTHY
from manager.orchestrator.releases import probation
from manager.orchestrator.rollback_trial import MAX_TRIALS
from manager.queries.services.rollback_decisions import is_trying_previous
from shoal_common.api.changes import TaskChange
from shoal_common.api.commands import RollbackStack
from shoal_common.api.ingress.traffic import NodeTraffic, RequestCounts
from shoal_common.api.objects import NodeStatus
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.extensions import Dependency
from shoal_common.api.services.hooks import Hook
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    GlobalMode,
    HealthConfig,
    Mount,
    Placement,
    ReplicatedJobMode,
    ServiceMode,
    UpdateConfig,
)
from shoal_common.api.states import Availability, NodeState, TaskState
from testkit.assertions import mentions
from tests.remedies.admission import status
from tests.unit.manager.deployments.rig import ONE_SHOT, service, with_rig
from tests.unit.manager.deployments.test_late_rollback import (
    ON_N1,
    ROLLS_BACK,
    START_FIRST,
    crash,
    create_ingress,
    database,
    lose_node,
    release,
    web,
)

pytestmark = pytest.mark.slow
JOB = ServiceMode(replicated_job=ReplicatedJobMode())
SERVICES = {
    "project": ("project", {}),
    "service": ("service", {"replicas": 3}),
    "global": ("project", {"mode": ServiceMode(global_=GlobalMode())}),
    "stack": ("revision", {"update_config": START_FIRST}),
}


def list_problems(rig):
    return status(rig.snapshot, at=rig.clock.wall()).problems


async def wait_for_trial(rig):
    await rig.store.latest.wait_until(lambda _: is_trying_previous(rig.get("web")))


async def end_outage(rig):
    """The previous version is the first to notice."""
    rig.outage = ""
    for task in sorted(rig.snapshot.tasks.values(), key=lambda task: task.template_version):
        if task.state is TaskState.RUNNING and not task.is_ready and task.id in rig.snapshot.tasks:
            await rig.proposer.propose([TaskChange(id=task.id, status=TaskStatus(state=TaskState.RUNNING))])
            await sleep(1)


@pytest.mark.parametrize(
    "case",
    [
        *product(SERVICES, ["unready", "crash-1"], [45]),
        *product(["project"], ["crash-1", "crash-15"], [42, 100]),
    ],
    ids=str,
)
@with_rig
async def test_outage_that_both_versions_share_leaves_the_release(rig, case):
    kind, outage, seconds = case
    entry_point, fields = SERVICES[kind]
    await release(rig, entry_point, "v2", **fields)
    await sleep(20)
    rig.outage = outage
    await sleep(seconds)
    await end_outage(rig)
    await sleep(200)
    assert set(rig.serving("web")) == {"v2"}
    assert "failed" not in rig.states
    (note,) = (
        item for item in status(rig.snapshot, at=rig.clock.wall()).notes if item.code == "rollback_withheld"
    )
    assert note.details["outcome"] in ("recovered", "previous_fails")


@pytest.mark.parametrize("case", [*product(SERVICES, ["crash-12", "close-12"])], ids=str)
@with_rig
async def test_new_leader_confirms_the_rollback_and_keeps_the_trial_task(rig, case):
    entry_point, fields = SERVICES[case[0]]
    await release(rig, entry_point, case[1], **fields)
    await wait_for_trial(rig)
    task_id = rig.get("web").rollback_decision.task_id
    await sleep(2)
    await rig.change_leader()
    await sleep(50)
    assert (rig.image("web"), set(rig.serving("web"))) == ("v1", {"v1"})
    assert rig.snapshot.tasks[task_id].is_ready


@with_rig
async def test_elections_grant_no_further_trials(rig):
    await release(rig, "project", "v2", restart_backoff=SECOND)
    await sleep(10)
    rig.outage = "crash-1"
    for _ in range(8):
        await sleep(40)
        await rig.change_leader()
    assert (rig.image("web"), rig.get("web").rollback_decision.trials) == ("v2", MAX_TRIALS)
    await sleep(310)
    assert (rig.image("web"), rig.states[-1]) == ("v2", "failed")


@with_rig
async def test_faulty_release_is_rolled_back_after_an_outage_spoiled_its_trial(rig):
    await release(rig, "project", "crash-12")
    await sleep(10)
    rig.outage = "crash-1"
    await sleep(50)
    assert rig.image("web") == "crash-12"
    rig.outage = ""
    await sleep(120)
    assert rig.image("web") == "v1"


@pytest.mark.parametrize("case", ["no room", "older managers"])
@with_rig
async def test_release_is_rolled_back_if_there_can_be_no_trial(rig, case):
    if case == "older managers":
        await rig.put(rig.snapshot.cluster, feature_level=15)
    await release(rig, "project", "close-10", placement=Placement(max_replicas=1))
    await sleep(5)
    for node in rig.snapshot.nodes.values() if case == "no room" else ():
        await rig.put(node, spec=replace(node.spec, availability=Availability.PAUSE))
    await sleep(30)
    assert rig.image("web") == "v1"


@pytest.mark.parametrize("case", ["same checks", "new check"])
@with_rig
async def test_outage_of_a_neighbor_counts_only_if_the_versions_have_different_checks(rig, case):
    await create_ingress(rig)
    await rig.deploy(web("v1"), service("api"))
    await sleep(10)
    check = HealthConfig(test=("CMD", "call-api")) if case == "new check" else None
    await rig.deploy(web("", container=ContainerSpec(image="close-10", healthcheck=check)))
    await sleep(8)
    await rig.update(*service("api", replicas=0))
    await sleep(50)
    assert rig.image("web") == ("close-10" if check else "v1")


@with_rig
async def test_next_release_ends_a_trial(rig):
    await release(rig, "project", "close-10")
    await wait_for_trial(rig)
    await sleep(1)
    await rig.deploy(web("v3"))
    await sleep(100)
    assert (rig.serving("web"), rig.states[-1]) == (["v3"], "successful")


@with_rig
async def test_large_service_is_judged_by_its_changed_slots(rig):
    config = replace(ROLLS_BACK, parallelism=0)
    await release(rig, "service", "close-10", replicas=probation.MAX_SCANNED_TASKS, update_config=config)
    await sleep(45)
    assert rig.image("web") == "v1"


# -- migrations and builds -----------------------------------------------------------------------------------
def build(image, number):
    """Return a service's own name for a build. The scripted nodes ignore the tag."""
    return f"{image}:{number:012}"


async def deploy_shop(rig, image, number, *, defaults=("shop_web", "shop_worker"), has_hook=False, **options):
    waits = {"depends_on": (Dependency(service="shop_migrate", condition=COMPLETED),)}
    if has_hook:
        waits = {"pre_start": (Hook(image="exit", command=("migrate",)),)}
    await rig.deploy(
        *(() if has_hook else [service("migrate", build("exit", number), mode=JOB, restart=ONE_SHOT)]),
        web(build(image, number), **waits),
        service("worker", build("worker", number), update_config=UpdateConfig(parallelism=2)),
        service("audit", build("audit", number), update_config=UpdateConfig(failure_action="pause")),
        service("cache", f"redis{number}"),
        default_failure_actions=defaults,
        **options,
    )


async def release_shop(rig, image, **options):
    await create_ingress(rig)
    await deploy_shop(rig, "v1", 1, **options)
    await sleep(70)
    await deploy_shop(rig, image, 2, **options)


def get_builds(rig):
    return [int(rig.image(name)[-1]) for name in ("web", "worker", "audit", "cache")]


@pytest.mark.parametrize("case", ["shop_migrate", "shop_web.pre-start"])
@with_rig
async def test_release_that_mostly_serves_stays_after_a_migration(rig, case):
    await release_shop(rig, "crash-30", has_hook=case != "shop_migrate")
    await sleep(330)
    assert (get_builds(rig), rig.states[-1]) == ([2, 2, 2, 2], "failed")
    (problem,) = list_problems(rig)
    assert mentions(problem.context, case)
    assert problem.remediation.code == "roll_back_stack"


@pytest.mark.parametrize("case", ["explicit", "close-10", "crash-1", "errors"])
@with_rig
async def test_rollback_past_a_migration_takes_the_build_along_and_is_one_problem(rig, case):
    options = {"defaults": ("shop_worker",)} if case == "explicit" else {}
    await release_shop(rig, case if "-" in case else "crash-30", **options)
    for _ in range(30):
        await sleep(5)
        if case == "errors":
            counts = {rig.get("web").id: RequestCounts(requests=10, errors=6)}
            rig.traffic.record(NodeTraffic(5000, counts), now=rig.clock.wall() / SECOND)
    assert (get_builds(rig), rig.image("migrate")) == ([1, 1, 2, 2], build("exit", 2))
    assert rig.get("web").state_version == rig.get("worker").state_version
    assert rig.deployment.message.startswith("shop_web")
    (problem,) = list_problems(rig)
    assert mentions(problem.context, "shop_migrate", "shop_worker", "shop_audit", "shop_cache")
    await rig.execute(
        RollbackStack(request_id=rig.generate_id(), name="shop", to=problem.remediation.details["revision"])
    )
    await sleep(150)
    assert get_builds(rig) == [2, 2, 2, 2]


@with_rig
async def test_stack_rollback_past_a_migration_names_it(rig):
    await release_shop(rig, "crash-30", rollback_on_failure=True)
    await sleep(150)
    assert get_builds(rig) == [1, 1, 1, 1]
    (problem,) = list_problems(rig)
    assert mentions(problem.context, "shop_migrate")
    assert problem.remediation.code == "return_to_release"


@with_rig
async def test_second_database_is_not_downgraded(rig):
    def database(name, image, **fields):
        mounts = (Mount(type="volume", source=name, target="/data"),)
        return service(name, container=ContainerSpec(image=image, mounts=mounts), **fields)

    for image in ("db15", "db16"):
        await sleep(70)
        await rig.deploy(
            database("a", image, update_config=ROLLS_BACK), database("b", image), service("client", image)
        )
    await sleep(2)
    await rig.report("a")
    await sleep(10)
    assert [rig.image(name) for name in ("a", "b", "client")] == ["db15", "db16", "db15"]


@pytest.mark.parametrize("case", [("redis:7", False), (f"app:0123456789ab@sha256:{'0' * 64}", True)])
@with_rig
async def test_service_with_data_follows_a_stateless_one_only_if_it_was_built(rig, case):
    release, follows = case
    mounts = (Mount(type="volume", source="data", target="/data"),)
    for image in ("v1", release):
        await sleep(70)
        store = service("store", container=ContainerSpec(image=image, mounts=mounts))
        await rig.deploy(service("cache", image, update_config=ROLLS_BACK), store)
    await sleep(2)
    await rig.report("cache")
    await sleep(10)
    assert (rig.image("cache"), rig.image("store")) == ("v1", "v1" if follows else release)


@pytest.mark.parametrize("case", [*product(["v1", "db-v1"], [("v2", "v2"), ("crash-12", "v1")])], ids=str)
@with_rig
async def test_release_that_waits_for_its_database_is_judged_after_its_return(rig, case):
    """While the database has no node, the release isn't restarted, but the trial task keeps running."""
    first, (image, expected) = case
    needs = (Dependency(service="shop_db", condition=HEALTHY),)
    await release(rig, "project", image, database("db-v1"), placement=ON_N1, depends_on=needs)
    await sleep(10)
    rig.held |= {"v1", "db-v1"}
    while not is_trying_previous(rig.get("web")):
        await crash(rig, times=1, every=1)
    await lose_node(rig)
    await sleep(20)
    await rig.put(rig.snapshot.nodes["n2"], status=NodeStatus(state=NodeState.READY))
    await rig.report("db")
    rig.held.remove(first)
    await sleep(15)
    rig.held.clear()
    await sleep(200)
    assert (rig.image("web"), rig.serving("web")) == (expected, [expected])


@with_rig
async def test_trial_does_not_take_the_slot_of_a_release_whose_restart_was_withheld(rig):
    needs = (Dependency(service="shop_db", condition=HEALTHY),)
    await release(rig, "project", "v2", database("db-v1"), placement=ON_N1, depends_on=needs)
    await sleep(10)
    await lose_node(rig)
    await sleep(2)
    await rig.report("web")
    await sleep(20)
    await rig.put(rig.snapshot.nodes["n2"], status=NodeStatus(state=NodeState.READY))
    await sleep(200)
    assert (rig.image("web"), rig.serving("web")) == ("v2", ["v2"])

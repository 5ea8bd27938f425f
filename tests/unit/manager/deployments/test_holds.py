"""A failed release is undone on request or evidence, with the services of its build. Or it is held."""

from asyncio import sleep
from itertools import product
from random import Random

import pytest
from msgspec.structs import replace

from manager.deployments.progress import get_service_progress
from manager.diagnostics.checks.stacks.rollbacks import list_ways_out
from manager.orchestrator.releases import probation
from manager.queries.availability.reserves import find_reserve, is_answering
from manager.queries.lifecycle.dependencies import COMPLETED, HEALTHY
from manager.queries.services.rollback_decisions import get_hold
from node_agent.docker_api.resources.stacks.stack_revisions import revision_to_json
from shoal_common.api.changes import TaskChange
from shoal_common.api.commands import ResumeUpdate, RollbackStack
from shoal_common.api.ingress.traffic import NodeTraffic, RequestCounts
from shoal_common.api.objects import NodeStatus
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.extensions import Dependency
from shoal_common.api.services.hooks import Hook
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    GlobalMode,
    Mount,
    ReplicatedJobMode,
    RestartPolicy,
    ServiceMode,
    UpdateConfig,
)
from shoal_common.api.states import NodeState, TaskState, UpdateState
from testkit.assertions import mentions
from tests.remedies.admission import status
from tests.sim import virtual_time
from tests.soak import soak_except
from tests.unit.manager.deployments.rig import ONE_SHOT, Rig, service, with_rig
from tests.unit.manager.deployments.test_late_rollback import (
    ON_N1,
    ROLLS_BACK,
    START_FIRST,
    create_ingress,
    database,
    lose_node,
    release,
    web,
)
from tests.unit.manager.deployments.test_reserves import end_reserve, list_running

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
        *product(["project", "stack"], ["crash-1"], [250]),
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


@with_rig
async def test_faulty_release_is_rolled_back_after_an_outage_that_both_versions_shared(rig):
    await release(rig, "project", "crash-12")
    await sleep(10)
    rig.outage = "unready"
    await sleep(50)
    assert rig.image("web") == "crash-12"
    await end_outage(rig)
    await sleep(180)
    assert rig.image("web") == "v1"


@pytest.mark.parametrize(
    "case",
    [
        *product(["project", "service", "revision"], ["crash-15", "close-15"], [{}]),
        ("revision", "crash-50", {"update_config": START_FIRST}),
        ("revision", "crash-15", {"restart": ONE_SHOT}),
        ("project", "crash-15", {"update_config": replace(ROLLS_BACK, monitor=600 * SECOND)}),
    ],
    ids=str,
)
@with_rig
async def test_five_minutes_of_failures_beside_an_exited_reserve_fail_the_release(rig, case):
    entry_point, image, fields = case
    await release(rig, entry_point, image, **fields)
    await sleep(10)
    await end_reserve(rig, "crash")
    await sleep(295)
    assert (rig.image("web"), get_hold(rig.get("web"))) == (image, None)
    await sleep(120)
    assert entry_point == "service" or rig.states[1] == "failed"
    if entry_point == "revision":
        assert rig.serving("web") == ["v1"]
    else:
        assert get_hold(rig.get("web"))
        assert "v1" not in list_running(rig)


@pytest.mark.parametrize("case", ["project", "service"])
@with_rig
async def test_new_leader_goes_on_judging_a_release_beside_an_exited_reserve(rig, case):
    await release(rig, case, "crash-30")
    await sleep(10)
    await end_reserve(rig, "crash")
    await sleep(310)
    await rig.change_leader()
    await sleep(370)
    assert get_hold(rig.get("web"))


@pytest.mark.parametrize("case", [*product([*SERVICES, "held"], ["crash-3", "crash-30"])], ids=str)
@with_rig
async def test_reports_do_not_mention_a_reserve_that_nobody_asked_for(rig, case):
    kind, image = case
    if kind == "held":
        await release_by_default(rig, image, service("worker", "v2"), update_reserve=False)
    else:
        await release(rig, SERVICES[kind][0], image, update_reserve=False, **SERVICES[kind][1])
    await sleep(100)
    reports = [f"{item.reason} {item.context}" for item in list_problems(rig)]
    reports.append(get_service_progress(rig.snapshot, "shop_web", rig.get("web").id, since=0).message)
    if kind != "service":
        reports += (rig.snapshot.deployments["shop/2"].message, *list_ways_out(rig.snapshot, "shop"))
    assert len(reports) > 1
    assert "reserve" not in " ".join(reports)


@with_rig
async def test_large_service_is_judged_by_its_changed_slots(rig):
    config = replace(ROLLS_BACK, parallelism=0)
    await release(rig, "service", "close-10", replicas=probation.MAX_SCANNED_TASKS, update_config=config)
    await sleep(45)
    assert rig.image("web") == "v1"


# -- rollbacks that nobody asked for -------------------------------------------------------------------------
DEFAULTS = {"default_failure_actions": ("shop_web", "shop_worker")}
SLOW_RESTART = {"restart": RestartPolicy(delay=5 * SECOND)}
"""A scripted task starts in no time. This stands for the start during which the reserve gets requests."""


async def release_by_default(rig, image, *changed, **fields):
    await create_ingress(rig)
    await rig.deploy(web("v1", **fields), service("worker"), **DEFAULTS)
    await sleep(2)
    await rig.deploy(web(image, **fields), *changed, **DEFAULTS)


async def visit(rig, seconds, *, old_works=True, elections=()):
    """Send one request a second, and report them as an ingress node does. Return how many failed."""
    lost = 0.0
    for second in range(seconds):
        await sleep(1)
        if second in elections:
            await rig.change_leader()
        key, images = rig.get("web").id, rig.serving("web")
        lost += sum(image == "v1" and not old_works for image in images) / len(images) if images else 1
        if (reserve := find_reserve(rig.snapshot, key)) and is_answering(rig.snapshot, reserve):
            counts = RequestCounts(reserve_successes=int(old_works), reserve_errors=int(not old_works))
            rig.traffic.record(NodeTraffic(1000, {key: counts}), now=rig.clock.wall() / SECOND)
    return lost


def assert_held(rig, image):
    problems = [item for item in list_problems(rig) if item.code != "reserve_answering"]
    assert (rig.image("web"), rig.states[-1]) == (image, "failed")
    assert [(item.code, item.remediation.code) for item in problems] == [
        ("rollback_withheld", "roll_back_stack")
    ]
    assert mentions(" ".join(list_ways_out(rig.snapshot, "shop")), "--continue shop_web", "rollback -p shop")


@pytest.mark.parametrize("case", ["crash-3", "crash-16", "close-10"])
@with_rig
async def test_idle_release_is_held_until_its_reserve_has_answered(rig, case):
    await release_by_default(rig, case, service("worker", case), **SLOW_RESTART)
    await sleep(50)
    assert get_hold(rig.get("web"))
    await rig.change_leader()
    assert await visit(rig, 70) == 0
    assert (rig.image("web"), rig.image("worker"), rig.serving("web")) == ("v1", "v1", ["v1"])
    row = revision_to_json(rig.snapshot, rig.snapshot.current_revision("shop"))
    assert "HoldReason" not in row
    assert "rolled back" not in row["Message"].lower()


VERSIONS = {
    "reserve": ({}, "get revision 1 from the reserve while revision 2 is not ready"),
    "no reserve": (
        {"update_reserve": False},
        "get revision 2 whenever it is ready, and no earlier version",
    ),
}


@pytest.mark.parametrize("case", VERSIONS)
@with_rig
async def test_hold_is_a_field_and_names_the_version_that_answers(rig, case):
    options, expected = VERSIONS[case]
    await release_by_default(rig, "close-10", service("worker", "v2"), **options)
    await sleep(70)
    row = revision_to_json(rig.snapshot, rig.snapshot.current_revision("shop"))
    assert "shop_worker" in row["HoldReason"]
    assert row["HoldReason"] not in row["Message"]
    held, traffic, *_ = list_ways_out(rig.snapshot, "shop")
    [problem] = list_problems(rig)
    assert (held, expected in traffic) == (f"Held, because {row['HoldReason']}", True)
    assert expected in problem.context


DOUBTS = {
    "the reserve fails requests": ((), {}, False),
    "another service has changed": ((service("worker", "v2"),), {}, True),
    "a service is new": ((service("mail"),), {}, True),
    "there is no reserve": ((), {"update_reserve": False}, True),
}


@pytest.mark.parametrize("case", DOUBTS)
@with_rig
async def test_doubtful_release_is_held_until_the_user_goes_back(rig, case):
    changed, fields, old_works = DOUBTS[case]
    await release_by_default(rig, "crash-16", *changed, **fields)
    await visit(rig, 70, old_works=old_works)
    assert_held(rig, "crash-16")
    await rig.execute(RollbackStack(request_id=rig.generate_id(), name="shop"))
    await sleep(10)
    assert (rig.serving("web"), rig.states[-1], list_ways_out(rig.snapshot, "shop")) == (
        ["v1"],
        "successful",
        [],
    )


@with_rig
async def test_changes_of_a_held_release_also_hold_its_failed_fix(rig):
    await release_by_default(rig, "close-10", service("worker", "v2"))
    await sleep(35)
    await rig.deploy(web("close-11"), **DEFAULTS)
    assert await visit(rig, 40) == 0
    assert_held(rig, "close-11")


@pytest.mark.parametrize("case", ["crash-15", "crash-40", "close-15"])
@with_rig
async def test_retry_of_a_held_release_never_succeeds_while_it_keeps_failing(rig, case):
    await release_by_default(rig, case, service("worker", "v2"))
    await sleep(100)
    for seconds in (100, 5, 100):  # the second attempt is interrupted
        await rig.deploy(parts=[rig.build_restart("web")], **DEFAULTS)
        for _ in range(seconds):
            assert await visit(rig, 1) == 0
            assert rig.states[-1] != "successful"
    assert_held(rig, case)


@pytest.mark.parametrize("case", [("crash-15", False), ("close-15", False), ("crash-15", True)], ids=str)
@with_rig
async def test_retry_of_an_undone_release_never_succeeds_while_it_keeps_failing(rig, case):
    image, has_flag = case
    await release_by_default(rig, "v1", **SLOW_RESTART)
    for attempt in range(3):
        await rig.deploy(web(image, **SLOW_RESTART), rollback_on_failure=has_flag, **DEFAULTS)
        index = len(rig.states) - 1
        for _ in range(70):
            assert await visit(rig, 1) == 0
            assert not attempt or rig.states[index] != "successful"
        assert (rig.image("web"), rig.states[index]) == ("v1", "failed")


@pytest.mark.parametrize("case", [("v2", "running"), ("v3", "successful")], ids=["retry", "fix"])
@with_rig
async def test_only_the_unchanged_retry_of_an_undone_release_takes_a_minute(rig, case):
    await release(rig, "project", "v2")
    for _ in range(2):
        await sleep(25)
        await rig.report("web")
    await sleep(20)
    assert rig.image("web") == "v1"
    await rig.deploy(web(case[0]))
    await sleep(50)
    assert rig.states[-1] == case[1]
    await sleep(20)
    assert rig.states[-1] == "successful"


@pytest.mark.parametrize("case", ["retry", "fix"])
@with_rig
async def test_hold_ends_with_a_retry_after_a_minute_and_with_a_fix_at_once(rig, case):
    await release_by_default(rig, "v2")
    await sleep(2)
    await rig.report("web")
    await sleep(30)
    assert_held(rig, "v2")
    if case == "retry":
        await rig.deploy(parts=[rig.build_restart("web")], **DEFAULTS)
        await sleep(55)
        assert rig.states[-1] == "running"
    else:
        await rig.deploy(web("v3"), **DEFAULTS)
    await sleep(15)
    assert rig.states[-1] == "successful"


@pytest.mark.parametrize("case", ["unready", "crash-1"])
@with_rig
async def test_paused_release_has_both_ways_out(rig, case):
    await release_by_default(rig, case, update_config=START_FIRST, update_progress_deadline=20 * SECOND)
    await sleep(40)
    advice = " ".join(
        f"{item.context} {item.remediation.text} {item.remediation.command}" for item in list_problems(rig)
    )
    assert mentions(advice.lower(), "deploy a fix", "rollback")
    # An update that is merely stuck keeps waiting, so there is nothing to resume.
    assert ("--continue shop_web" in advice) == (case == "crash-1")


@with_rig
async def test_continued_release_is_neither_held_again_nor_undone(rig):
    await release_by_default(rig, "crash-16")
    await sleep(55)
    assert_held(rig, "crash-16")
    await rig.execute(ResumeUpdate(request_id=rig.generate_id(), id=rig.get("web").id))
    await visit(rig, 70)
    assert (rig.image("web"), rig.get("web").update_status.state) == ("crash-16", UpdateState.COMPLETED)


@with_rig
async def test_hold_and_its_reserve_end_once_the_release_has_recovered(rig):
    await release_by_default(rig, "v2")
    await sleep(2)
    await rig.report("web")
    await sleep(30)
    assert_held(rig, "v2")
    await sleep(130)
    assert (rig.serving("web"), find_reserve(rig.snapshot, rig.get("web").id)) == (["v2"], None)
    assert not list_problems(rig)


@pytest.mark.parametrize("case", [2, 10], ids=["monitor period", "probation"])
@with_rig
async def test_release_that_never_outlives_a_shared_outage_is_held(rig, case):
    await release(rig, "project", "v2")
    await sleep(case)
    rig.outage = "unready"
    await sleep(310)
    assert_held(rig, "v2")


@pytest.mark.parametrize("seed", soak_except(range(60), range(6)))
def test_unrequested_action_loses_no_more_requests_than_a_pause(seed):
    random = Random(seed)
    image = f"{random.choice(['crash', 'exit', 'close'])}-{random.choice([3, 8, 16, 30, 45])}"
    changed = random.choice([(), (), (service("worker", image),), (service("worker", "v2"),)])
    replicas, old_works = random.choice([1, 1, 3]), bool(seed % 2)
    elections = random.sample(range(90), random.randrange(3))

    async def count_losses(config):
        async with Rig().running() as rig:
            await release_by_default(rig, image, *changed, replicas=replicas, update_config=config)
            lost = await visit(rig, 130, old_works=old_works, elections=elections)
            assert old_works or rig.image("web") == image
            return lost

    default, paused = (
        virtual_time.run(count_losses(config), at_most=1000) for config in (ROLLS_BACK, START_FIRST)
    )
    # The scripted nodes act once a second, so the two runs can sample a restart differently.
    assert default <= (0 if old_works else paused + 2), (image, replicas, elections)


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
async def test_release_is_held_after_a_migration(rig, case):
    await release_shop(rig, "crash-30", has_hook=case != "shop_migrate")
    await sleep(80)
    assert (get_builds(rig), rig.states[-1]) == ([2, 2, 2, 2], "failed")
    (problem,) = list_problems(rig)
    assert mentions(problem.context, case)
    assert problem.remediation.code == "roll_back_stack"


@with_rig
async def test_requested_rollback_past_a_migration_takes_the_build_along_and_is_one_problem(rig):
    await release_shop(rig, "crash-30", defaults=("shop_worker",))
    await sleep(90)
    assert (get_builds(rig), rig.image("migrate")) == ([1, 1, 2, 2], build("exit", 2))
    assert rig.get("web").state_version == rig.get("worker").state_version
    assert rig.deployment.message.startswith("shop_web")
    (problem,) = list_problems(rig)
    assert mentions(problem.context, "shop_migrate", "shop_worker", "shop_audit", "shop_cache")
    assert problem.remediation.code == "view_history"


@with_rig
async def test_stack_rollback_past_a_migration_names_it(rig):
    await release_shop(rig, "crash-30", rollback_on_failure=True)
    await sleep(150)
    assert get_builds(rig) == [1, 1, 1, 1]
    (problem,) = list_problems(rig)
    assert mentions(problem.context, "shop_migrate")
    assert problem.remediation.code == "view_history"


@pytest.mark.parametrize("case", [*product(["crash-30", "crash"], [True, False])], ids=str)
@with_rig
async def test_return_to_a_failed_release_is_offered_only_while_the_restored_version_fails(rig, case):
    def list_offers():
        remedies = (problem.remediation for problem in list_problems(rig))
        return [item for item in remedies if item and item.code == "return_to_release"]

    image, has_flag = case
    await release_shop(rig, image, defaults=("shop_worker",), rollback_on_failure=has_flag)
    for _ in range(45):
        await sleep(2)
        assert not list_offers()
    assert get_builds(rig)[:2] == [1, 1]
    rig.outage = "crash-1"
    await sleep(40)
    (offer,) = list_offers()
    await rig.execute(RollbackStack(request_id=rig.generate_id(), name="shop", to=offer.details["revision"]))
    await sleep(2)
    assert get_builds(rig) == [2, 2, 2, 2]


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


@with_rig
async def test_release_whose_restart_waits_for_its_database_stays(rig):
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

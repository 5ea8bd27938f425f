"""No service runs a new build before that build's migration, or after the build was undone."""

from asyncio import sleep

import pytest
from msgspec.structs import replace

from manager.queries.lifecycle.dependencies import get_wait_reason
from shoal_common.api.commands import RollbackStack
from shoal_common.api.services.extensions import Dependency
from shoal_common.api.services.hooks import Hook
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.services.schedules import Schedule
from shoal_common.api.specs import SECOND, ReplicatedJobMode, ServiceMode, UpdateConfig
from shoal_common.api.states import TaskState
from testkit.assertions import mentions
from tests.remedies.admission import status
from tests.unit.manager.deployments.rig import ONE_SHOT, service, with_rig

pytestmark = pytest.mark.slow
ROLLS_BACK = UpdateConfig(parallelism=1, failure_action="rollback")
PAUSES = UpdateConfig(parallelism=1, failure_action="pause")
JOB = ServiceMode(replicated_job=ReplicatedJobMode())
KINDS = [pytest.param(True, id="project"), pytest.param(False, id="stack")]


def api(image, hook="exit", name="api", **fields):
    return service(name, image, pre_start=(Hook(image=hook),), **fields)


def report(image):
    schedule = Schedule(expression="@every 20s", overlap="replace")
    return service("report", image, mode=JOB, restart=ONE_SHOT, schedule=schedule)


def after(*names):
    return tuple(Dependency(service=f"shop_{name}") for name in names)


async def deploy(rig, *services, seconds=30, **options):
    await rig.deploy(*services, **options)
    await sleep(seconds)


def record_starts(rig):
    """Return a growing set of the (service, image) pairs that a node has started."""
    starts, next_status = set(), rig._next_status

    def observe(task, image):
        result = next_status(task, image)
        if result is not None and result.state in (TaskState.STARTING, TaskState.RUNNING):
            starts.add((rig.snapshot.template_of(task).service_name.removeprefix("shop_"), image))
        return result

    rig._next_status = observe
    return starts


@pytest.mark.parametrize("case", KINDS)
@with_rig
async def test_services_of_the_build_and_dependents_wait_for_the_hook(rig, case):
    def stack(app, front):
        return (
            api(app),
            service("worker", app, update_config=ROLLS_BACK),
            service("front", front, depends_on=after("proxy")),
            service("proxy", "proxy", depends_on=after("api")),
            service("other", front),
            report(app),
        )

    await deploy(rig, *stack("v1", "front1"), is_project=case)
    starts = record_starts(rig)
    rig.held.add("exit")
    await deploy(rig, *stack("v2", "front2"), service("added", "v2"), is_project=case)
    assert {start for start in starts if start[1][-1] == "2"} == {("other", "front2")}
    assert (rig.serving("worker"), rig.serving("front")) == (["v1"], ["front1"])
    assert mentions(rig.progress("worker").message, "shop_api.pre-start")
    rig.held.remove("exit")
    await sleep(30)
    assert {("worker", "v2"), ("front", "front2"), ("added", "v2"), ("report", "v2")} <= starts
    assert rig.states == ["successful", "successful"]


@with_rig
async def test_wait_counts_toward_no_deadline(rig):
    def stack(image, hook):
        limit = {"update_progress_deadline": 20 * SECOND, "update_config": ROLLS_BACK}
        return api(image, hook), service("worker", image, **limit)

    await deploy(rig, *stack("v1", "exit"))
    await deploy(rig, *stack("v2", "exit-1000"), seconds=900)
    assert (rig.serving("worker"), rig.states[-1]) == (["v1"], "running")
    await sleep(130)
    assert (rig.serving("worker"), rig.states[-1]) == (["v2"], "successful")


@with_rig
async def test_waiting_service_still_restarts_and_scales_its_old_version(rig):
    await deploy(rig, api("v1"), service("worker"))
    starts = record_starts(rig)
    await deploy(
        rig, api("v2", "crash", update_config=PAUSES), service("worker", "v2", update_config=ROLLS_BACK)
    )
    await rig.report("worker")
    await rig.update(*service("worker", "v2", replicas=2, update_config=ROLLS_BACK))
    await sleep(700)
    assert (rig.serving("worker"), rig.image("worker")) == (["v1", "v1"], "v2")
    assert ("worker", "v2") not in starts
    await deploy(rig, api("v2", update_config=PAUSES))
    assert rig.serving("worker") == ["v2", "v2"]


@pytest.mark.parametrize("case", KINDS)
@with_rig
async def test_undone_build_never_runs(rig, case):
    """The job's run is due during the hook, and `idle` has no old task, so both have a prepared one."""

    def stack(image, hook, replicas):
        return (
            api(image, hook, update_config=ROLLS_BACK),
            service("worker", image),
            service("idle", image, replicas=replicas),
            report(image),
        )

    await deploy(rig, *stack("exit-5:1", "exit", 0), is_project=case)
    starts = record_starts(rig)
    await deploy(rig, *stack("exit-5:2", "crash-30", 1), is_project=case, seconds=32)
    starts.discard(("report", "exit-5:1"))
    await sleep(30)
    assert {rig.image(name) for name in ("api", "worker", "report")} == {"exit-5:1"}
    assert ("report", "exit-5:1") in starts
    assert not [name for name, image in starts if image == "exit-5:2"]
    [problem] = status(rig.snapshot, at=rig.clock.wall()).problems
    assert mentions(problem.context, "shop_report", "shop_worker")


@pytest.mark.parametrize("case", ["automatic", "manual", "new hook"])
@with_rig
async def test_service_that_stays_on_an_undone_build_keeps_waiting(rig, case):
    first = service("api", update_config=ROLLS_BACK) if case == "new hook" else api("v1")
    await deploy(rig, first, service("worker"))
    starts = record_starts(rig)
    rest = service("worker", "v2", update_config=PAUSES), service("added", "v2")
    await deploy(rig, api("v2", "crash", update_config=PAUSES if case == "manual" else ROLLS_BACK), *rest)
    if case == "manual":
        await rig.execute(replace(rig.build_restart("api"), rollback=True))
    await rig.change_leader()
    await sleep(60)
    assert (rig.image("api"), rig.serving("worker")) == ("v1", ["v1"])
    assert not [name for name, image in starts if image == "v2"]
    assert mentions(get_wait_reason(rig.snapshot, rig.get("worker")), "shop_api", "rolled back")
    await deploy(rig, api("v2"), *rest)
    assert (rig.serving("worker"), rig.serving("added")) == (["v2"], ["v2"])


@pytest.mark.parametrize("case", [True, False], ids=["stack rollback", "own rollback"])
@with_rig
async def test_revision_whose_hook_failed_is_not_recommended(rig, case):
    await deploy(rig, api("v1", update_config=ROLLS_BACK), seconds=70)
    await deploy(rig, api("v2", "crash-3", update_config=ROLLS_BACK), rollback_on_failure=case)
    commands = [
        str(problem.remediation.command) for problem in status(rig.snapshot, at=rig.clock.wall()).problems
    ]
    assert [command.split()[1:3] for command in commands] == [["service", "logs"]]
    assert commands[0].endswith("shop_api.pre-start")


@with_rig
async def test_return_to_a_failed_revision_waits_for_its_hook(rig):
    await deploy(rig, api("v1"), service("worker"))
    starts = record_starts(rig)
    await deploy(rig, api("v2", "crash-3"), service("worker", "v2"), rollback_on_failure=True)
    await rig.execute(RollbackStack(request_id=rig.generate_id(), name="shop", to=2))
    await sleep(30)
    assert (rig.serving("worker"), ("worker", "v2") in starts) == (["v1"], False)


@pytest.mark.parametrize("case", KINDS)
@with_rig
async def test_services_that_hooks_depend_on_do_not_deadlock(rig, case):
    """Each hook needs a service that has the other one's build."""

    def stack(first, second):
        return (
            api(first, depends_on=after("cache", "search")),
            api(second, name="admin", depends_on=after("queue")),
            service("cache", first),
            service("queue", first),
            service("search", second),
        )

    await deploy(rig, *stack("v1", "w1"), is_project=case)
    await deploy(rig, *stack("v2", "w2"), is_project=case, seconds=60)
    assert rig.states == ["successful", "successful"]


@with_rig
async def test_first_deployment_restarts_and_one_off_containers_do_not_wait(rig):
    rig.held.add("exit")
    await deploy(rig, api("v1"), service("worker"), service("front", "front", depends_on=after("api")))
    assert rig.serving("worker") == ["v1"]
    rig.held.remove("exit")
    await sleep(30)
    starts = record_starts(rig)
    await deploy(rig, api("v2", "crash"), service("repair", "v2", labels={RUN_OF: "shop_api"}))
    await rig.execute(rig.build_restart("front"))
    await sleep(30)
    assert {("repair", "v2"), ("front", "front")} <= starts


async def scale(rig, name, replicas):
    live = rig.get(name)
    await rig.update(replace(live.spec, mode=service(name, replicas=replicas)[0].mode), live.extensions)
    await sleep(30)


@pytest.mark.parametrize("case", ["one release", "two releases", "new hook"])
@with_rig
async def test_failed_hook_leaves_replicas_and_scheduled_runs_on_the_previous_version(rig, case):
    """The job's run is due during the hook, and `idle` has no old task, so both have a prepared one."""

    def stack(version, hook, idle):
        image = f"exit-900:{version}"
        return (
            api(image, hook, update_config=PAUSES) if hook else service("api", image),
            service("worker", image),
            service("idle", image, replicas=idle),
            report(image),
        )

    await deploy(rig, *stack(1, "" if case == "new hook" else "exit", 0))
    starts = record_starts(rig)
    for version in (2, 3) if case == "two releases" else (2,):
        await deploy(rig, *stack(version, "crash-30", 1), seconds=40)
    assert rig.serving("idle") == ["exit-900:1"]
    problems = status(rig.snapshot, at=rig.clock.wall()).problems
    [problem] = [item for item in problems if item.code != "job_always_replaced"]
    assert mentions(problem.context, "shop_idle", "shop_report", "shop_worker")
    for name in ("worker", "api"):
        await scale(rig, name, 0)
        await scale(rig, name, 2)
        assert rig.serving(name) == ["exit-900:1"] * 2
    starts.discard(("report", "exit-900:1"))
    await sleep(30)
    assert ("report", "exit-900:1") in starts
    assert {image for _, image in starts} == {"exit-900:1", "crash-30"}

    await deploy(rig, *stack(4, "exit", 1), seconds=60)
    assert {(name, "exit-900:4") for name in ("api", "worker", "idle", "report")} <= starts
    assert rig.states[-1] == "successful"


@with_rig
async def test_run_that_waited_for_a_failed_hook_does_not_block_the_schedule(rig):
    def stack(image, hook):
        job = service("report", image, mode=JOB, restart=ONE_SHOT, schedule=Schedule(expression="@every 5s"))
        return api(image, hook, update_config=PAUSES), job

    await deploy(rig, *stack("exit-2:1", "exit"))
    await deploy(rig, *stack("exit-2:2", "crash-12"), seconds=60)
    assert {run.state.value for run in rig.get("report").runs.recent[1:4]} == {"complete"}


@with_rig
async def test_next_release_of_the_owner_does_not_start_the_failed_build_elsewhere(rig):
    await deploy(rig, api("v1"), service("worker"))
    starts = record_starts(rig)
    await deploy(rig, api("v2", "crash", update_config=PAUSES), service("worker", "v2"))
    await rig.update(*api("v3", "crash-20", update_config=PAUSES))
    await sleep(60)
    assert (rig.serving("worker"), ("worker", "v2") in starts) == (["v1"], False)

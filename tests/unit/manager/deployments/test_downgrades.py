"""No automatic rollback, and no advice, returns a database to an image that may not read its data."""

from asyncio import sleep
from itertools import product

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.controlapi.stacks.rollback import list_default_downgrades
from manager.diagnostics.checks.stacks.rollbacks import list_ways_out
from node_agent.docker_api.resources.views.revision_outcomes import describe_probation
from shoal_common.api.commands import RemoveService, RollbackStack
from shoal_common.api.reports import ContainerStatus
from shoal_common.api.services.extensions import Dependency
from shoal_common.api.services.schedules import Schedule
from shoal_common.api.specs import (
    SECOND,
    ContainerSpec,
    Mount,
    ReplicatedJobMode,
    ServiceMode,
    UpdateConfig,
    VolumeOptions,
)
from shoal_common.api.states import UpdateState
from testkit.assertions import mentions
from tests.remedies.admission import of_service, status
from tests.unit.manager.deployments.rig import service, with_rig

pytestmark = pytest.mark.slow
ROLLS_BACK = UpdateConfig(failure_action="rollback", monitor=5 * SECOND)


def with_volume(name, image="v1", source="data", **fields):
    mounts = (Mount(type="volume", source=source, target="/data"),)
    return service(name, container=ContainerSpec(image=image, mounts=mounts), **fields)


async def release(rig, before, after, wait=40, **options):
    await rig.deploy(*before)
    await sleep(70)
    await rig.deploy(*after, **{"rollback_on_failure": True, **options})
    await sleep(wait)


def list_remedies(rig):
    return {problem.remediation.code for problem in status(rig.snapshot, at=rig.clock.wall()).problems}


def list_desired_images(rig):
    tasks = rig.snapshot.tasks_of(rig.get("db").id).values()
    return [rig.snapshot.template_of(task).spec.container.image for task in tasks if task.is_desired]


@pytest.mark.parametrize("case", [("db", "v2"), ("db", "slow"), ("db", "unready"), ("search", "v2")], ids=str)
@with_rig
async def test_stack_rollback_keeps_a_database_that_has_started(rig, case):
    name, image = case
    await release(
        rig, [service("web"), with_volume(name)], [service("web", "crash-3"), with_volume(name, image)]
    )
    assert (rig.serving("web"), rig.image(name)) == (["v1"], image)
    assert rig.states[1:] == ["failed", "successful" if image == "v2" else "running"]
    assert mentions(rig.snapshot.deployments["shop/2"].message, f"shop_{name}")


@pytest.mark.parametrize("case", ["crash", "missing", "unstartable", "pulling", "other volume"])
@with_rig
async def test_stack_rollback_restores_a_database_that_never_used_its_data(rig, case):
    new = with_volume("db", "v2", "other") if case == "other volume" else with_volume("db", case)
    await release(rig, [service("web"), with_volume("db")], [service("web", "crash-3"), new])
    assert (rig.serving("web"), rig.serving("db")) == (["v1"], ["v1"])


@pytest.mark.parametrize("case", [True, False])
@with_rig
async def test_web_service_with_uploads_is_rolled_back_with_its_worker(rig, case):
    versions = (
        [with_volume("web", image, update_config=ROLLS_BACK), with_volume("worker", image)]
        for image in ("v1", "crash-10")
    )
    await release(rig, *versions, rollback_on_failure=case)
    assert (rig.serving("web"), rig.serving("worker")) == (["v1"], ["v1"])


@pytest.mark.parametrize(
    "case", [("crash-10", True), ("crash-10", False), ("slow", True), ("unhealthy", False)], ids=str
)
@with_rig
async def test_failing_database_stays_on_its_new_image(rig, case):
    image, has_flag = case
    versions = ([with_volume("db", each, update_config=ROLLS_BACK)] for each in ("v1", image))
    await release(rig, *versions, wait=90, rollback_on_failure=has_flag, progress_deadline=20 * SECOND)
    assert (list_desired_images(rig), rig.states) == ([image], ["successful", "failed"])
    assert list_remedies(rig).isdisjoint({"roll_back_stack", "roll_back_service"})


@pytest.mark.parametrize("case", [("v2", "v2"), ("unready", "v1")], ids=str)
@with_rig
async def test_exit_permits_a_rollback_only_if_the_database_was_never_ready(rig, case):
    config = replace(ROLLS_BACK, monitor=30 * SECOND)
    versions = ([with_volume("db", image, update_config=config)] for image in ("v1", case[0]))
    await release(rig, *versions, wait=10, rollback_on_failure=False)
    await rig.report("db")
    await sleep(10)
    assert rig.serving("db") == [case[1]]


@with_rig
async def test_exit_of_an_earlier_attempt_does_not_count_against_the_next_image(rig):
    await release(
        rig, [service("web"), with_volume("db")], [with_volume("db", "crash")], 5, rollback_on_failure=False
    )
    await rig.deploy(service("web", "crash-3"), with_volume("db", "slow"), rollback_on_failure=True)
    await sleep(20)
    assert (rig.image("web"), rig.image("db")) == ("v1", "slow")


@with_rig
async def test_paused_update_does_not_revert_to_the_old_image_after_a_rejection(rig):
    config = replace(ROLLS_BACK, monitor=30 * SECOND)
    versions = ([with_volume("db", image, update_config=config)] for image in ("old", "v2"))
    await release(rig, *versions, wait=10, rollback_on_failure=False)
    rig.outage = "unstartable"
    await rig.report("db", container=ContainerStatus(container_id="exited"))
    await sleep(30)
    assert (rig.get("db").update_status.state, rig.serving("db")) == (UpdateState.PAUSED, [])


@with_rig
async def test_kept_database_keeps_its_new_dependency(rig):
    database = with_volume("db", "v2", depends_on=(Dependency(service="shop_keys"),))
    await release(
        rig, [service("web"), with_volume("db")], [service("keys"), service("web", "crash-4"), database]
    )
    assert [rig.serving(name) for name in ("web", "db", "keys")] == [["v1"], ["v2"], ["v1"]]


@with_rig
async def test_renamed_database_holds_the_rollback(rig):
    await rig.deploy(service("web"), with_volume("db"))
    await sleep(70)
    removal = RemoveService(id=rig.get("db").id, request_id=rig.generate_id())
    await rig.deploy(
        service("web", "crash-3"), with_volume("redis", "v2"), parts=[removal], rollback_on_failure=True
    )
    await sleep(20)
    assert (rig.get("db"), rig.serving("redis"), rig.states[-1]) == (None, ["v2"], "failed")


@with_rig
async def test_manual_rollback_is_exact_and_warns_but_is_not_recommended(rig):
    after = [service("web", "crash-3"), with_volume("db", "v2")]
    await release(rig, [service("web"), with_volume("db")], after, rollback_on_failure=False)
    assert list_remedies(rig) == {"explain_service"}
    command = RollbackStack(request_id=rig.generate_id(), name="shop")
    assert mentions(" ".join(admit(rig.snapshot, command).warnings), "shop_db", "v2")
    await rig.execute(command)
    assert rig.image("db") == "v1"


@with_rig
async def test_probation_names_the_database_that_would_stay(rig):
    await release(rig, *([service("web", image), with_volume("db", image)] for image in ("v1", "v2")))
    assert describe_probation(rig.snapshot, rig.snapshot.current_revision("shop"))["Probation"]["Kept"] == (
        "shop_db",
    )


@with_rig
async def test_crashes_do_not_erase_the_proof_that_a_database_was_ready(rig):
    await rig.limit_history(2)
    await release(rig, [with_volume("db")], [with_volume("db", "v2")], wait=10, rollback_on_failure=False)
    rig.outage = "crash"
    await sleep(30)
    assert list_default_downgrades(rig.snapshot, "shop") == ["shop_db"]


@pytest.mark.parametrize("case", [None, ROLLS_BACK], ids=["stack", "service first"])
@with_rig
async def test_status_names_the_database_that_a_rollback_kept(rig, case):
    images = (("v1", "v1"), ("crash-3", "v2"))
    await release(
        rig, *([service("web", app, update_config=case), with_volume("db", db)] for app, db in images)
    )
    (problem,) = status(rig.snapshot, at=rig.clock.wall()).problems
    assert mentions(problem.context, "shop_db")


# -- a restored image that fails too -------------------------------------------------------------------------
def list_reports(rig):
    """Return what `status`, `why`, a waiting command and `up` say about the database."""
    problems = status(rig.snapshot, at=rig.clock.wall()).problems
    return [
        " ".join(f"{item.reason} {item.context}" for item in problems),
        " ".join(of_service(rig.snapshot, rig.get("db")).reasons),
        rig.progress("db").message,
        " ".join(list_ways_out(rig.snapshot, "shop")),
    ]


async def convert_data(rig, fields, **options):
    await rig.deploy(with_volume("db", **fields))
    await sleep(70)
    await rig.deploy(with_volume("db", "crash", **fields), **options)
    await sleep(0.5)
    rig.outage = "crash-1"
    await sleep(15)


@pytest.mark.parametrize("case", ["stack", "service", "manual"])
@with_rig
async def test_restored_database_that_fails_too_is_advised_to_go_forward(rig, case):
    fields = {"update_config": ROLLS_BACK} if case == "service" else {}
    await convert_data(rig, fields, rollback_on_failure=case == "stack")
    if case == "manual":
        await rig.execute(RollbackStack(request_id=rig.generate_id(), name="shop"))
    await sleep(200)
    assert rig.image("db") == "v1"
    for report in list_reports(rig):
        assert mentions(report, "crash may have converted", "non-zero exit (1)", "Go forward", "backup")
        assert "--continue" not in report
    assert list_remedies(rig) == {"view_logs"}
    await rig.deploy(with_volume("db", "fixed", **fields), rollback_on_failure=True)
    await sleep(30)
    assert (rig.serving("db"), rig.states[-1], list_remedies(rig)) == (["fixed"], "successful", set())


@with_rig
async def test_restored_database_that_has_worked_is_not_said_to_have_converted_data(rig):
    await release(rig, [with_volume("db")], [with_volume("db", "crash")], wait=100)
    assert rig.serving("db") == ["v1"]
    rig.outage = "crash-1"
    for _ in range(20):
        await sleep(3)
        assert "converted" not in "".join(list_reports(rig))


@with_rig
async def test_earlier_image_is_not_said_to_have_converted_data(rig):
    await convert_data(rig, {}, rollback_on_failure=True)
    await rig.deploy(with_volume("db", "crash"))
    await sleep(60)
    assert "converted" not in "".join(list_reports(rig))


# -- services of one build -----------------------------------------------------------------------------------
def role(name, image, *mounts, command="", **fields):
    container = ContainerSpec(image=image, args=(command or name,), mounts=mounts)
    return service(name, container=container, **fields)


def volume(source, target, **fields):
    return Mount(type="volume", source=source, target=target, **fields)


@pytest.mark.parametrize("case", [("worker", True), ("worker", False), ("proxy", True)], ids=str)
@with_rig
async def test_roles_of_one_build_go_back_together_despite_their_volumes(rig, case):
    failing, has_flag = case

    def define(image):
        return [
            role("api", image, volume("uploads", "/uploads"), volume("a", "/tmp")),
            role("worker", image, volume("work", "/work"), volume("b", "/tmp"), update_config=ROLLS_BACK),
            role("beat", image, volume("beat", "/beat")),
            role("proxy", f"{image}:proxy"),
        ]

    await release(rig, define("v1"), define("v2"), wait=2, rollback_on_failure=has_flag)
    for _ in range(3):
        if rig.image(failing).startswith("v2"):
            await rig.report(failing)
            await sleep(1.5)
    await sleep(30)
    assert [rig.serving(name) for name in ("api", "worker", "beat")] == [["v1"]] * 3


NOT_STICKY = {"volume_options": VolumeOptions(labels={"io.shoal.sticky": "false"})}
SECOND_SERVERS = {
    "same path": ([volume("a", "/data")], [volume("b", "/data/")], "", "v2"),
    "same command": ([volume("a", "/a")], [volume("b", "/b")], "serve", "v2"),
    "shared backups": (*([volume(name, "/data"), volume("dumps", "/dumps")] for name in "ab"), "", "v2"),
    "template": (*[[volume("{{.Service.Name}}", "/data")]] * 2, "", "v2"),
    "same volume": (*[[volume("a", "/data")]] * 2, "", "v1"),
    "opted out": ([volume("a", "/data", **NOT_STICKY)], [volume("b", "/data", **NOT_STICKY)], "", "v1"),
}


@pytest.mark.parametrize("case", [*product(SECOND_SERVERS, [True, False])], ids=str)
@with_rig
async def test_only_the_peer_of_a_failed_server_keeps_its_image(rig, case):
    first, second, command, expected = SECOND_SERVERS[case[0]]
    before, after = (
        [
            role("a", image, *first, command=command, update_config=ROLLS_BACK),
            role("b", image, *second, command=command),
        ]
        for image in ("v1", "v2")
    )
    await release(rig, before, after, wait=2, rollback_on_failure=case[1])
    await rig.report("a")
    await sleep(30)
    assert (rig.serving("a"), rig.serving("b")) == (["v1"], [expected])
    if expected == "v2":
        (problem,) = status(rig.snapshot, at=rig.clock.wall()).problems
        assert mentions(problem.context, "shop_b has started v2 on its data")


@pytest.mark.parametrize("case", ["peers", "backup job"])
@with_rig
async def test_unknown_database_with_other_roles_stays_if_another_build_fails(rig, case):
    def define(web, image):
        job = {
            "mode": ServiceMode(replicated_job=ReplicatedJobMode()),
            "schedule": Schedule(expression="@daily"),
        }
        peers = [role("b", image, volume("b", "/data")), role("gateway", image)]
        others = peers if case == "peers" else [role("backup", image, **job)]
        return [service("web", web), role("a", image, volume("a", "/data")), *others]

    await release(rig, define("v0", "v1"), define("crash-3", "v2"))
    assert (rig.serving("web"), rig.serving("a")) == (["v0"], ["v2"])

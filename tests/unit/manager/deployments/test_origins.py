"""A revision keeps its origin, alerts name it, and the advice for a project is its own rollback."""

from asyncio import sleep

import pytest
from msgspec.structs import replace

from manager.diagnostics.notify.plan import _build_alert, find_completed_updates
from shoal_common.api.commands import RollbackStack
from shoal_common.api.stacks.deployments import DeploymentOptions
from shoal_common.api.stacks.origins import MAX_SUBJECT_LENGTH, Origin
from testkit.assertions import mentions
from tests.remedies.admission import status
from tests.unit.manager.controlapi.stacks.stack_rig import StackRig, spec
from tests.unit.manager.deployments.rig import service, with_rig

LOGIN = Origin(commit="b07c3de" + "0" * 33, subject="Fix login", is_dirty=True, user="ann")
SEARCH = Origin(commit="4f2a91c" + "0" * 33, subject="Add search", user="bob")


def deploy(rig, image, origin):
    rig.deploy(spec("web", image), deployment=DeploymentOptions(origin=origin))
    return rig.now.current_revision("shop")


def test_manager_limits_an_origin_and_keeps_the_authenticated_author():
    revision = deploy(StackRig(), "app:1", replace(LOGIN, subject="\x1b" * 10**5))
    assert len(revision.origin.subject) == MAX_SUBJECT_LENGTH
    assert revision.origin.subject.isprintable()
    assert (revision.origin.user, revision.author) == ("ann", "root on m1")


def test_new_origin_alone_creates_no_revision():
    rig = StackRig()
    assert deploy(rig, "app:1", LOGIN) == deploy(rig, "app:1", SEARCH)


@with_rig
async def test_alerts_name_the_revision_of_an_update_and_of_a_failure(rig):
    await rig.deploy(service("app"))
    await sleep(100)
    await rig.deploy(service("app", "v2"), origin=LOGIN)
    await sleep(100)
    (updated,) = find_completed_updates(rig.snapshot, rig.clock.wall()).values()
    assert mentions(updated.origin, "Revision 2", "ann", "b07c3de Fix login", "uncommitted")
    await rig.deploy(service("app", "crash"), origin=SEARCH, rollback_on_failure=True)
    await sleep(60)
    (problem,) = status(rig.snapshot, at=rig.clock.wall()).problems
    failed = _build_alert(problem, 0, ())
    assert mentions(failed.origin, "Revision 3", "bob", "4f2a91c Add search")
    assert rig.snapshot.current_revision("shop").origin == replace(LOGIN, user="")


@pytest.mark.parametrize("case", ["deployment", "drift", "earlier deployment"])
@with_rig
async def test_service_rollback_is_never_recommended_for_a_project(rig, case):
    await rig.deploy(service("app"), service("db"))
    await sleep(100)
    if case == "drift":
        await rig.update(*service("app", "crash"))
    else:
        await rig.deploy(service("app", "crash"))
    if case == "earlier deployment":
        await sleep(30)
        await rig.deploy(service("db", "v2"))
    await sleep(100)
    commands = {problem.remediation.command for problem in status(rig.snapshot, at=rig.clock.wall()).problems}
    assert commands
    assert not any("service rollback" in command for command in commands)
    if case != "earlier deployment":
        assert commands == {"shoal rollback -p shop"}
        await rig.execute(RollbackStack(request_id=rig.generate_id(), name="shop"))
        await sleep(30)
        assert rig.serving("app") == ["v1"]


@pytest.mark.parametrize("case", [("v1", "rollback -p shop"), ("crash", "service rollback shop_app")])
@with_rig
async def test_canary_advises_the_projects_rollback_only_if_it_has_a_target(rig, case):
    first_image, advice = case
    await rig.deploy(service("app", first_image, replicas=2))
    await sleep(100)
    await rig.deploy(service("app", "v2", replicas=2, update_canary="1"))
    await sleep(100)
    problems = status(rig.snapshot, at=rig.clock.wall()).problems
    assert any(advice in problem.context for problem in problems)
    (app,) = rig.snapshot.services.values()
    assert advice in app.update_status.message

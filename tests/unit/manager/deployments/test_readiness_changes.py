"""A task keeps the readiness check of its version, and a changed check takes effect once it has passed."""

from asyncio import sleep

import pytest
from msgspec.structs import replace

from manager.dispatcher.assign import build_assigned_task
from manager.dispatcher.service_endpoints import task_to_backend
from shoal_common.api.changes import TaskChange
from shoal_common.api.commands import CreateNetwork
from shoal_common.api.ingress.web import Web, WebRoute
from shoal_common.api.reports import Standby, TrialResult
from shoal_common.api.services.extensions import Readiness
from shoal_common.api.services.progress import ProgressCode
from shoal_common.api.specs import NetworkSpec, UpdateConfig
from tests.remedies.admission import of_service, status
from tests.unit.manager.deployments.rig import service, with_rig

OLD, NEW, TYPO = (Readiness(test=("HTTP", f"80/{path}")) for path in ("old", "new", "typo"))
ROLLS_BACK = UpdateConfig(parallelism=1, order="start-first", failure_action="rollback")
PAUSES = UpdateConfig(parallelism=1)


async def deploy(rig, image, check, *, rollback_on_failure=False, config=ROLLS_BACK, **fields):
    web = service("web", image, readiness=check, update_config=config, **fields)
    await rig.deploy(web, rollback_on_failure=rollback_on_failure)
    await sleep(2)


def list_tasks(rig):
    return [task for _, task in sorted(rig.snapshot.tasks.items()) if task.is_desired]


def list_checks(rig):
    """Return the check in effect and the trial check of each task, oldest first."""
    assigned = (build_assigned_task(rig.snapshot, task, previous=None, version=1) for task in list_tasks(rig))
    return [(task.readiness, task.trial_check) for task in assigned]


async def report_trial(rig, check, error="", *, index=0):
    task = list_tasks(rig)[index]
    reported = replace(task.status, trial=TrialResult(check=check, error=error))
    await rig.proposer.propose([TaskChange(id=task.id, status=reported)])
    await sleep(10)


@pytest.mark.parametrize("case", [(None, NEW), (OLD, NEW), (OLD, None)])
@with_rig
async def test_old_task_keeps_its_check_through_any_number_of_updates(rig, case):
    old, new = case
    await deploy(rig, "v1", old)
    for retries in range(12):
        await deploy(rig, "unready", replace(TYPO, retries=retries))
    await deploy(rig, "unready", new)
    assert list_checks(rig) == [(old, None), (new, None)]


@with_rig
async def test_release_keeps_its_check_during_an_automatic_rollback(rig):
    options = {"replicas": 2, "rollback_config": replace(ROLLS_BACK, failure_action="pause")}
    await deploy(rig, "v1", OLD, **options)
    await deploy(rig, "v2", NEW, **options)
    rig.held.add("v1")
    await rig.report("web")
    await sleep(3)
    assert set(list_checks(rig)) == {(NEW, None), (OLD, None)}


@pytest.mark.parametrize("case", [None, OLD])
@with_rig
async def test_mistyped_check_fails_the_deployment_until_it_is_corrected(rig, case):
    await deploy(rig, "v1", case)
    await deploy(rig, "v2", case)
    (task,) = list_tasks(rig)
    await deploy(rig, "v2", TYPO, config=PAUSES, labels={"note": "changed"})
    await rig.change_leader()
    await report_trial(rig, TYPO, "404 Not Found")
    await sleep(100)
    assert (rig.deployment.code, list_checks(rig)) == (ProgressCode.CHECK_FAILED, [(case, TYPO)])
    problems = status(rig.snapshot, at=rig.clock.wall()).problems
    assert [problem.code for problem in problems] == ["readiness_check_failed"]
    assert "404 Not Found" in str(of_service(rig.snapshot, rig.get("web")))

    await deploy(rig, "v2", NEW)
    assert (rig.states[-1], list_checks(rig)) == ("running", [(case, NEW)])
    await report_trial(rig, NEW)
    assert (rig.states[-1], list_checks(rig)) == ("successful", [(NEW, None)])
    assert list_tasks(rig)[0].id == task.id


@with_rig
async def test_unproven_check_reaches_neither_restarted_tasks_nor_the_rollback_target(rig):
    await deploy(rig, "v1", OLD)
    await deploy(rig, "v1", TYPO)
    await rig.report("web")
    await sleep(20)
    await rig.execute(rig.build_restart("web"))
    await sleep(20)
    assert list_checks(rig) == [(OLD, TYPO)]
    await deploy(rig, "unready", TYPO)
    assert list_checks(rig) == [(OLD, None), (TYPO, None)]
    assert rig.get("web").previous_extensions.readiness == OLD


@with_rig
async def test_rollback_on_failure_undoes_only_the_check(rig):
    await deploy(rig, "v1", OLD)
    await deploy(rig, "v2", OLD)
    await deploy(rig, "v2", TYPO, rollback_on_failure=True)
    await report_trial(rig, TYPO, "404")
    assert (rig.states[-2:], rig.serving("web")) == (["failed", "successful"], ["v2"])
    assert list_checks(rig) == [(OLD, None)]


@with_rig
async def test_check_that_only_some_replicas_pass_takes_effect_but_is_no_success(rig):
    await deploy(rig, "v1", OLD, replicas=2)
    await deploy(rig, "v1", NEW, replicas=2)
    await report_trial(rig, NEW)
    assert list_checks(rig) == [(OLD, NEW)] * 2
    await report_trial(rig, NEW, "503", index=1)
    assert (rig.states[-1], list_checks(rig)) == ("running", [(NEW, None)] * 2)


@with_rig
async def test_removal_of_a_check_applies_at_once(rig):
    await deploy(rig, "v1", OLD)
    await deploy(rig, "v1", None)
    assert (rig.states[-1], list_checks(rig)) == ("successful", [(None, None)])


@pytest.mark.parametrize("case", [0, 100])
@with_rig
async def test_failure_action_undoes_only_the_check(rig, case):
    await deploy(rig, "v1", OLD)
    await deploy(rig, "v2", OLD)
    await sleep(case)
    (task,) = list_tasks(rig)
    await deploy(rig, "v2", TYPO)
    await sleep(15)
    await report_trial(rig, TYPO, "404")
    assert (rig.deployment.code, rig.get("web").extensions.readiness) == (ProgressCode.CHECK_FAILED, OLD)
    assert rig.get("web").update_status.state == "rollback_completed"
    assert (list_tasks(rig)[0].id, list_checks(rig)) == (task.id, [(OLD, None)])


async def report_standby(rig, **fields):
    task = list_tasks(rig)[-1]
    reported = replace(task.status, ready=False, standby=Standby(**fields))
    await rig.proposer.propose([TaskChange(id=task.id, status=reported)])
    await sleep(3)


def get_previous_check(rig):
    return build_assigned_task(rig.snapshot, list_tasks(rig)[-1], previous=None, version=1).previous_check


@pytest.mark.parametrize("case", [ROLLS_BACK, PAUSES])
@with_rig
async def test_rejected_check_fails_its_release_only_at_the_deadline(rig, case):
    await deploy(rig, "v1", OLD, config=case)
    assert get_previous_check(rig) is None
    await deploy(rig, "unready", TYPO, config=case)
    await report_standby(rig)
    await sleep(500)  # an application server responds with 404 until it has loaded the application
    assert (rig.states[-1], rig.image("web"), get_previous_check(rig)) == ("running", "unready", OLD)
    await sleep(200)
    assert rig.states[-1] == "failed"
    (task,) = list_tasks(rig)
    is_fallback = task_to_backend(rig.snapshot, task, "web").fallback
    assert (rig.image("web"), is_fallback) == (("unready", True) if case is PAUSES else ("v1", False))
    await deploy(rig, "v2", NEW, config=case)
    await sleep(10)
    assert (rig.states[-1], get_previous_check(rig)) == ("successful", None)


@with_rig
async def test_task_with_a_closed_port_serves_until_its_replacement_is_ready(rig):
    await deploy(rig, "v1", None)
    await report_standby(rig, closed_ports=(5005,))
    for image in ("unready", "slow"):
        await deploy(rig, image, None)
        assert [task.closed_ports for task in list_tasks(rig)] == [(5005,), ()]


@pytest.mark.parametrize("case", [(5005, "v2"), (80, "v1")])
@with_rig
async def test_only_a_closed_route_port_fails_the_probation(rig, case):
    port, live = case
    await rig.execute(
        CreateNetwork(id="in", spec=NetworkSpec(name="ingress", driver="overlay", ingress=True))
    )
    for image in ("v1", "v2"):
        await deploy(rig, image, None, web=Web(routes=(WebRoute(host="a.test", port=80),), plain=True))
        await sleep(15)
    await report_standby(rig, closed_ports=(port,))
    await sleep(150)
    assert (rig.image("web"), rig.states[-1] == "successful") == (live, live == "v2")

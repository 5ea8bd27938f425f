"""The last old task of an update stays in reserve, answers only when no new task can, and gives way."""

from asyncio import sleep

import pytest
from msgspec.structs import replace

from manager.diagnostics.drain import TaskOutcome, preview_drain
from manager.diagnostics.explain_budget import list_pending_evictions
from manager.diagnostics.explain_service import explain_task_state
from manager.dispatcher.assign import build_assigned_task
from manager.dispatcher.service_endpoints import task_to_backend
from manager.maintenance.workloads import list_displaced_slots
from manager.orchestrator.decisions import WaitReason
from manager.queries.availability.reserves import NEVER_RESTARTED, find_reserve, list_reserves
from manager.queries.services.rollback_decisions import get_hold
from manager.web.traffic import TrafficHistory
from node_agent.docker_api.passthrough.remote_containers import list_named_tasks
from node_agent.docker_api.resources.views.task_views import task_to_json
from node_agent.docker_api.resources.views.views import service_status_to_json
from shoal_common.api.changes import Put, TaskChange
from shoal_common.api.commands import CreateNetwork, CreateSecret, RollbackStack
from shoal_common.api.ingress.traffic import NodeTraffic, RequestCounts
from shoal_common.api.ingress.web import Web, WebRoute
from shoal_common.api.objects import NodeStatus
from shoal_common.api.reports import TaskStatus
from shoal_common.api.secret_references import FileTarget, SecretReference
from shoal_common.api.services import exit_reasons
from shoal_common.api.services.rollback_decisions import RollbackDecision, RollbackOutcome
from shoal_common.api.specs import (
    ContainerSpec,
    GlobalMode,
    Mount,
    NetworkSpec,
    Reservations,
    Resources,
    SecretSpec,
    ServiceMode,
    UpdateConfig,
)
from shoal_common.api.states import Availability, NodeState, TaskState
from tests.remedies.admission import status
from tests.unit.manager.deployments.rig import service, with_rig

pytestmark = pytest.mark.slow

ROLLS_BACK = UpdateConfig(parallelism=1, order="start-first", failure_action="rollback")
ROUTES = Web(routes=(WebRoute(host="a.test", port=80),), plain=True)
GIB = 1 << 30
ENDS = {
    "crash": TaskStatus(state=TaskState.FAILED, err="task: non-zero exit (1)"),
    "exit 0": TaskStatus(state=TaskState.COMPLETE),
    "drain": None,
    "lost node": None,
} | {
    cause: TaskStatus(state=TaskState.FAILED, end_cause=cause)
    for name, cause in vars(exit_reasons).items()
    if name.startswith("ENDED_")
}
LOSSES = (
    "drain",
    "lost node",
    exit_reasons.ENDED_BY_NODE,
    exit_reasons.ENDED_BY_ENGINE,
    exit_reasons.ENDED_BY_RESTART,
    exit_reasons.ENDED_UNSTARTED,
)


def web(image, *, mounts=(), secrets=(), **fields):
    container = ContainerSpec(image=image, mounts=mounts, secrets=secrets)
    defaults = {"update_config": ROLLS_BACK, "web": ROUTES, "update_reserve": True}
    return service("web", container=container, **{**defaults, **fields})


def reserving(definition, size=GIB):
    spec, extensions = definition
    resources = Resources(reservations=Reservations(memory_bytes=size))
    return replace(spec, task_template=replace(spec.task_template, resources=resources)), extensions


def get_reserve(rig):
    return find_reserve(rig.snapshot, rig.get("web").id)


def list_running(rig):
    tasks = (task for task in rig.snapshot.tasks.values() if task.state is TaskState.RUNNING)
    return sorted(rig.snapshot.template_of(task).spec.container.image for task in tasks)


async def release(rig, *versions):
    await rig.execute(CreateNetwork(id="ingress", spec=NetworkSpec(name="ingress", ingress=True)))
    for version in versions or (web("v1"), web("v2")):
        await rig.deploy(version)
        await sleep(10)


async def hold(rig, *others, **fields):
    await release(rig, web("v1", **fields))
    await rig.deploy(web("close-9", **fields), *others, default_failure_actions=("shop_web",))
    await sleep(100)
    assert get_hold(rig.get("web"))
    assert rig.serving("web") == ["v1"]


def list_old_tasks(rig):
    tasks = rig.snapshot.tasks.values()
    return {task.id for task in tasks if rig.snapshot.template_of(task).spec.container.image == "v1"}


async def end_reserve(rig, how):
    reserve = get_reserve(rig)
    if how == "drain":
        await drain(rig, reserve.node_id)
    elif how == "lost node":
        await rig.put(rig.snapshot.nodes[reserve.node_id], status=NodeStatus(state=NodeState.DOWN))
        await sleep(12)
        await rig.put(rig.snapshot.nodes[reserve.node_id], status=NodeStatus(state=NodeState.READY))
    else:
        ended = replace(ENDS[how], container=reserve.status.container)
        await rig.proposer.propose([TaskChange(id=reserve.id, status=ended)])


async def drain(rig, node_id):
    node = rig.snapshot.nodes[node_id]
    await rig.put(node, spec=replace(node.spec, availability=Availability.DRAIN))


@pytest.mark.parametrize(
    "case",
    [
        {},
        {"replicas": 3},
        {"replicas": 3, "update_config": replace(ROLLS_BACK, parallelism=0)},
        {"mode": ServiceMode(global_=GlobalMode())},
    ],
)
@with_rig
async def test_one_old_task_stays_for_the_probation(rig, case):
    await release(rig, web("v1", **case), web("v2", **case))
    assert rig.states[-1] == "successful"
    await sleep(50)
    assert list_running(rig).count("v1") == 1
    assert set(rig.serving("web")) == {"v2"}
    await sleep(15)
    assert "v1" not in list_running(rig)


@pytest.mark.parametrize(
    "case",
    [
        {"update_reserve": False},
        {"update_no_reserve": True},
        {"web": None},
        {"mounts": (Mount(type="bind", source="/srv", target="/srv"),)},
        {"update_config": replace(ROLLS_BACK, order="stop-first")},
        {"update_config": replace(ROLLS_BACK, failure_action="pause")},
    ],
)
@with_rig
async def test_other_services_have_no_reserve(rig, case):
    await release(rig, web("v1", **case), web("v2", **case))
    assert list_running(rig) == ["v2"]


@pytest.mark.parametrize("case", ["restart", "secret", "option", "negation", "zero", "drain"])
@with_rig
async def test_reserve_ends_early(rig, case):
    await release(rig)
    if case == "restart":
        await rig.execute(rig.build_restart("web"))
    elif case == "secret":
        await rig.execute(CreateSecret(id="key", spec=SecretSpec(name="key", data=b"1")))
        secret = SecretReference(secret_id="key", secret_name="key", file=FileTarget(name="key"))
        await rig.deploy(web("v2", secrets=(secret,)))
    elif case == "drain":
        await drain(rig, get_reserve(rig).node_id)
    else:
        options = {"update_reserve": case != "option", "update_no_reserve": case == "negation"}
        await rig.update(*web("v2", replicas=int(case != "zero"), **options))
    await sleep(3)
    assert list_running(rig) == ([] if case == "zero" else ["v2"])


@pytest.mark.parametrize("case", ENDS)
@with_rig
async def test_nothing_starts_the_old_version_beside_a_good_release(rig, case):
    await release(rig)
    old = list_old_tasks(rig)
    await end_reserve(rig, case)
    await sleep(5)
    await rig.change_leader()
    await rig.deploy(web("v2"))
    await rig.update(*web("v2", replicas=2))
    for _ in range(30):
        await sleep(5)
        assert list_old_tasks(rig) <= old
    assert (list_running(rig), get_reserve(rig), rig.states[-1]) == (["v2", "v2"], None, "successful")


@pytest.mark.parametrize("case", ENDS)
@with_rig
async def test_hold_replaces_only_a_reserve_that_was_lost(rig, case):
    await hold(rig, service("worker"))
    await end_reserve(rig, case)
    await sleep(15)
    assert rig.serving("web") == (["v1"] if case in LOSSES else [])


async def drain_reserve(rig):
    """Drain the node of a held release's reserve, and return the reserve and the preview of the drain."""
    reserve = get_reserve(rig)
    preview = preview_drain(rig.snapshot, rig.snapshot.nodes[reserve.node_id])
    await drain(rig, reserve.node_id)
    return reserve, preview


@with_rig
async def test_held_reserve_serves_until_its_successor_is_ready(rig):
    await hold(rig)
    rig.held.add("v1")
    old, preview = await drain_reserve(rig)
    assert [(one.service.spec.name, one.min_running) for one in preview.services] == [("shop_web", 1)]
    assert [one.outcome for one in preview.tasks if one.task == old] == [TaskOutcome.MOVES]
    await sleep(30)
    await rig.change_leader()
    await sleep(30)
    node, at = rig.snapshot.nodes[old.node_id], rig.clock.wall()
    assert [one.reason for one in list_pending_evictions(rig.snapshot, node, at)] == [
        WaitReason.RESERVE.value
    ]
    assert list_displaced_slots(rig.snapshot, node) == {old.service_id: (old.slot,)}
    rig.held.remove("v1")
    for _ in range(100):
        assert "v1" in rig.serving("web")
        await sleep(0.1)
    assert [task.node_id != old.node_id for task in list_reserves(rig.snapshot, old.service_id)] == [True]


@pytest.mark.parametrize("case", ["canceled", "deadline"])
@with_rig
async def test_move_of_a_reserve_ends_with_one_reserve(rig, case):
    await hold(rig)
    rig.held.add("v1")
    old, _ = await drain_reserve(rig)
    await sleep(20)
    assert len(list_reserves(rig.snapshot, old.service_id)) == 2
    if case == "canceled":
        node = rig.snapshot.nodes[old.node_id]
        await rig.put(node, spec=replace(node.spec, availability=Availability.ACTIVE))
    await sleep(5 if case == "canceled" else 600)
    [left] = list_reserves(rig.snapshot, old.service_id)
    assert (left.id == old.id) is (case == "canceled")


@with_rig
async def test_held_reserve_without_room_returns_with_its_node(rig):
    await hold(rig)
    for key in {*rig.snapshot.nodes} - {get_reserve(rig).node_id}:
        await drain(rig, key)
    old, preview = await drain_reserve(rig)
    assert [one.min_running for one in preview.services] == [0]
    assert [one.outcome for one in preview.tasks if one.task.id == old.id] == [TaskOutcome.WAITS]
    await sleep(30)
    assert list_running(rig) == []
    node = rig.snapshot.nodes[old.node_id]
    await rig.put(node, spec=replace(node.spec, availability=Availability.ACTIVE))
    await sleep(20)
    assert rig.serving("web") == ["v1"]


@with_rig
async def test_reserve_that_answers_outside_a_hold_waits_for_a_new_task(rig):
    await release(rig)
    rig.held.add("v2")
    await rig.report("web", end_cause=exit_reasons.ENDED_BY_NODE)
    await drain(rig, get_reserve(rig).node_id)
    await sleep(20)
    assert rig.serving("web") == ["v1"]
    rig.held.remove("v2")
    await sleep(10)
    assert list_running(rig) == ["v2"]


@with_rig
async def test_hold_does_not_replace_an_exited_reserve_when_its_node_is_drained(rig):
    await hold(rig)
    await end_reserve(rig, "crash")
    await drain(rig, get_reserve(rig).node_id)
    await rig.change_leader()
    await sleep(100)
    assert "v1" not in list_running(rig)


@pytest.mark.parametrize("case", [30, None], ids=["returns", "stays down"])
@with_rig
async def test_replacement_waits_up_to_a_minute_for_a_database(rig, case):
    mounts = (Mount(type="volume", source="data", target="/data"),)
    await rig.deploy(service("db", container=ContainerSpec(image="db", mounts=mounts)))
    await hold(rig)
    rig.held.add("db")
    await end_reserve(rig, exit_reasons.ENDED_BY_NODE)
    await sleep(2)
    await rig.report("db", end_cause=exit_reasons.ENDED_BY_NODE)
    await sleep(case or 45)
    if case:
        rig.held.remove("db")
    await sleep(8)
    assert rig.serving("web") == []
    await sleep(10)
    assert rig.serving("web") == ["v1"]


@with_rig
async def test_exited_reserve_is_a_note_and_outlasts_the_task_history(rig):
    await rig.limit_history(1)
    await release(rig)
    await end_reserve(rig, "crash")
    await sleep(20)
    report = status(rig.snapshot, at=rig.clock.wall())
    assert not report.problems
    assert [note.context for note in report.notes if note.code == "task_in_reserve"] == [NEVER_RESTARTED]
    assert NEVER_RESTARTED in explain_task_state(rig.snapshot, get_reserve(rig)).reasons
    assert not rig.progress("web").has_reserve


@with_rig
async def test_rollback_starts_the_version_of_an_exited_reserve(rig):
    await hold(rig)
    await end_reserve(rig, "crash")
    await rig.execute(RollbackStack(request_id=rig.generate_id(), name="shop"))
    await sleep(15)
    assert (rig.serving("web"), get_reserve(rig), rig.states[-1]) == (["v1"], None, "successful")


@with_rig
async def test_exited_reserve_does_not_excuse_the_successor_of_a_good_release(rig):
    await release(rig)
    await end_reserve(rig, "crash")
    await rig.deploy(web("crash"))
    await sleep(15)
    assert (rig.image("web"), rig.serving("web")) == ("v2", ["v2"])


@pytest.mark.parametrize("case", [GIB, 2 * GIB])
@with_rig
async def test_reserve_gives_way_only_to_a_task_that_then_fits(rig, case):
    for node in rig.snapshot.nodes.values():
        resources = replace(node.description.resources, memory_bytes=GIB)
        await rig.put(node, description=replace(node.description, resources=resources))
    await release(rig, reserving(web("v1")), reserving(web("v2")))
    await rig.deploy(reserving(service("db", "db"), case))
    for _ in range(50):
        await sleep(0.02)
        assert case > GIB or not any(task.status.err for task in rig.snapshot.tasks.values())
    assert list_running(rig) == ["db" if case == GIB else "v1", "v2"]


@with_rig
async def test_reserve_is_shutting_down_for_everyone_but_its_node(rig):
    await release(rig)
    snapshot, reserve = rig.snapshot, get_reserve(rig)
    assert task_to_json(reserve, snapshot)["DesiredState"] == "shutdown"
    assert service_status_to_json(rig.get("web"), snapshot)["RunningTasks"] == 1
    assert [task.is_desired for task in list_named_tasks(snapshot, "shop-web-1")] == [True]
    assigned = build_assigned_task(snapshot, reserve, previous=None, version=1)
    assert (assigned.desired_state, assigned.compose_name) == (TaskState.RUNNING, "")
    backend = task_to_backend(snapshot, reserve, "")
    assert (backend.ready, backend.fallback, backend.reserve) == (False, True, True)


@with_rig
async def test_status_reports_a_problem_only_while_the_reserve_answers(rig):
    await release(rig, web("v1"), web("close-12"))
    report = status(rig.snapshot, at=rig.clock.wall())
    assert not report.problems
    assert "task_in_reserve" in [note.code for note in report.notes]
    await sleep(4)
    assert [item.code for item in status(rig.snapshot, at=rig.clock.wall()).problems] == ["reserve_answering"]


@with_rig
async def test_new_task_restarts_beside_the_reserve_across_an_election(rig):
    await release(rig, web("v1"), web("crash-12"))
    reserve = get_reserve(rig)
    await rig.change_leader()
    await sleep(8)
    assert rig.serving("web") == ["crash-12"]
    assert get_reserve(rig) == reserve


@with_rig
async def test_return_to_its_version_makes_the_reserve_a_replica(rig):
    await hold(rig)
    reserve = get_reserve(rig)
    await rig.deploy(web("v1"))
    await sleep(100)
    assert [task.id for task in rig.snapshot.tasks.values() if task.is_desired] == [reserve.id]
    assert list_running(rig) == ["v1"]


@with_rig
async def test_fix_inherits_the_reserve_and_the_next_release_replaces_it(rig):
    await hold(rig)
    for image, running in (("slow", ["v1"]), ("v3", ["v1", "v3"]), ("v4", ["v3", "v4"])):
        await rig.deploy(web(image))
        await sleep(20)
        assert list_running(rig) == running


@with_rig
async def test_stalled_update_does_not_prolong_an_earlier_reserve(rig):
    await release(rig, web("v1"), web("v2"), web("slow"))
    await sleep(45)
    assert list_running(rig) == ["v2"]


@with_rig
async def test_held_service_keeps_its_reserve_when_it_is_scaled_down(rig):
    await hold(rig, replicas=2)
    await rig.update(*web("close-9"))
    await sleep(15)
    assert rig.serving("web") == ["v1"]


@pytest.mark.parametrize("case", [("v2", "v2"), ("crash-20", "v1"), ("close-20", "v1")], ids=str)
@with_rig
async def test_stored_trial_task_stands_behind_a_failing_release(rig, case):
    image, expected = case
    await release(rig, web("v1"), web(image))
    await sleep(11)
    old, live = get_reserve(rig), rig.get("web")
    trial = replace(old, id="trial", desired_state=TaskState.RUNNING, is_reserve=False, attachments=())
    decision = RollbackDecision(version=live.state_version, outcome=RollbackOutcome.TRYING, task_id="trial")
    await rig.proposer.propose(
        [
            TaskChange(id=old.id, desired_state=TaskState.REMOVE),
            Put(object=trial),
            Put(object=replace(live, rollback_decision=decision), base=live.version),
        ]
    )
    for second in range(100):
        await sleep(1)
        assert rig.serving("web")
        assert expected == "v2" or second > 50 or rig.snapshot.tasks["trial"].is_ready
    assert list_running(rig) == [expected]


@pytest.mark.parametrize(
    ("successes", "errors", "since", "works"),
    [(1, 0, 990, True), (0, 0, 990, False), (99, 1, 990, False), (1, 0, 1001, False), (1, 0, 300, False)],
)
def test_reserve_works_after_successes_without_errors(successes, errors, since, works):
    history = TrafficHistory()
    counts = RequestCounts(requests=200, reserve_successes=successes, reserve_errors=errors)
    history.record(NodeTraffic(5000, {"web": counts}), now=1000)
    assert history.has_reserve_worked("web", since) is works

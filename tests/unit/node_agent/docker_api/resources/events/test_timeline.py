"""The timeline folds a bad night, keeps each service's incidents, and shows a member only their part."""

from types import SimpleNamespace

import msgspec
from msgspec.structs import replace

from manager.access.teams.scope import get_user_scope
from node_agent.docker_api.http.messages import Query
from node_agent.docker_api.resources.events.event_log import MAX_TASK_EVENTS, EventLog
from node_agent.docker_api.resources.events.event_merge import Actor, Event
from node_agent.docker_api.resources.events.incidents import MAX_ARCHIVED_PER_OBJECT, SERVICE_NAME
from node_agent.docker_api.resources.events.problem_events import plan_problem_events
from node_agent.docker_api.resources.events.swarm_events import derive_events
from node_agent.docker_api.resources.events.timeline_route import TimelineHandlers
from node_agent.docker_api.resources.views.audit_records import list_records
from node_agent.docker_api.teams.swarm import TeamSwarm
from shoal.cli.views.timeline import format_timeline
from shoal_common.api.changes import AuditEntry, Put, Remove, Scale, TaskChange
from shoal_common.api.commands import CreateSecret, UpdateSecret, UpdateService
from shoal_common.api.objects import Node, NodeDescription, Service, Task, TaskStatus
from shoal_common.api.services.exit_reasons import ENDED_BY_NODE, NODE_DISCONNECTED
from shoal_common.api.services.stop_reasons import SCALED_DOWN
from shoal_common.api.specs import SECOND, STACK_LABEL, ReplicatedMode, SecretSpec, ServiceMode, ServiceSpec
from shoal_common.api.stacks.deployments import DeploymentState
from shoal_common.api.states import Kind, TaskState
from testkit.assertions import mentions
from testkit.snapshots import apply_changes, new_cluster, snapshot_with
from tests.unit.manager.controlapi.stacks.stack_rig import StackRig, spec
from tests.unit.node_agent.docker_api.teams.test_status import TEAMS, Swarm

NOW = 100_000
ONE = ServiceMode(replicated=ReplicatedMode(replicas=1))


class LocalSwarm(Swarm):
    node_id = "n1"

    def local_snapshot(self):
        return self.now


def make_event(kind, second, attributes, action="update"):
    actor = Actor(id=attributes.get("name", "task"), attributes=attributes)
    return Event(type=kind, action=action, actor=actor, time=second, time_nano=second * SECOND)


def crash(service, second, **more):
    labels = {SERVICE_NAME: service, "com.docker.swarm.service.id": service, STACK_LABEL: service[:4]}
    return make_event("task", second, {**labels, "failure": "itself", "exitCode": "1", **more})


def record(*events):
    log = EventLog()
    log.add_problem_events(events)  # any event goes to the buffer of its type
    return log


async def fetch(log, query="since=1", user="", snapshot=None):
    swarm, options = LocalSwarm(), {}
    swarm.now = snapshot or swarm.now
    if user:
        member = TeamSwarm(swarm, get_user_scope(swarm.now.cluster, user))
        swarm, options = member, {"unfiltered": swarm, "filter_event": member.filter_event}
    handlers = TimelineHandlers(swarm, log, SimpleNamespace(wall=lambda: NOW * SECOND), **options)
    return msgspec.json.decode((await handlers.get(SimpleNamespace(query=Query(query)))).body)


def summarize(timeline):
    return [(entry["Kind"], entry["Count"], entry.get("Seconds")) for entry in timeline["Entries"]]


async def test_a_crash_loop_evicts_only_its_own_crashes_even_across_a_restart():
    loop = [crash("bank_web", 20 + number) for number in range(2 * MAX_TASK_EVENTS)]
    log = record(crash("shop_web", 10, failure="out_of_memory"), *loop)
    restarted = EventLog()
    restarted.restore([log.export(0)[0]], stopped_at=0, now=0)
    for timeline in (await fetch(log), await fetch(restarted)):
        assert summarize(timeline) == [
            ("memory", 1, None),
            ("crash", MAX_TASK_EVENTS + MAX_ARCHIVED_PER_OBJECT, None),
        ]
        assert [gap["Records"] for gap in timeline["Missing"]] == ["events of bank_web"]
    assert mentions("\n".join(format_timeline(timeline)), "bank_web", "missing")

    of_member = await fetch(log, user="eve")
    assert summarize(of_member) == [("memory", 1, None)]
    assert "bank" not in repr(of_member)
    assert (await fetch(log, "since=1&stack=shop"))["Missing"] == []


async def test_a_problem_has_its_total_duration_and_its_worst_reading():
    history, absent = [], {}
    for number, errors in enumerate((50, 52, 98, 60, 0, 0, 0, 0, 20, 0, 0, 0)):
        details = {"Requests": 100, "Errors": errors}
        problem = {
            "Kind": "service",
            "IDs": ["shop_web", "bank_web"],
            "Code": "high_error_rate",
            "Reason": "",
        }
        problems = [{**problem, "Title": f"{errors}% fail", "Details": details}] if errors else []
        events, absent = plan_problem_events(
            history, problems, Swarm().now, absent, now=(number + 1) * 10 * SECOND
        )
        history += events
    own = [
        (event.action, event.actor.attributes["title"]) for event in history if event.actor.id == "shop_web"
    ]
    assert own[:3] == [("start", "50% fail"), ("update", "98% fail"), ("end", "98% fail")]
    timeline = await fetch(record(*history))
    assert summarize(timeline) == [("problem", 2, 50)]
    assert timeline["Entries"][0]["Text"] == "98% fail"
    assert summarize(await fetch(record(*history), "since=80")) == [("problem", 1, 10)]


async def test_a_node_is_lost_until_it_returns_or_is_removed():
    def down(name, second):
        return make_event("node", second, {"name": name, "state.old": "ready", "state.new": "down"})

    back = make_event("node", 40, {"name": "a", "state.old": "down", "state.new": "ready"})
    log = record(
        down("a", 10), down("b", 11), down("c", 12), back, make_event("node", 61, {"name": "b"}, "remove")
    )
    entries = (await fetch(log, "since=20&service=shop_web"))["Entries"]
    assert [(entry["Seconds"], entry["IsOngoing"]) for entry in entries] == [
        (30, False),
        (50, False),
        (NOW - 12, True),
    ]


class Story:
    """Two nodes, and a database of each of two teams on the second. Changes to the store are recorded."""

    def __init__(self):
        self.log = EventLog()
        self.now = snapshot_with(
            new_cluster(teams=TEAMS),
            *(Node(id=f"n{n}", description=NodeDescription(hostname=f"node{n}")) for n in (1, 2)),
            *(
                Service(id=name, spec=ServiceSpec(name=name, labels={STACK_LABEL: name[:4]}))
                for name in ("shop_db", "bank_db")
            ),
        )
        self.start(5, "first", "n2")

    def apply(self, second, *changes):
        before, self.now = self.now, apply_changes(self.now, *changes, at=second * SECOND)
        self.log.add_problem_events(derive_events(before, self.now))

    def start(self, second, name, node, ready=True):
        for service in self.now.services.values():
            fields = {"service_id": service.id, "template_version": service.template_version}
            self.apply(second, Put(object=Task(id=service.id + name, slot=1, node_id=node, **fields)))
        self.report(second, name, state=TaskState.RUNNING, ready=ready)

    def report(self, second, name, **status):
        ids = [service + name for service in self.now.services]
        self.apply(second, *(TaskChange(id=task_id, status=TaskStatus(**status)) for task_id in ids))

    async def read(self, query="since=1", user=""):
        entries = (await fetch(self.log, query, user, self.now))["Entries"]
        return [(entry["At"][14:19], entry["Text"], entry.get("Seconds")) for entry in entries]


async def test_an_outage_of_the_only_manager_is_listed_with_the_tasks_that_it_stopped():
    story = Story()
    story.log.restore([story.log.export(0)[0]], stopped_at=60 * SECOND, now=111 * SECOND)
    stop = {"state": TaskState.FAILED, "err": NODE_DISCONNECTED, "end_cause": ENDED_BY_NODE}
    story.report(115, "first", timestamp=75 * SECOND, **stop)
    story.apply(116, TaskChange(id="shop_dbfirst", desired_state=TaskState.SHUTDOWN))
    expected = [
        ("01:00", "Manager node1 was down", 51),
        ("01:15", "A task of shop_db was stopped on node2", None),
    ]
    assert await story.read(user="eve") == await story.read("since=1&stack=shop") == expected
    assert await story.read("since=120") == []


def lose_node(log, *seconds):
    for second in seconds:
        down = make_event("node", second, {"name": "a", "state.old": "ready", "state.new": "down"})
        back = make_event("node", second + 30, {"name": "a", "state.old": "down", "state.new": "ready"})
        log.add_problem_events([down, back])


async def test_a_pause_or_a_change_separates_incidents():
    story = Story()
    lose_node(story.log, 60, 120, 600, 720)
    story.apply(660, AuditEntry(actor="ann", action="service update shop_db replicas=2"))
    assert await story.read() == [
        ("01:00", "Node a was lost", 60),
        ("10:00", "Node a was lost", 30),
        ("11:00", "service update shop_db replicas=2", None),
        ("12:00", "Node a was lost", 30),
    ]


async def test_a_node_that_flaps_all_night_has_one_entry_and_a_later_loss_another():
    lose_node(log := EventLog(), *range(600, 30_600, 600), 60_000)
    assert summarize(await fetch(log)) == [("node", 50, 1500), ("node", 1, 30)]


async def test_a_failover_is_listed_once_when_its_task_is_ready():
    story = Story()
    story.report(30, "first", state=TaskState.ORPHANED)
    story.start(31, "failed", "n1", ready=False)
    story.report(32, "failed", state=TaskState.SHUTDOWN)
    story.start(33, "second", "n1", ready=False)
    for second, ready in ((52, True), (400, False), (800, True)):
        story.report(second, "second", state=TaskState.RUNNING, ready=ready)
    story.report(900, "second", state=TaskState.SHUTDOWN)
    story.start(901, "planned", "n2")
    assert await story.read(user="eve") == [("00:52", "shop_db moved to node1", None)]


async def test_only_updates_that_change_something_are_listed():
    rig = StackRig()
    rig.deploy(spec("web"))
    rig.run(CreateSecret(id="key", spec=SecretSpec(name="key", data=b"x")))
    for labels, env in (({}, ()), ({"a": "b"}, ("A (unchanged)=1",)), ({"a": "b"}, ("A (unchanged)=1",))):
        secret = SecretSpec(name="key", data=b"x", labels=labels)
        rig.run(UpdateSecret(request_id=rig.generate_id(), id="key", version=rig.now.version, spec=secret))
        target = {"id": rig.service("web").id, "version": rig.now.version}
        rig.run(UpdateService(request_id=rig.generate_id(), spec=spec("web", env=env), **target))
    entries = (await fetch(EventLog(), snapshot=rig.now))["Entries"]
    assert [(entry["Text"], entry["Count"]) for entry in entries[3:]] == [
        ("secret update key", 1),
        ("service update shop_web changed=env.A (unchanged)", 1),
    ]
    assert len(rig.now.audit_log) == 9


async def test_a_release_names_the_images_of_the_services_that_it_updated():
    rig = StackRig()
    rig.deploy(spec("web"), spec("db", "db:1"))
    rig.deploy(spec("web", "app:2@sha256:" + "0" * 64), spec("db", "db:1"), text="v2")
    entries = (await fetch(EventLog(), snapshot=rig.now))["Entries"]
    assert entries[-2]["Reason"] == "updated shop_web (app:2)"


async def test_a_stop_that_nobody_requested_is_listed_with_its_reason():
    story = Story()
    for second, service, reason in ((10, "shop", "node node2 was drained"), (20, "bank", SCALED_DOWN)):
        stop = TaskChange(id=f"{service}_dbfirst", desired_state=TaskState.SHUTDOWN, stop_reason=reason)
        story.apply(second, stop)
        story.apply(second + 1, replace(stop, desired_state=TaskState.REMOVE, stop_reason="a later reason"))
        assert story.now.tasks[stop.id].stop_reason == reason
    (entry,) = (await fetch(story.log, snapshot=story.now))["Entries"]
    assert mentions(f"{entry['Text']} {entry['Reason']}", "shop_db", "node2", "drained")


async def test_a_failover_names_a_node_that_was_removed():
    story = Story()
    story.report(30, "first", state=TaskState.ORPHANED)
    story.apply(31, Remove(kind=Kind.NODE, id="n2"))
    story.start(33, "second", "n1")
    entries = (await fetch(story.log, "since=1&stack=shop", snapshot=story.now))["Entries"]
    assert mentions(entries[-1]["Reason"], "node2")


async def test_the_autoscaler_is_listed():
    story = Story()
    service = story.now.services["shop_db"]
    story.apply(9, Put(object=replace(service, spec=replace(service.spec, mode=ONE)), base=service.version))
    base = story.now.services["shop_db"].version
    story.apply(10, Scale(service_id="shop_db", base=base, replicas=3, reason="CPU at 90%"))
    (entry,) = (await fetch(story.log, snapshot=story.now))["Entries"]
    assert mentions(f"{entry['Text']} {entry['Reason']}", "shop_db", "3", "CPU")


async def test_the_records_of_deployments_never_change():
    rig, timeline, audit = StackRig(), [], []

    async def check_that_they_only_grow():
        nonlocal timeline, audit
        earlier = timeline, audit
        timeline, audit = (await fetch(EventLog(), snapshot=rig.now))["Entries"], list_records(rig.now)
        assert (timeline[: len(earlier[0])], audit[: len(earlier[1])]) == earlier

    for number in range(1, 14):
        state = {1: DeploymentState.SUCCESSFUL, 2: DeploymentState.FAILED}.get(number)
        rig.deploy(spec("web", f"app:{number}"), text=str(number), state=DeploymentState.RUNNING)
        await check_that_they_only_grow()
        if state:
            deployment = rig.now.deployments[f"shop/{number}"]
            rig.apply(
                Put(object=replace(deployment, state=state, message="it crashed"), base=deployment.version)
            )
            await check_that_they_only_grow()
    assert "shop/2" not in rig.now.revisions
    rig.apply(Remove(kind=Kind.STACK, id="shop"))
    await check_that_they_only_grow()

    assert [(entry["Text"], entry["Reason"]) for entry in timeline[:6]] == [
        ("Revision 1 of shop was deployed", "created shop_web"),
        ("Revision 1 of shop succeeded", ""),
        ("Revision 2 of shop was deployed", "updated shop_web (app:2)"),
        ("Revision 2 of shop failed", "it crashed"),
        ("Revision 3 of shop was deployed", "updated shop_web (app:3)"),
        ("Revision 3 of shop was superseded", ""),
    ]
    assert {record.deployment.number for record in audit if record.deployment.services == ["shop_web"]} == {
        *range(1, 14)
    }

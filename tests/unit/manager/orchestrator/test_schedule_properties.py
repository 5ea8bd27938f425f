"""Property tests of scheduled jobs under clock jumps, failures and leader changes.

No due time runs twice, and the `skip` and `queue` policies never let runs overlap.
"""

from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manager.jobs.cron import parse_schedule_or_never
from manager.jobs.states import get_run_history_limit
from manager.orchestrator.volatile_state import VolatileState
from shoal_common.api.objects import JobStatus, Task
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.schedules import JobRuns, RunState, Schedule
from shoal_common.api.specs import SECOND, GlobalJobMode, ReplicatedJobMode, RestartPolicy, ServiceMode
from shoal_common.api.states import NodeState, TaskState
from tests.unit.manager.orchestrator.conftest import World, web

MODES = (
    ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=2, total_completions=3)),
    ServiceMode(global_job=GlobalJobMode()),
)
POLICIES = (None, RestartPolicy(condition="on-failure", delay=SECOND, max_attempts=2))
EXPRESSIONS = ("* * * * *", "*/20 * * * * *", "@every 45s", "*/2 * * * *")

# all steps back together are less than what counts as a clock that was wrong
step = st.one_of(
    st.tuples(st.just("wait"), st.integers(1, 200)),
    st.tuples(st.just("clock"), st.integers(-400, 3000)),
    st.tuples(st.just("ends"), st.sampled_from((TaskState.COMPLETE, TaskState.FAILED))),
    st.tuples(st.just("leader"), st.just(0)),
    st.tuples(st.just("node"), st.sampled_from(("n1", "n2"))),
)


class Story:
    """A job in a world whose tasks end when the story says so."""

    def __init__(self, schedule: Schedule, mode: ServiceMode, policy: RestartPolicy | None) -> None:
        self.world = World()
        self.world.time = datetime(2026, 3, 1, 12, tzinfo=UTC).timestamp()
        self.world.script = self.work
        self.end: TaskState | None = None
        spec = web(mode=mode, restart_policy=policy)
        self.world.create(
            spec,
            extensions=Extensions(schedule=schedule),
            job_status=JobStatus(),
            runs=JobRuns(schedule=schedule),
        )
        self.schedule = schedule
        self.ran: dict[int, int] = {}
        """Each run, with when it was due."""

    def work(self, task: Task) -> TaskState:
        if task.desired_state > TaskState.COMPLETE:
            return TaskState.SHUTDOWN
        if task.state is TaskState.RUNNING and self.end is not None:
            return self.end
        return TaskState.READY if task.desired_state is TaskState.READY else TaskState.RUNNING

    def do(self, what: str, value: object) -> None:
        world = self.world
        match what, value:
            case "wait", int(seconds):
                for _ in range(10):
                    world.time += seconds / 10
                    self.look()
            case "clock", int(seconds):
                world.time += seconds
                world.volatile = VolatileState(leader_since=world.time)
                self.look()
            case "ends", TaskState() as state:
                self.end = state
                self.look()
                self.end = None
            case "leader", _:
                world.volatile = VolatileState(leader_since=world.time)
                world.do(*world.want().changes)
            case "node", str(node):
                up = world.now.nodes[node].status.state is NodeState.READY
                world.change_node(node, state=NodeState.DOWN if up else NodeState.READY)
                self.look()

    def look(self) -> None:
        for _ in range(60):
            wanted = self.world.want()
            if not wanted.changes:
                break
            self.world.do(*wanted.changes)
            self.check()
        self.world.equip()
        self.world.place()
        self.world.work()
        self.check()

    def check(self) -> None:
        service = self.world.now.services["s1"]
        for run in service.runs.recent:
            if run.iteration:
                assert self.ran.setdefault(run.iteration, run.due) == run.due
                assert run.state is not RunState.SKIPPED
        due = [moment for moment in self.ran.values() if moment]
        assert len(due) == len(set(due)), "a due time ran twice"
        live = {
            task.job_iteration
            for task in self.world.tasks()
            if task.state is TaskState.RUNNING and not self.is_lost(task)
        }
        if self.schedule.overlap != "replace":
            assert len(live) <= 1, "two runs overlap"
        assert len(service.runs.recent) <= 2 * get_run_history_limit(service) + 1

    def is_lost(self, task: Task) -> bool:
        """On a node that was down meanwhile: what ran there is told to stop."""
        return (
            task.desired_state > TaskState.COMPLETE
            or self.world.now.nodes[task.node_id].status.state is NodeState.DOWN
        )


@given(
    expression=st.sampled_from(EXPRESSIONS),
    overlap=st.sampled_from(("skip", "queue", "replace")),
    mode=st.sampled_from(MODES),
    policy=st.sampled_from(POLICIES),
    steps=st.lists(step, max_size=25),
)
def test_a_due_time_runs_at_most_once_and_runs_do_not_overlap(
    expression, overlap, mode, policy, steps
) -> None:
    story = Story(Schedule(expression=expression, overlap=overlap), mode, policy)
    for what, value in steps:
        story.do(what, value)


@pytest.mark.parametrize("expression", EXPRESSIONS)
def test_every_due_time_runs_if_the_clock_advances_steadily(expression) -> None:
    """Tasks end before the next run is due, so that each has its own."""
    story = Story(Schedule(expression=expression, keep=50), MODES[0], None)
    story.end = TaskState.COMPLETE
    start = int(story.world.time) * SECOND
    for _ in range(200):
        story.world.time += 1
        story.look()
    times, expected, moment = parse_schedule_or_never(expression, ""), [], start
    while (following := times.next_after(moment)) is not None and following <= int(story.world.time) * SECOND:
        expected.append(following)
        moment = following
    assert sorted(story.ran.values()) == expected

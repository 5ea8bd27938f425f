"""What the orchestrator can decide, and every reason for it.

Planners return these values, `budget` and `reserves` limit them, and `encoding` turns them into changes.
Explanations format the same values, which they get from `dry_run`. See docs/design/controllers.md.
"""

import enum
from collections.abc import Iterable

from msgspec import Struct

from manager.queries.availability.disruption import BudgetDecision, describe_decision
from manager.queries.availability.volume_stops import StopRequest
from shoal_common.api.objects import Service, Task
from shoal_common.api.states import TaskState


class CreateReason(enum.Enum):
    EMPTY_SLOT = "the slot has no task"
    RESTART = "the slot's task has terminated"
    EVICTION = "the slot's task must leave its node, or was lost with it"
    EXTRA_COPY = "the slot's task is on a silent node"
    REBALANCE = "the slot's task is on the most loaded node"
    UPDATE = "the slot's task is outdated"
    CANARY = "the update has too few canaries"
    RESERVE = "the reserve of a held release must leave its node, or was lost with it"
    REVERT = "the new version of a paused update cannot start"


class StartReason(enum.Enum):
    DUE = "nothing blocks it any longer"
    ROLLBACK = "it is the reserve, and its version is current again"


class StopReason(enum.Enum):
    # The service needs fewer tasks.
    SERVICE_REMOVED = "its service was removed"
    SCALED_DOWN = "its slot is no longer needed"
    SURPLUS_CANARY = "the update has too many canaries"
    EARLIER_RUN = "its job has begun another run"
    WORK_DONE = "another task has completed the slot's work"
    # Something happened to the task or its node.
    EXITED = "it has terminated"
    NODE_LOST = "its node is down or removed, or cannot start it"
    NEVER_STARTED = "its node went down before it was allowed to start"
    EVICTED = "it must leave its node"
    DRAIN_DEADLINE = "it must leave its node, and its replacement was not ready in time"
    # Another task takes its place.
    REPLACED = "another task has taken its place"
    OUTDATED = "an update replaces it before it has served"
    RELEASE_SERVES = "it would start an old version after the new one has served"
    REVERTED = "its version cannot start, and the slot returns to the previous one"
    # The task was meant to take over, and won't.
    COPY_NOT_NEEDED = "it is an extra copy that has failed, or whose original is back"
    MOVE_CANCELED = "the move for which it was created has failed, or is futile"
    OUT_OF_TURN = "the disruption budget keeps the task that it would replace"
    BLOCKS_DEPENDENCY = "it reserves resources that a dependency needs"
    HOOK_FAILED = "its version waits for a pre-start hook that has failed"
    ABANDONED = "its version was replaced before it could start"
    # The reserve.
    RESERVE_EXPIRED = "the release no longer needs a reserve"
    RESERVE_UNFIT = "it can no longer be the reserve"


class WaitReason(enum.Enum):
    # A prepared task doesn't start yet.
    DEPENDENCY = "a dependency or a hook blocks its service"
    START_DELAY = "its restart delay has yet to expire"
    PREDECESSOR = "waiting for the previous task to stop"
    ENGINE = "the previous task's node or engine is not responding"
    # A task that must leave its node waits for its turn.
    JOB = "waiting for the job to finish"
    DEPENDENT = "a task that depends on it has yet to stop"
    REPLICA = "waiting for another replica to be ready"
    RESERVE = "waiting for another task to serve in its place"
    # A task isn't stopped or updated yet.
    SUCCESSOR = "its replacement can't take over yet"
    HANDOVER = "its replacement is being prepared on another node"
    DATA = "its data is on its node"
    CLIENTS = "a client's node can't learn of its replacement"
    EVICTION_BUDGET = "its eviction would exceed the disruption budget"
    UPDATE_BUDGET = "its update would exceed the disruption budget"
    OTHER_REPLICAS = "checking the other replicas"


TURN_WAITS = (WaitReason.JOB, WaitReason.DEPENDENT, WaitReason.REPLICA, WaitReason.RESERVE)


class Create(Struct, frozen=True, gc=False):
    task: Task
    reason: CreateReason
    service: Service


class Start(Struct, frozen=True, gc=False):
    task: Task
    reason: StartReason
    state: TaskState = TaskState.RUNNING
    is_conditional: bool = False
    """True if the decision holds only while the task is unchanged."""


class Stop(Struct, frozen=True, gc=False):
    task: Task
    reason: StopReason
    state: TaskState
    """SHUTDOWN if the task is retained as history, or else REMOVE."""


class Keep(Struct, frozen=True, gc=False):
    """The task leaves its slot, but keeps running as its service's reserve."""

    task: Task
    reason: StopReason


class Wait(Struct, frozen=True, gc=False):
    """The task stays as it is for now. This is the only decision that changes nothing."""

    task: Task
    reason: WaitReason
    detail: str = ""
    """Names what the task waits for, if the reason alone doesn't."""
    blocker: Task | None = None
    refusal: BudgetDecision | None = None

    @property
    def message(self) -> str:
        return describe_decision(self.refusal) if self.refusal else self.detail or self.reason.value


class Reload(Struct, frozen=True, gc=False):
    """The running task moves to the current template, which hot-reloads its secrets and configs."""

    task: Task
    service: Service


class Tidy(Struct, frozen=True, gc=False):
    """Bookkeeping that starts and stops nothing. See `history`."""

    class Action(enum.Enum):
        DELETE = enum.auto()
        TERMINATE = enum.auto()
        MARK_RECOVERED = enum.auto()

    task: Task
    action: Action


class WriteService(Struct, frozen=True, gc=False):
    """This changes the service's version, so its tasks are created before it, or in the next pass."""

    service: Service


class Require(Struct, frozen=True, gc=False):
    """The other decisions hold only while the service is unchanged."""

    service: Service


class StopVolumeUsers(Struct, frozen=True, gc=False):
    """A volume move or restore enters the phase that evicts the volume's tasks."""

    request: StopRequest


Decision = Create | Start | Stop | Keep | Wait | Reload | Tidy | WriteService | Require | StopVolumeUsers
Step = list[Decision]
"""Decisions that are committed together or not at all, such as those of one slot."""


def stop(tasks: Iterable[Task], reason: StopReason, *, remove: bool = False) -> Step:
    """Stop the tasks that aren't stopped yet, which also ends a reserve. `remove` retains no history."""
    state = TaskState.REMOVE if remove else TaskState.SHUTDOWN
    return [Stop(task, reason, state) for task in tasks if task.assigned_state < state]


def drop_waits(decisions: Iterable[Decision]) -> Step:
    return [decision for decision in decisions if not isinstance(decision, Wait)]


def is_reshaping(decisions: Iterable[Decision]) -> bool:
    """Return True if a task is created, started or stopped, so that an update must skip its slot."""
    return any(isinstance(decision, (Create, Start, Stop)) for decision in decisions)

"""Step types and retry state shared by the move and restore planners. No I/O.

Each step is chosen from the store and the results of earlier steps. Those results live only in the leader's
memory, so a new leader restarts the current phase.
"""

from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import replace

from manager.queries.availability.disruption import describe_decision, find_budgets
from manager.queries.availability.volume_stops import find_refusal
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Task
from shoal_common.api.storage.volumes import StaleCopy

MAX_CONSECUTIVE_FAILURES = 3
"""Consecutive step failures after which a move or restore is aborted."""


class Wait(Struct, frozen=True):
    """A no-op step: the job cannot proceed yet."""

    reason: str = ""
    """User-facing reason; empty for a routine short wait."""
    is_stuck: bool = False
    """True if the wait is subject to a timeout because it may never end, e.g. for an unreachable node."""


class RequestStop(Struct, frozen=True):
    """Ask the orchestrator to stop the tasks once their disruption budget allows it."""


def wait_if_unresponsive(node: Node) -> Wait | None:
    """Return the step that keeps a job's tasks serving while a node that it needs can't do its part."""
    if node.is_silent:
        return Wait(f"node {node.called} is not responding", is_stuck=True)
    if node.description.engine_unavailable:
        return Wait(f"the container engine on {node.called} is not responding", is_stuck=True)
    return None


def wait_for_budget(snapshot: Snapshot, tasks: Sequence[Task], *, is_move: bool = False) -> Wait:
    """Return the step for a job whose request to stop its tasks is pending. It never times out."""
    refusal = find_refusal(snapshot, tasks, is_move=is_move)
    return Wait("" if refusal is None else describe_decision(refusal))


def explain_exceeded_budget(snapshot: Snapshot, tasks: Sequence[Task], *, is_move: bool = False) -> str:
    """Return why the tasks can never be stopped together, or "" if waiting would help."""
    replicas = len({task.slot for task in tasks})
    if all(replicas <= budget.limit for budget in find_budgets(snapshot, tasks)):
        return ""  # without assessing every other replica
    refusal = find_refusal(snapshot, tasks, is_move=is_move)
    return describe_decision(refusal) if refusal is not None and refusal.is_impossible else ""


class RetryState(Struct, frozen=True, kw_only=True):
    """Failure tracking for a job's recent steps."""

    failures: int = 0
    """Number of consecutive failed steps."""
    error: str = ""
    """The last step's error; empty if it succeeded."""
    stuck_since: float | None = None
    """Monotonic time at which the job stopped making progress."""


def mark_stuck[A: RetryState](state: A, error: str, at: float) -> A:
    """Return the state after an attempt that made no progress."""
    since = at if state.stuck_since is None else state.stuck_since
    return replace(state, error=error, stuck_since=since)


def record_wait[A: RetryState](wait: Wait, state: A, at: float) -> A:
    if wait.is_stuck:
        return mark_stuck(state, wait.reason, at)
    return replace(state, stuck_since=None)


def reset_failures[A: RetryState](state: A) -> A:
    return replace(state, failures=0, error="", stuck_since=None)


def make_fenced_copy(snapshot: Snapshot, node_id: Id, *, at: int, until: int) -> StaleCopy:
    """Return a fenced (unmountable) copy record for a node that may have been removed."""
    return StaleCopy(node_id=node_id, hostname=snapshot.hostname_of(node_id), since=at, until=until)

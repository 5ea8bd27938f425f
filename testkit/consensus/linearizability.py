"""Linearizability checker for client histories (Herlihy and Wing, 1990).

Uses the backtracking search of Wing and Gong (1993) with Lowe's memoization of configurations (2017):
linearize any operation that can come next, and backtrack on reaching a response whose call is not linearized.
Reads are linearized greedily at the earliest valid point, since any order with a later read is also valid
with the earlier one. Otherwise, n concurrent reads would produce 2**n configurations.

Each key is checked separately, which is sound because linearizability is a local property. An operation
without a response may have taken effect at any time after its invocation, or never.
"""

from collections.abc import Hashable, Iterable, Sequence
from math import inf
from typing import Protocol

import msgspec
from msgspec import Struct

IMPOSSIBLE = sentinel("IMPOSSIBLE")
"""Returned by `Model.step` if the recorded response is invalid in the given state."""


class Operation(Struct, frozen=True, kw_only=True):
    """A single client call, including its retries."""

    client: str
    key: str
    call: Hashable
    answer: Hashable = None
    began: float
    ended: float = inf
    """Infinite if the outcome is unknown: no response, or an indeterminate one."""

    @property
    def is_open(self) -> bool:
        return self.ended == inf


class Model(Protocol):
    """Sequential specification of a single key."""

    initial: Hashable

    def step(self, state: Hashable, operation: Operation) -> Hashable:
        """Return the state after the operation, or IMPOSSIBLE if its response is invalid in `state`.

        An operation without a response is applied unchecked.
        """
        ...

    def is_read_only(self, operation: Operation) -> bool:
        """Return True if the operation, given its response, cannot have changed any state.

        Only called for operations that have a response.
        """
        ...


class LinearizabilityViolation(Struct, frozen=True, kw_only=True):
    """Counterexample for one key: the longest valid linearization and the operations that cannot follow it."""

    key: str
    explained: Sequence[Operation]
    stuck: Sequence[Operation]

    def __str__(self) -> str:
        lines = [f"the history of {self.key} is not linearizable; explained in this order:"]
        lines += [f"  {_format_operation(operation)}" for operation in self.explained]
        lines += [
            "none of these can come next:",
            *(f"  {_format_operation(operation)}" for operation in self.stuck),
        ]
        return "\n".join(lines)


def _format_operation(operation: Operation) -> str:
    return f"{operation.began:.3f}-{operation.ended:.3f} {operation.client}: {operation.call} -> {'?' if operation.is_open else operation.answer}"


def check_linearizability(history: Iterable[Operation], model: Model) -> LinearizabilityViolation | None:
    """Return the violation for the first non-linearizable key, or None if there is none."""
    by_key: dict[str, list[Operation]] = {}
    for operation in history:
        by_key.setdefault(operation.key, []).append(operation)
    for key in sorted(by_key):
        violation = _Search(key, by_key[key], model).run()
        if violation is not None:
            return violation
    return None


class _Event:
    """A call or response in the list of events that are not yet linearized.

    The list is doubly linked so that removals can be undone.
    """

    __slots__ = ("after", "before", "is_call", "number", "partner")

    def __init__(self, number: int, *, is_call: bool) -> None:
        self.number = number
        self.is_call = is_call
        self.partner: _Event | None = None
        self.before: _Event | None = None
        self.after: _Event | None = None

    def unlink(self) -> None:
        if self.before is not None:
            self.before.after = self.after
        if self.after is not None:
            self.after.before = self.before

    def relink(self) -> None:
        if self.before is not None:
            self.before.after = self
        if self.after is not None:
            self.after.before = self


class _Step(Struct, frozen=True):
    """A backtracking frame: a linearized call, the reads that follow it, and the previous state."""

    call: _Event | None
    state: Hashable
    done: int
    reads: list[_Event] = msgspec.field(name="looks")


def _bitmask(calls: Sequence[_Event]) -> int:
    return sum(1 << call.number for call in calls)


class _Search:
    """Linearization search over the history of one key."""

    def __init__(self, key: str, operations: Sequence[Operation], model: Model) -> None:
        self._key = key
        self._operations = sorted(operations, key=lambda operation: (operation.began, operation.ended))
        self._model = model
        self._pending_responses = sum(not operation.is_open for operation in self._operations)
        """Number of completed operations that are not yet linearized."""
        self._head = _Event(-1, is_call=False)
        self._link_events()
        self._longest: tuple[int, ...] = ()

    def _link_events(self) -> None:
        events: list[
            tuple[float, int, _Event]
        ] = []  # on equal timestamps, calls sort first so that the operations overlap
        for number, operation in enumerate(self._operations):
            call = _Event(number, is_call=True)
            events.append((operation.began, 0, call))
            if not operation.is_open:
                response = call.partner = _Event(number, is_call=False)
                events.append((operation.ended, 1, response))
        last = self._head
        for _, _, event in sorted(events, key=lambda entry: entry[:2]):
            event.before, last.after = last, event
            last = event

    def run(self) -> LinearizabilityViolation | None:
        state, done = self._model.initial, 0
        order: list[_Step] = [_Step(None, state, done, self._linearize_reads(state))]
        done |= _bitmask(order[0].reads)
        seen: set[tuple[int, Hashable]] = set()
        event = self._head.after
        while self._pending_responses:
            if event is not None and event.is_call:
                operation = self._operations[event.number]
                next_state = self._model.step(state, operation)
                configuration = (done | 1 << event.number, next_state)
                is_noop = (
                    operation.is_open and next_state == state
                )  # skipping an indeterminate no-op loses no orders and halves the search space
                if next_state is IMPOSSIBLE or is_noop or configuration in seen:
                    event = event.after
                    continue
                seen.add(configuration)
                self._lift(event)
                order.append(_Step(event, state, done, self._linearize_reads(next_state)))
                state, done = next_state, configuration[0] | _bitmask(order[-1].reads)
                event = self._head.after
                continue
            self._update_longest(order)
            undone = order.pop()
            if undone.call is None:
                return self._build_violation()
            for call in (*reversed(undone.reads), undone.call):
                self._unlift(call)
            state, done, event = undone.state, undone.done, undone.call.after
        return None

    def _linearize_reads(self, state: Hashable) -> list[_Event]:
        """Linearize and return all reads that are valid in this state."""
        reads: list[_Event] = []
        previous = self._head
        while (event := previous.after) is not None and event.is_call:
            operation = self._operations[event.number]
            if (
                not operation.is_open
                and self._model.is_read_only(operation)
                and self._model.step(state, operation) == state
            ):
                self._lift(event)
                reads.append(event)
            else:
                previous = event
        return reads

    def _lift(self, call: _Event) -> None:
        call.unlink()
        if call.partner is not None:
            call.partner.unlink()
            self._pending_responses -= 1

    def _unlift(self, call: _Event) -> None:
        if call.partner is not None:
            call.partner.relink()
            self._pending_responses += 1
        call.relink()

    def _update_longest(self, order: Sequence[_Step]) -> None:
        linearized = [call.number for step in order for call in (step.call, *step.reads) if call is not None]
        if len(linearized) > len(self._longest):
            self._longest = tuple(linearized)

    def _build_violation(self) -> LinearizabilityViolation:
        linearized = set(self._longest)
        remaining = [
            operation for number, operation in enumerate(self._operations) if number not in linearized
        ]
        first_end = min(operation.ended for operation in remaining)
        return LinearizabilityViolation(
            key=self._key,
            explained=[self._operations[number] for number in self._longest],
            stuck=[operation for operation in remaining if operation.began <= first_end],
        )

"""The model accepts the histories that a single object could produce, and no others."""

from math import inf

import pytest

from testkit.consensus.histories import (
    CREATED,
    EXISTED,
    NOT_FOUND,
    OUT_OF_SEQUENCE,
    REMOVED,
    UPDATED,
    NamedObjectModel,
)
from testkit.consensus.linearizability import Operation, check_linearizability


def op(call: tuple[str, object], answer: str | None, began: float, ended: float = inf) -> Operation:
    return Operation(client="c", key="name", call=call, answer=answer, began=began, ended=ended)


A, B, READ, REMOVE = ("create", "a"), ("create", "b"), ("read", ""), ("remove", "")
A_TO_X, A_TO_Y = ("update", ("a", "x")), ("update", ("a", "y"))
CREATION = op(A, CREATED, 0, 1)
GOOD = {
    "one after the other": [
        CREATION,
        op(READ, "a", 2, 3),
        op(REMOVE, REMOVED, 4, 5),
        op(READ, NOT_FOUND, 6, 7),
        op(REMOVE, NOT_FOUND, 8, 9),
    ],
    "two remove the same": [
        CREATION,
        op(REMOVE, REMOVED, 2, 5),
        op(REMOVE, NOT_FOUND, 3, 6),
        op(B, CREATED, 4, 7),
        op(READ, "b", 8, 9),
    ],
    "one of two updates wins": [
        CREATION,
        op(A_TO_X, OUT_OF_SEQUENCE, 2, 4),
        op(A_TO_Y, UPDATED, 3, 5),
        op(READ, "y", 6, 7),
    ],
    "an unanswered update was done late": [
        CREATION,
        op(A_TO_X, None, 2),
        op(READ, "a", 3, 4),
        op(READ, "x", 5, 6),
    ],
    "an update after the removal": [CREATION, op(REMOVE, REMOVED, 2, 3), op(A_TO_X, NOT_FOUND, 4, 5)],
    "an unanswered creation was never done": [op(A, None, 0), op(B, CREATED, 5, 6), op(READ, "b", 7, 8)],
    "an unanswered removal was done late": [
        CREATION,
        op(REMOVE, None, 2),
        op(READ, "a", 3, 4),
        op(READ, NOT_FOUND, 5, 6),
    ],
}
BAD = {
    "an unused name is removed": [op(REMOVE, REMOVED, 0, 1)],
    "one object is removed twice": [CREATION, op(REMOVE, REMOVED, 2, 5), op(REMOVE, REMOVED, 3, 6)],
    "two updates of one version succeed": [CREATION, op(A_TO_X, UPDATED, 2, 4), op(A_TO_Y, UPDATED, 3, 5)],
    "an update of the current version is refused": [CREATION, op(A_TO_X, OUT_OF_SEQUENCE, 2, 3)],
    "an acknowledged update is lost": [CREATION, op(A_TO_X, UPDATED, 2, 3), op(READ, "a", 4, 5)],
    "an unanswered update overwrites a newer version": [
        CREATION,
        op(A_TO_Y, UPDATED, 2, 3),
        op(A_TO_X, None, 4),
        op(READ, "x", 5, 6),
    ],
    "an acknowledged creation is lost": [CREATION, op(B, CREATED, 2, 3)],
    "a stale read": [CREATION, op(READ, NOT_FOUND, 2, 3)],
    "a refusal by someone who has not heard of the removal": [
        CREATION,
        op(REMOVE, REMOVED, 2, 3),
        op(B, EXISTED, 4, 5),
    ],
    "nothing to remove, says someone who has not heard of the creation": [
        CREATION,
        op(REMOVE, NOT_FOUND, 2, 3),
    ],
    "a creation that is done again": [
        op(A, CREATED, 0, 9),
        op(READ, "a", 1, 2),
        op(REMOVE, REMOVED, 3, 4),
        op(READ, NOT_FOUND, 5, 6),
        op(READ, "a", 7, 8),
    ],
    "two creations at a time": [op(A, CREATED, 0, 3), op(B, CREATED, 1, 4)],
}


@pytest.mark.parametrize("name", GOOD)
def test_accepted(name: str) -> None:
    assert check_linearizability(GOOD[name], NamedObjectModel()) is None


@pytest.mark.parametrize("name", BAD)
def test_refused(name: str) -> None:
    assert check_linearizability(BAD[name], NamedObjectModel()) is not None

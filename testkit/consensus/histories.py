"""Model for checking client histories of swarm config operations with `testkit.consensus.linearizability`.

Each config name is checked as a separate object.
"""

from collections.abc import Hashable
from typing import cast

from testkit.consensus.linearizability import IMPOSSIBLE, Operation

CREATED, EXISTED = "created", "refused: it exists"
REMOVED, NOT_FOUND = "removed", "refused: there is none"
UPDATED, OUT_OF_SEQUENCE = "updated", "refused: it has changed"


class NamedObjectModel:
    """Sequential model of one config name.

    The state is the object's value, or None if the name is unused. A call is (verb, value). A read returns
    the value or NOT_FOUND. An update's value is (old, new), where `old` stands for the version at which the
    client read it. That requires every written value to be unique.
    """

    initial: Hashable = None

    def step(self, state: Hashable, operation: Operation) -> Hashable:
        verb, value = cast("tuple[str, Hashable]", operation.call)
        result = operation.answer
        match verb:
            case "create":
                if operation.is_open:
                    return value if state is None else state
                transitions: dict[tuple[Hashable, bool], Hashable] = {
                    (CREATED, True): value,
                    (EXISTED, False): state,
                }
                return transitions.get((result, state is None), IMPOSSIBLE)
            case "update":
                old, new = cast("tuple[Hashable, Hashable]", value)
                expected = NOT_FOUND if state is None else UPDATED if state == old else OUT_OF_SEQUENCE
                if operation.is_open or result == expected:
                    return new if state == old else state
                return IMPOSSIBLE
            case "remove":
                expected = NOT_FOUND if state is None else REMOVED
                return None if operation.is_open or result == expected else IMPOSSIBLE
            case _:
                return state if result == (NOT_FOUND if state is None else state) else IMPOSSIBLE

    def is_read_only(self, operation: Operation) -> bool:
        return operation.answer not in (CREATED, UPDATED, REMOVED)

"""What a node reports about a task's outgoing connections, for `service why`."""

from enum import StrEnum, auto

from shoal_common.api.values import Value


class Outcome(StrEnum):
    CONNECTED = auto()
    REFUSED = auto()
    TIMED_OUT = auto()
    NO_ROUTE = auto()
    UNKNOWN_NAME = auto()
    NO_DNS_ANSWER = auto()
    BLOCKED = auto()
    """The task's egress list lacks the name or the address."""


class ConnectionAttempt(Value, frozen=True, kw_only=True):
    """The result of opening a TCP connection from a task's network namespace."""

    outcome: Outcome
    address: str = ""
    """Empty if the name did not resolve."""

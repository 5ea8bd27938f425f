"""API errors.

An error has a class, a code, details and a message. The class determines the HTTP status. The code is a
stable identifier of the cause, for clients and tests to match on. The message is human-readable and may
change.
"""

from collections.abc import Mapping

from shoal_common.api.truncate import MAX_WORD_LENGTH, truncate_message

Detail = str | int | float | bool | list[str] | None
Details = Mapping[str, Detail]

MAX_DETAIL_ITEMS = 20
_OMITTED = sentinel("_OMITTED")


# -- Errors by cause -----------------------------------------------------------------------------------------
class ShoalError(Exception):
    """Base class of API errors: `Conflict("volume db is in use", code="volume_in_use", volume="db")`.

    Keyword arguments other than `code` become the details. They are sent to the client, so they must never
    contain secrets. Without `code`, the error has the generic code of its class.
    """

    code: str = "internal"
    details: Details = frozendict()

    def __init__(self, message: str = "", /, *, code: str = "", **details: Detail) -> None:
        super().__init__(message)
        if code:
            self.code = code
        if details:
            self.details = {key: _truncate(value) for key, value in details.items()}


def _truncate(value: Detail) -> Detail:
    """Limit the size of a detail, which may quote the client's input."""
    if isinstance(value, list):
        return [truncate_message(item, max_length=MAX_WORD_LENGTH) for item in value[:MAX_DETAIL_ITEMS]]
    return truncate_message(str(value), max_length=MAX_WORD_LENGTH) if isinstance(value, str) else value


class InvalidArgument(ShoalError):
    """The request is invalid (400)."""

    code = "invalid_argument"


class InvalidValue(InvalidArgument):
    """A field's value is invalid. Omit `value` if it may be secret."""

    code = "invalid_value"

    def __init__(self, message: str, field: str, value: Detail | _OMITTED = _OMITTED, /) -> None:
        details: dict[str, Detail] = {} if value is _OMITTED else {"value": value}
        super().__init__(message, code=self.code, field=field, **details)


class MissingField(InvalidArgument):
    """A required field is empty."""

    code = "missing_field"

    def __init__(self, message: str, field: str, /) -> None:
        super().__init__(message, field=field)


class ConflictingFields(InvalidArgument):
    """Fields that are valid by themselves can't be combined."""

    code = "conflicting_fields"

    def __init__(self, message: str, fields: list[str], /) -> None:
        super().__init__(message, fields=fields)


class Unauthorized(ShoalError):
    """The caller is not authenticated (401)."""

    code = "unauthorized"


class NodeRemoved(Unauthorized):
    """The calling node has been removed from the cluster.

    Only the leader may raise this, because a follower may not have seen a new node yet. The error is
    permanent, unless there has been a cluster recovery that the node is unaware of.
    """

    code = "node_removed"

    recovery: int = 0
    """Time of the last cluster recovery, in Unix nanoseconds. The node may have joined after the recovered
    state was written.
    """

    def __init__(self, node: str, *, recovery: int = 0) -> None:
        super().__init__(f"node {node} is no longer part of this swarm", node=node)
        self.recovery = recovery


class Forbidden(ShoalError):
    """The caller is authenticated but not authorized (403)."""

    code = "forbidden"


class Fenced(Forbidden):
    """A new cluster was forced without the calling manager, so its Raft log has diverged. It must rejoin."""

    code = "manager_fenced"

    addr: str = ""
    """Address of the responding manager, through which the caller can rejoin."""

    def __init__(self, node: str) -> None:
        super().__init__(
            node if " " in node else f"node {node} was excluded from the swarm by --force-new-cluster"
        )


class NotFound(ShoalError):
    """The requested object does not exist (404)."""

    code = "not_found"


class Conflict(ShoalError):
    """The request conflicts with the current state (409)."""

    code = "conflict"


class DuplicateNode(Conflict):
    """Two hosts share one node identity, for example after a VM was cloned."""

    code = "duplicate_node"

    def __init__(self, other_addr: str) -> None:
        super().__init__(
            f"duplicate node ID: this node is also running at {other_addr}, so one of the hosts is a clone. "
            "On the clone, run `shoal swarm leave --force`, and join it "
            "as a new node",
            address=other_addr,
        )


class Expired(ShoalError):
    """The requested data is past its retention period and has been deleted (410)."""

    code = "expired"


class TooLarge(ShoalError):
    """A request body or message exceeds the size limit (413)."""

    code = "too_large"


class TooManyRequests(ShoalError):
    """The client is rate limited and may retry later (429)."""

    code = "too_many_requests"


class Internal(ShoalError):
    """An internal error (500)."""


class Unavailable(ShoalError):
    """Temporarily unavailable (503): no leader or quorum, overloaded, or not part of a cluster."""

    code = "unavailable"

    leader_addr: str = ""
    """Address to redirect the request to, if known."""


class FailedPrecondition(InvalidArgument):
    """The request is not valid in the current state (400, as in Docker)."""

    code = "failed_precondition"


class FeatureLevelTooLow(FailedPrecondition):
    """A manager is too old for the request. Nothing was changed."""

    code = "feature_level_too_low"


class NotSupported(ShoalError):
    """The request is valid, but Shoal does not support it (501)."""

    code = "not_supported"


# -- Errors between managers and nodes -----------------------------------------------------------------------
class OutOfSequence(Conflict):
    """The object has changed since the client read it.

    The status (500) and message must match Docker's, because clients match on them.
    """

    code = "out_of_sequence"

    def __init__(self, subject: str) -> None:
        super().__init__(
            f"rpc error: code = Unknown desc = update out of sequence: {subject} was modified concurrently. "
            "Try again"
        )


class StaleSnapshot(ShoalError):
    """A change set was planned from a stale snapshot and must be replanned. Internal to the manager."""


class ManagerStopped(Unavailable):
    """The manager stopped before responding. The request can be retried on its replacement in the same
    daemon.
    """

    code = "manager_stopped"

    def __init__(self) -> None:
        super().__init__("the manager shut down before completing the request. Try again")


class NoLeader(Unavailable):
    """The cluster has no leader, or this manager cannot reach it."""

    code = "no_leader"

    def __init__(self, detail: str = "", cause: str = "", /, **details: Detail) -> None:
        """A `cause` replaces Docker's guess."""
        guess = (
            "It's possible that too few managers are online. Make sure more than half of the managers are "
            "online."
        )
        super().__init__(
            f"rpc error: code = Unknown desc = The swarm does not have a leader. {cause or guess}"
            + (f" ({detail})" if detail else ""),
            code=self.code,
            **details,
        )


class LeaderTimeout(Unavailable):
    """The leader did not respond in time, because it is overloaded or poorly connected."""

    code = "leader_timeout"


class ManagerDiskUnwritable(Unavailable):
    """This manager cannot replicate from the leader because its disk is unwritable.

    Other managers can still serve the request.
    """

    code = "manager_disk_unwritable"


def describe_error(error: Exception) -> str:
    """Return a nonempty message for any exception, for use where an empty error means success."""
    return str(error) or type(error).__name__


def error_code(error: Exception) -> str:
    """Return the error code of any exception. Non-API exceptions map to `internal`."""
    return error.code if isinstance(error, ShoalError) else Internal.code


# -- Wire encoding -------------------------------------------------------------------------------------------
# Never reuse a name: nodes of different versions exchange them.
WIRE_CLASSES: Mapping[str, type[ShoalError]] = {
    "invalid": InvalidArgument,
    "precondition": FailedPrecondition,
    "unauthorized": Unauthorized,
    "removed": NodeRemoved,
    "fenced": Fenced,
    "forbidden": Forbidden,
    "not_found": NotFound,
    "conflict": Conflict,
    "out_of_sequence": OutOfSequence,
    "too_large": TooLarge,
    "internal": Internal,
    "unavailable": Unavailable,
    "no_leader": NoLeader,
    "not_supported": NotSupported,
}


def wire_class_name(error: ShoalError) -> str:
    """Return the wire name of the error's class, or of its nearest base class that has one."""
    names = {cls: name for name, cls in WIRE_CLASSES.items()}
    return next((names[cls] for cls in type(error).__mro__ if cls in names), "internal")


def error_from_wire(name: str, message: str, code: str = "", details: Details | None = None) -> ShoalError:
    """Reconstruct an error received from a peer."""
    cls = WIRE_CLASSES.get(name, Internal)
    error = cls.__new__(cls, message)  # bypass `__init__`, which formats the message in some classes
    error.code, error.details = code or cls.code, details or cls.details
    return error

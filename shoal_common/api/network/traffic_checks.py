"""The checks with which the leader asks a node whether a deployment's traffic arrives."""

from shoal_common.api.ids import Id
from shoal_common.api.values import Value


class VisitRoute(Value, frozen=True, kw_only=True, tag="visit"):
    """Request a path through the node's own proxy, as an anonymous visitor."""

    host: str
    path: str
    timeout: float
    """Seconds to wait for the response's headers."""


class ProbePeers(Value, frozen=True, kw_only=True, tag="probe"):
    """Find out whether the routing mesh leads to any of these nodes."""

    node_ids: tuple[Id, ...]


TrafficCheck = VisitRoute | ProbePeers


class CheckResult(Value, frozen=True, kw_only=True):
    has_answered: bool = False
    status: int = 0
    """The HTTP status of a visit that was answered."""
    error: str = ""
    """Why the check could not be made. It then says nothing about the service."""

"""Routing by role: which backends a role's VIP or port uses, and which connections must be reset. No I/O.

New connections go to the primary only if exactly one task claims the role. Established connections last as
long as their task's claim does, so a conflict or a graceful stop does not interrupt them.
"""

from collections.abc import Collection, Iterable, Mapping

from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import Backend, sort_backends
from shoal_common.api.services.roles import PRIMARY
from shoal_common.api.values import Value

Primaries = Mapping[Id, str]
"""The destination address of each task that claims to be the primary, by task ID."""


class RoleBackends(Value, frozen=True, kw_only=True):
    """The backends of a service that claim to be its primary."""

    claimants: tuple[Backend, ...] = ()
    """Includes those that take no new connections."""
    primary: Backend | None = None
    """The task that receives new connections for the primary, if there is one."""


NO_ROLES = RoleBackends()


def is_claimant(backend: Backend, *, is_demoted: bool) -> bool:
    """`is_demoted` is this node's newer fact about one of its tasks."""
    return backend.role == PRIMARY and not is_demoted


def select_primary(claimants: Iterable[Backend], *, deregistered: Collection[Id]) -> RoleBackends:
    """`deregistered` is this node's newer fact about its tasks."""
    ordered = sort_backends(claimants)
    is_usable = len(ordered) == 1 and (ordered[0].ready or ordered[0].fallback)
    primary = ordered[0] if is_usable and ordered[0].task_id not in deregistered else None
    return RoleBackends(claimants=ordered, primary=primary)


def find_valid_destinations(before: Primaries | None, after: Primaries | None) -> frozenset[str] | None:
    """Return the destinations whose connections survive a change, or None if none needs a reset.

    `before` is None if it is unknown, or if the VIP or port was not limited to the primary. A destination can
    be a node with several tasks, so it is invalid if any task behind it has lost the role.
    """
    if after is None:
        return None
    revoked = {address for task_id, address in (before or {}).items() if task_id not in after}
    if before is not None and not revoked:
        return None
    return frozenset(after.values()) - revoked

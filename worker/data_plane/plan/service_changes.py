"""Finds the services and tasks that differ between two endpoint views. No I/O.

Successive views share their unchanged services and backends, so a scan by identity finds a change without
running Python code for the others. The result is also correct for views that share nothing, such as after a
restart or a complete update.
"""

from collections.abc import Mapping, Sequence
from itertools import compress, count, islice
from operator import is_not

from msgspec.structs import replace

from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import Backend, ServiceEndpoint
from shoal_common.api.values import Value
from worker.data_plane.plan.shards import diff_maps

Services = Mapping[Id, ServiceEndpoint]


class ServiceChange(Value, frozen=True, kw_only=True):
    """The difference between two versions of a service, either of which may not exist."""

    before: ServiceEndpoint | None
    after: ServiceEndpoint | None
    is_redefined: bool
    """True unless only the backends and the version differ."""
    backends: Sequence[Backend]
    """The added and changed backends. If the service is redefined, all of its backends."""
    removed: Sequence[Backend]


_last_diff: list[tuple[Services, Services, Mapping[Id, ServiceChange]]] = [({}, {}, {})]
"""Several consumers ask for the same difference in each reconcile pass."""


def diff_services(before: Services, after: Services) -> Mapping[Id, ServiceChange]:
    """Return the changes by service ID."""
    if before is after:
        return {}
    old, new, changes = _last_diff[0]
    if old is not before or new is not after:
        changed, removed = diff_maps(before, after)
        changes = {key: _diff_service(before.get(key), after.get(key)) for key in (*changed, *removed)}
        _last_diff[0] = before, after, changes
    return changes


def _diff_service(before: ServiceEndpoint | None, after: ServiceEndpoint | None) -> ServiceChange:
    backends = () if after is None else after.backends
    changed, removed = _diff_backends(() if before is None else before.backends, backends)
    is_redefined = (
        before is None or after is None or replace(before, version=after.version, backends=backends) != after
    )
    return ServiceChange(
        before=before,
        after=after,
        is_redefined=is_redefined,
        backends=backends if is_redefined else changed,
        removed=removed,
    )


def _diff_backends(
    before: Sequence[Backend], after: Sequence[Backend]
) -> tuple[list[Backend], list[Backend]]:
    """Return the added or changed backends, and the removed ones.

    Merges the two lists, which is fastest if they are in canonical order.
    """
    old: dict[Id, Backend] = {}
    new: list[Backend] = []
    left = right = 0
    while left < len(before) and right < len(after):
        first, second = before[left], after[right]
        if first is second:
            differences = map(is_not, islice(before, left, None), islice(after, right, None), strict=False)
            shared = next(compress(count(), differences), min(len(before) - left, len(after) - right))
            left, right = left + shared, right + shared
            continue
        first_key, second_key = (first.slot, first.task_id), (second.slot, second.task_id)
        if first_key <= second_key:
            old[first.task_id] = first
            left += 1
        if second_key <= first_key:
            new.append(second)
            right += 1
    for backend in before[left:]:
        old[backend.task_id] = backend
    changed = [backend for backend in (*new, *after[right:]) if old.pop(backend.task_id, None) != backend]
    return changed, list(old.values())

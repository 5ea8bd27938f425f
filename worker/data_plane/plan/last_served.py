"""Remembers the tasks that served a service last, for the shutdown handlers of local tasks. No I/O.

A service that is removed or stopped gets no new connections, so that its tasks can drain. A client that is
stopping too can't wait for a replacement, so for it, the service's names and VIPs lead to those tasks until
they exit.
"""

from collections.abc import Mapping
from itertools import islice

from msgspec.structs import replace

from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import Backend, ServiceEndpoint
from worker.data_plane.plan.service_changes import Services, diff_services

_MAX_BACKENDS = 32
"""Bounds the cost of each update while a large service stops."""


def track_last_served(known: Services, before: Services, after: Services) -> Mapping[Id, ServiceEndpoint]:
    """Return the services in which no task serves, each with the remaining tasks that served last."""
    result = dict(known)
    for key, change in diff_services(before, after).items():
        previous, current = result.pop(key, change.before), change.after
        if previous is None or current is None or not previous.networks:
            continue
        if key not in known and not change.is_redefined:
            # Most changes can't have ended the service, and must not cost a scan of its tasks.
            idle = [backend for backend in change.backends if not _is_serving(backend)]
            if len(idle) < 2 and not any(_is_serving(previous.find_backend(one.task_id)) for one in idle):
                continue
        if not any(map(_is_serving, current.backends)) and (backends := _list_survivors(previous, current)):
            settings = current if current.networks else previous
            result[key] = replace(
                settings, version=0, backends=backends, ports=(), primary_ports=(), web=None
            )
    return known if result == known else result


def _is_serving(backend: Backend | None) -> bool:
    return backend is not None and (backend.ready or backend.fallback)


def _list_survivors(previous: ServiceEndpoint, current: ServiceEndpoint) -> tuple[Backend, ...]:
    """Return the serving tasks of `previous` that still run at the same addresses."""
    return tuple(
        # A removed service has no networks, and its roles are no longer reported.
        replace(old, role=new.role) if current.networks else old
        for old in islice(filter(_is_serving, previous.backends), _MAX_BACKENDS)
        if (new := current.find_backend(old.task_id)) is not None
        and new.addresses == old.addresses
        and not new.node_lost
    )

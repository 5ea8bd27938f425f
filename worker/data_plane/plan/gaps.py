"""Gaps: the ten seconds after a service loses its last ready task, in which its clients wait. No I/O.

This module alone decides when a gap begins and ends. `vip`, the HTTP ingress proxy and the userspace load
balancer carry that out. Each node keeps its own time, because it learns of the loss of its own task before
the managers do, and because a gap must also end while they are unreachable.
"""

from collections.abc import Mapping
from operator import attrgetter

from msgspec.structs import replace

from shoal_common.api.ids import Id
from shoal_common.api.specs import SECOND
from worker.data_plane.plan.node_state import Gap, NodeNetworkState
from worker.data_plane.plan.service_changes import diff_services

GAP_SECONDS = 10
"""The length of a gap, and the time for which a request that arrives in one keeps trying."""
_IS_READY = attrgetter("ready")


def with_gaps(before: NodeNetworkState, state: NodeNetworkState, *, now: int) -> NodeNetworkState:
    """Return `state` with the gaps that its changes since `before` open or fill. `now` is the wall time."""
    candidates = {*diff_services(before.view.services, state.view.services), *state.gaps}
    if before.tasks is not state.tasks:
        old, new = before.tasks, state.tasks
        candidates.update(task.service_id for key, task in old.items() if new.get(key) is not task)
    gaps = dict(state.gaps)
    for key in candidates:
        if key not in state.view.services:
            gaps.pop(key, None)
        elif _has_ready_task(state, key):
            if key in gaps:
                gaps[key] = replace(gaps[key], has_ready_task=True)
        elif _has_ready_task(before, key):
            gaps[key] = Gap(ends_at=now + GAP_SECONDS * SECOND)
    return state if gaps == state.gaps else replace(state, gaps=gaps)


def without_gaps(state: NodeNetworkState, *, until: int) -> NodeNetworkState:
    """Return the state without the gaps that end by this time."""
    return replace(state, gaps={key: gap for key, gap in state.gaps.items() if gap.ends_at > until})


def select_awaited(state: NodeNetworkState) -> Mapping[Id, Gap]:
    """Return the gaps in which clients wait, by service. A stopped or broken service refuses them at once."""
    services = state.view.services
    return {key: gap for key, gap in state.gaps.items() if key in services and services[key].expects_task}


def _has_ready_task(state: NodeNetworkState, service_id: Id) -> bool:
    service = state.view.services.get(service_id)
    for backend in () if service is None else filter(_IS_READY, service.backends):
        local = state.tasks.get(backend.task_id)
        if backend.task_id not in state.removed_tasks and not (local is not None and local.deregistered):
            return True
    return False

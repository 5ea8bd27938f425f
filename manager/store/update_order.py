"""Whether an update runs a slot's old and new task at the same time. Pure.

The orchestrator orders the two tasks accordingly, and the scheduler reserves room for one or both.
"""

from cluster.api.ids import Id
from cluster.api.objects import Service
from cluster.api.specs import START_FIRST, UpdateConfig
from cluster.api.states import UpdateState
from manager.store.snapshot import Snapshot
from manager.store.volumes import get_global_replica_volumes, is_slot_pinned

_ROLLING_BACK = (UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED)


def is_rolling_back(service: Service) -> bool:
    status = service.update_status
    return status is not None and status.state in _ROLLING_BACK


def get_update_config(service: Service) -> UpdateConfig:
    config = service.spec.rollback_config if is_rolling_back(service) else service.spec.update_config
    # Docker defaults to one task at a time. A parallelism of 0 would mean unlimited.
    return UpdateConfig(parallelism=1) if config is None else config


def should_start_first(snapshot: Snapshot, service: Service, slot: int, node_id: Id = "") -> bool:
    """Return True if an update keeps the slot's old task running until the new one is ready.

    Tasks pinned to a volume always use stop-first, because concurrent writers could corrupt the data.
    `node_id` identifies the slot of a global service.
    """
    if get_update_config(service).order != START_FIRST or service.extensions.stateful:
        return False
    return not (
        is_slot_pinned(snapshot, service, slot)
        if slot
        else get_global_replica_volumes(snapshot, service, node_id)
    )

"""Predicts which service changes leave data unused or take a stateful service down. Pure.

Such a change can be intended, so admission only warns. Plans and the CLI require a confirmation.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from manager.controlapi.admission import Admission
from manager.data.claims import get_anonymous_owner, iter_owned_volumes
from manager.data.replicas import keeps_anonymous_volumes
from manager.data.volume_data import get_data_volumes, is_mounted
from manager.data.volumes import VolumeUsers
from manager.queries.availability.disruption import is_reported_ready
from manager.queries.availability.roles import list_primaries
from manager.store.apply import apply_change_set
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import ChangeSet, Put
from shoal_common.api.errors import Conflict
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.specs import Mode, replica_count, service_mode
from shoal_common.api.storage.sticky_paths import describe_volume, is_host_path
from shoal_common.text.humanize import join_names


def warn_data_risks(snapshot: Snapshot, admission: Admission) -> Admission:
    """Add the warnings for the services that a command updates."""
    warnings, remounted = [*admission.warnings], []
    for change in admission.changes:
        match change:
            case Put(object=Service() as service) if before := snapshot.services.get(service.id):
                warnings += filter(None, [predict_outage(snapshot, service)])
                if service.spec.task_template.container.mounts != before.spec.task_template.container.mounts:
                    remounted.append(service.id)
            case _:
                pass
    if remounted:
        after, _ = apply_change_set(
            snapshot, snapshot.version + 1, ChangeSet(at=0, changes=admission.changes)
        )
        warnings += (unused.message for unused in find_unused_data(snapshot, after, remounted))
    return replace(admission, warnings=tuple(warnings))


# -- unused data ---------------------------------------------------------------------------------------------
class UnusedData(NamedTuple):
    service_id: Id
    message: str
    needs_confirmation: bool


def find_unused_data(before: Snapshot, after: Snapshot, service_ids: Iterable[Id]) -> Iterator[UnusedData]:
    """Yield the data that these services use before a change, and that no service mounts after it."""
    volumes = {key: (_list_volumes(before, key), _list_volumes(after, key)) for key in service_ids}
    for service_id, (old, new) in volumes.items():
        unused = [
            name for name in sorted(old - new) if _has_data(before, name) and not is_mounted(after, name)
        ]
        if not unused:
            continue
        # Removing a service is explicit enough, unless a new service that starts empty suggests a rename.
        is_replaced = service_id in after.services or any(
            not _has_data(before, name)
            for key, (_, names) in volumes.items()
            if key not in before.services
            for name in names
        )
        service = before.services[service_id]
        yield UnusedData(
            service_id,
            f"service {service.spec.name} stops using the data in "
            f"{join_names([*map(describe_volume, unused)])}. The data stays on disk, but is not copied to "
            "any new volume",
            is_replaced and any(_is_durable(before, service, name) for name in unused),
        )


def _list_volumes(snapshot: Snapshot, service_id: Id) -> set[str]:
    service = snapshot.services.get(service_id)
    if (
        service is None
        or service.hook_run is not None
        or service_mode(service.spec) in (Mode.GLOBAL, Mode.GLOBAL_JOB)
    ):
        return set()
    template = snapshot.templates[service_id, service.template_version]
    if not template.spec.container.mounts and not keeps_anonymous_volumes(snapshot, template, service_id):
        return set()
    slots = {1, *(task.slot for task in snapshot.tasks_of(service_id).values())}
    if service.extensions.stateful:  # includes stopped replicas
        slots.update(one.slot for one in iter_owned_volumes(snapshot, service.spec.name) if one.is_stateful)
    return {name for slot in slots for name in get_data_volumes(snapshot, template, service_id, slot)}


def _has_data(snapshot: Snapshot, name: str) -> bool:
    if name in snapshot.volumes:
        return snapshot.volumes[name].has_data
    return any(task.status.container is not None for task in VolumeUsers(snapshot).find_tasks(name))


def _is_durable(snapshot: Snapshot, service: Service, name: str) -> bool:
    """Return False for a host path or anonymous volume, which often holds only source code or a cache."""
    is_anonymous = get_anonymous_owner(snapshot, name) is not None
    return service.extensions.stateful or not (is_host_path(name) or is_anonymous)


# -- scaling down --------------------------------------------------------------------------------------------
def predict_outage(snapshot: Snapshot, service: Service) -> str:
    """Return why storing the service may stop its writes, or "". Scaling to 0 is meant to stop them."""
    before, replicas = snapshot.services.get(service.id), replica_count(service.spec)
    if before is None or not before.extensions.stateful or not 0 < replicas < replica_count(before.spec):
        return ""
    losses = [
        f"removes its primary (replica {task.slot})"
        for task in list_primaries(snapshot, service.id)
        if task.slot > replicas
    ]
    ready = {
        task.slot for task in snapshot.tasks_of(service.id).values() if is_reported_ready(snapshot, task)
    }
    members = replica_count(before.spec)
    if sum(slot <= replicas for slot in ready) <= members // 2 < len(ready):
        losses.append(f"leaves no ready majority of its {members} replicas")
    if not losses:
        return ""
    return (
        f"scaling service {service.spec.name} to {replicas} {join_names(losses)}, which can stop all writes. "
        "First move the primary and remove the other members in the application"
    )


def check_no_outage(before: Snapshot, after: Snapshot) -> None:
    """Raise Conflict if a change between the snapshots may stop the writes of a stateful service."""
    if outages := [*filter(None, (predict_outage(before, service) for service in after.services.values()))]:
        raise Conflict("; ".join(outages), code="confirmation_required", confirmations=["replica_outage"])

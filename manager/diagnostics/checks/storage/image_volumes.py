"""Finds data that a replica's image leaves without a volume, or behind in an earlier VOLUME. No I/O.

A plan cannot tell, because the paths are known only once a node has pulled the image.
"""

from collections.abc import Iterator, Sequence

from manager.data.claims import get_anonymous_owner
from manager.data.needs import list_mount_targets
from manager.data.replicas import is_anonymous_database, keeps_data_in_container
from manager.diagnostics.problem import Problem, Remediation
from manager.store.snapshot import Snapshot
from shoal_common.api.objects import Service
from shoal_common.api.states import Kind, TaskState


def check_image_volumes(snapshot: Snapshot, services: Sequence[Service]) -> Iterator[Problem]:
    yield from _check_changed_paths(snapshot)
    yield from _check_missing_volumes(snapshot, services)


def _check_missing_volumes(snapshot: Snapshot, services: Sequence[Service]) -> Iterator[Problem]:
    for service in services:
        if not is_anonymous_database(service, snapshot.templates[service.id, service.template_version]):
            continue
        tasks = (task for task in snapshot.tasks_of(service.id).values() if task.state is TaskState.RUNNING)
        if any(keeps_data_in_container(snapshot, task) for task in tasks):
            yield Problem(
                type_key="data-in-container",
                kind=Kind.SERVICE,
                ids=(service.id,),
                title=f"{service.spec.name} keeps its database in its container",
                reason="its image declares no VOLUME, so the data is lost when the task is replaced",
                remediation=Remediation(
                    code="migrate_data",
                    text="Export the data, mount a volume at the data directory, and import it again",
                ),
                is_note=True,
                details={"service": service.spec.name},
            )


def _check_changed_paths(snapshot: Snapshot) -> Iterator[Problem]:
    for (name, slot), volumes in sorted(snapshot.indexes.anonymous_volumes.items()):
        if len(volumes) < 2 or (service := snapshot.get_by_name(Kind.SERVICE, name)) is None:
            continue
        tasks = snapshot.tasks_of(service.id).values()
        tasks_in_slot = (task for task in tasks if task.slot == slot and task.status.anonymous_volumes)
        if (task := max(tasks_in_slot, key=lambda task: task.created_at, default=None)) is None:
            continue
        used = task.status.anonymous_volumes
        mounted = {*used, *list_mount_targets(snapshot.template_of(task).spec.container)}
        newest = max((snapshot.volumes[key].created_at for key in volumes if key in used.values()), default=0)
        for volume in (snapshot.volumes[key] for key in volumes):
            # After a rollback, the unused volume is the newer one.
            owner = get_anonymous_owner(snapshot, volume.id)
            if owner is None or owner.target in mounted or volume.created_at >= newest:
                continue
            yield Problem(
                type_key=f"volume-path-changed {volume.id}",
                kind=Kind.SERVICE,
                ids=(service.id,),
                title=f"{name} no longer uses its data in volume {volume.id}",
                reason=f"it now has a volume at {', '.join(sorted(used))}, but none at {owner.target}",
                remediation=Remediation(
                    code="migrate_data",
                    text="Deploy the previous image to export the data, or remove the obsolete volume",
                ),
                is_note=True,
                details={"service": name, "volume": volume.id},
            )

"""Gives a record to the first copy that a replica stays with, so that it can be moved and backed up. Pure.

The record is written after the task has run, so it covers existing services without replacing a task.
"""

from collections.abc import Collection, Iterable, Iterator
from typing import NamedTuple

from manager.data.claims import make_automatic
from manager.data.copies import find_claim, is_local
from manager.data.mounts import Storage, get_sticky_paths
from manager.data.pins import list_kept_data, list_slots
from manager.store.service_keys import ServiceKey
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Put
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Volume
from shoal_common.api.specs import replica_count
from shoal_common.api.storage.claims import Claim
from shoal_common.api.storage.databases import list_database_mounts
from shoal_common.api.storage.sticky_paths import is_host_path, is_subpath


class UnpinnedCopy(NamedTuple):
    service_id: Id
    claim: Claim


def list_affected_services(before: Snapshot, after: Snapshot) -> Iterable[Id]:
    """Return the services whose pins may need another look."""
    changes = after.changes_since(before)
    if changes is None or changes.cluster or changes.volumes or changes.services:
        return [service.id for service in after.find_services(ServiceKey.MOUNTS)]
    tasks = filter(None, (after.tasks.get(each) or before.tasks.get(each) for each in changes.tasks))
    return {task.service_id for task in tasks}


def find_unpinned_copies(snapshot: Snapshot, service_ids: Iterable[Id]) -> Iterator[UnpinnedCopy]:
    """Yield the copies that these services stay with, of volumes and host paths that have no record."""
    services = [service for service in map(snapshot.services.get, sorted(service_ids)) if service]
    # If services share a name, backups and moves apply to the primary copy, so a database gets that.
    for service in sorted(services, key=lambda service: not list_database_mounts(service.spec)):
        yield from (UnpinnedCopy(service.id, claim) for claim in _iter_claims(snapshot, service))


def _iter_claims(snapshot: Snapshot, service: Service) -> Iterator[Claim]:
    slots = list_slots(snapshot, service.id) if list_kept_data(snapshot, service, 1) else []
    if len(slots) > replica_count(service.spec):
        return  # a scale-down has yet to choose
    template = snapshot.templates[service.id, service.template_version]
    names, sticky_paths = set[str](), get_sticky_paths(snapshot, template, service.id)
    for slot in slots:
        # Of the replicas that have one name, the first counts.
        mounts = [data for data in list_kept_data(snapshot, service, slot) if data.name not in names]
        if not mounts:
            return
        names.update(data.name for data in mounts)
        for data in mounts:
            if data.volume is not None or "{{" in data.name:
                continue
            claim = find_claim(snapshot, service.id, slot, data)
            # An earlier service's volume may have been removed since.
            if claim is None or claim.node_id not in snapshot.nodes or claim.written_at < service.created_at:
                continue
            if data.storage is Storage.VOLUME:
                yield from [claim] if is_local(snapshot, data, claim.node_id, claim.share) else []
            elif not any(is_subpath(data.name, path) for path in sticky_paths):
                yield claim


def plan_pins(
    snapshot: Snapshot, copies: Iterable[UnpinnedCopy], local_paths: Collection[tuple[Id, str]]
) -> list[Put]:
    """Return the records for the copies. `local_paths` are the host paths that are known not to be shared."""
    volumes: dict[str, Volume] = {}
    for _, claim in copies:
        name, node_id = claim.name, claim.node_id
        if name not in volumes and (not is_host_path(name) or (node_id, name) in local_paths):
            volume = Volume(
                id=name, primary_node=node_id, hostname=snapshot.hostname_of(node_id), has_data=True
            )
            volumes[name] = make_automatic(snapshot, volume, claim)
    return [Put(object=volume) for volume in volumes.values()]

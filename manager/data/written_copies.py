"""The copies that services have written to, apart from the primary ones, according to the claims. Pure."""

from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import NamedTuple

from manager.data.copies import find_fenced_nodes, settle
from manager.data.mounts import DataMount, Storage, describe_service_data, describe_task_data
from manager.data.omissions import iter_writing_services, list_distinct_slots
from manager.data.replicas import expand_for_task
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.images.images import directory_image_tag
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.templates import TemplateError
from shoal_common.api.specs import Mode, service_mode
from shoal_common.api.states import TaskState
from shoal_common.api.storage.claims import Claim
from shoal_common.api.storage.sticky_paths import is_subpath
from shoal_common.api.storage.volume_options import get_host_path


class Writer(NamedTuple):
    service: Service
    data: DataMount


class WrittenCopy(NamedTuple):
    writers: list[Writer]
    holders: list[Claim]
    """The claims of those that last wrote to this copy, rather than having left it."""


def find_written_copies(snapshot: Snapshot) -> dict[tuple[str, Id], WrittenCopy]:
    """Return the copies of what the services mount now, by their name on the node and that node."""
    copies: dict[tuple[str, Id], WrittenCopy] = {}
    get_excluded = cache(lambda name: list_primary_nodes(snapshot, name))
    for service, _ in iter_writing_services(snapshot):
        for claim_id in sorted(snapshot.indexes.service_claims.get(service.spec.name, ())):
            stored = snapshot.claims[claim_id]
            data = find_claimed_mount(snapshot, service, stored)
            if data is None or (claim := settle(snapshot, data.volume, stored)) is None:
                continue
            # A replica leaves a host path only for a node that has the same files.
            earlier = claim.earlier if data.storage is Storage.VOLUME else ()
            for node_id in (*earlier, claim.node_id):
                if not is_member(snapshot, node_id) or node_id in get_excluded(data.name):
                    continue
                name = expand_for_node(snapshot, service, claim, node_id)
                copy = copies.setdefault((name, node_id), WrittenCopy([], []))
                copy.writers.append(Writer(service, data))
                copy.holders.extend([claim] * (node_id == claim.node_id))
    return copies


def is_member(snapshot: Snapshot, node_id: Id) -> bool:
    return node_id in snapshot.nodes and not snapshot.nodes[node_id].has_left


def list_primary_nodes(snapshot: Snapshot, name: str) -> set[Id]:
    """Return the nodes whose copy is the primary one, or derives from it."""
    volume = snapshot.volumes.get(name)
    return set() if volume is None else {volume.primary_node, *find_fenced_nodes(snapshot, volume)}


def find_claimed_mount(snapshot: Snapshot, service: Service, claim: Claim) -> DataMount | None:
    template = snapshot.templates[service.id, service.template_version]
    # A job's claim doesn't say which of its slots has made it.
    slots = (claim.slot,) if claim.slot else sorted(list_distinct_slots(snapshot, service, template))
    mounts = (data for slot in slots for data in _iter_written_mounts(snapshot, service, slot))
    return next((data for data in mounts if data.name == claim.name), None)


def _iter_written_mounts(snapshot: Snapshot, service: Service, slot: int) -> Iterator[DataMount]:
    """Uploaded directories are left out, because they are saved as images."""
    mounts = describe_service_data(snapshot, service, slot)
    return (data for data in mounts if data.is_claimed and not directory_image_tag(data.name))


def expand_for_node(snapshot: Snapshot, service: Service, claim: Claim, node_id: Id) -> str:
    """Return the name under which the node has the claim's volume or host path."""
    data = find_claimed_mount(snapshot, service, claim)
    if data is None or data.volume is not None:
        return claim.name
    # A global task's slot expands to its node's ID, which the claim's name doesn't show.
    text = get_host_path(data.mount) or data.mount.source
    if "{{" in claim.name or (service_mode(service.spec) in (Mode.GLOBAL, Mode.GLOBAL_JOB) and "{{" in text):
        version = service.template_version
        task = Task(id="", service_id=service.id, slot=claim.slot, node_id=node_id, template_version=version)
        with suppress(TemplateError):
            return expand_for_task(snapshot, task, text)
    return claim.name


def group_writers(snapshot: Snapshot) -> dict[str, list[Writer]]:
    """Return the services that may write to each volume and host path, whether or not they have run."""
    writers: dict[str, list[Writer]] = {}
    for service, template in iter_writing_services(snapshot):
        for slot in sorted(list_distinct_slots(snapshot, service, template)):
            for data in _iter_written_mounts(snapshot, service, slot):
                writers.setdefault(data.name, []).append(Writer(service, data))
    return writers


def writes_to(snapshot: Snapshot, service: Service, name: str) -> bool:
    return any(data.name == name for data in _iter_written_mounts(snapshot, service, 1))


def list_copy_tasks(snapshot: Snapshot, name: str, node_id: Id) -> list[Task]:
    """Return the node's tasks that have the volume or host path mounted, or are about to."""
    return [
        task
        for _, task in sorted(snapshot.tasks_on(node_id).items())
        if TaskState.ASSIGNED <= task.state <= TaskState.RUNNING
        if any(is_subpath(data.name, name) for data in describe_task_data(snapshot, task))
    ]

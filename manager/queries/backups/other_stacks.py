"""Which of another stack's backups a restore gives to a stack's volumes. Pure.

Names say nothing about that, because of `name:` and anonymous volumes. Two volumes match if the same replica
of the same service mounts them at the same path.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from manager.data.common_storage import find_shared_storage, get_mount_place
from manager.data.copy_records import BackupUnit
from manager.data.mounts import describe_service_data
from manager.queries.backups.copies import find_known_copies, list_service_copies
from manager.queries.backups.service_backups import list_placed_volumes, list_service_volumes
from manager.store.snapshot import Snapshot
from shoal_common.api.errors import Conflict, InvalidArgument, NotFound
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.stacks.project_data import is_tree_volume
from shoal_common.api.storage.sticky_paths import describe_volume


class _Place(NamedTuple):
    service: str
    """Without its stack's prefix."""
    mount: tuple[str, str]
    replica: int | Id
    """The slot. The tasks of a global service go by their node, unless there is only one."""


class Matches(NamedTuple):
    sources: Mapping[Id, BackupUnit]
    """By the ID of the volume or copy that gets its backup."""
    warnings: list[str]


def list_stack_services(snapshot: Snapshot, stack: str) -> list[Service]:
    """Return the stack's services, without hooks and one-off containers. Raises NotFound."""
    services = snapshot.services_of_stack(stack).values()
    if own := [one for one in services if one.hook_run is None and RUN_OF not in one.spec.labels]:
        return sorted(own, key=lambda service: service.spec.name)
    raise NotFound(f"no such project or stack: {stack}", kind="stack", name=stack)


def check_separate(snapshot: Snapshot, services: Collection[Service], source: str) -> None:
    """Raise an error if restoring the services, or running them afterward, could change the source's data."""
    for service in services:
        if service.spec.labels.get(STACK_LABEL, "") in ("", source):
            raise InvalidArgument(
                f"cannot restore {service.spec.name} from {source}: it must belong to another stack",
                code="invalid_value",
                field="From",
            )
    if shared := find_shared_storage(snapshot, services, list_stack_services(snapshot, source)):
        name, writer = min(shared.items())
        raise Conflict(
            f"cannot restore from {source}: it also uses {describe_volume(name)}, which {writer} writes to. "
            "Give that service storage of its own, without a fixed name, and deploy it first",
            code="storage_shared_with_source",
            volume=name,
            service=writer,
        )


def match_volumes(snapshot: Snapshot, services: Collection[Service], source: str) -> Matches:
    """Pair the services' volumes with the source's. Raises Conflict if one would need two backups."""
    own = dict(_iter_places(snapshot, services))
    theirs = dict(_iter_places(snapshot, list_stack_services(snapshot, source)))
    sources: dict[Id, BackupUnit] = {}
    for place, unit in own.items():
        if (other := theirs.get(place)) is None or is_tree_volume(unit.id) or is_tree_volume(other.id):
            continue
        first = sources.setdefault(unit.id, other)
        # Replicas that share a volume get the data of the first.
        if first.id != other.id and place.replica in (0, 1):
            raise Conflict(
                f"cannot restore from {source}: {describe_volume(unit.id)} stands for both {first.id} and "
                f"{other.id}. Give each mount a volume of its own",
                code="ambiguous_name",
                kind="volume",
                name=unit.id,
            )
    used = {unit.id for unit in sources.values()}
    stacks = {service.spec.labels[STACK_LABEL] for service in services}
    unselected = {
        _get_short_name(one) for stack in stacks for one in list_stack_services(snapshot, stack)
    }.difference(map(_get_short_name, services))
    # A further replica of a stateful service may be emptied instead, which the preview shows.
    stateful = {_get_short_name(service) for service in services if service.extensions.stateful}
    warnings = [
        f"{describe_volume(unit.id)} holds project files, which stay those of its own revision"
        if is_tree_volume(unit.id)
        else f"{describe_volume(unit.id)} has no match in {source}"
        + ("" if place.service in stateful else ", and keeps its data")
        for place, unit in own.items()
        if unit.id not in sources
    ]
    warnings += (
        f"{describe_volume(unit.id)} of {source} has no match, and is not copied"
        for place, unit in theirs.items()
        if unit.id not in used and place.service not in unselected and not is_tree_volume(unit.id)
    )
    return Matches(sources, [*dict.fromkeys(warnings)])


def _get_short_name(service: Service) -> str:
    return service.spec.name.removeprefix(f"{service.spec.labels[STACK_LABEL]}_")


def _iter_places(snapshot: Snapshot, services: Iterable[Service]) -> Iterator[tuple[_Place, BackupUnit]]:
    for service in services:
        name = _get_short_name(service)
        placed = {volume.id: volume for volume in list_placed_volumes(snapshot, service)}
        for slot, names in list_service_volumes(snapshot, service).items():
            for data in describe_service_data(snapshot, service, slot):
                if data.is_claimed and data.name in names and data.name in placed:
                    yield _Place(name, get_mount_place(data), slot), placed[data.name]
        copies = [find_known_copies(snapshot)[copy.id] for copy in list_service_copies(snapshot, service)]
        has_one_node = len({copy.record.primary_node for copy in copies}) == 1
        for copy in copies:
            for claim in (claim for claim in copy.holders if claim.service_name == service.spec.name):
                replica = claim.slot or (1 if has_one_node else claim.node_id)
                for data in describe_service_data(snapshot, service, claim.slot or 1):
                    if data.is_claimed and data.name == claim.name:
                        yield _Place(name, get_mount_place(data), replica), copy.record

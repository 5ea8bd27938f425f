"""Rejects a second database server on a data directory, unless one stack's file declares both. Pure.

Two servers on one directory lose committed data, and their lock files do not work across containers. The
usual causes are a renamed service whose old name keeps running as an orphan, and a file with a fixed volume
name that is deployed under a second name. The rule looks only at the resulting services, so it doesn't matter
what else has changed. Plans, admission and `status` share it.
"""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import combinations
from typing import NamedTuple

from manager.controlapi.storage.shared_volumes import predict_pins
from manager.data.directories import DataDirectories, Occupant, has_same_program, list_served_directories
from manager.data.pins import allows_node
from manager.queries.lifecycle.drift import get_placement_constraints
from manager.queries.services.stopped import is_stopped
from manager.queries.stacks.declared_services import list_declared_services
from manager.scheduler.explain import find_data_node_id
from manager.store.snapshot import Snapshot
from manager.store.templates import build_task_template
from shoal_common.api.changes import Change, Put
from shoal_common.api.constraints import matches_constraints
from shoal_common.api.errors import Conflict
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service
from shoal_common.api.specs import (
    STACK_LABEL,
    Mode,
    Placement,
    ServiceSpec,
    StackSpec,
    replica_count,
    service_mode,
)
from shoal_common.api.storage.databases import DataDirectory, Protection, recognize_database
from shoal_common.api.storage.sticky_paths import PathIndex, describe_volume


class ServerPair(NamedTuple):
    first: Service
    second: Service
    directory: DataDirectory
    is_certain: bool
    """False if one of them runs an unknown script, which could also be a backup."""
    is_nested: bool
    """True if one directory contains the other. The outer server may only have failed to name its own."""

    @property
    def names(self) -> frozenset[str]:
        return frozenset((self.first.spec.name, self.second.spec.name))


def _is_certain_server(spec: ServiceSpec) -> bool:
    return recognize_database(spec.task_template.container).gets(Protection.REFUSE_SECOND_SERVER)


def iter_server_pairs(snapshot: Snapshot, services: Iterable[Service]) -> Iterator[ServerPair]:
    """Yield the pairs of services that may run a database server on the same directory, or on nested ones."""
    users: dict[tuple[tuple[str, ...], str], list[Service]] = {}
    directories: dict[tuple[tuple[str, ...], str], DataDirectory] = {}
    for service in filter(_is_meant_to_run, services):
        for directory in list_served_directories(service.spec):
            key = directory.locations, directory.family
            directories[key] = directory
            users.setdefault(key, []).append(service)
    index = PathIndex((location, key) for key in users for location in key[0])
    for key, own in sorted(users.items()):
        directory = directories[key]
        candidates = (other for location in key[0] for other in index.find_overlapping(location))
        overlapping = (other for other in candidates if directory.overlaps(directories[other]))
        nearby = {item.spec.name: item for other in overlapping for item in users[other]}
        servers = {item.id for item in nearby.values() if _is_certain_server(item.spec)}
        for first, second in combinations((nearby[name] for name in sorted(nearby)), 2):
            if first not in own:
                continue  # the pair belongs to another directory
            if servers and servers.isdisjoint((first.id, second.id)):
                continue  # scripts beside the actual server
            if not (directory.is_local and _are_kept_apart(snapshot, first, second)):
                is_certain = servers >= {first.id, second.id} or has_same_program(
                    first.spec.task_template.container, second.spec.task_template.container
                )
                is_nested = not any(map(directory.is_same, list_served_directories(second.spec)))
                yield ServerPair(first, second, directory, is_certain, is_nested)


def check_deployment(
    before: Snapshot,
    after: Snapshot,
    file: StackSpec,
    deployed: Collection[str],
    unselected: Collection[str] = (),
) -> None:
    """Raise Conflict if a `deployed` service ends up on the directory of an orphan or of another stack."""
    for service in after.services_of_stack(file.name).values():
        if service.spec.name in deployed:
            _check_other_stacks(after, service, before.services.get(service.id))
    if not (pairs := [*iter_server_pairs(after, after.services_of_stack(file.name).values())]):
        return
    declared = list_declared_services(file) or {*deployed, *unselected}
    existing = _list_existing(before, file.name)
    for pair in pairs:
        orphans = pair.names - declared
        if (
            orphans
            and not pair.names.isdisjoint(deployed)
            and (pair.is_certain or pair.names not in existing)
        ):
            raise _build_error(pair, min(orphans))


def check_service_change(snapshot: Snapshot, changes: Sequence[Change]) -> None:
    """Raise Conflict if a change outside a deployment, as by Docker's client, starts a second server."""
    for change in changes:
        if not isinstance(change, Put) or not isinstance(service := change.object, Service):
            continue
        _check_other_stacks(snapshot, service, snapshot.services.get(service.id))
        if not (stack := service.spec.labels.get(STACK_LABEL)) or not list_served_directories(service.spec):
            continue
        services = {**snapshot.services_of_stack(stack), service.id: service}
        existing = _list_existing(snapshot, stack)
        for pair in iter_server_pairs(snapshot, services.values()):
            if not pair.is_certain or pair.names in existing or is_declared(snapshot, stack, pair):
                continue
            other = pair.second if pair.first.id == service.id else pair.first
            # Docker's client sends no file, and creates the services of a new stack in quick succession.
            if any(task.has_run for task in snapshot.tasks_of(other.id).values()):
                raise _build_error(pair, other.spec.name)


def _check_other_stacks(snapshot: Snapshot, service: Service, before: Service | None) -> None:
    """Reject a new server that has no node with a copy of its own. The scheduler keeps the others apart."""
    if (
        not _is_meant_to_run(service)
        or not recognize_database(service.spec.task_template.container).directories
    ):
        return
    occupied = _find_occupied(snapshot, service)
    if not occupied or (before and _is_meant_to_run(before) and _find_occupied(snapshot, before)):
        return
    pinned = (snapshot.volumes.get(name) for name in predict_pins(snapshot, service, 1))
    placement = service.spec.task_template.placement
    nodes = {volume.primary_node for volume in pinned if volume is not None and volume.primary_node} or {
        node_id for node_id in snapshot.nodes if allows_node(snapshot, placement, node_id)
    }
    if nodes and nodes <= occupied.keys():
        occupant = occupied[min(nodes)]
        raise Conflict(
            f"another stack or service runs a database on {describe_volume(occupant.directory.source)}, and "
            f"{service.spec.name} would corrupt it as a second server. {occupant.remedy}",
            code="volume_in_use",
            volume=occupant.directory.source,
            service=service.spec.name,
        )


def _find_occupied(snapshot: Snapshot, service: Service) -> Mapping[Id, Occupant]:
    template = build_task_template(service.spec, service.extensions)
    slot = int(service_mode(service.spec) is Mode.REPLICATED)
    return DataDirectories(snapshot, find_data_node_id).find_other_stacks(service, template, slot)


def is_declared(snapshot: Snapshot, stack: str, pair: ServerPair) -> bool:
    return stack in snapshot.stacks and pair.names <= list_declared_services(snapshot.stacks[stack].spec)


def _list_existing(snapshot: Snapshot, stack: str) -> set[frozenset[str]]:
    return {pair.names for pair in iter_server_pairs(snapshot, snapshot.services_of_stack(stack).values())}


def _build_error(pair: ServerPair, running: str) -> Conflict:
    verb, remedy = "runs", ""
    if not pair.is_certain:
        verb, remedy = (
            "may run",
            ". If it is a tool from another file, add that file with -f, or -c for a stack",
        )
    elif pair.is_nested:
        remedy = ". If they use separate directories, name each one, as with PGDATA or --datadir"
    return Conflict(
        f"{running} {verb} a database on {describe_volume(pair.directory.source)}, and a second server would "
        "corrupt it. If you renamed the service, remove the old one by adding --remove-orphans, or --prune "
        f"for a stack. If someone else did, update your files{remedy}",
        code="volume_in_use",
        volume=pair.directory.source,
        service=min(pair.names - {running}),
    )


def _is_meant_to_run(service: Service) -> bool:
    if service_mode(service.spec) is Mode.REPLICATED:
        return replica_count(service.spec) > 0
    return service_mode(service.spec) is Mode.GLOBAL and not is_stopped(service.spec)


def _are_kept_apart(snapshot: Snapshot, first: Service, second: Service) -> bool:
    """Return True if constraints keep each service off the other's nodes, which have their own volumes."""
    one, other = ((item.spec.task_template.placement or Placement()).constraints for item in (first, second))
    return one != other and not any(
        matches_constraints(
            get_placement_constraints(visitor.spec.task_template.placement or Placement()), node
        )
        for owner, visitor in ((first, second), (second, first))
        for task in snapshot.tasks_of(owner.id).values()
        if task.is_desired and (node := snapshot.nodes.get(task.node_id))
    )

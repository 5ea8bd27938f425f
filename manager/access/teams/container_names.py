"""Decides which container names a team member's service may answer to. Pure.

Administrators pipe data into containers by name, so a member must not change where a name leads. A name that
several services claim goes to an administrator's service, and otherwise to the stack whose name is its
longest prefix. IDs, and the names that Shoal would generate for another stack, never go to a member.

Admission rejects a new name that is taken. Lookups apply the rule again, because the owner may come later.
"""

import re
from collections.abc import Callable, Iterator
from itertools import chain

from manager.access.teams.scope import Scope, get_object_stack, get_stack_patterns, get_teams, is_stack_owner
from manager.store.service_keys import ServiceKey, get_compose_stem, list_name_stems
from manager.store.snapshot import Changes, Snapshot
from shoal_common.api.errors import Conflict, Forbidden
from shoal_common.api.objects import Service
from shoal_common.api.services.replicas import COMPOSE_PROJECT_LABEL, CONTAINER_NAME_LABEL, RUN_OF
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.states import Kind

_CONTAINER_ID_OR_TASK_NAME = re.compile(r"[0-9a-f]{12,64}|.+\.[0-9a-z]{25}")
_ID_PREFIX = re.compile(r"[0-9a-z]{12,25}")
_GENERATED_SUFFIX = re.compile(r"-.+-\d+|_.+[._]\d+")
"""What follows the stack in `shop-web-1`, `shop_web.1` and the older Compose's `shop_web_1`."""
_MAX_NAME_LENGTH = 512
"""Bounds the work for a label, which can be as large as a spec."""


def may_use_name(snapshot: Snapshot, service: Service, name: str) -> bool:
    """Return True if the name may lead to the service's containers."""
    if not service.is_from_member:
        return True

    def is_own(stack: str) -> bool:
        own = get_object_stack(snapshot.cluster, service)
        return stack == own or set() < _list_owners(snapshot, own) <= _list_owners(snapshot, stack)

    return not _is_reserved(snapshot, service, name, is_own) and not any(
        not rival.is_from_member
        or (
            not is_own(get_object_stack(snapshot.cluster, rival))
            and _rank(snapshot, rival, name) >= _rank(snapshot, service, name)
        )
        for rival in _iter_claimants(snapshot, name)
    )


def check_container_names(snapshot: Snapshot, scope: Scope, after: Service) -> None:
    """Raise Conflict for a new name that is another stack's, and Forbidden for a label that names one."""
    before = snapshot.services.get(after.id)
    for name in sorted(_list_names(after) - _list_names(before)):
        if _is_reserved(snapshot, after, name, scope.can_modify) or any(
            not rival.is_from_member
            or _is_generated(snapshot, rival, name)
            or _rank(snapshot, rival, name) >= _rank(snapshot, after, name)
            for rival in _iter_claimants(snapshot, name)
            if not scope.can_modify(get_object_stack(snapshot.cluster, rival))
        ):
            subject = "container" if name == after.spec.labels.get(CONTAINER_NAME_LABEL) else "service"
            raise Conflict(
                f'service {after.spec.name}: the container name "{name}" is already in use or reserved '
                f"outside your stacks. Choose a different name for the {subject}",
                code="container_name_conflict",
                name=name,
            )
    existing = {} if before is None else before.spec.task_template.container.labels
    for label in (COMPOSE_PROJECT_LABEL, STACK_LABEL):
        stack = after.spec.task_template.container.labels.get(label)
        if stack and stack != existing.get(label) and not scope.can_modify(stack):
            raise Forbidden(
                f"service {after.spec.name}: container label {label} must name one of your stacks",
                code="restricted_option",
                reason="foreign_name",
                service=after.spec.name,
            )


def find_generating_stack(snapshot: Snapshot, name: str, own: str) -> str:
    """Return the stack whose replica could get this name, or "". Only `own` may be new and unassigned."""
    named = (own, *get_stack_patterns(snapshot.cluster))
    for stack in _iter_prefixes(name):
        is_known = stack in named or stack in snapshot.stacks or snapshot.services_of_stack(stack)
        if is_known and _GENERATED_SUFFIX.fullmatch(name, len(stack)):
            return stack
    return ""


def iter_affected_services(previous: Snapshot, snapshot: Snapshot, changes: Changes) -> Iterator[Service]:
    """Yield the services for which `may_use_name` may have a new answer."""
    if not (services := snapshot.find_services(ServiceKey.FROM_MEMBER)):
        return
    if changes.cluster and _list_assignments(previous) != _list_assignments(snapshot):
        yield from services
        return
    changed = {name for name in changes.stacks if (name in previous.stacks) != (name in snapshot.stacks)}
    for service_id in changes.services:
        old, new = (_describe_claims(state.services.get(service_id)) for state in (previous, snapshot))
        if old != new:
            changed.update(old[1], new[1])
    prefixes = {prefix for name in changed for prefix in _iter_prefixes(name)}
    for service in services if changed else ():
        stems = (service.spec.name, *list_name_stems(service))
        if any(stem in prefixes or not changed.isdisjoint(_iter_prefixes(stem)) for stem in stems):
            yield service


def _describe_claims(service: Service | None) -> tuple[bool, set[str]]:
    if service is None:
        return False, set()
    spec = service.spec
    return service.is_from_member, {spec.name, spec.labels.get(STACK_LABEL, ""), *list_name_stems(service)}


def _list_assignments(snapshot: Snapshot) -> list[tuple[str, ...]]:
    return [team.stacks for team in get_teams(snapshot.cluster).teams]


def _list_owners(snapshot: Snapshot, stack: str) -> set[str]:
    patterns = get_stack_patterns(snapshot.cluster)
    return {team.name for team in get_teams(snapshot.cluster).teams if is_stack_owner(team, patterns, stack)}


def _list_names(service: Service | None) -> set[str]:
    """Return the service's `container_name`, and the Compose name of its first container."""
    if service is None:
        return set()
    labels, stem = service.spec.labels, get_compose_stem(service)
    first = f"{stem}-1" if stem and RUN_OF not in labels else stem
    # Commands look for a service first. Names with a stack prefix are checked with their ownership.
    own = "" if "_" in service.spec.name else service.spec.name
    return {own, first, labels.get(CONTAINER_NAME_LABEL, "")} - {""}


def _iter_prefixes(name: str) -> Iterator[str]:
    """Yield the name, and then its part before each separator, longest first."""
    yield name
    yield from (
        name[:end] for end in range(min(len(name), _MAX_NAME_LENGTH) - 1, 0, -1) if name[end] in "-_."
    )


def _iter_claimants(snapshot: Snapshot, name: str) -> Iterator[Service]:
    """Yield the services to which commands can resolve the name, whether or not they have tasks."""
    for stem in _iter_prefixes(name):
        suffix = name[len(stem) :]
        named = snapshot.get_by_name(Kind.SERVICE, stem)
        if isinstance(named, Service) and (not suffix or _is_replica(snapshot, suffix, ".")):
            yield named
        for service in snapshot.find_services(ServiceKey.NAME_STEM, stem):
            labels = service.spec.labels
            if (
                labels.get(CONTAINER_NAME_LABEL) == name
                or _is_generated(snapshot, service, name)
                or (labels.get(CONTAINER_NAME_LABEL) != stem and _is_replica(snapshot, suffix, "-"))
            ):
                yield service


def _is_replica(snapshot: Snapshot, suffix: str, separator: str) -> bool:
    replica = suffix[1:]
    return suffix.startswith(separator) and (
        replica.isdecimal() or any(replica in (key, snapshot.hostname_of(key)) for key in snapshot.nodes)
    )


def _is_generated(snapshot: Snapshot, service: Service, name: str) -> bool:
    stem = get_compose_stem(service)
    if not stem or RUN_OF in service.spec.labels:
        return name == stem
    return name.startswith(stem) and _is_replica(snapshot, name[len(stem) :], "-")


def _is_reserved(snapshot: Snapshot, service: Service, name: str, is_own: Callable[[str], bool]) -> bool:
    if _CONTAINER_ID_OR_TASK_NAME.fullmatch(name):
        return True
    if _ID_PREFIX.fullmatch(name):
        return any(key.startswith(name) for key in chain(snapshot.services, snapshot.tasks))
    own = get_object_stack(snapshot.cluster, service)
    stack = "" if _is_generated(snapshot, service, name) else find_generating_stack(snapshot, name, own)
    return bool(stack) and not is_own(stack)


def _rank(snapshot: Snapshot, service: Service, name: str) -> int:
    """Return the strength of a member's claim. `shop-db-1` is a replica of `shop`, not one of `shop-db`."""
    stack = get_object_stack(snapshot.cluster, service)
    if _is_generated(snapshot, service, name) or find_generating_stack(snapshot, name, stack) in ("", stack):
        return len(stack) if stack in _iter_prefixes(name) else 0
    return 0

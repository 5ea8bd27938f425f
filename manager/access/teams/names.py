"""Cross-team conflict checks for DNS names, ingress hostnames and Traefik labels. Pure.

A name can belong to a team even if none of its services currently uses it, because the service may be created
or recreated later.
"""

import re
from collections.abc import Iterator
from fnmatch import fnmatchcase
from itertools import product
from typing import NamedTuple

from manager.access.teams import traefik
from manager.access.teams.container_names import find_generating_stack
from manager.access.teams.scope import (
    Scope,
    get_object_stack,
    get_stack_patterns,
    infer_stack,
    is_shared_network,
    is_stack_owner,
    match_stack_name,
    resolve_stack,
)
from manager.store.snapshot import Snapshot
from manager.web import routes as web_routes
from shoal_common.api.access.teams import Team
from shoal_common.api.errors import Forbidden
from shoal_common.api.ids import Id
from shoal_common.api.objects import Network, Service
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.states import Kind

_SAFE_PLACEHOLDER = re.compile(r"\{\{ *\.(Node|Service|Task)\.(Hostname|ID|Name|Slot) *\}\}")
"""Template placeholders whose values a member cannot choose freely, unlike labels and functions."""


# -- networks ------------------------------------------------------------------------------------------------
class Violation(NamedTuple):
    """A part of a service that team members may not use. `reason` is a stable keyword for error details."""

    reason: str
    message: str


def find_foreign_aliases(snapshot: Snapshot, scope: Scope, spec: ServiceSpec) -> Iterator[Violation]:
    """Yield network aliases that would divert traffic from another team's service."""
    for attachment in (*spec.task_template.networks, *spec.networks):
        if not attachment.aliases:
            continue
        network = snapshot.networks.get(attachment.target) or snapshot.get_by_name(
            Kind.NETWORK, attachment.target
        )
        # Any alias is allowed on a team's private network.
        if not isinstance(network, Network) or not _is_shared_with_other_teams(snapshot, scope, network):
            continue
        for alias in attachment.aliases:
            if _is_foreign_name(snapshot, scope, alias.lower().removeprefix("tasks.")):
                yield Violation(
                    "foreign_name", f"alias {alias} on network {network.spec.name} belongs to another team"
                )


def find_shadowing_names(
    snapshot: Snapshot, scope: Scope, spec: ServiceSpec, before: Service | None
) -> Iterator[Violation]:
    """Yield new aliases and hostnames that would shadow a DNS name for other teams' tasks.

    Existing names are exempt, because an administrator may have added them.
    """
    existing = set() if before is None else set(_iter_dns_names(snapshot, before.spec))
    own = resolve_stack(snapshot.cluster, spec.name, spec.labels)
    for network_id, kind, name in _iter_dns_names(snapshot, spec):
        network, literal = snapshot.networks[network_id], _SAFE_PLACEHOLDER.sub("-", name)
        if (network_id, kind, name) in existing or not _is_shared_with_other_teams(snapshot, scope, network):
            continue
        subject = f"{kind} {name} on network {network.spec.name}"
        if "{{" in literal:
            yield Violation(
                "templated_name", f"{subject} is a template that could expand to a public DNS name"
            )
        elif "." in literal:
            yield Violation(
                "dotted_name", f"{subject} contains a dot, so it would shadow that DNS name for other teams"
            )
        elif _is_foreign_name(snapshot, scope, literal.lower()) or (
            (stack := find_generating_stack(snapshot, literal.lower(), own)) and not scope.can_modify(stack)
        ):
            yield Violation("foreign_name", f"{subject} belongs to another team")


def _iter_dns_names(snapshot: Snapshot, spec: ServiceSpec) -> Iterator[tuple[Id, str, str]]:
    """Yield (network ID, kind, name) for each user-defined DNS name in a spec."""
    for attachment in (*spec.task_template.networks, *spec.networks):
        network = snapshot.networks.get(attachment.target) or snapshot.get_by_name(
            Kind.NETWORK, attachment.target
        )
        if isinstance(network, Network):
            yield from ((network.id, "alias", alias) for alias in attachment.aliases)
            if hostname := spec.task_template.container.hostname:
                yield network.id, "hostname", hostname


def _is_shared_with_other_teams(snapshot: Snapshot, scope: Scope, network: Network) -> bool:
    """Return True if other teams' services use the network or may join it."""
    services = snapshot.users_of(Kind.NETWORK, network.id).values()
    return is_shared_network(network) or any(
        not scope.can_modify(get_object_stack(snapshot.cluster, service)) for service in services
    )


def _is_foreign_name(snapshot: Snapshot, scope: Scope, name: str) -> bool:
    """Return True if `name` is another team's service or has another team's stack prefix.

    DNS is case-insensitive, so names are compared in lowercase.
    """
    service = snapshot.get_by_name(Kind.SERVICE, name)
    if isinstance(service, Service) and not scope.can_modify(get_object_stack(snapshot.cluster, service)):
        return True
    patterns = tuple(pattern.lower() for pattern in get_stack_patterns(snapshot.cluster))
    stack = match_stack_name(patterns, name)
    # Short names such as `web` have no owner. On shared networks, clients should use the full name.
    if not name.startswith(f"{stack}_"):
        return False
    own_team = Team(name="", stacks=tuple(pattern.lower() for pattern in scope.writable_patterns))
    if is_stack_owner(own_team, patterns, stack):
        return False
    is_team_owned = any(fnmatchcase(stack, pattern) for pattern in patterns)
    # The stack may belong to a team with no such service yet, or to administrators, who have no patterns.
    return is_team_owned or any(
        get_object_stack(snapshot.cluster, other).lower() == stack for other in snapshot.services.values()
    )


def resolve_service_stack(snapshot: Snapshot, name: str) -> str:
    """Return the stack of the named service. The name decides only if there is no such service."""
    service = snapshot.get_by_name(Kind.SERVICE, name)
    if isinstance(service, Service):
        return get_object_stack(snapshot.cluster, service)
    return infer_stack(snapshot.cluster, name)


def is_other_team_service(snapshot: Snapshot, scope: Scope, service: str) -> bool:
    """Return True if another team owns the service, or would own it once created.

    Services owned by administrators, such as a shared forward auth service, do not count.
    """
    stack = resolve_service_stack(snapshot, service)
    return not scope.can_modify(stack) and any(
        fnmatchcase(stack, pattern) for pattern in get_stack_patterns(snapshot.cluster)
    )


# -- HTTP ingress --------------------------------------------------------------------------------------------
class HostnameClaim(NamedTuple):
    """A hostname requested by a service. `detail` is the path or label that requests it."""

    host: str
    detail: str


def check_hostname_conflicts(snapshot: Snapshot, scope: Scope, after: Service) -> None:
    """Raise Forbidden if a new hostname would divert another team's traffic.

    This includes a path on that team's hostname and a wildcard that matches it.
    """
    before, name = snapshot.services.get(after.id), after.spec.name
    # Exempt claims allowed by an administrator or by a build before 1.0. They would block every update.
    new_claims = _get_hostname_claims(after) - (
        frozenset() if before is None else _get_hostname_claims(before)
    )
    for claim in new_claims:
        if claim.host == traefik.ANY_HOST:
            raise Forbidden(
                f"service {name}: label {claim.detail} could match another team's hostnames. Use a rule "
                "such as Host(`app.example.org`)",
                code="router_rule_not_allowed",
                label=claim.detail,
            )
    if not new_claims:
        return
    for other in snapshot.services.values():
        stack = get_object_stack(snapshot.cluster, other)
        if scope.can_modify(stack):
            continue
        is_team_owned = any(fnmatchcase(stack, pattern) for pattern in get_stack_patterns(snapshot.cluster))
        for existing, claim in product(_get_hostname_claims(other), new_claims):
            if claim.host == existing.host or (
                is_team_owned and _wildcard_matches(existing.host, claim.host)
            ):
                raise Forbidden(
                    f"service {name}: hostname {existing.host} is in use by another team. Choose a "
                    "different hostname",
                    code="hostname_conflict",
                    hostname=existing.host,
                )
            if _wildcard_matches(claim.host, existing.host):
                display_name = claim.host.replace(traefik.ANY_HOST, "*")
                raise Forbidden(
                    f"service {name}: {display_name} matches a hostname that is in use by another team. "
                    "List your hostnames individually",
                    code="hostname_conflict",
                    hostname=display_name,
                )


def _get_hostname_claims(service: Service) -> frozenset[HostnameClaim]:
    """Return a service's assigned and requested hostnames, including those in Traefik labels.

    Labels always count, because Traefik could be deployed later.
    """
    routes = (HostnameClaim(route.host, route.path) for route in web_routes.iter_claimed_routes(service))
    labels = (HostnameClaim(host, label) for host, label in traefik.find_claimed_hosts(service.spec.labels))
    return frozenset((*routes, *labels))


def _wildcard_matches(wildcard: str, host: str) -> bool:
    """Return True if a wildcard such as `*.example.org` matches `host`, which may also be a wildcard.

    An administrator's service may use a wildcard. It receives only the names that no other service claims.
    """
    if wildcard.startswith(traefik.ANY_HOST):
        return wildcard != traefik.ANY_HOST and host.lstrip("*").endswith(
            wildcard.removeprefix(traefik.ANY_HOST)
        )
    return wildcard.startswith("*.") and host.partition(".")[2] == wildcard[2:]


def check_traefik_names(snapshot: Snapshot, scope: Scope, after: Service) -> None:
    """Raise Forbidden for labels that override or route to another team's Traefik objects.

    Routers, services and middlewares are checked only if Traefik is deployed. Otherwise the names have no
    effect, and several teams can deploy the same stack file.
    """
    before, name = snapshot.services.get(after.id), after.spec.name
    defined, referenced = _get_traefik_definitions(after), traefik.find_referenced_services(after.spec.labels)
    if before is not None:
        defined, referenced = (
            defined - _get_traefik_definitions(before),
            referenced - traefik.find_referenced_services(before.spec.labels),
        )
    if not (defined or referenced) or not any(
        map(web_routes.is_cluster_wide_traefik, snapshot.services.values())
    ):
        return
    # A router may reference a service defined in any of the user's stacks.
    own_definitions = set(_get_traefik_definitions(after))
    for other in snapshot.services.values():
        if scope.can_modify(get_object_stack(snapshot.cluster, other)):
            own_definitions |= _get_traefik_definitions(other)
            continue
        conflicts = sorted(defined & _get_traefik_definitions(other))
        if conflicts:
            raise Forbidden(
                f"service {name}: labels {conflicts[0]}.* are already defined by another team's service. "
                "Choose a different name",
                code="router_name_conflict",
                name=conflicts[0],
            )
    foreign = sorted(referenced - own_definitions)
    if foreign:
        raise Forbidden(
            f"service {name}: a label references {foreign[0]}, which is not defined in your stacks",
            code="router_reference_denied",
            name=foreign[0],
        )


def check_traefik_upstreams(snapshot: Snapshot, scope: Scope, after: Service) -> None:
    """Raise Forbidden for new Traefik labels that send requests to another team's service by URL."""
    before, stack = snapshot.services.get(after.id), get_object_stack(snapshot.cluster, after)
    references = frozenset(traefik.find_upstream_services(after.spec.labels))
    if before is not None:
        references -= frozenset(traefik.find_upstream_services(before.spec.labels))
    for name, label in sorted(references):
        is_short = infer_stack(snapshot.cluster, name) == name
        is_own = snapshot.get_by_name(Kind.SERVICE, f"{stack}_{name}") is not None
        # The stack may add a service with this name later.
        if is_short and (is_own or snapshot.get_by_name(Kind.SERVICE, name) is None):
            continue
        if is_other_team_service(snapshot, scope, name):
            # Omit the service name. Only existing names are redacted, which would reveal whether it exists.
            raise Forbidden(
                f"service {after.spec.name}: label {label} references a service outside your stacks",
                code="router_reference_denied",
                label=label,
            )


def _get_traefik_definitions(service: Service) -> frozenset[str]:
    return traefik.find_traefik_definitions(service.spec.name, service.spec.labels)

"""Validation of stateful services, disruption budgets and roles. Pure.

`check_stateful_options` rejects settings that contradict each other. `check_name_conflicts` rejects DNS names
that would be ambiguous on a network, because a client could reach the wrong database. The rules for volumes
are in `manager.controlapi.storage.volumes`.
"""

import re
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from manager.allocator.context import list_swarm_attachments
from manager.queries.lifecycle.replica_starts import list_candidate_nodes
from manager.store.indexes import get_published_ports
from manager.store.service_keys import ServiceKey
from manager.store.snapshot import Snapshot
from shoal_common.api.errors import Conflict, ConflictingFields, InvalidArgument, InvalidValue, MissingField
from shoal_common.api.ids import Id
from shoal_common.api.network.hostnames import dns_label_length_error
from shoal_common.api.objects import Service
from shoal_common.api.services.canaries import is_canary_enabled
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.replicas import CONTAINER_NAME_LABEL
from shoal_common.api.services.stateful import base_hostname, get_primary_ports, replica_hostname
from shoal_common.api.specs import STACK_LABEL, START_FIRST, Mode, ServiceSpec, replica_count, service_mode
from shoal_common.api.states import Kind
from shoal_common.text.humanize import format_count

MAX_STATEFUL_REPLICAS = 1000
"""Keeps SHOAL_PEERS below the kernel's limit of 128 KiB for one environment variable."""

_DNS_LABEL = re.compile(r"[a-z0-9][a-z0-9-]*")
_REPLICA_SUFFIX = re.compile(r"-(?:[1-9][0-9]*|\{\{ *\.task\.slot *\}\})$")
_SERVICE_NAME_PLACEHOLDER = re.compile(r"\{\{ *\.service\.name *\}\}")


# -- contradictory options -----------------------------------------------------------------------------------
def check_stateful_options(spec: ServiceSpec, extensions: Extensions) -> None:
    """Raise InvalidArgument for the first setting that is invalid or contradicts another."""
    if extensions.max_unavailable < 0:
        raise InvalidValue("max-unavailable cannot be negative. Use 0 for the default", "MaxUnavailable")
    if extensions.ordered_start and not extensions.stateful:
        raise MissingField(
            "ordered-start requires stateful, because only stateful replicas have an order. Add stateful, "
            "or remove ordered-start",
            "Stateful",
        )
    _check_mode(spec, extensions)
    if extensions.stateful:
        for conflict in _find_conflicts(spec, extensions):
            raise ConflictingFields(
                f"stateful cannot be combined with {conflict.setting}: {conflict.reason}. {conflict.fix}",
                ["Stateful", conflict.field],
            )
        _check_hostnames(spec)
    if extensions.primary is not None:
        _check_roles(spec)
    if extensions.publish_primary:
        _check_primary_ports(spec, extensions)


def _check_mode(spec: ServiceSpec, extensions: Extensions) -> None:
    """Reject the options on services that have no replicas of their own."""
    mode = service_mode(spec)
    for option, field, is_set, modes in (
        ("stateful", "Stateful", extensions.stateful, (Mode.REPLICATED,)),
        ("max-unavailable", "MaxUnavailable", extensions.max_unavailable, (Mode.REPLICATED,)),
        ("primary", "Primary", extensions.primary is not None, (Mode.REPLICATED, Mode.GLOBAL)),
    ):
        if is_set and mode not in modes:
            raise ConflictingFields(
                f"{option} requires a {' or '.join(modes)} service, but {spec.name} is {mode}. Change the "
                f"mode, or remove {option}",
                [field, "Mode"],
            )
        if is_set and extensions.companion_of:
            raise ConflictingFields(
                f"{option} cannot be combined with sidecar-of, because a sidecar follows the tasks of its "
                f"main service. Set {option} on the main service instead",
                [field, "CompanionOf"],
            )


class _Conflict(NamedTuple):
    field: str
    setting: str
    reason: str
    fix: str


def _find_conflicts(spec: ServiceSpec, extensions: Extensions) -> Iterator[_Conflict]:
    """Yield the settings that a stateful service cannot have."""
    overlap = "two tasks would run as the same replica"
    for operation, config in (("update", spec.update_config), ("rollback", spec.rollback_config)):
        if config is not None and config.order == START_FIRST:
            field = f"{operation.title()}Config.Order"
            yield _Conflict(field, f"{operation}-order start-first", overlap, "Use stop-first")
    if is_canary_enabled(extensions.update_canary):
        yield _Conflict("UpdateCanary", "update-canary", overlap, "Set update-canary to 0")
    if extensions.rebalance:
        yield _Conflict("Rebalance", "rebalance", overlap, "Set rebalance to 0")
    if extensions.autoscale is not None:
        reason = "removing a member of a cluster can cost it its quorum"
        yield _Conflict("Autoscale", "autoscale", reason, "Remove autoscale, and scale the service manually")

    own_name = f"each replica has its own name, such as {replica_hostname(spec.name, spec.labels, 1)}"
    if spec.task_template.container.hostname:
        yield _Conflict("TaskTemplate.ContainerSpec.Hostname", "hostname", own_name, "Remove hostname")
    if CONTAINER_NAME_LABEL in spec.labels:
        yield _Conflict("Labels", "container_name", own_name, "Remove container_name")
    if extensions.run is not None and extensions.run.uts:
        yield _Conflict("Run.UTSMode", "uts", own_name, "Remove uts")
    if any(network.target == "host" for network in (*spec.task_template.networks, *spec.networks)):
        reason = "each replica has its own name and address"
        yield _Conflict("TaskTemplate.Networks", "the host network", reason, "Use an overlay network")


def _check_hostnames(spec: ServiceSpec) -> None:
    if replica_count(spec) > MAX_STATEFUL_REPLICAS:
        raise InvalidArgument(
            f"a stateful service can have at most {MAX_STATEFUL_REPLICAS} replicas",
            code="limit_exceeded",
            field="Mode.Replicated.Replicas",
            limit=MAX_STATEFUL_REPLICAS,
        )
    hostname = replica_hostname(spec.name, spec.labels, max(replica_count(spec), 1))
    problem = dns_label_length_error(hostname)
    if not problem and not _DNS_LABEL.fullmatch(hostname):
        problem = "is not a valid DNS label"
    if problem:
        raise InvalidValue(
            f"stateful: the replica hostname {hostname} {problem}. Use a shorter service name that starts "
            "with a letter or digit",
            "Name",
            spec.name,
        )


def _check_roles(spec: ServiceSpec) -> None:
    if spec.endpoint_spec is not None and spec.endpoint_spec.mode == "dnsrr":
        raise ConflictingFields(
            "primary requires a virtual IP, so that clients follow a failover at once. Use endpoint mode "
            "vip, or remove primary",
            ["Primary", "EndpointSpec.Mode"],
        )
    name = f"{base_hostname(spec.name, spec.labels)}-replicas"
    if problem := dns_label_length_error(name):
        raise InvalidValue(
            f"primary: the name {name} {problem}. Use a shorter service name", "Name", spec.name
        )


def _check_primary_ports(spec: ServiceSpec, extensions: Extensions) -> None:
    if extensions.primary is None:
        raise MissingField(
            "publish-primary requires a primary check. Add one, such as primary-http 8008/primary, or "
            "remove publish-primary",
            "Primary",
        )
    modes = {
        f"{port.published_port}/{port.protocol}": port.publish_mode
        for port in get_published_ports(spec)
        if port.published_port
    }
    for port in sorted(get_primary_ports(extensions)):
        if port not in modes:
            raise InvalidValue(
                f"publish-primary: {port} is not a published port of {spec.name} (published: "
                f"{', '.join(sorted(modes)) or 'none'}). Publish it, or remove it from publish-primary",
                "PublishPrimary",
                port,
            )
        if modes[port] == "host":
            raise ConflictingFields(
                f"publish-primary: port {port} is published in host mode, which always reaches the task on "
                "the same node. Publish it in ingress mode",
                ["PublishPrimary", "EndpointSpec.Ports"],
            )


# -- name conflicts ------------------------------------------------------------------------------------------
class _Names(NamedTuple):
    """A service's DNS names on one network, in lowercase. `db-N` stands for any replica number."""

    generated: frozenset[str]
    chosen: frozenset[str]


def check_name_conflicts(snapshot: Snapshot, service: Service, before: Service | None = None) -> None:
    """Raise Conflict if a replica or role name would have a second meaning on one of the service's networks.

    This applies in both directions, so the service that has a name first keeps it.
    """
    if not service.spec.task_template.networks:
        return
    existing = {} if before is None else _collect_names(before)
    for network_id, names in _collect_names(service).items():
        if names == existing.get(network_id) or network_id not in snapshot.networks:
            continue
        conflicts = [(name, service) for name in names.generated & names.chosen]
        others = (
            snapshot.users_of(Kind.NETWORK, network_id).values()
            if names.generated
            else snapshot.find_services(ServiceKey.GENERATED_NAMES, network_id)
        )
        for other in others:
            if other.id != service.id and (theirs := _collect_names(other).get(network_id)) is not None:
                shared = (
                    names.generated & (theirs.generated | theirs.chosen) | names.chosen & theirs.generated
                )
                conflicts += [(name, other) for name in shared if not _is_stack_local(name, service, other)]
        if conflicts:
            name, other = min(conflicts, key=lambda conflict: (conflict[0], conflict[1].spec.name))
            network = snapshot.networks[network_id].spec.name
            raise Conflict(
                f"service {service.spec.name}: the name {name} would be ambiguous on network {network}, "
                f"because service {other.spec.name} also uses it. Change the service name, alias or "
                "hostname, or use separate networks",
                code="dns_name_conflict",
                name=name,
                network=network,
            )


def _is_stack_local(name: str, *services: Service) -> bool:
    """Return True for a short name in different stacks. DNS gives each stack's tasks their own service."""
    stacks = {service.spec.labels.get(STACK_LABEL, "").lower() for service in services} - {""}
    return len(stacks) == len(services) and not any(name.startswith(f"{stack}_") for stack in stacks)


def _collect_names(service: Service) -> Mapping[Id, _Names]:
    spec, names = service.spec, {}
    replica = _REPLICA_SUFFIX.sub("-N", replica_hostname(spec.name, spec.labels, 1))
    stack = spec.labels.get(STACK_LABEL, "").lower()
    replicas = (replica, f"{stack}_{replica}") if stack else (replica,)
    hostname = _SERVICE_NAME_PLACEHOLDER.sub(spec.name.lower(), spec.task_template.container.hostname.lower())
    for attachment in spec.task_template.networks:
        aliases = {alias.lower() for alias in attachment.aliases}
        generated = set(replicas if service.extensions.stateful else ())
        if service.extensions.primary is not None:
            generated |= {
                f"{name}-{role}" for name in (spec.name.lower(), *aliases) for role in ("primary", "replicas")
            }
        chosen = (_REPLICA_SUFFIX.sub("-N", name) for name in (spec.name.lower(), hostname, *aliases))
        names[attachment.target] = _Names(frozenset(generated), frozenset(chosen))
    return names


# -- warnings ------------------------------------------------------------------------------------------------
def _lacks_checks(service: Service) -> bool:
    """Return True for a stateful service whose replicas may count as available as soon as they start."""
    healthcheck = service.spec.task_template.container.healthcheck
    has_healthcheck = healthcheck is not None and healthcheck.test[:1] != ("NONE",)
    return (
        service.extensions.stateful
        and replica_count(service.spec) > 1
        and service.extensions.readiness is None
        and not has_healthcheck
    )


def warn_stateful(snapshot: Snapshot, service: Service, before: Service | None = None) -> Iterator[str]:
    """Yield warnings when a service becomes stateful, gains replicas or loses its last check."""
    if _lacks_checks(service) and (before is None or not _lacks_checks(before)):
        yield (
            f"service {service.spec.name} has no readiness or health check. Unless its image defines one, "
            "updates and drains stop the next replica as soon as the previous one has started. Add "
            "--readiness-http, --readiness-tcp or --readiness-cmd"
        )
    spec, replicas = service.spec, replica_count(service.spec)
    was_stateful = before is not None and before.extensions.stateful
    if not service.extensions.stateful or (
        before and was_stateful and replicas <= replica_count(before.spec)
    ):
        return
    first = replica_hostname(spec.name, spec.labels, 1)
    if replicas > 1 and not list_swarm_attachments(spec.task_template, spec.networks):
        yield (
            f"service {spec.name} has no network, so its replicas cannot reach each other by names such as "
            f"{first}. Attach it to an overlay network"
        )
    nodes = len(list_candidate_nodes(snapshot, service))
    if 0 < nodes < replicas:
        yield (
            f"service {spec.name} has {replicas} replicas, but only {format_count(nodes, 'node')} can run "
            "them, so one node failure can stop several replicas"
        )
    for slot, kept in () if was_stateful else sorted(service.adopted_hostnames.items()):
        if kept != (name := replica_hostname(spec.name, spec.labels, int(slot))):
            yield (
                f"service {spec.name}: replica {slot} keeps the hostname {kept}, because its data may "
                f"depend on it. The name {name} also resolves to it"
            )

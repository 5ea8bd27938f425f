"""Migration planning: the effects of `adopt run` on a swarm and its users. Performs no I/O."""

import enum
from collections.abc import Iterator, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from node_agent.host_tools.adoption import blockers, differences
from node_agent.host_tools.adoption.differences import find_services_mounting_socket
from node_agent.host_tools.adoption.inspect_host import HostReport
from node_agent.host_tools.adoption.inventory import Inventory, ServiceRow
from node_agent.host_tools.adoption.old_swarm import OldSwarm
from node_agent.host_tools.adoption.plan_entries import PlanContext, PlanEntry, PlanRule
from shoal_common.api.errors import ShoalError
from shoal_common.api.specs import PREDEFINED_NETWORKS
from shoal_common.api.values import Value

JOB_MODES = ("replicated job", "global job")


class MigrationPlan(Value, frozen=True, kw_only=True, omit_defaults=False):
    """Result of `adopt plan`. Serialized as is for `--format json`."""

    inventory: Inventory = msgspec.field(name="There")
    impact: tuple[PlanEntry, ...] = msgspec.field(name="Meanwhile")
    """Effects of the migration on services and on standalone containers attached to their networks."""
    differences: tuple[PlanEntry, ...] = msgspec.field(name="Differs")
    follow_ups: tuple[PlanEntry, ...] = msgspec.field(name="Afterwards")
    """Manual steps required after the migration."""
    blockers: tuple[PlanEntry, ...] = msgspec.field(name="InTheWay")
    hosts: Mapping[str, HostReport]
    """Inspection reports by host name."""


def make_plan(old_swarm: OldSwarm, host_reports: Mapping[str, HostReport | ShoalError]) -> MigrationPlan:
    """Build the migration plan.

    `host_reports` is keyed by node ID and omits nodes that are down.
    """
    facts = PlanContext(old_swarm, host_reports)
    return MigrationPlan(
        inventory=facts.inventory,
        impact=tuple(_impact_entries(facts)),
        differences=_apply_rules(differences.RULES, facts),
        follow_ups=tuple(_follow_up_entries(facts)),
        blockers=_apply_rules(blockers.RULES, facts),
        hosts=facts.hosts,
    )


def _apply_rules(rules: Sequence[PlanRule], facts: PlanContext) -> tuple[PlanEntry, ...]:
    """Apply the rules, merging entries that differ only in the objects they refer to."""
    objects: dict[PlanEntry, tuple[str, ...]] = {}
    for rule in rules:
        for entry in rule(facts):
            key = replace(entry, names=())
            objects[key] = (*objects.get(key, ()), *entry.names)
    return tuple(replace(entry, names=names) for entry, names in objects.items())


class ServiceImpact(enum.StrEnum):
    """Effect of the migration on a service."""

    PUBLISHED = (
        "tasks are frozen for a few seconds, and new connections to published ports are delayed until they "
        "resume. Open external connections are closed after a 5 s grace period"
    )
    CONNECTED = "tasks are frozen for a few seconds. Connections between tasks stay open"
    ALONE = "tasks keep running without interruption"
    DONE = "already completed, and will not be rerun"
    IDLE = "no running tasks, so no impact"


def classify_impact(service: ServiceRow) -> ServiceImpact:
    """Return the effect of the migration on a service.

    Tasks with neither a published port nor a swarm network do not need to be frozen.
    """
    if not service.running:
        if service.mode in JOB_MODES and service.completed:
            return ServiceImpact.DONE
        return ServiceImpact.IDLE
    if service.ports:
        return ServiceImpact.PUBLISHED
    if PREDEFINED_NETWORKS.issuperset(service.networks):
        return ServiceImpact.ALONE
    return ServiceImpact.CONNECTED


def _impact_entries(facts: PlanContext) -> Iterator[PlanEntry]:
    # Most disruptive first.
    for impact in ServiceImpact:
        names = tuple(
            service.name for service in facts.inventory.services if classify_impact(service) is impact
        )
        if names:
            yield PlanEntry(kind="service", names=names, text=str(impact))
    for host, report in facts.hosts.items():
        if report.standalone_containers:
            text = (
                f"standalone on {host}. Each container keeps running with the same IP address, but is "
                "disconnected from swarm networks for a few seconds"
            )
            yield PlanEntry(kind="container", names=tuple(sorted(report.standalone_containers)), text=text)


def _follow_up_entries(facts: PlanContext) -> Iterator[PlanEntry]:
    """Yield the manual steps that users must take after the migration."""
    for name in find_services_mounting_socket(facts.specs):
        text = (
            "tasks mount the host's docker.sock, which the migration replaces. Restart them to connect "
            "them to Shoal"
        )
        yield PlanEntry(
            kind="service", names=(name,), text=text, remediation=f"`shoal service update --force {name}`"
        )
    for host, report in facts.hosts.items():
        if report.socket_containers:
            text = (
                f"standalone on {host} with a mount of the host's docker.sock, which the migration replaces"
            )
            remediation = (
                "on that host, run `shoald docker-socket take`, then `docker restart "
                f"{' '.join(report.socket_containers)}`"
            )
            yield PlanEntry(
                kind="container", names=report.socket_containers, text=text, remediation=remediation
            )
    text = (
        "these still connect to the local engine, which is no longer part of a swarm. You can redirect "
        "/var/run/docker.sock to Shoal"
    )
    remediation = "on the affected hosts, run `shoald docker-socket take`"
    yield PlanEntry(kind="scripts and tools that use docker", names=(), text=text, remediation=remediation)
    yield from _unknown_credential_entries(facts)


def _unknown_credential_entries(facts: PlanContext) -> Iterator[PlanEntry]:
    """Yield an entry for the services whose registry credentials were not found on any host."""
    if len(facts.hosts) < len(facts.inventory.nodes):  # an uninspected host may have them
        return
    with_credentials = {service for report in facts.hosts.values() for service in report.services}
    unknown = [service for service in facts.inventory.services if service.id not in with_credentials]
    if not unknown:
        return
    if len(unknown) == 1:
        name = unknown[0].name
        text = (
            f"no host has a task for this service, so the registry credentials for image {unknown[0].image} "
            "cannot be migrated. If the image is private, provide them again"
        )
    else:
        name = "SERVICE"
        text = (
            "no host has tasks for these services, so their registry credentials cannot be migrated. "
            "Provide the credentials again for any private images"
        )
    remediation = f"`shoal service update --with-registry-auth {name}`"
    yield PlanEntry(
        kind="service", names=tuple(service.name for service in unknown), text=text, remediation=remediation
    )

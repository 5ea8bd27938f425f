"""Behavior differences from docs/reference/compatibility.md that affect the swarm being migrated. Performs no
I/O.
"""

from collections.abc import Iterator, Mapping, Sequence

import msgspec

from manager.store.indexes import get_published_ports
from node_agent.host_tools.adoption.initial_state import DOCKER_DEFAULT_HEARTBEAT
from node_agent.host_tools.adoption.plan_entries import (
    PlanContext,
    PlanEntry,
    PlanRule,
    format_activate_command,
    get_container_spec,
)
from shoal_common.api.network.lan import LAN_DRIVER
from shoal_common.api.network.wireguard import is_public_address
from shoal_common.api.specs import Mode, ServiceSpec, service_mode
from shoal_common.api.storage.system_paths import is_engine_socket

_OPTION_FIELDS = {"TaskTemplate.Resources.SwapBytes", "TaskTemplate.Resources.MemorySwappiness"}
"""Migrated as service options."""


def check_client_addresses(context: PlanContext) -> Iterator[PlanEntry]:
    """Report services with published ports: Shoal preserves the client address, but Swarm does not."""
    services = []
    for name, spec in context.specs.items():
        if any(port.publish_mode != "host" for port in get_published_ports(spec)):
            services.append(name)
    if services:
        message = "applications see the real client IP address instead of a node address"
        remediation = "review access rules and logging that depend on source addresses"
        yield PlanEntry(kind="service", names=tuple(services), text=message, remediation=remediation)


def check_shared_aliases(context: PlanContext) -> Iterator[PlanEntry]:
    """Report network aliases that are shared between stacks.

    Swarm resolves them to all matching services. Shoal resolves them within the querying task's stack.
    """
    stacks = {service.name: service.stack for service in context.inventory.services}
    networks = {network.id: network.name for network in context.inventory.networks}
    services_by_alias: dict[tuple[str, str], list[str]] = {}
    for service, spec in context.specs.items():
        for attachment in spec.task_template.networks:
            if attachment.target not in networks:
                continue
            # The service name is an implicit alias on each of its networks.
            for alias in {service, *attachment.aliases}:
                services_by_alias.setdefault((networks[attachment.target], alias), []).append(service)
    for (network, alias), services in sorted(services_by_alias.items()):
        # Within a single stack, Shoal behaves like Swarm.
        if len({stacks[service] for service in services}) > 1:
            message = (
                f"alias {alias} is shared on network {network}. Shoal resolves it within the querying "
                "task's stack, whereas Swarm returns all matching services"
            )
            yield PlanEntry(kind="service", names=tuple(services), text=message)


def find_services_mounting_socket(specs: Mapping[str, ServiceSpec]) -> tuple[str, ...]:
    """Return the services that mount the host's engine socket."""
    services = []
    for name, spec in specs.items():
        if any(is_engine_socket(mount.source) for mount in get_container_spec(spec).mounts):
            services.append(name)
    return tuple(services)


def check_connection_draining(context: PlanContext) -> Iterator[PlanEntry]:
    """Report networked services, whose tasks stop later because of connection draining. Excludes jobs."""
    services = []
    for name, spec in context.specs.items():
        has_clients = bool(spec.task_template.networks or get_published_ports(spec))
        if has_clients and service_mode(spec) in (Mode.REPLICATED, Mode.GLOBAL):
            services.append(name)
    if services:
        message = "open connections are drained for up to 5 s before a task is stopped"
        remediation = "to disable draining, run `shoal service update --drain-timeout 0s SERVICE`"
        yield PlanEntry(kind="service", names=tuple(services), text=message, remediation=remediation)


# -- networks and settings -----------------------------------------------------------------------------------
def check_ipv6(context: PlanContext) -> Iterator[PlanEntry]:
    """Report networks with an IPv6 subnet, which is not migrated."""
    networks = []
    for network in context.inventory.networks:
        if any(":" in subnet for subnet in network.subnets):
            networks.append(network.name)
    if networks:
        message = (
            "IPv6 is not supported between tasks. Tasks keep their IPv4 addresses, and published ports "
            "still accept IPv6 connections"
        )
        yield PlanEntry(kind="network", names=tuple(networks), text=message)


def check_lan_ranges(context: PlanContext) -> Iterator[PlanEntry]:
    """Report macvlan networks, whose ranges were each node's own."""
    if networks := [network.name for network in context.inventory.networks if network.driver == LAN_DRIVER]:
        message = (
            "replicas keep their IP addresses, also on other nodes, but may get new MAC addresses. Any "
            "other task gets its address from the IP range of this manager, whichever node it runs on"
        )
        yield PlanEntry(kind="network", names=tuple(networks), text=message)


def check_encrypted_overlays(context: PlanContext) -> Iterator[PlanEntry]:
    """Report encrypted overlays, which Shoal encrypts in userspace."""
    networks = [
        network.name for network in context.inventory.networks if network.encrypted and not network.ingress
    ]
    if networks:
        message = "traffic is encrypted in userspace instead of in the kernel, which is slower"
        remediation = f"allow {context.data_path_port + 1}/udp between nodes"
        yield PlanEntry(kind="network", names=tuple(networks), text=message, remediation=remediation)


def check_public_addresses(context: PlanContext) -> Iterator[PlanEntry]:
    """Report public addresses, which need a decision about WireGuard. Swarm doesn't encrypt either."""
    nodes = context.inventory.nodes
    public = [node.name for node in nodes if is_public_address(node.address)]
    if public and len(nodes) > 1:
        message = (
            "traffic between nodes is unencrypted, although the address is public. After the migration, no "
            "node can join until you have decided about WireGuard"
        )
        remediation = "afterward, run `shoal swarm update --wireguard`, or decline with `--wireguard=false`"
        yield PlanEntry(kind="node", names=tuple(public), text=message, remediation=remediation)


def check_ingress(context: PlanContext) -> Iterator[PlanEntry]:
    """Report that the ingress network is recreated, because its subnet must be free on every host."""
    networks = [network.name for network in context.inventory.networks if network.ingress]
    if networks:
        message = (
            "recreated with a subnet that is unused on all hosts. Services have no address on this "
            "network, because published ports route directly to tasks"
        )
        yield PlanEntry(kind="network", names=tuple(networks), text=message)


def check_heartbeat(context: PlanContext) -> Iterator[PlanEntry]:
    """Report the shorter default heartbeat period. A custom period is preserved."""
    dispatcher = context.old.swarm["Spec"].get("Dispatcher") or {}
    if dispatcher.get("HeartbeatPeriod") == DOCKER_DEFAULT_HEARTBEAT:
        message = (
            "1 s instead of Docker's 5 s. Traffic avoids an unresponsive node after 3 s, and its tasks are "
            "rescheduled after 20 s instead of 15 s"
        )
        remediation = "on slow networks, run `shoal swarm update --dispatcher-heartbeat 5s`"
        yield PlanEntry(kind="heartbeat", names=(), text=message, remediation=remediation)


def check_ignored_options(context: PlanContext) -> Iterator[PlanEntry]:
    """Report settings that Shoal stores and displays but ignores."""
    services = []
    for name, spec in context.specs.items():
        if any(attachment.driver_opts for attachment in spec.task_template.networks):
            services.append(name)
    if services:
        message = "network driver options are stored but ignored"
        yield PlanEntry(kind="service", names=tuple(services), text=message)


def check_unknown_fields(context: PlanContext) -> Iterator[PlanEntry]:
    """Report the service settings of a newer Docker, which the migration drops."""
    by_field: dict[str, list[str]] = {}
    for service in context.old.services:
        name = service["Spec"]["Name"]
        for path in set(_iter_unknown_fields(service["Spec"], context.specs.get(name))) - _OPTION_FIELDS:
            by_field.setdefault(path, []).append(name)
    for path, names in sorted(by_field.items()):
        yield PlanEntry(
            kind="service", names=tuple(names), text=f"{path} is not supported. New tasks run without it"
        )


def _iter_unknown_fields(raw: object, parsed: object, prefix: str = "") -> Iterator[str]:
    if isinstance(raw, list) and isinstance(parsed, tuple):
        for raw_item, item in zip(raw, parsed, strict=False):
            yield from _iter_unknown_fields(raw_item, item, prefix)
    elif isinstance(raw, dict) and isinstance(parsed, msgspec.Struct):
        known = {field.encode_name.lower(): field.name for field in msgspec.structs.fields(parsed)}
        for key, value in raw.items():
            if key.lower() in known:
                yield from _iter_unknown_fields(value, getattr(parsed, known[key.lower()]), f"{prefix}{key}.")
            elif value:
                yield f"{prefix}{key}"


def check_certificates(context: PlanContext) -> Iterator[PlanEntry]:
    """Report the new join tokens and any dropped external CA.

    The new cluster needs its own CA, because Docker never exposes the old CA's key.
    """
    message = "regenerated, because Shoal creates a new CA"
    yield PlanEntry(kind="join tokens", names=(), text=message, remediation="`shoal swarm join-token worker`")
    if (context.old.swarm["Spec"].get("CAConfig") or {}).get("ExternalCAs"):
        message = "no longer used, because Shoal creates a new CA"
        remediation = "to re-enable it after the migration, run `shoal swarm ca --rotate --external-ca ...`"
        yield PlanEntry(kind="external CA", names=(), text=message, remediation=remediation)


def check_autolock(context: PlanContext) -> Iterator[PlanEntry]:
    """Report autolock. The old swarm's files stay encrypted, so `undo` needs the unlock key."""
    if (context.old.swarm["Spec"].get("EncryptionConfig") or {}).get("AutoLockManagers"):
        message = (
            "remains enabled with the same unlock key. The old swarm's managers also need this key after "
            "an `undo`"
        )
        remediation = "print the key with `docker swarm unlock-key`, and store it outside the swarm"
        yield PlanEntry(kind="autolock", names=(), text=message, remediation=remediation)


# -- effects on `undo` ---------------------------------------------------------------------------------------
def check_inactive_nodes(context: PlanContext) -> Iterator[PlanEntry]:
    """Report paused or drained nodes. Their tasks are migrated, but would not restart after an `undo`."""
    for node in context.inventory.nodes:
        if node.availability == "active":
            continue
        report = context.hosts.get(node.name)
        has_tasks = any(node.name in service.nodes for service in context.inventory.services)
        if has_tasks or (report is not None and report.standalone_containers):
            message = (
                f"availability is {node.availability}. Its tasks keep running, but the old swarm will not "
                "restart them on this node after an `undo`"
            )
            remediation = f"now or after the `undo`, run {format_activate_command(node.reference)}"
            yield PlanEntry(kind="node", names=(node.name,), text=message, remediation=remediation)


def check_paused_updates(context: PlanContext) -> Iterator[PlanEntry]:
    """Report paused updates. Their tasks run two specs, but an `undo` restarts them all from one."""
    paused = []
    for service in context.old.services:
        status = service.get("UpdateStatus") or {}
        if str(status.get("State")).endswith("paused"):
            paused.append(service["Spec"]["Name"])
    if paused:
        message = (
            "the paused update remains paused. After an `undo`, all tasks restart with the current service "
            "spec"
        )
        remediation = (
            "to converge on one version before migrating, run `docker service rollback SERVICE` or update "
            "the service again"
        )
        yield PlanEntry(kind="service", names=tuple(sorted(paused)), text=message, remediation=remediation)


RULES: Sequence[PlanRule] = (
    check_unknown_fields,
    check_client_addresses,
    check_shared_aliases,
    check_ipv6,
    check_lan_ranges,
    check_encrypted_overlays,
    check_public_addresses,
    check_connection_draining,
    check_ingress,
    check_heartbeat,
    check_ignored_options,
    check_certificates,
    check_autolock,
    check_inactive_nodes,
    check_paused_updates,
)
"""Ordered by importance."""

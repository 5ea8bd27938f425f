"""Check for resources left on this host by removed networks or a previous cluster membership."""

from collections.abc import Iterator

from node_agent.host_tools.doctor.facts import HostFacts
from node_agent.host_tools.doctor.findings import Finding, fail, ok, warn
from shoal_common.text.humanize import format_count
from worker.data_plane.plan.object_names import (
    BRIDGE_PREFIX,
    ENCRYPTED_PREFIX,
    GATEWAY_BRIDGE,
    ROUTING_MESH_DEVICE,
    VXLAN_PREFIX,
    WIREGUARD_DEVICE,
    bridge_name_for,
    engine_network_name_for,
    is_network_device,
    tap_name_for,
    vxlan_name_for,
)


def check_leftovers(facts: HostFacts) -> Iterator[Finding]:
    """Report leftover resources. They are only warnings while a daemon is running, which may still remove
    them.
    """
    if facts.state_error or (facts.member is not None and not facts.network_state.view.peers):
        return  # cannot determine what this node needs
    stale_items = [*_stale_interfaces(facts)]
    if not facts.engine.holder:  # otherwise the networks and containers belong to another daemon
        stale_items += _stale_engine_objects(facts)
    if facts.member is None:
        stale_items += _stale_member_state(facts)
    if not stale_items:
        yield ok("left over", "none")
        return

    if facts.member is not None:
        remediation = (
            "the daemon removes it within a minute if it causes a conflict; otherwise remove it manually"
        )
    elif facts.daemon.pid:
        # A purge also stops the daemon.
        remediation = f"run `{facts.daemon.command} purge`, then start the daemon again"
    else:
        remediation = f"{facts.daemon.command} purge"
    report = warn if facts.daemon.pid else fail
    for item in stale_items:
        yield report("left over", item, remediation)


def _stale_interfaces(facts: HostFacts) -> Iterator[str]:
    """Yield Shoal network interfaces that this node no longer needs."""
    needed = set()
    for network_id in facts.network_state.used_networks:
        needed |= {bridge_name_for(network_id), vxlan_name_for(network_id), tap_name_for(network_id)}
    if facts.member is not None:
        needed |= {ROUTING_MESH_DEVICE, GATEWAY_BRIDGE}
        if facts.member.tunnel is not None or facts.network_state.view.wireguard is not None:
            needed.add(WIREGUARD_DEVICE)
    for network in facts.engine.standalone_containers:  # networks with standalone containers are kept
        needed |= {network, bridge_name_for(facts.engine.networks[network])}
    for name in sorted(facts.links):
        if _is_shoal_interface(name) and name not in needed:
            yield f"interface {name}"


def _stale_engine_objects(facts: HostFacts) -> Iterator[str]:
    """Yield engine networks and containers that this node no longer needs."""
    engine = facts.engine
    needed = {
        engine_network_name_for(key)
        for task in facts.network_state.tasks.values()
        for key in task.network_ids
    } | engine.standalone_containers.keys()
    if facts.member is not None:
        needed.add(GATEWAY_BRIDGE)
    for network in sorted(engine.networks):
        if network not in needed:
            yield f"engine network {network}"
    # Task containers of any other cluster are stale.
    own_cluster = "" if facts.member is None else facts.member.cluster_id
    for container, cluster in sorted(engine.task_containers.items()):
        if cluster != own_cluster:
            yield f"container {container}"


def _stale_member_state(facts: HostFacts) -> Iterator[str]:
    """Yield the firewall rules, routing rules and files that only a cluster member needs."""
    for table in facts.tables:
        yield f"nftables table {table}"
    if facts.routing_rules:
        yield f"{format_count(facts.routing_rules, 'routing rule')} with priority 5348"
    for location in facts.accepts_in:
        yield f"Shoal firewall rule in {location}"
    yield from facts.leftovers


def _is_shoal_interface(link: str) -> bool:
    return is_network_device(link, BRIDGE_PREFIX, VXLAN_PREFIX, ENCRYPTED_PREFIX) or link in (
        ROUTING_MESH_DEVICE,
        GATEWAY_BRIDGE,
        WIREGUARD_DEVICE,
    )

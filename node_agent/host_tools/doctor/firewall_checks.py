"""Host firewall checks, which simulate one packet of each traffic type against a model of the rules."""

from collections.abc import Iterator, Mapping

import msgspec
from msgspec.structs import replace

from node_agent.host_tools.doctor.facts import HostFacts, MemberFacts
from node_agent.host_tools.doctor.findings import Finding, fail, ok, suggest_tuning, warn
from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import OverlayNetwork, Peer, ServiceEndpoint
from shoal_common.api.network.wireguard import WireGuardStatus
from shoal_common.api.specs import PortConfig
from shoal_common.api.values import Value
from worker.data_plane.plan.allowlists import find_allowlisted_ports
from worker.data_plane.plan.encryption import get_crypt_port
from worker.data_plane.plan.host_firewall import (
    ALLOW_DNS,
    ENGINE_TABLE,
    AllowRule,
    build_proxy_rule,
    build_published_ports_rule,
    format_allow_command,
)
from worker.data_plane.plan.iptables_placement import USER_CHAIN, add_accept_chains, remove_managed_rules
from worker.data_plane.plan.marks import shoal_mark
from worker.data_plane.plan.node_state import LocalTask
from worker.data_plane.plan.object_names import GATEWAY_BRIDGE, ROUTING_MESH_DEVICE, bridge_name_for
from worker.data_plane.plan.packet_filter import (
    DROP,
    RETURN,
    FirewallRule,
    Packet,
    PacketVerdict,
    evaluate_packet,
    list_unknown_rules,
)
from worker.data_plane.plan.published_ports import PROXY_PORTS
from worker.data_plane.plan.service_entries import get_backend_address

BOOTSTRAP_PORT_OFFSET = 5569
"""Offset of the join port from the listen port."""


class TrafficCheck(Value, frozen=True, kw_only=True):
    """A type of traffic that the firewall must allow."""

    description: str = msgspec.field(name="What")
    packet: Packet
    required_rule: AllowRule = msgspec.field(name="Wanted")
    port: str = ""
    """Description of the published port and its service, for client traffic."""

    def format_remediation(self, verdict: PacketVerdict) -> str:
        if verdict.chain.startswith(f"{ENGINE_TABLE} "):
            return (
                "start shoald, which adds the required rule to Docker's firewall; if it is already "
                "running, check its log"
            )
        return format_allow_command(verdict, self.required_rule)


# -- findings ------------------------------------------------------------------------------------------------
def check_firewall(facts: HostFacts) -> Iterator[Finding]:
    """Report required traffic that the host firewall drops."""
    passing, has_problem = 0, facts.is_firewall_unreadable
    if facts.is_firewall_unreadable:
        yield warn(
            "firewall", "the iptables rules cannot be read", "fix the error that `iptables-save` prints"
        )
    if unknown := list_unknown_rules(facts.firewalls):
        more = f", and of {len(unknown) - 1} more" if unknown[1:] else ""
        yield ok("firewall", f"the effect of a rule is uncertain ({unknown[0]}){more}")
    for check in build_traffic_checks(facts):
        verdict = evaluate_packet(facts.firewalls, check.required_rule.hook, check.packet)
        if not verdict.dropped:
            passing += 1
        elif check.port and _is_explicitly_blocked(facts, check, verdict):
            clients = "blocked for all external clients" if verdict.certain else "restricted to some clients"
            yield ok("firewall", f"{check.port} is {clients} by a host firewall rule ({verdict.cause})")
        else:
            has_problem = True
            yield _report_drop(check, verdict)
    if has_problem or not passing:
        return
    if passing == 1:
        yield ok("firewall", "1 required traffic type is allowed")
    else:
        yield ok("firewall", f"all {passing} required traffic types are allowed")


def _report_drop(check: TrafficCheck, verdict: PacketVerdict) -> Finding:
    if verdict.certain:
        return fail(
            "firewall", f"{check.description} is dropped ({verdict.cause})", check.format_remediation(verdict)
        )
    text = f"{check.description} may be dropped ({verdict.cause}): some rules could not be evaluated"
    return warn("firewall", text, check.format_remediation(verdict))


def _is_explicitly_blocked(facts: HostFacts, check: TrafficCheck, verdict: PacketVerdict) -> bool:
    """Return True if a specific rule blocks the port, rather than a default-deny policy or catch-all rule.

    A default deny does not imply that the operator meant to block this port.
    """
    # Port 0 matches no port-specific rule.
    any_port = replace(check.packet, port=0, original_port=0)
    general = evaluate_packet(facts.firewalls, check.required_rule.hook, any_port)
    drops_everything = verdict.certain and general.dropped and general.certain
    return not drops_everything


def check_web_ports(facts: HostFacts) -> Iterator[Finding]:
    """Report the ports of the HTTP ingress that would stay closed, even before a service uses them."""
    peer = facts.member and facts.network_state.view.peers.get(facts.member.node_id)
    if not peer or not peer.serves_http_ingress:
        return
    bare = [remove_managed_rules(table, facts.network_state.view.mark_base) for table in facts.firewalls]
    allowlisted = find_allowlisted_ports(bare, PROXY_PORTS, uplink=facts.underlay.uplink)
    for port in PROXY_PORTS:
        if port in allowlisted:
            yield ok("web ports", f"the host firewall allows port {port} only for some clients")
            continue
        rule = build_proxy_rule(port)
        accepts = {"INPUT": [f"{rule.iptables} -j ACCEPT"]}  # the daemon adds this once it serves a hostname
        firewalls = [table if table.table else add_accept_chains(table, accepts) for table in facts.firewalls]
        packet = Packet(protocol="tcp", port=port, enters=facts.underlay.uplink)
        verdict = evaluate_packet(firewalls, "input", packet)
        if verdict.dropped and verdict.certain:
            text = f"the host firewall keeps visitors from port {port} ({verdict.cause})"
            yield suggest_tuning("web ports", text, format_allow_command(verdict, rule))


def check_ineffective_rules(facts: HostFacts) -> Iterator[Finding]:
    """Report blocking rules that can never match."""
    for tool in facts.firewalls:
        user_chain = tool.chains.get(USER_CHAIN)
        if user_chain is None:
            continue
        # Docker ends this chain with an unconditional RETURN, and `iptables -A` appends after it.
        end = _find_unconditional_return(user_chain.rules)
        for rule in user_chain.rules[end + 1 :]:
            if rule.action == DROP:
                text = f"a rule after the unconditional RETURN in {USER_CHAIN} has no effect ({rule.text})"
                yield warn("firewall", text, f"{tool.name} {_format_insert_args(rule)}")
        if facts.member is None:
            continue
        # Docker's swarm mode connects tasks to the host through this bridge.
        for rule in user_chain.rules[:end]:
            if " -i docker_gwbridge " in rule.text:
                text = f"a rule matches on docker_gwbridge, but tasks now use sb-* and shoal_gw ({rule.text})"
                command = _format_insert_args(rule).replace("docker_gwbridge", "sb-+")
                yield warn("firewall", text, f"{tool.name} {command} (repeat for {GATEWAY_BRIDGE})")


def _find_unconditional_return(rules: tuple[FirewallRule, ...]) -> int:
    """Return the index of the first unconditional RETURN rule, or the number of rules."""
    for index, rule in enumerate(rules):
        if rule.action == RETURN and not rule.conditions:
            return index
    return len(rules)


def _format_insert_args(rule: FirewallRule) -> str:
    """Return the iptables arguments that insert the rule at the top of its chain."""
    return rule.text.replace("-A", "-I", 1)


# -- required traffic ----------------------------------------------------------------------------------------
def build_traffic_checks(facts: HostFacts) -> Iterator[TrafficCheck]:
    """Yield a check for each type of traffic that this node needs."""
    member, peers = facts.member, facts.network_state.view.peers
    if member is None:
        return
    local_peer = peers.get(member.node_id)
    others = [peer for peer in peers.values() if peer.node_id != member.node_id]
    if others and local_peer is not None:
        # One peer is enough, because each remediation applies to all nodes.
        yield from _node_traffic_checks(facts, member, local_peer, min(others, key=lambda peer: peer.addr))
    # In userspace mode, a local process accepts the connections and nothing is forwarded.
    if local_peer is not None and not local_peer.in_routing_mesh:
        yield from _userspace_proxy_checks(facts, local_peer)
        return
    yield from _dns_checks(facts)
    yield from _published_port_checks(facts)


def _node_traffic_checks(
    facts: HostFacts, member: MemberFacts, local_peer: Peer, peer: Peer
) -> Iterator[TrafficCheck]:
    vxlan_port = facts.network_state.view.vxlan_port
    if local_peer.in_routing_mesh:
        traffic = [("VXLAN traffic", "udp", vxlan_port)]
        if any(network.encrypted for network in facts.network_state.networks.values()):
            traffic.append(("encrypted overlay traffic", "udp", get_crypt_port(vxlan_port)))
    else:
        traffic = [
            ("relayed TCP traffic", "tcp", vxlan_port),
            ("relayed UDP traffic", "udp", vxlan_port),
        ]
    if member.is_manager:
        traffic.append(("cluster management traffic", "tcp", member.listen_port))
        traffic.append(("node join traffic", "tcp", member.listen_port + BOOTSTRAP_PORT_OFFSET))

    # If the node address is not local, NAT delivers the packets to some other local address.
    target = local_peer.addr if local_peer.addr in facts.addresses else ""
    if local_peer.wireguard is not None and local_peer.wireguard.endpoints:
        yield _wireguard_check(facts, local_peer.wireguard)
    for description, protocol, port in traffic:
        required_rule = AllowRule(
            hook="input",
            port=f"{port}/{protocol}",
            iptables=f"-p {protocol} --dport {port} -s {peer.addr}",
            nft=f"ip saddr {peer.addr} {protocol} dport {port}",
            note=" (repeat for each node)",
        )
        packet = Packet(
            protocol=protocol, port=port, source=peer.addr, target=target, enters=facts.underlay.device
        )
        yield TrafficCheck(
            description=f"{description} from {peer.addr} ({port}/{protocol})",
            packet=packet,
            required_rule=required_rule,
        )


def _wireguard_check(facts: HostFacts, tunnel: WireGuardStatus) -> TrafficCheck:
    """Return the check for WireGuard traffic from any source to the node's public endpoint."""
    host, _, port = tunnel.endpoints[0].rpartition(":")
    packet = Packet(protocol="udp", port=int(port), enters=facts.addresses.get(host, ""))
    required_rule = AllowRule(
        hook="input", port=f"{port}/udp", iptables=f"-p udp --dport {port}", nft=f"udp dport {port}"
    )
    return TrafficCheck(
        description=f"WireGuard traffic from other nodes ({port}/udp)",
        packet=packet,
        required_rule=required_rule,
    )


def _userspace_proxy_checks(facts: HostFacts, local_peer: Peer) -> Iterator[TrafficCheck]:
    """Yield checks for client connections to the userspace load balancer."""
    for service, port in _ingress_ports(facts):
        protocol, number = port.protocol or "tcp", port.published_port
        packet = Packet(
            protocol=protocol,
            port=number,
            # A documentation address (RFC 5737) represents an arbitrary client.
            source="192.0.2.1",
            target=local_peer.addr,
            enters=facts.underlay.uplink,
        )
        required_rule = AllowRule(
            hook="input",
            port=f"{number}/{protocol}",
            iptables=f"-p {protocol} --dport {number}",
            nft=f"{protocol} dport {number}",
        )
        yield TrafficCheck(
            description=f"traffic to port {number}/{protocol} of service {service.name}",
            packet=packet,
            required_rule=required_rule,
        )


def _dns_checks(facts: HostFacts) -> Iterator[TrafficCheck]:
    """Yield a check for DNS queries from tasks to their bridge gateway."""
    # One network is enough, because the same rule covers all of them.
    for network_id in facts.network_state.used_networks[:1]:
        network, bridge = facts.network_state.networks.get(network_id), bridge_name_for(network_id)
        if network is None or bridge not in facts.links:
            continue
        source = ""
        for task in facts.network_state.tasks.values():
            if network_id in task.addresses:
                source = task.addresses[network_id]
                break
        packet = Packet(protocol="udp", port=53, source=source, target=network.gateway, enters=bridge)
        yield TrafficCheck(
            description="DNS traffic from tasks (53/udp)", packet=packet, required_rule=ALLOW_DNS
        )


def _published_port_checks(facts: HostFacts) -> Iterator[TrafficCheck]:
    """Yield checks for client traffic after DNAT, to a local task or over the routing mesh."""
    mark_base = facts.network_state.view.mark_base
    # Traffic goes to a local task if the service has one, and otherwise to another node.
    tasks = {task.service_id: task for task in facts.network_state.tasks.values() if task.pid}
    for service, port in _ingress_ports(facts):
        device, address = _route_to_task(tasks.get(service.service_id), facts.network_state.networks)
        packet = Packet(
            protocol=port.protocol or "tcp",
            # The forward chain sees the packet after DNAT.
            port=port.target_port if address else port.published_port,
            target=address,
            enters=facts.underlay.uplink,
            leaves=device,
            mark=shoal_mark(mark_base),
            translated=True,
            original_port=port.published_port,
        )
        name = f"port {port.published_port}/{packet.protocol}"
        yield TrafficCheck(
            description=f"traffic to {name} of service {service.name}",
            packet=packet,
            required_rule=build_published_ports_rule(mark_base),
            port=f"{name} of service {service.name}",
        )


def _ingress_ports(facts: HostFacts) -> Iterator[tuple[ServiceEndpoint, PortConfig]]:
    """Yield the ingress-mode published ports, sorted by service name."""
    for service in sorted(facts.network_state.view.services.values(), key=lambda service: service.name):
        for port in service.ports:
            if port.publish_mode != "host" and port.published_port:
                yield service, port


def _route_to_task(task: LocalTask | None, networks: Mapping[Id, OverlayNetwork]) -> tuple[str, str]:
    """Return the egress interface and the task's address.

    Without a local task, returns the routing mesh device and an empty address.
    """
    address = "" if task is None else get_backend_address(task, networks)
    if task is None or not address:
        return ROUTING_MESH_DEVICE, ""
    for network_id, task_address in task.addresses.items():
        if task_address == address:
            return bridge_name_for(network_id), address
    return GATEWAY_BRIDGE, address

"""Computes the host firewall rules that Shoal's traffic needs. No I/O; `kernel.host_firewall` applies them.

Docker drops packets to container ports that it did not publish, and a DROP policy drops everything not
explicitly accepted. Shoal's traffic therefore skips Docker's drop rules and is accepted after all third-party
rules (see `iptables_placement`). Drops configured by an administrator or another tool are never overridden.
They are reported with the offending rule and a fix for the tool that manages it: ufw, firewalld, iptables or
nft. A fix made any other way would be lost when that tool reloads.

With `--firewall-backend=nftables`, Docker uses its own table instead of iptables chains. An accept in another
table cannot override the drops there, so the accept rule for Shoal's mark is inserted into Docker's table.
For the same reason, `default_deny` adds rules for internal traffic to the host's own input chains.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from ipaddress import IPv4Address
from itertools import pairwise
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from shoal_common.api.network.addresses import derive_ipv6
from shoal_common.api.values import Value
from worker.data_plane.plan import default_deny, iptables_placement, iptables_rules, nft_rules
from worker.data_plane.plan.address_lists import STRANGER
from worker.data_plane.plan.allowlists import find_allowlisted_ports
from worker.data_plane.plan.marks import shoal_mark
from worker.data_plane.plan.object_names import GATEWAY_BRIDGE, ROUTING_MESH_DEVICE, WIREGUARD_DEVICE
from worker.data_plane.plan.packet_filter import DROP, Firewall, Packet, PacketVerdict, evaluate_packet
from worker.data_plane.plan.published_ports import PROXY_PORTS

_MESH_BLOCKED = "traffic forwarded by other nodes"
_MAX_PORT_BOUNDARIES = 256
ENGINE_TABLE = "ip docker-bridges"
RULE_COMMENT_PREFIX = "shoal "
"""Identifies Shoal's rule in Docker's table. The mark follows the prefix."""
_ENGINE_BRIDGES = ("docker0", "br-+", "podman+", "cni-podman+")
"""Bridges of the engine's other networks, which are isolated from Shoal's."""

ENGINE_RULES_FLUSHED = (
    "the engine's firewall rules were flushed, so new networks, host-mode ports and standalone containers "
    "may not work. Restart the engine"
)
RULES_UNREADABLE = "cannot read the host firewall. Check the output of `{ip}tables-save -t filter`"
RULES_REJECTED = (
    "cannot add Shoal's rules to the host firewall. Check the output of `iptables-save -t filter`"
)


class TaskBridge(Value, frozen=True, kw_only=True):
    """A bridge that has local tasks."""

    name: str
    subnet: str
    gateway: str
    """Also the DNS server address for the bridge's tasks."""
    has_egress: bool = msgspec.field(default=True, name="LeadsOut")
    ipv6_subnet: str = ""


class HostTraffic(Value, frozen=True, kw_only=True):
    """The interfaces and addresses that Shoal's traffic uses on this host."""

    bridges: tuple[TaskBridge, ...] = ()
    uplink: str = ""
    """The interface that routes to the other nodes. With WireGuard, the external interface."""
    mark_base: int = 20
    bridge_netfilter: bool = msgspec.field(default=False, name="Bridged")
    """True if bridged frames also traverse iptables."""
    has_http_ingress: bool = msgspec.field(default=False, name="ServesNames")
    """True if the HTTP ingress proxy listens on this host."""
    wireguard_ports: tuple[tuple[str, int], ...] = msgspec.field(default=(), name="TunnelPorts")
    """The (protocol, port) pairs that other nodes connect to over WireGuard."""
    ipv6: bool = False
    """True to describe the IPv6 counterpart of the traffic, where there is one."""


class FirewallAnalysis(Value, frozen=True, kw_only=True):
    """The result of `analyze_firewall`."""

    firewalls: tuple[Firewall, ...] = ()
    """All firewalls that the traffic traverses, with Shoal's rules added."""
    restore_input: str = msgspec.field(default="", name="Restore")
    """Input for `iptables-restore --noflush`. Empty if no change is needed."""
    problems: tuple[str, ...] = msgspec.field(default=(), name="Trouble")
    firewalled: bool = msgspec.field(default=False, name="Deaf")
    """True if the firewall drops traffic from other nodes to local tasks."""
    allowlisted: frozenset[int] = frozenset()
    """The ports of the HTTP ingress that iptables allows only for some clients."""


def analyze_firewall(
    saved: str | Firewall,
    other_firewalls: Sequence[Firewall],
    traffic: HostTraffic,
    *,
    withheld: Collection[int] = (),
) -> FirewallAnalysis:
    """Compute the rules to add to the host firewall, and find the traffic that remains blocked.

    `saved` is the output of `iptables-save -t filter`, parsed or not. `other_firewalls` are never modified.
    `withheld` are further ports of the HTTP ingress that must not be opened.
    """
    tool = "ip6tables" if traffic.ipv6 else "iptables"
    before = iptables_rules.parse_filter_table(saved, tool=tool) if isinstance(saved, str) else saved
    # Strip Shoal's rules first, so that the result does not depend on earlier passes.
    bare = iptables_placement.remove_managed_rules(before, traffic.mark_base)
    bare = iptables_placement.mirror_docker_user_chain(bare, traffic.mark_base, before)
    bare = iptables_placement.bypass_docker_drops(bare, traffic.mark_base)

    # Add accept rules only for traffic that would otherwise be dropped.
    proxy_ports = PROXY_PORTS if traffic.has_http_ingress and not traffic.ipv6 else ()
    allowlisted = find_allowlisted_ports([bare], proxy_ports, uplink=traffic.uplink)
    public = [port for port in proxy_ports if port not in allowlisted and port not in withheld]
    # An allowlist in another table works whatever Shoal accepts here, and is no problem either.
    elsewhere = find_allowlisted_ports(other_firewalls, public, uplink=traffic.uplink)
    checks = list(_iter_checks(traffic, [port for port in public if port not in elsewhere]))
    dropped = [
        check
        for check in (*checks, *_iter_relay_checks(traffic))
        if evaluate_packet([bare], check.allow_rule.hook, check.packet).dropped
    ]
    accepts = {"FORWARD": _build_forward_rules(traffic, dropped)}
    if not traffic.ipv6:
        accepts["INPUT"] = _build_input_rules(traffic, bare, dropped, public)
    after = iptables_placement.add_accept_chains(bare, accepts)
    after = iptables_placement.add_internal_chain(after, list_internal_packets(traffic))

    firewalls = (after, *other_firewalls)
    problems = dict(_find_problems(checks, firewalls))
    return FirewallAnalysis(
        firewalls=firewalls,
        restore_input=iptables_placement.render_restore_input(before, after, traffic.mark_base),
        problems=tuple(problems.values()),
        firewalled=_MESH_BLOCKED in problems,
        allowlisted=allowlisted,
    )


class RestrictedPorts(NamedTuple):
    """A range of published ports that IPv4 rules close to the public. IPv6 must not bypass those rules."""

    first: int = 1
    last: int = 65535
    cause: str = ""
    """The rule, unless it blocks all IPv4 clients as well."""


def find_restricted_ports(firewalls: Sequence[Firewall], traffic: HostTraffic) -> tuple[RestrictedPorts, ...]:
    """Return the ports on which a client that no rule names may be dropped, published or not."""
    packets = [check.packet for check in _iter_checks(traffic)]
    packets = [packet for packet in packets if packet.mark and packet.enters == traffic.uplink]

    def find_cause(port: int) -> str | None:
        for packet in packets:
            anyone = replace(packet, original_port=port)
            verdict = evaluate_packet(firewalls, "forward", replace(anyone, source=STRANGER))
            if verdict.dropped:
                return "" if evaluate_packet(firewalls, "forward", anyone).certain else verdict.cause
        return None

    if (cause := find_cause(0)) is None:
        return ()
    # The rules treat all ports between two of these boundaries alike.
    boundaries = sorted({1, 65536, *_iter_port_boundaries(firewalls)})
    if len(boundaries) > _MAX_PORT_BOUNDARIES:
        return (RestrictedPorts(cause=cause),)
    causes = ((first, end - 1, find_cause(first)) for first, end in pairwise(boundaries))
    return tuple(RestrictedPorts(first, last, rule) for first, last, rule in causes if rule is not None)


def _iter_port_boundaries(firewalls: Sequence[Firewall]) -> Iterator[int]:
    chains = (chain for firewall in firewalls for chain in firewall.chains.values())
    conditions = (
        item for chain in chains for rule in chain.list_distinct_rules() for item in rule.conditions
    )
    for value in {value for item in conditions if item.field == "asked" for value in item.values}:
        if ports := re.findall(r"\d+", value):
            yield from (int(ports[0]), int(ports[-1]) + 1)


def find_restriction(restricted: Iterable[RestrictedPorts], port: int) -> RestrictedPorts | None:
    return next((ports for ports in restricted if ports.first <= port <= ports.last), None)


def render_rule_removal(saved: str, mark_base: int) -> str:
    """Return the `iptables-restore` input that removes all of Shoal's rules."""
    current = iptables_rules.parse_filter_table(saved, tool="iptables")
    return iptables_placement.render_restore_input(
        current, iptables_placement.remove_managed_rules(current, mark_base), mark_base
    )


def has_same_rules(first: str, second: str) -> bool:
    """Return True if two `iptables-save` dumps have the same chains and rules."""
    return _strip_counters(first) == _strip_counters(second)


def _strip_counters(saved: str) -> list[str]:
    """Return the chain and rule lines without comments and counters, which vary between dumps."""
    return [line.partition(" [")[0] for line in saved.splitlines() if line[:1] in (":", "-")]


def has_engine_rules(saved: str, other_firewalls: Sequence[Firewall] = ()) -> bool:
    """Return True if forwarded traffic traverses the engine's chains."""
    if any(firewall.table == ENGINE_TABLE for firewall in other_firewalls):
        return True
    return re.search(r"\n-A FORWARD (?:.* )?-j DOCKER", f"\n{saved}") is not None


def are_engine_rules_flushed(
    saved: str, other_firewalls: Sequence[Firewall] = (), *, had_rules: bool
) -> bool:
    """Return True if forwarded traffic no longer traverses the engine's chains.

    Earlier use is known from `had_rules`, or inferred from an unreferenced DOCKER-USER chain.
    """
    return not has_engine_rules(saved, other_firewalls) and (had_rules or ":DOCKER-USER " in saved)


# -- Docker's nftables table ---------------------------------------------------------------------------------
def render_engine_accept(listing: str, mark_base: int, table: str = ENGINE_TABLE) -> str:
    """Return the `nft` command that accepts Shoal's traffic in Docker's table, or "" if the rule exists.

    `listing` is the output of `nft list table`, and `table` is the family and name. The rule goes directly
    before Docker's rules, so that third-party rules ahead of those still apply.
    """
    mark = shoal_mark(mark_base)
    comment = f'"{RULE_COMMENT_PREFIX}{mark:#x}"'
    before, forward_hook, after = listing.partition(" hook forward ")
    if not forward_hook or comment in listing:
        return ""
    chain = before.rpartition("chain ")[2].split()[0]
    rules = after.partition("}")[0].splitlines()[1:-1]
    # Docker's first rule looks up the bridge in a verdict map.
    position = next((index for index, rule in enumerate(rules) if " vmap @" in rule), 0)
    index_clause = f" index {position}" if position else ""
    rule = f"ct mark & {mark:#x} == {mark:#x} accept comment {comment}"
    return f"insert rule {table} {chain}{index_clause} {rule}\n"


def render_engine_accept_removal(table_json: bytes, table: str = ENGINE_TABLE) -> str:
    """Return the `nft` commands that delete Shoal's accept rule, given Docker's table from `nft -j`."""
    return "".join(
        f"delete rule {table} {chain} handle {handle}\n"
        for chain, handle in nft_rules.find_rule_handles(table_json, RULE_COMMENT_PREFIX)
    )


# -- Remediation commands ------------------------------------------------------------------------------------
FIREWALLD_TRUST_COMMAND = (
    "firewall-cmd --permanent --zone=trusted --add-interface=sb-+ --add-interface=shoal_gw "
    "--add-interface=shoal_link && firewall-cmd --reload"
)
"""Adds all Shoal interfaces to the trusted zone."""
_FIREWALLD_ZONE = re.compile(r"(?:IN|FWD|FWDI|FWDO)_(?!policy_)([\w-]+?)(?:_(?:deny|allow|pre|post|log))?\b")
"""Extracts the zone from a firewalld chain name."""
_PERSIST_HINT = ", then add the rule to the persistent firewall configuration"


class AllowRule(Value, frozen=True, kw_only=True):
    """A rule that allows one kind of traffic, in the syntax of each firewall tool."""

    hook: str
    iptables: str
    nft: str
    nft_replies: str = ""
    """A second rule, because a forward chain that drops by default often lacks one for replies."""
    port: str = ""
    """A host port, such as `4789/udp`. Other traffic uses the fields below."""
    ufw: tuple[str, ...] = ()
    """Arguments after `allow`, one item per command."""
    firewalld: str = ""
    """The complete command."""
    note: str = msgspec.field(default="", name="Besides")
    """Appended to the command to mention related traffic that must also be allowed."""


def format_allow_command(verdict: PacketVerdict, allow_rule: AllowRule) -> str:
    """Return the command that allows the traffic in the firewall that drops it.

    An accept rule in any other firewall would have no effect.
    """
    match verdict.tool:
        case "ufw":
            # Prepend, because the first matching rule wins.
            command = "ufw prepend allow" if allow_rule.hook == "input" else "ufw route prepend allow"
            return " && ".join(f"{command} {ufw_args}" for ufw_args in allow_rule.ufw or (allow_rule.port,))
        case "firewalld" if allow_rule.port:
            zone = _FIREWALLD_ZONE.search(verdict.cause)
            zone_option = f" --zone={zone[1]}" if zone else ""
            return (
                f"firewall-cmd --permanent{zone_option} --add-port={allow_rule.port} && firewall-cmd --reload"
            )
        case "firewalld":
            return allow_rule.firewalld
        case "nft":
            matches = filter(None, (allow_rule.nft, allow_rule.nft_replies))
            command = " && ".join(f"nft insert rule {verdict.chain} {match} accept" for match in matches)
            return f"{command}{allow_rule.note}{_PERSIST_HINT}"
        case tool:
            chain = _choose_accept_chain(verdict, allow_rule.hook)
            return f"{tool} -I {chain} {allow_rule.iptables} -j ACCEPT{allow_rule.note}{_PERSIST_HINT}"


def _choose_accept_chain(verdict: PacketVerdict, hook: str) -> str:
    """Return the chain in which an accept rule takes effect.

    Docker inserts its chains, including DOCKER-USER, ahead of other rules.
    """
    return "DOCKER-USER" if "-USER " in verdict.cause else hook.upper()


# -- Required traffic ----------------------------------------------------------------------------------------
ALLOW_DNS = AllowRule(
    hook="input",
    ufw=("in on sb-+ to any port 53", f"in on {GATEWAY_BRIDGE} to any port 53"),
    firewalld=FIREWALLD_TRUST_COMMAND,
    iptables="-i sb-+ -p udp --dport 53",
    nft='iifname "sb-*" udp dport 53',
    note=f" (repeat for tcp and for {GATEWAY_BRIDGE})",
)
"""DNS queries from tasks to their bridge's gateway address."""
_ALLOW_EGRESS = AllowRule(
    hook="forward",
    ufw=("in on sb-+",),
    firewalld=FIREWALLD_TRUST_COMMAND,
    iptables="-i sb-+",
    nft='iifname "sb-*"',
    nft_replies='oifname "sb-*" ct state established,related',
)
_ALLOW_INTRA_BRIDGE = AllowRule(
    hook="forward",
    ufw=("in on sb-+ out on sb-+",),
    firewalld=FIREWALLD_TRUST_COMMAND,
    iptables="-i sb-+ -o sb-+",
    nft='iifname "sb-*" oifname "sb-*"',
    note=" (or set net.bridge.bridge-nf-call-iptables to 0)",
)


def build_published_ports_rule(mark_base: int) -> AllowRule:
    """Return the rule that allows published port traffic."""
    mark = shoal_mark(mark_base)
    return AllowRule(
        hook="forward",
        ufw=("out on sb-+", f"out on {GATEWAY_BRIDGE}", f"out on {ROUTING_MESH_DEVICE}"),
        firewalld=(
            "set StrictForwardPorts=no in /etc/firewalld/firewalld.conf, then run `firewall-cmd --reload`"
        ),
        iptables=iptables_placement.connmark_match(mark_base),
        nft=f"ct mark and {mark:#x} == {mark:#x}",
    )


def build_proxy_rule(port: int) -> AllowRule:
    """Return the rule that allows visitors to reach a port of the HTTP ingress."""
    return AllowRule(
        hook="input", port=f"{port}/tcp", iptables=f"-p tcp --dport {port}", nft=f"tcp dport {port}"
    )


def _build_wireguard_rule(protocol: str, port: int) -> AllowRule:
    """Return the rule that allows other nodes to reach a port over WireGuard."""
    return AllowRule(
        hook="input",
        port=f"{port}/{protocol}",
        iptables=f"-i {WIREGUARD_DEVICE} -p {protocol} --dport {port}",
        nft=f'iifname "{WIREGUARD_DEVICE}" {protocol} dport {port}',
    )


class _TrafficCheck(Value, frozen=True, kw_only=True):
    """A representative packet that the firewall must accept, with the symptom and fix if it is dropped."""

    packet: Packet
    symptom: str = msgspec.field(name="Fault")
    allow_rule: AllowRule = msgspec.field(name="Wanted")


def _iter_checks(traffic: HostTraffic, proxy_ports: Iterable[int] = ()) -> Iterator[_TrafficCheck]:
    """Yield a check for each kind of required traffic."""
    for bridge in traffic.bridges:
        if not traffic.ipv6:
            yield _build_dns_check(bridge)
        if bridge.ipv6_subnet or not traffic.ipv6:
            yield from _iter_task_checks(bridge, traffic)
    if traffic.uplink:
        for port in proxy_ports:
            request = Packet(protocol="tcp", port=port, enters=traffic.uplink)
            symptom = f"HTTP ingress traffic on port {port}"
            yield _TrafficCheck(packet=request, symptom=symptom, allow_rule=build_proxy_rule(port))

    for protocol, port in () if traffic.ipv6 else traffic.wireguard_ports:
        packet = Packet(protocol=protocol, port=port, enters=WIREGUARD_DEVICE)
        symptom = _MESH_BLOCKED if protocol == "udp" else "RPC traffic from other nodes"
        yield _TrafficCheck(packet=packet, symptom=symptom, allow_rule=_build_wireguard_rule(protocol, port))

    # Published ports: from clients to local tasks and other nodes, and from other nodes to local tasks.
    bridges = [
        bridge.name
        for bridge in traffic.bridges
        if bridge.has_egress and (bridge.ipv6_subnet or not traffic.ipv6)
    ]
    if traffic.uplink:
        for out_interface in (ROUTING_MESH_DEVICE, *bridges):
            yield _build_published_port_check(
                traffic, traffic.uplink, out_interface, "traffic to published ports"
            )
    for out_interface in bridges:
        yield _build_published_port_check(traffic, ROUTING_MESH_DEVICE, out_interface, _MESH_BLOCKED)


def _iter_relay_checks(traffic: HostTraffic) -> Iterator[_TrafficCheck]:
    """Yield the check for traffic that a relay forwards between WireGuard peers.

    Any node may become a relay, but most never do, so a third-party drop is not reported as a problem.
    """
    if traffic.wireguard_ports and not traffic.ipv6:
        mark = shoal_mark(traffic.mark_base)
        packet = Packet(protocol="udp", port=0, enters=WIREGUARD_DEVICE, leaves=WIREGUARD_DEVICE, mark=mark)
        allow_rule = build_published_ports_rule(traffic.mark_base)
        yield _TrafficCheck(packet=packet, symptom="relayed traffic", allow_rule=allow_rule)


def _build_dns_check(bridge: TaskBridge) -> _TrafficCheck:
    """Return the check for a task's DNS query."""
    task_address = str(IPv4Address(bridge.gateway) + 1)
    query = Packet(protocol="udp", port=53, source=task_address, target=bridge.gateway, enters=bridge.name)
    return _TrafficCheck(packet=query, symptom="DNS queries from tasks", allow_rule=ALLOW_DNS)


def _iter_task_checks(bridge: TaskBridge, traffic: HostTraffic) -> Iterator[_TrafficCheck]:
    """Yield the checks for egress and task-to-task traffic on a bridge."""
    task_address, external_address = str(IPv4Address(bridge.gateway) + 1), "192.0.2.1"
    if traffic.ipv6:
        task_address, external_address = derive_ipv6(bridge.ipv6_subnet, task_address), "2001:db8::1"
    if bridge.has_egress and traffic.uplink:
        egress_packet = Packet(
            protocol="tcp",
            port=443,
            source=task_address,
            target=external_address,
            enters=bridge.name,
            leaves=traffic.uplink,
            ipv6=traffic.ipv6,
        )
        symptom = "outbound traffic from tasks"
        yield _TrafficCheck(packet=egress_packet, symptom=symptom, allow_rule=_ALLOW_EGRESS)
    if traffic.bridge_netfilter and bridge.name != GATEWAY_BRIDGE:
        intra_bridge_packet = Packet(
            protocol="tcp",
            port=80,
            source=task_address,
            target=task_address,
            enters=bridge.name,
            leaves=bridge.name,
            ipv6=traffic.ipv6,
        )
        yield _TrafficCheck(
            packet=intra_bridge_packet,
            symptom="traffic between tasks",
            allow_rule=_ALLOW_INTRA_BRIDGE,
        )


def _build_published_port_check(
    traffic: HostTraffic, in_interface: str, out_interface: str, symptom: str
) -> _TrafficCheck:
    """Return the check for a published port connection that is forwarded between two interfaces."""
    # Leave the source and port unspecified: rules that block specific clients or ports are intentional.
    packet = Packet(
        protocol="tcp",
        port=0,
        enters=in_interface,
        leaves=out_interface,
        mark=shoal_mark(traffic.mark_base),
        translated=True,
        ipv6=traffic.ipv6,
    )
    return _TrafficCheck(
        packet=packet, symptom=symptom, allow_rule=build_published_ports_rule(traffic.mark_base)
    )


def _find_problems(
    checks: Iterable[_TrafficCheck], firewalls: Sequence[Firewall]
) -> Iterator[tuple[str, str]]:
    """Yield (symptom, message with a fix) for each check whose packet is certain to be dropped."""
    for check in checks:
        verdict = evaluate_packet(firewalls, check.allow_rule.hook, check.packet)
        if verdict.dropped and verdict.certain:
            cause = f"({verdict.cause})"
            command = format_allow_command(verdict, check.allow_rule)
            if check.packet.ipv6:
                symptom = f"{check.symptom} over IPv6"
            else:
                symptom = check.symptom
            yield check.symptom, f"the host firewall blocks {symptom} {cause}. Fix: {command}"


# -- Accept rules --------------------------------------------------------------------------------------------
def list_internal_packets(traffic: HostTraffic) -> list[Packet]:
    """Return the packets for this host that only its tasks and other nodes can send."""
    if traffic.ipv6:
        return []
    return [
        Packet(protocol="icmp", port=0, enters=ROUTING_MESH_DEVICE),  # peers measure the path
        *(
            replace(_build_dns_check(bridge).packet, protocol=protocol)
            for bridge in traffic.bridges
            for protocol in ("udp", "tcp")
        ),
        *(
            Packet(protocol=name, port=port, enters=WIREGUARD_DEVICE)
            for name, port in traffic.wireguard_ports
        ),
    ]


def _build_input_rules(
    traffic: HostTraffic, table: Firewall, dropped: Sequence[_TrafficCheck], proxy_ports: Iterable[int]
) -> tuple[str, ...]:
    """Return the rules of SHOAL-INPUT, in iptables-save syntax.

    The chain accepts DNS queries from tasks, HTTP ingress requests and node traffic over WireGuard. It also
    accepts loopback traffic and established connections. A default-drop firewall normally accepts those too,
    but not during a reload: `ufw reload` takes a second or more, long enough for a manager to lose its nodes.
    """
    input_chain = table.chains.get("INPUT")
    drops_by_policy = input_chain is not None and input_chain.policy == DROP
    if not drops_by_policy and all(check.allow_rule.hook != "input" for check in dropped):
        return ()
    rules = ["-i lo -j ACCEPT", "-m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT"]
    rules += map(default_deny.format_iptables_rule, list_internal_packets(traffic))
    rules += [f"-p tcp -m tcp --dport {port} -j ACCEPT" for port in proxy_ports]
    return tuple(rules)


def _build_forward_rules(traffic: HostTraffic, dropped: Sequence[_TrafficCheck]) -> tuple[str, ...]:
    """Return the rules of SHOAL-FORWARD, in iptables-save syntax.

    The chain accepts published port traffic and relayed traffic. If Docker's rules are missing, it also
    accepts replies, intra-bridge traffic and egress, except to the engine's other networks.
    """
    packets = [check.packet for check in dropped if check.allow_rule.hook == "forward"]
    if not packets:
        return ()
    published_ports = f"{iptables_placement.connmark_match(traffic.mark_base)} -j ACCEPT"
    if all(packet.mark for packet in packets):
        # Docker's own rules accept everything else.
        return (published_ports,)
    rules = [published_ports]
    for bridge in traffic.bridges:
        rules.append(f"-o {bridge.name} -m conntrack --ctstate RELATED,ESTABLISHED,DNAT -j ACCEPT")
        if bridge.name != GATEWAY_BRIDGE:
            rules.append(f"-i {bridge.name} -o {bridge.name} -j ACCEPT")
    # Exclude the engine's other networks before accepting all egress.
    rules += [f"-o {name} -j RETURN" for name in _ENGINE_BRIDGES]
    rules += [f"-i {bridge.name} -j ACCEPT" for bridge in traffic.bridges if bridge.has_egress]
    return tuple(rules)

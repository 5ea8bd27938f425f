"""Network checks: node address, MTU, mesh connectivity, and subnet and port conflicts."""

from collections.abc import Iterator
from operator import attrgetter

from node_agent.host_tools.doctor.facts import HostFacts
from node_agent.host_tools.doctor.findings import Finding, fail, ok, warn
from node_agent.host_tools.doctor.gather_mesh import MESH_UNREACHABLE
from shoal_common.api.network.address_pools import (
    find_hidden_network,
    format_renumbering_advice,
    guess_private_networks,
)
from shoal_common.api.network.endpoint import MTU_OPTION, Peer
from shoal_common.api.network.lan import is_lan
from shoal_common.api.reports import SSH_PORT_ADVICE, is_ssh_conflict
from shoal_common.kernel.routes import find_overlapping_route
from worker.data_plane.plan.desired import VXLAN_OVERHEAD, max_overlay_mtu
from worker.data_plane.plan.object_names import ENGINE_BRIDGE_PREFIXES, ROUTING_MESH_DEVICE, bridge_name_for
from worker.data_plane.plan.published_ports import PROXY_PORTS


def _local_peer(facts: HostFacts) -> Peer | None:
    """Return this node's entry in the peer list."""
    if facts.member is None:
        return None
    return facts.network_state.view.peers.get(facts.member.node_id)


def check_address(facts: HostFacts) -> Iterator[Finding]:
    """Check that the node's advertised address is assigned to an interface that is up."""
    local_peer = _local_peer(facts)
    if local_peer is None or facts.member is None:
        return
    if local_peer.in_routing_mesh and facts.addresses and local_peer.addr not in facts.addresses:
        yield _report_missing_address(
            local_peer.addr, was_local=local_peer.addr in facts.member.own_addresses
        )
    link = facts.links.get(facts.addresses.get(local_peer.addr, ""))
    if link is not None and not link.up:
        text = f"interface {link.name}, which has this node's address, is down"
        yield fail("address", text, f"ip link set {link.name} up")


def _report_missing_address(address: str, *, was_local: bool) -> Finding:
    if not was_local:
        text = f"this host is behind NAT, and other nodes reach it at {address}"
        return ok("address", text)
    remediation = (
        "reassign the address to an interface, or stop the daemon and set a new address with `shoald "
        "rejoin --advertise-addr ADDRESS`"
    )
    text = f"data path address {address} is no longer assigned to this host"
    return fail("address", text, remediation)


# -- MTU -----------------------------------------------------------------------------------------------------
def check_mtu(facts: HostFacts) -> Iterator[Finding]:
    """Check that task packets reach other nodes without fragmentation."""
    underlay_mtu, device = facts.underlay.mtu, facts.underlay.device
    if _local_peer(facts) is None or not device:
        return
    task_mtu = underlay_mtu - VXLAN_OVERHEAD
    if facts.underlay.wireguard_device:
        # The WireGuard MTU is a cluster setting, and larger task packets are fragmented inside the mesh.
        yield ok("mtu", f"{device} has MTU {underlay_mtu}; task networks use {task_mtu}")
        return
    # 1280 is the minimum link MTU for IPv6.
    if underlay_mtu < 1280 + VXLAN_OVERHEAD:
        remediation = "raise the interface MTU if the underlying network supports it"
        yield warn(
            "mtu",
            f"{device} has a low MTU of {underlay_mtu}, which limits task networks to {task_mtu}",
            remediation,
        )
    elif underlay_mtu < 1500:
        yield ok("mtu", f"{device} has MTU {underlay_mtu}; task networks use {task_mtu}")
    else:
        yield ok("mtu", f"{device} has MTU {underlay_mtu}")

    # The path MTU may be smaller than the interface MTU.
    bottleneck, path_mtu = _find_smallest_mtu(facts)
    for network in facts.network_state.networks.values():
        bridge = facts.links.get(bridge_name_for(network.network_id))
        network_mtu = network.mtu or (0 if bridge is None else bridge.mtu)
        max_mtu = max_overlay_mtu(path_mtu, encrypted=network.encrypted)
        if network_mtu > max_mtu:
            remediation = f"recreate the network with --opt com.docker.network.driver.mtu={max_mtu}"
            text = (
                f"network {network.name} has MTU {network_mtu}, but {bottleneck} supports at most "
                f"{max_mtu}: packets are fragmented"
            )
            yield warn("mtu", text, remediation)


def check_engine_mtu(facts: HostFacts) -> Iterator[Finding]:
    """Check that the engine's bridges fit the uplink. Only the kernel data plane can make up for that."""
    if not facts.daemon.is_userspace:
        return
    devices = {route.device for route in facts.routes if route.destination == "0.0.0.0/0"}
    uplinks = [
        link for link in facts.links.values() if link.index in devices or link.name == facts.underlay.uplink
    ]
    if (uplink := min(uplinks, key=attrgetter("mtu"), default=None)) is None:
        return
    for name, link in sorted(facts.links.items()):
        if name.startswith(ENGINE_BRIDGE_PREFIXES) and link.mtu > uplink.mtu:
            text = (
                f"bridge {name} has MTU {link.mtu}, but {uplink.name} has {uplink.mtu}: large downloads can "
                "hang in its containers and builds"
            )
            remediation = f"recreate its network with --opt {MTU_OPTION}={uplink.mtu}"
            if name == "docker0":
                remediation = (
                    f'set "mtu": {uplink.mtu} in /etc/docker/daemon.json, and restart the engine while no '
                    "container is running"
                )
            yield warn("mtu", text, remediation)


def _find_smallest_mtu(facts: HostFacts) -> tuple[str, int]:
    """Return a description of the interface or path with the smallest MTU, and that MTU."""
    smallest_mtu, bottleneck = facts.underlay.mtu, facts.underlay.device
    names = {peer.addr: peer.hostname or peer.node_id for peer in facts.network_state.view.peers.values()}
    for address, path_mtu in facts.narrow_paths.items():
        if path_mtu < smallest_mtu:
            smallest_mtu, bottleneck = path_mtu, f"the path to {names.get(address, address)}"
    return bottleneck, smallest_mtu


def check_mesh_connectivity(facts: HostFacts) -> Iterator[Finding]:
    """Report nodes that failed the VXLAN reachability or path MTU probes."""
    port = f"{facts.network_state.view.vxlan_port}/udp"
    for node, probe_result in sorted(facts.unreachable_nodes.items()):
        if probe_result == MESH_UNREACHABLE:
            text = f"{node} is reachable, but not over VXLAN: its tasks are unreachable from this node"
            remediation = f"allow {port} in both directions, on both hosts and between them"
            if facts.underlay.wireguard_device:
                remediation = (
                    f"allow all traffic from interface {facts.underlay.wireguard_device} on both hosts"
                )
        else:
            text = (
                f"{node} is connected to the managers, but does not respond to this node: its tasks are "
                "unreachable from this node"
            )
            remediation = (
                f"check the routes and firewalls between the two hosts, and allow {port} in both directions"
            )
            if facts.underlay.wireguard_device:
                remediation = facts.wireguard_remediation
        yield (fail if facts.required_peers else warn)("tunnel", text, remediation)
    if unknown := sorted(set(facts.required_peers) - facts.network_state.view.peers.keys()):
        yield fail("tunnel", f"this node has no address for {', '.join(unknown)}", "check `shoal node ls`")
    for node, path_mtu in sorted(facts.black_holes.items()):
        text = f"full-size packets to {node} are dropped (path MTU {path_mtu}): connections to its tasks hang"
        smallest = min(facts.black_holes.values())
        command = f"ip link set {facts.underlay.device} mtu {smallest}"
        remediation = f"run `{command}` on both hosts, and persist the MTU in their network configuration"
        if facts.underlay.wireguard_device:
            remediation = f"on a manager: shoal swarm update --wireguard-mtu {smallest}"
        yield warn("tunnel", text, remediation)
    was_probed = (
        facts.daemon.pid and len(facts.network_state.view.peers) > 1 and ROUTING_MESH_DEVICE in facts.links
    )
    if was_probed and not facts.unreachable_nodes and not facts.black_holes:
        yield ok("tunnel", "all reachable hosts respond over VXLAN")


# -- conflicts -----------------------------------------------------------------------------------------------
def check_subnet_overlap(facts: HostFacts) -> Iterator[Finding]:
    """Check that no overlay subnet overlaps a host route, or hides a part of the network around it."""
    managed_links = [
        link.index for name, link in facts.links.items() if name.startswith(("sb-", "sv-", "shoal"))
    ]
    interfaces = {link.index: link.name for link in facts.links.values()}
    ranges = {
        network.name: network.subnet
        for network in facts.network_state.networks.values()
        if network.subnet and not is_lan(network.spec)
    }
    if facts.network_state.view.ingress_subnet:
        # Every node has the ingress network, even with no task attached.
        ranges["ingress"] = facts.network_state.view.ingress_subnet
    routed = [
        route.destination
        for route in facts.routes
        if route.device not in managed_links and route.destination != "0.0.0.0/0"
    ]
    private = guess_private_networks(routed)
    advice = f"if you use those addresses, {format_renumbering_advice(routed)}"
    for name, subnet in sorted(ranges.items()):
        route = find_overlapping_route(subnet, facts.routes, managed_links)
        if route is not None:
            interface = interfaces.get(route.device, "an unknown interface")
            text = f"network {name} ({subnet}) overlaps host route {route.destination} on {interface}"
            remediation = f"recreate network {name} with a different --subnet, or change the host route"
            yield fail("subnets", text, remediation)
        elif hidden := find_hidden_network(subnet, private):
            yield warn("subnets", f"network {name} hides {subnet} of private network {hidden}", advice)
    mesh = facts.network_state.view.wireguard
    if mesh is not None and (hidden := find_hidden_network(mesh.subnet, private)):
        text = f"the WireGuard mesh hides {mesh.subnet} of private network {hidden}"
        yield warn(
            "subnets", text, f"if you use those addresses, {format_renumbering_advice(routed, has_mesh=True)}"
        )


def check_port_conflicts(facts: HostFacts) -> Iterator[Finding]:
    """Report published ports that are in use by another process."""
    for port in facts.port_conflicts:
        text = (
            f"cannot publish port {port.port}/{port.protocol} of service {port.service} on this node: it is "
            f"in use by {port.process}"
        )
        is_ssh = is_ssh_conflict(f"{port.port}/{port.protocol}", port.process)
        yield fail(
            "ports", text, SSH_PORT_ADVICE if is_ssh else "stop the process, or publish a different port"
        )


def check_http_ingress(facts: HostFacts) -> Iterator[Finding]:
    """Check that this host can serve HTTP ingress, if any service uses it."""
    ingress = facts.http_ingress
    if ingress is None:
        return
    if not ingress.has_proxy:
        text = "HTTP ingress is unavailable on this host: HAProxy is not installed"
        yield fail("names", text, "apt-get install haproxy")
    if ingress.version_problem:
        text = f"HTTP ingress is unavailable on this host: {ingress.version_problem}"
        yield fail("names", text, "upgrade HAProxy; Debian 12 and Ubuntu 22.04 ship a supported version")
    for port, process in sorted(ingress.port_conflicts.items()):
        text = f"HTTP ingress is unavailable on this host: port {port} is in use by {process}"
        is_ssh = is_ssh_conflict(f"{port}/tcp", process)
        yield fail("names", text, "move the SSH server to another port" if is_ssh else "stop the process")
    if ingress.has_proxy and not ingress.version_problem and not ingress.port_conflicts:
        ports = " and ".join(map(str, PROXY_PORTS))
        plural = "" if ingress.count == 1 else "s"
        yield ok("names", f"HTTP ingress is serving {ingress.count} route{plural} on ports {ports}")


def check_haproxy_version(facts: HostFacts) -> Iterator[Finding]:
    """Name HAProxy's limits even without a hostname, while a new host is still easy to replace."""
    early_hints = "a response that closely follows status 103 (Early Hints) may be cut off"
    if facts.haproxy_version[:1] == (2,):
        yield warn(
            "software",
            f"with HAProxy 2.{facts.haproxy_version[1]}, an upload that an application rejects early may get "
            f"no response, {early_hints}, and only hostnames with a gRPC route or --web-http2 get HTTP/2. "
            "Without it, browsers open at most six event streams. With it, a cut download may look whole",
            "install HAProxy 3.0 or later, which Debian 13 includes. Early Hints need 3.2",
        )
    elif (3,) <= facts.haproxy_version < (3, 2):
        # No warning, because Debian has no later version, and few applications send them.
        yield ok("software", f"with HAProxy 3.{facts.haproxy_version[1]}, {early_hints}")

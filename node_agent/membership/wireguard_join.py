"""WireGuard setup for a node that initializes or joins a cluster.

With a mesh, the node advertises its mesh address to other nodes. Its endpoint is the address that would
otherwise carry its task traffic.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import IPv4Network
from pathlib import Path
from typing import NamedTuple

import msgspec

from node_agent.config import DEFAULT_CONFIG_FILE
from node_agent.host.addresses import (
    check_udp_port_free,
    check_unicast,
    read_interface_addresses,
    read_routed_networks,
    resolve_address,
    split_port,
)
from node_agent.membership.node_addresses import WILDCARD_HOSTS, resolve_node_addresses
from node_agent.process import system
from node_agent.state.durable import write_file
from shoal_common.api.errors import FailedPrecondition, InvalidArgument, InvalidValue, ShoalError
from shoal_common.api.network.addresses import join_host_port
from shoal_common.api.network.wireguard import (
    WIREGUARD_PORT,
    WIREGUARD_PREFIX_LENGTH,
    WireGuardSettings,
    WireGuardStatus,
    build_node_endpoints,
    is_public_address,
    list_candidate_subnets,
)
from shoal_common.api.operations.membership import InitRequest
from shoal_common.kernel.wireguard import split_endpoint
from worker.data_plane.wireguard.device import (
    check_wireguard_support,
    list_host_addresses,
    remove_leftover_interface,
)
from worker.data_plane.wireguard.keys import derive_public_key, generate_private_key
from worker.data_plane.wireguard.tunnel import SavedMeshState


class WireGuardSetup(NamedTuple):
    """Local WireGuard configuration, prepared before the node is assigned a mesh address."""

    listen: str
    """RPC listen address (host:port)."""
    key: str
    """WireGuard private key."""
    status: WireGuardStatus
    port: int
    configured_endpoints: tuple[str, ...]
    data_path_address: str
    """Set if it differs from the advertise address."""

    def build_settings(
        self, subnet: str, number: int, *, join_addresses: tuple[str, ...] = ()
    ) -> WireGuardSettings:
        return WireGuardSettings(
            subnet=subnet,
            number=number,
            port=self.port,
            configured_endpoints=self.configured_endpoints,
            join_addresses=join_addresses,
            previous_address=self.status.advertised_host,
            data_path_address=self.data_path_address,
        )

    def advertise_address(self, settings: WireGuardSettings) -> str:
        """Return the host:port that the node advertises inside the mesh."""
        return join_host_port(settings.address, split_port(self.listen)[1])


def remove_stale_interface(port: int) -> None:
    """Remove the interface left by an earlier membership, which still holds the subnet and the port."""
    with suppress(OSError):
        remove_leftover_interface()
    # wireguard-go closes its socket shortly after the interface is removed.
    for _ in range(150):
        with suppress(ShoalError):
            check_udp_port_free(port)
            return
        time.sleep(0.02)


def prepare_wireguard(
    subnet: str,
    *,
    listen: str,
    advertise: str,
    data_path: str,
    endpoint: str,
    port: int,
    opt_out: str,
    was_member: bool = False,
) -> WireGuardSetup:
    """Check that this host can join the mesh, and generate its key. Blocking.

    The addresses are optional user input. `opt_out` tells the user how to do without WireGuard. `was_member`
    means that the host lost its `swarm` directory; only then is the host modified. Raises ShoalError with a
    remediation hint.
    """
    if not 0 < port < 65536:
        raise InvalidValue(
            f"invalid WireGuard port {port}: expected a number from 1 to 65535", "WireguardPort", port
        )
    if was_member:
        remove_stale_interface(port)
    for route in read_routed_networks():
        if IPv4Network(route).overlaps(IPv4Network(subnet)):
            raise FailedPrecondition(
                f"cannot set up WireGuard: subnet {subnet} overlaps host network {route}. Renumber the host "
                "network, or choose another subnet with `shoal swarm init --wireguard-subnet`",
                code="subnet_overlap",
                subnet=str(subnet),
                other=str(route),
            )
    try:
        check_wireguard_support()
    except OSError as error:
        raise FailedPrecondition(
            f"cannot encrypt the traffic between nodes: {error.strerror or error}. To do without encryption, "
            f"{opt_out}",
            code="wireguard_unavailable",
        ) from error
    check_udp_port_free(port)
    listen_addr, _, _ = resolve_node_addresses(listen, "127.0.0.1", "")
    listen_host = split_port(listen_addr)[0]
    advertised = split_port(advertise)[0] or ("" if listen_host in WILDCARD_HOSTS else listen_host)
    advertised = read_interface_addresses().get(advertised, advertised)
    check_unicast(advertised, description="advertise address")
    if data_path:
        data_path, _ = resolve_address(data_path, description="data path address")
    host_addresses = list_host_addresses()
    public = [address for address in host_addresses if ":" not in address and is_public_address(address)]
    # A host offers its only public address anyway. If that isn't stored, the endpoint follows a change.
    preferred = "" if public == [advertised] else advertised
    configured_endpoints = _parse_endpoint(endpoint or data_path or preferred, port)
    is_separate = data_path not in ("", advertised) and bool(advertised)
    key = generate_private_key()
    endpoints, private_endpoints = build_node_endpoints(
        host_addresses, port=port, configured=configured_endpoints
    )
    status = WireGuardStatus(
        key=derive_public_key(key),
        endpoints=endpoints,
        private_endpoints=private_endpoints,
        advertised_host=advertised if is_separate else "",
    )
    return WireGuardSetup(
        listen_addr, key, status, port, configured_endpoints, data_path if is_separate else ""
    )


def _parse_endpoint(text: str, port: int) -> tuple[str, ...]:
    """Parse a user-supplied endpoint: a hostname, address or interface, with an optional port."""
    if not text:
        return ()
    host, port = split_port(text, port)
    check_unicast(host, description="advertise address")
    return (join_host_port(read_interface_addresses().get(host, host), port),)


class WireGuardBootstrap(NamedTuple):
    """WireGuard configuration of the first node in a new mesh."""

    listen: str
    advertise: str
    key: str
    status: WireGuardStatus
    settings: WireGuardSettings


def bootstrap_wireguard(request: InitRequest, advertise: str, reserved: Sequence[str]) -> WireGuardBootstrap:
    """Configure a new mesh with this host as its first node. Blocking.

    `advertise` is the optional external address. `reserved` lists the subnets of restored networks.
    Raises ShoalError.
    """
    subnet = choose_mesh_subnet(request.wireguard_subnet, request.default_addr_pool, reserved)
    prepared = prepare_wireguard(
        subnet,
        listen=request.listen_addr,
        advertise=advertise,
        data_path=request.data_path_addr,
        endpoint=request.wireguard_endpoint,
        port=request.wireguard_port or WIREGUARD_PORT,
        opt_out=(
            'pass --wireguard=false, or, for the Docker CLI, set "swarm-default-wireguard": false in '
            f"{DEFAULT_CONFIG_FILE} and restart shoald"
        ),
    )
    if not prepared.status.endpoints:
        addresses = (
            ", ".join(split_endpoint(endpoint)[0] for endpoint in prepared.status.private_endpoints) or "none"
        )
        raise InvalidArgument(
            f"this host has no public address (private addresses: {addresses}), so remote hosts cannot "
            "join. Specify a reachable address with --advertise-addr. Behind NAT, forward 7946/tcp and "
            f"{prepared.port}/udp. If all hosts are on one LAN, use the LAN address",
            code="no_public_address",
        )
    settings = prepared.build_settings(subnet, 1)
    return WireGuardBootstrap(
        prepared.listen, prepared.advertise_address(settings), prepared.key, prepared.status, settings
    )


def choose_mesh_subnet(requested: str, pools: Sequence[str] = (), reserved: Sequence[str] = ()) -> str:
    """Return the requested mesh subnet, or a random one that does not overlap the host's networks."""
    if requested:
        try:
            network = IPv4Network(requested, strict=False)
        except ValueError as error:
            raise InvalidValue(
                f"invalid WireGuard subnet {requested!r}: expected an IPv4 network such as "
                f"10.99.0.0/{WIREGUARD_PREFIX_LENGTH}",
                "WireguardSubnet",
                requested,
            ) from error
        if network.prefixlen > WIREGUARD_PREFIX_LENGTH:
            raise InvalidArgument(
                f"invalid WireGuard subnet {requested}: too small to address all nodes. Use a "
                f"/{WIREGUARD_PREFIX_LENGTH}",
                code="subnet_too_small",
                subnet=requested,
            )
        return f"{network.network_address}/{WIREGUARD_PREFIX_LENGTH}"
    host_networks = [IPv4Network(route) for route in (*read_routed_networks(), *reserved)]
    for candidate in list_candidate_subnets(pools, int.from_bytes(system.generate_key()[:4], "big")):
        if not any(map(candidate.overlaps, host_networks)):
            return str(candidate)
    raise FailedPrecondition(
        f"cannot set up WireGuard: every /{WIREGUARD_PREFIX_LENGTH} subnet in 10.0.0.0/8 overlaps a host "
        "network. Choose another subnet with `shoal swarm init --wireguard-subnet`",
        code="address_pool_exhausted",
    )


def save_wireguard_state(path: Path, state: SavedMeshState) -> None:
    """Persist the initial WireGuard keys and peers."""
    path.parent.mkdir(mode=0o700, exist_ok=True)
    write_file(path, msgspec.json.encode(state))

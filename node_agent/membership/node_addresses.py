"""Selection of the listen and advertise addresses for `swarm init` and `swarm join`."""

from node_agent.host.addresses import (
    check_tcp_ports_free,
    choose_advertise_address,
    find_source_address,
    read_interface_addresses,
    resolve_address,
    split_port,
)
from shoal_common.api.errors import InvalidArgument, InvalidValue
from shoal_common.api.network.addresses import is_ip_address, join_host_port
from shoal_common.rpc.bootstrap import BOOTSTRAP_PORT_OFFSET

WILDCARD_HOSTS = frozenset({"", "0.0.0.0", "::"})


def resolve_node_addresses(
    listen: str, advertise: str, data_path: str, manager_host: str = ""
) -> tuple[str, str, str]:
    """Return the listen address (host:port), advertise address (host:port) and data path address.

    Each defaults to the preceding one. As in Swarm, a joining node that listens on all addresses advertises
    the one from which it reaches `manager_host`.
    """
    listen_host, port = split_port(listen or "0.0.0.0")
    interfaces = read_interface_addresses()
    if listen_host in interfaces:
        listen_host = interfaces[listen_host]
    elif not is_ip_address(listen_host or "0.0.0.0"):
        raise InvalidValue(
            "listen address must be an IP address or network interface (with optional port number): "
            f"{listen!r} is neither",
            "ListenAddr",
            listen,
        )
    is_wildcard = listen_host in WILDCARD_HOSTS
    if ":" in listen_host and not is_wildcard:
        raise InvalidArgument(
            f"invalid listen address {listen!r}: the address is IPv6-only, but nodes communicate over IPv4. "
            "Use an IPv4 address, or [::] for all addresses",
            code="ipv6_not_supported",
            field="ListenAddr",
            value=listen,
        )

    host, advertised_port = listen_host, port
    if advertise:
        host, advertised_port = resolve_address(advertise, description="advertise address", default_port=port)
    elif is_wildcard:
        host = find_source_address(manager_host) if manager_host else ""
        # No other node reaches a loopback address, as that of a tunnel to the manager.
        if not host or host.startswith("127."):
            host = choose_advertise_address(interfaces)
    data_path_host = host
    if data_path:
        data_path_host, _ = resolve_address(data_path, description="data path address")

    listen_host = listen_host or "0.0.0.0"
    # The second port is the bootstrap port, for joining nodes that have no certificate yet.
    check_tcp_ports_free(listen_host, [port, port + BOOTSTRAP_PORT_OFFSET])
    return join_host_port(listen_host, port), f"{host}:{advertised_port}", data_path_host


def find_data_path_address(listen: str, advertise: str, data_path: str) -> str:
    """Return the address that task traffic would use. It may be an IPv6 address, which needs WireGuard."""
    host = split_port(data_path or advertise)[0]
    return host if is_ip_address(host) else resolve_node_addresses(listen, advertise, data_path)[2]

"""Host network addresses: advertise address selection, address parsing and local routes."""

import errno
import fcntl
import ipaddress
import socket
import struct
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path

from shoal_common.api.errors import Conflict, InvalidArgument
from shoal_common.api.network.addresses import is_ip_address, join_host_port
from shoal_common.formats.resolv_conf import parse_resolv_conf
from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.rtnetlink import list_all_routes, list_ipv4_addresses, list_links
from shoal_common.text.ports import is_port
from worker.engines.host_dns import read_host_resolv_conf

DEFAULT_PORT = 2377
_TCP_ESTABLISHED = "01"
_SIOCGIFADDR = 0x8915
_SHOAL_INTERFACE_PREFIXES = ("shoal", "sb-", "sv-", "sc-")
"""Name prefixes of the interfaces that the data plane creates."""
_NEVER_ADVERTISED = (*_SHOAL_INTERFACE_PREFIXES, "veth", "docker", "br-")


# -- local addresses and routes ------------------------------------------------------------------------------
def read_interface_addresses() -> Mapping[str, str]:
    """Return each interface's IPv4 address, keyed by interface name."""
    addresses = {}
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for _, name in socket.if_nameindex():
            try:
                # `struct ifreq`: a 16-byte name followed by the address.
                ifreq = fcntl.ioctl(probe.fileno(), _SIOCGIFADDR, struct.pack("256s", name.encode()[:15]))
            except OSError:
                continue
            addresses[name] = socket.inet_ntoa(ifreq[20:24])
    return addresses


def read_address_interfaces() -> Mapping[str, str]:
    """Return the interface name of each primary and secondary IPv4 address."""
    with closing(Netlink()) as netlink:
        assigned = list_ipv4_addresses(netlink)
    interfaces = {}
    for index, address, _ in assigned:
        with suppress(OSError):  # the interface was just removed
            interfaces[address] = socket.if_indextoname(index)
    return interfaces


def find_source_address(host: str) -> str:
    """Return the IPv4 address from which this host would reach another, or "" if it has no route.

    Sends no packet to that host, but may block to resolve its name.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((host, DEFAULT_PORT))
        except OSError:
            return ""
        return str(probe.getsockname()[0])


def is_local_address(address: str) -> bool:
    """Return True if the address is a primary or secondary address of a local interface."""
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as probe:
        try:
            # Binding to a non-local address fails.
            probe.bind((address, 0))
        except OSError:
            return False
        return True


def read_routed_networks(text: str | None = None) -> Sequence[str]:
    """Return the IPv4 networks in /proc/net/route as CIDRs.

    Excludes the default route and Shoal's bridges.
    """
    if text is None:
        text = Path("/proc/net/route").read_text()
    networks = []
    for line in text.splitlines()[1:]:
        fields = line.split()
        if len(fields) < 8 or fields[0].startswith(_SHOAL_INTERFACE_PREFIXES):
            continue
        # The values are hexadecimal in host byte order.
        network, mask = (int.from_bytes(bytes.fromhex(fields[column]), "little") for column in (1, 7))
        # Skip the default route.
        if mask:
            networks.append(f"{ipaddress.IPv4Address(network)}/{mask.bit_count()}")
    return tuple(dict.fromkeys(networks))


def read_networks_in_use() -> Sequence[str]:
    """Return all that reveals which IPv4 addresses the host uses, for choosing an address pool.

    A VPN can have its own routing table, and the administrator's SSH session can come from any network.
    """
    with closing(Netlink()) as netlink:
        links, routes = list_links(netlink), list_all_routes(netlink)
    own = {link.index for name, link in links.items() if name.startswith(_SHOAL_INTERFACE_PREFIXES)}
    networks = [
        route.destination for route in routes if route.device not in own and route.destination != "0.0.0.0/0"
    ]
    servers = parse_resolv_conf(read_host_resolv_conf()).nameservers
    networks += (server for server in servers if is_ip_address(server) and ":" not in server)
    for line in Path("/proc/net/tcp").read_text().splitlines()[1:]:
        _, _, remote, state, *_ = line.split()
        if state == _TCP_ESTABLISHED:
            networks.append(socket.inet_ntoa(struct.pack("=I", int(remote[:8], 16))))
    return networks


def read_ipv6_addresses(text: str | None = None) -> Sequence[str]:
    """Return the host's global IPv6 addresses from /proc/net/if_inet6.

    Excludes link-local addresses and container bridges.
    """
    if text is None:
        table = Path("/proc/net/if_inet6")
        text = table.read_text() if table.exists() else ""
    addresses = []
    for line in text.splitlines():
        address, _, _, scope, _, interface = line.split()
        if scope == "00" and not interface.startswith(_NEVER_ADVERTISED):
            addresses.append(str(ipaddress.IPv6Address(bytes.fromhex(address))))
    return tuple(sorted(addresses))


# -- user-supplied addresses ---------------------------------------------------------------------------------
def split_port(address: str, default_port: int = DEFAULT_PORT) -> tuple[str, int]:
    """Parse `host`, `host:port`, `v6`, `[v6]` or `[v6]:port`. The inverse of `join_host_port`.

    Raises InvalidArgument.
    """
    if address.startswith("["):
        host, closing, port = address[1:].partition("]")
        if not closing or not is_ip_address(host) or ":" not in host or port[:1] not in ("", ":"):
            raise InvalidArgument(
                f"invalid address {address!r}: brackets must enclose an IPv6 address, for example "
                f"[fd00::1]:{default_port}",
                code="invalid_address",
                value=address,
                reason="invalid_brackets",
            )
        if not port:
            return host, default_port
        port = port[1:]
    elif address.count(":") > 1:
        if not is_ip_address(address):
            raise InvalidArgument(
                f"invalid address {address!r}: an IPv6 address with a port requires brackets, for example "
                f"[fd00::1]:{default_port}",
                code="invalid_address",
                value=address,
                reason="missing_brackets",
            )
        return address, default_port
    else:
        host, separator, port = address.partition(":")
        if not separator:
            return host, default_port
    if not is_port(port):
        raise InvalidArgument(
            f"invalid address {address!r}: the port must be a number from 1 to 65535",
            code="invalid_address",
            value=address,
            reason="invalid_port",
        )
    return host, int(port)


def resolve_address(address: str, *, description: str, default_port: int = DEFAULT_PORT) -> tuple[str, int]:
    """Resolve an IP address, interface name or hostname, with optional port, to (IPv4 address, port)."""
    host, port = split_port(address, default_port)
    interfaces = read_interface_addresses()
    if host in interfaces:
        return interfaces[host], port
    try:
        resolved = str(socket.getaddrinfo(host, port, socket.AF_INET, socket.SOCK_STREAM)[0][4][0])
    except OSError as error:
        names = ", ".join(sorted(interfaces))
        raise InvalidArgument(
            f"invalid {description} {address!r}: expected an IPv4 address, a hostname or a local interface "
            f"({names})",
            code="invalid_address",
            value=address,
            reason="unresolvable",
        ) from error
    check_unicast(resolved, description=description)
    return resolved, port


def check_unicast(host: str, *, description: str) -> None:
    """Raise InvalidArgument if `host` is an IP address that no other node can connect to."""
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return
    if address.is_unspecified or address.is_multicast or host == "255.255.255.255":
        raise InvalidArgument(
            f"{description} must be a non-zero IP address or network interface: other nodes cannot connect "
            f"to {host}",
            code="invalid_address",
            value=host,
            reason="not_unicast",
        )


def check_tcp_ports_free(host: str, ports: Sequence[int]) -> None:
    """Raise Conflict if any of the TCP ports is in use."""
    for port in ports:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM) as probe:
            # Ignore sockets in TIME_WAIT.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind((host, port))
            except OSError as error:
                hint = "Stop the process that is using the port, or choose another address with --listen-addr"
                raise Conflict(
                    f"cannot listen on {join_host_port(host, port)}: {str(error.strerror).lower()}. {hint}",
                    code="port_unavailable",
                    port=port,
                    protocol="tcp",
                ) from error


def check_udp_port_free(port: int) -> None:
    """Raise Conflict if the UDP port is in use, for example by the host's own WireGuard interface."""
    for family in (socket.AF_INET, socket.AF_INET6):
        try:
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.bind(("", port))
        except OSError as error:
            if family is socket.AF_INET6 and error.errno != errno.EADDRINUSE:
                return  # IPv6 is disabled
            raise Conflict(
                f"cannot use port {port}/udp for WireGuard: {error.strerror}. Choose another port with "
                "--wireguard-port",
                code="port_unavailable",
                port=port,
                protocol="udp",
            ) from error


def choose_advertise_address(interfaces: Mapping[str, str]) -> str:
    """Return the host's only advertisable address.

    Raises InvalidArgument with Docker's message unless there is exactly one.
    """
    usable = {
        name: address
        for name, address in interfaces.items()
        if not address.startswith("127.") and not name.startswith(_NEVER_ADVERTISED)
    }
    if len(usable) == 1:
        return next(iter(usable.values()))
    if not usable:
        raise InvalidArgument(
            "could not choose an IP address to advertise since this system has no non-loopback IPv4 "
            "address, which task traffic requires. Add an address to an interface, or specify one with "
            "--advertise-addr",
            code="no_advertise_address",
        )
    examples = " and ".join(f"{address} on interface {name}" for name, address in sorted(usable.items())[:2])
    raise InvalidArgument(
        "could not choose an IP address to advertise since this system has multiple addresses on "
        "different interfaces "
        f"({examples}): specify one with --advertise-addr",
        code="ambiguous_advertise_address",
    )

"""WireGuard device configuration, with kernel and userspace backends.

The kernel module is configured over generic netlink (linux/wireguard.h). The fallback, `wireguard-go`, uses
the UAPI text protocol over a Unix socket. Both backends block, so call them from a worker thread.
"""

import os
import socket
import struct
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import ip_address
from pathlib import Path
from typing import Protocol

import msgspec
from msgspec.structs import replace

from shoal_common.api.network.addresses import join_host_port
from shoal_common.api.values import Value
from shoal_common.kernel.netlink import (
    Netlink,
    NetlinkRequest,
    iter_attribute_payloads,
    pack_attribute,
    pack_nested,
    pack_string,
    pack_u8,
    pack_u32,
    parse_attributes,
)

MAX_PEERS_PER_MESSAGE = 100
"""A netlink attribute is limited to 64 KiB, and a peer with its allowed IPs can take a few hundred bytes."""
MAX_ALLOWED_IPS_PER_ENTRY = 1000
"""A relay has the allowed IPs of many nodes, at 20 bytes each. The excess goes in further messages."""


class PeerState(Value, frozen=True, kw_only=True):
    """A peer as reported by the device."""

    key: bytes
    """Public key."""
    endpoint: str = ""
    """`host:port` or `[v6]:port`, or empty if unknown."""
    allowed_ips: frozenset[str] = msgspec.field(default=frozenset(), name="Addresses")
    """Mesh addresses routed to this peer. Each belongs to only one peer."""
    keepalive: int = 0
    last_handshake: int = msgspec.field(default=0, name="Handshake")
    """Unix time in seconds, or 0 if there has been no handshake."""
    rx_bytes: int = msgspec.field(default=0, name="Received")
    tx_bytes: int = msgspec.field(default=0, name="Sent")


class PeerChange(Value, frozen=True, kw_only=True):
    """A partial update of a peer. Fields that are None are left unchanged."""

    key: bytes
    remove: bool = False
    endpoint: str | None = None
    allowed_ips: frozenset[str] | None = msgspec.field(default=None, name="Addresses")
    keepalive: int | None = None


class DeviceState(Value, frozen=True, kw_only=True):
    private_key: bytes = b""
    port: int = 0
    peers: tuple[PeerState, ...] = ()


class WireGuardDevice(Protocol):
    """Interface to a WireGuard device. Methods raise OSError if the device is missing or rejects a change."""

    def read(self) -> DeviceState: ...
    def configure(
        self, peers: Sequence[PeerChange] = (), *, private_key: bytes | None = None, port: int | None = None
    ) -> None:
        """Apply the device settings, then the peer changes in order."""

    def close(self) -> None: ...


# -- addresses -----------------------------------------------------------------------------------------------
def split_endpoint(endpoint: str) -> tuple[str, int]:
    """Split `host:port` or `[v6]:port` into (host, port)."""
    host, _, port = endpoint.rpartition(":")
    return host.strip("[]"), int(port)


# -- kernel module -------------------------------------------------------------------------------------------
# Constants from linux/genetlink.h and linux/wireguard.h.
_NETLINK_GENERIC = 16
"""Not defined by the `socket` module."""
_CONTROL, _GET_FAMILY, _FAMILY_ID, _FAMILY_NAME = 0x10, 3, 1, 2
_GENL = struct.Struct("=BBxx")
_GET, _SET = 0, 1
_NAME, _PRIVATE_KEY, _PORT, _PEERS = 2, 3, 6, 8
_PEER_KEY, _PEER_FLAGS, _ENDPOINT, _KEEPALIVE, _HANDSHAKE, _RECEIVED, _SENT, _ALLOWED_IPS = (
    1,
    3,
    4,
    5,
    6,
    7,
    8,
    9,
)
_REMOVE, _REPLACE_ALLOWED_IPS = 1, 2
_ALLOWED_FAMILY, _ALLOWED_ADDRESS, _ALLOWED_PREFIX = 1, 2, 3


class KernelWireGuard:
    """A device backed by the WireGuard kernel module."""

    def __init__(self, name: str, *, namespace: str | Path | None = None) -> None:
        """Raises OSError if the kernel does not support WireGuard."""
        self._name = name
        self._netlink = Netlink(_NETLINK_GENERIC, namespace=namespace)
        try:
            response = self._netlink.query(
                _CONTROL, _GENL.pack(_GET_FAMILY, 1) + pack_string(_FAMILY_NAME, "wireguard")
            )
        except OSError:
            self._netlink.close()
            raise
        (self._family,) = struct.unpack("=H", parse_attributes(response, _GENL.size)[_FAMILY_ID])

    def read(self) -> DeviceState:
        messages = self._netlink.dump(self._family, _GENL.pack(_GET, 1) + pack_string(_NAME, self._name))
        return parse_netlink_device(messages)

    def configure(
        self, peers: Sequence[PeerChange] = (), *, private_key: bytes | None = None, port: int | None = None
    ) -> None:
        bodies = encode_netlink_config(self._name, peers, private_key=private_key, port=port)
        # Send the messages separately, because each can fill the socket buffer.
        for body in bodies:
            self._netlink.execute(
                NetlinkRequest(self._family, 0, body, description=f"configure {self._name}")
            )

    def close(self) -> None:
        self._netlink.close()


def encode_netlink_config(
    name: str, peers: Sequence[PeerChange], *, private_key: bytes | None = None, port: int | None = None
) -> list[bytes]:
    """Encode a configuration change as netlink message bodies."""
    header = _GENL.pack(_SET, 1) + pack_string(_NAME, name)
    settings = b""
    if private_key is not None:
        settings += pack_attribute(_PRIVATE_KEY, private_key)
    if port is not None:
        settings += pack_attribute(_PORT, struct.pack("=H", port))
    bodies = [header + settings] if settings else []
    batch: list[bytes] = []
    batch_bytes = 0
    for peer in peers:
        for entry in _encode_peer(peer):
            size = len(entry)
            if batch and (len(batch) >= MAX_PEERS_PER_MESSAGE or batch_bytes + size > 48_000):
                bodies.append(header + pack_nested(_PEERS, *batch))
                batch, batch_bytes = [], 0
            batch.append(entry)
            batch_bytes += size
    if batch:
        bodies.append(header + pack_nested(_PEERS, *batch))
    return bodies


def _encode_peer(peer: PeerChange) -> Iterator[bytes]:
    """Yield a peer's entries for the peer list. A peer with many allowed IPs is split across several."""
    key = pack_attribute(_PEER_KEY, peer.key)
    if peer.remove:
        yield pack_nested(0, key, pack_u32(_PEER_FLAGS, _REMOVE))
        return
    addresses = sorted(peer.allowed_ips or ())
    first, rest = addresses[:MAX_ALLOWED_IPS_PER_ENTRY], addresses[MAX_ALLOWED_IPS_PER_ENTRY:]
    settings = [key]
    if peer.allowed_ips is not None:
        settings.append(pack_u32(_PEER_FLAGS, _REPLACE_ALLOWED_IPS))
    if peer.endpoint:
        settings.append(pack_attribute(_ENDPOINT, _encode_sockaddr(peer.endpoint)))
    if peer.keepalive is not None:
        settings.append(pack_attribute(_KEEPALIVE, struct.pack("=H", peer.keepalive)))
    if peer.allowed_ips is not None:
        settings.append(_encode_allowed_ips(first))
    yield pack_nested(0, *settings)
    # Without the replace flag, these entries append to the allowed IPs.
    for start in range(0, len(rest), MAX_ALLOWED_IPS_PER_ENTRY):
        yield pack_nested(0, key, _encode_allowed_ips(rest[start : start + MAX_ALLOWED_IPS_PER_ENTRY]))


def _encode_allowed_ips(addresses: Iterable[str]) -> bytes:
    entries = []
    for address in addresses:
        entry = (
            pack_attribute(_ALLOWED_FAMILY, struct.pack("=H", socket.AF_INET)),
            pack_attribute(_ALLOWED_ADDRESS, socket.inet_aton(address)),
            pack_u8(_ALLOWED_PREFIX, 32),
        )
        entries.append(pack_nested(0, *entry))
    return pack_nested(_ALLOWED_IPS, *entries)


def _encode_sockaddr(endpoint: str) -> bytes:
    """Encode an endpoint as `struct sockaddr_in` or `sockaddr_in6`."""
    host, port = split_endpoint(endpoint)
    if ":" in host:
        packed = socket.inet_pton(socket.AF_INET6, host)
        return struct.pack("=H", socket.AF_INET6) + struct.pack("!HI", port, 0) + packed + bytes(4)
    return struct.pack("=H", socket.AF_INET) + struct.pack("!H", port) + socket.inet_aton(host) + bytes(8)


def parse_netlink_device(messages: Iterable[bytes]) -> DeviceState:
    """Parse the device state from a netlink dump, merging peers that span several messages."""
    private_key, port = b"", 0
    peers: dict[bytes, PeerState] = {}
    for message in messages:
        fields = parse_attributes(message, _GENL.size)
        private_key = fields.get(_PRIVATE_KEY, private_key)
        if _PORT in fields:
            (port,) = struct.unpack("=H", fields[_PORT])
        for body in iter_attribute_payloads(fields.get(_PEERS, b"")):
            peer = _parse_netlink_peer(parse_attributes(body))
            previous = peers.get(peer.key)
            if previous is not None:
                peer = replace(previous, allowed_ips=previous.allowed_ips | peer.allowed_ips)
            peers[peer.key] = peer
    return DeviceState(private_key=private_key, port=port, peers=tuple(peers.values()))


def _parse_netlink_peer(fields: dict[int, bytes]) -> PeerState:
    addresses = set()
    for body in iter_attribute_payloads(fields.get(_ALLOWED_IPS, b"")):
        address = parse_attributes(body)[_ALLOWED_ADDRESS]
        if len(address) == 4:
            addresses.add(socket.inet_ntoa(address))
    return PeerState(
        key=fields[_PEER_KEY],
        endpoint=_parse_sockaddr(fields.get(_ENDPOINT, b"")),
        allowed_ips=frozenset(addresses),
        keepalive=int.from_bytes(fields.get(_KEEPALIVE, b""), "little"),
        last_handshake=int.from_bytes(fields.get(_HANDSHAKE, b"")[:8], "little"),
        rx_bytes=int.from_bytes(fields.get(_RECEIVED, b""), "little"),
        tx_bytes=int.from_bytes(fields.get(_SENT, b""), "little"),
    )


def _parse_sockaddr(address: bytes) -> str:
    if len(address) < 16:
        return ""
    (port,) = struct.unpack_from("!H", address, 2)
    if len(address) >= 28:
        return join_host_port(socket.inet_ntop(socket.AF_INET6, address[8:24]), port)
    return join_host_port(socket.inet_ntoa(address[4:8]), port)


# -- wireguard-go --------------------------------------------------------------------------------------------
class UserspaceWireGuard:
    """A device backed by `wireguard-go`, configured through its UAPI socket."""

    def __init__(self, socket_path: Path) -> None:
        self._socket_path = socket_path

    def read(self) -> DeviceState:
        return parse_uapi_device(self._send_request("get=1\n\n"))

    def configure(
        self, peers: Sequence[PeerChange] = (), *, private_key: bytes | None = None, port: int | None = None
    ) -> None:
        self._send_request(encode_uapi_config(peers, private_key=private_key, port=port))

    def close(self) -> None:
        """Do nothing, because each request uses its own connection."""

    def _send_request(self, request: str) -> str:
        """Send a UAPI request and return the response. Raises OSError if it reports an error."""
        response = bytearray()
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC) as sock:
            sock.settimeout(10)
            sock.connect(str(self._socket_path))
            sock.sendall(request.encode())
            # The response ends with a blank line. The connection stays open.
            while not response.endswith(b"\n\n"):
                chunk = sock.recv(65536)
                if not chunk:
                    break
                response += chunk
        response_text = response.decode(errors="replace")
        error_code = response_text.rpartition("errno=")[2].strip()
        if error_code != "0":
            number = abs(int(error_code or 5))
            raise OSError(number, f"wireguard-go rejected the request: {os.strerror(number)}")
        return response_text


def encode_uapi_config(
    peers: Iterable[PeerChange], *, private_key: bytes | None = None, port: int | None = None
) -> str:
    """Encode a configuration change as a UAPI `set` request."""
    lines = ["set=1"]
    if private_key is not None:
        lines.append(f"private_key={private_key.hex()}")
    if port is not None:
        lines.append(f"listen_port={port}")
    for peer in peers:
        lines.append(f"public_key={peer.key.hex()}")
        if peer.remove:
            lines.append("remove=true")
            continue
        if peer.endpoint:
            lines.append(f"endpoint={peer.endpoint}")
        if peer.keepalive is not None:
            lines.append(f"persistent_keepalive_interval={peer.keepalive}")
        if peer.allowed_ips is not None:
            lines.append("replace_allowed_ips=true")
            lines += [f"allowed_ip={address}/32" for address in sorted(peer.allowed_ips)]
    return "\n".join([*lines, "", ""])


def parse_uapi_device(response: str) -> DeviceState:
    """Parse the device state from a UAPI `get` response."""
    device: dict[str, str] = {}
    peers: list[dict[str, list[str]]] = []
    for line in response.splitlines():
        name, _, value = line.partition("=")
        if name == "public_key":
            peers.append({})
        if peers:
            peers[-1].setdefault(name, []).append(value)
        else:
            device[name] = value
    return DeviceState(
        private_key=bytes.fromhex(device.get("private_key", "")),
        port=int(device.get("listen_port", "0")),
        peers=tuple(map(_parse_uapi_peer, peers)),
    )


def _parse_uapi_peer(fields: dict[str, list[str]]) -> PeerState:
    def get_int(name: str) -> int:
        return int(fields.get(name, ["0"])[0])

    allowed = (text.partition("/")[0] for text in fields.get("allowed_ip", ()))
    endpoint = fields.get("endpoint", [""])[0]
    if endpoint:
        host, port = split_endpoint(endpoint)
        endpoint = join_host_port(str(ip_address(host.partition("%")[0])), port)
    return PeerState(
        key=bytes.fromhex(fields["public_key"][0]),
        endpoint=endpoint,
        allowed_ips=frozenset(address for address in allowed if ":" not in address),
        keepalive=get_int("persistent_keepalive_interval"),
        last_handshake=get_int("last_handshake_time_sec"),
        rx_bytes=get_int("rx_bytes"),
        tx_bytes=get_int("tx_bytes"),
    )

"""I/O loop that tunnels frames between the TAP devices of encrypted networks and the underlay.

Kernel offloads batch the work: a frame can hold 64 KiB of unsegmented TCP data, and one system call sends
(UDP_SEGMENT) or receives (UDP_GRO) up to 44 packets. Most CPU time therefore goes to encryption.
"""

import asyncio
import errno
import os
import socket
import struct
from collections.abc import Mapping, Sequence
from contextlib import suppress

from shoal_common.api.ids import Id
from worker.data_plane.crypt import frames
from worker.data_plane.crypt.handshake import PeerSession, PeerTable
from worker.data_plane.crypt.packets import HEADER, OVERHEAD, PacketDropped
from worker.data_plane.kernel.tap import attach
from worker.data_plane.plan.encryption import (
    UDP_HEADERS,
    CryptPlan,
    CryptReport,
    EncryptedNetwork,
    EntryChanges,
)
from worker.data_plane.plan.object_names import derive_mac

HANDSHAKE_INTERVAL = 1.0
_BATCH_SIZE = 64
"""Maximum reads per callback before yielding to the event loop."""
_BUFFER_SIZE = 1 << 17
_MAX_SEND_SIZE = 65_000
_SOCKET_BUFFER_SIZE = 4 << 20
_SOL_UDP, _UDP_SEGMENT, _UDP_GRO = 17, 103, 104
_IP_MTU_DISCOVER, _IP_PMTUDISC_INTERFACE = 10, 4
_SO_RCVBUFFORCE, _SO_SNDBUFFORCE = 33, 32
_VNI = struct.Struct("!I")
_GSO_UNSUPPORTED_ERRNOS = (errno.EIO, errno.EINVAL, errno.ENOPROTOOPT)


class _TapDevice:
    """A network's TAP device."""

    def __init__(self, network: EncryptedNetwork) -> None:
        self.network = network
        # raise if missing, because attach would create a device outside any bridge
        socket.if_nametoindex(network.device)
        self.fd = attach(network.device)
        self.peers_by_mac: dict[bytes, PeerSession] = {}
        self.macs_by_ip: dict[bytes, bytes] = {}
        self.buffer = memoryview(bytearray(_VNI.size + _BUFFER_SIZE))
        # Frames are read in directly after the VNI, so both can be encrypted without a copy.
        _VNI.pack_into(self.buffer, 0, network.vni)

    def update_routes(self, network: EncryptedNetwork, peers: Mapping[str, PeerSession]) -> None:
        """Rebuild the IP-to-MAC and MAC-to-peer tables."""
        self.network = network
        self.macs_by_ip, self.peers_by_mac = {}, {}
        self.change_routes(network.entries, peers)

    def change_routes(self, entries: Mapping[str, str], peers: Mapping[str, PeerSession]) -> None:
        """Set the node address of each task address. An empty one removes the route."""
        for address, node in entries.items():
            packed, mac = socket.inet_aton(address), bytes.fromhex(derive_mac(address).replace(":", ""))
            if node:
                self.macs_by_ip[packed] = mac
            else:
                self.macs_by_ip.pop(packed, None)
            if node and node in peers:
                self.peers_by_mac[mac] = peers[node]
            else:
                self.peers_by_mac.pop(mac, None)


class EncryptedTunnels:
    """Tunnels for this node's encrypted networks. An async context manager, configured by `apply`."""

    def __init__(self, peers: PeerTable) -> None:
        self._peers = peers
        self._loop = asyncio.get_running_loop()
        self._devices: dict[int, _TapDevice] = {}
        """Keyed by VNI."""
        self._network_errors: dict[Id, str] = {}
        self._socket: socket.socket | None = None
        self._bound_address: tuple[str, int] = ("", 0)
        self._max_payload = 0
        self._use_gso = True
        self._next_handshake: asyncio.TimerHandle | None = None
        self._receive_buffer = memoryview(bytearray(_BUFFER_SIZE))
        self._encrypted_count = self._decrypted_count = 0

    async def __aenter__(self) -> EncryptedTunnels:
        return self

    async def __aexit__(self, *_: object) -> None:
        for device in list(self._devices.values()):
            self._close_device(device)
        if self._next_handshake is not None:
            self._next_handshake.cancel()
        self._unbind()

    # -- configuration ---------------------------------------------------------------------------------------
    def apply(self, plan: CryptPlan) -> CryptReport:
        """Tunnel exactly the networks in `plan`. A failing device is reported; the others keep working."""
        self._max_payload = plan.mtu - UDP_HEADERS - OVERHEAD
        self._peers.apply(plan.local_node, plan.peers, plan.keys)
        self._network_errors = {}
        # A bind failure affects every network, so report it for each.
        bind_error = self._bind(plan.local_node.address, plan.port)
        desired = {network.vni: network for network in plan.networks}
        for vni, device in list(self._devices.items()):
            if vni not in desired or desired[vni].device != device.network.device:
                self._close_device(device)
        for vni, network in desired.items():
            error = bind_error or self._open_device(vni, network)
            if error:
                self._network_errors[network.network_id] = error
        self._send_handshakes()
        return self.report()

    def try_change_entries(self, changes: EntryChanges) -> bool:
        """Apply the changes. Return False if a device has been closed, which takes a plan to reopen."""
        if not changes.by_vni.keys() <= self._devices.keys():
            return False
        for vni, entries in changes.by_vni.items():
            self._devices[vni].change_routes(entries, self._peers.by_address)
            nodes = set(entries.values())
            self._transmit_handshakes(self._peers.build_pending_handshakes(nodes, self._loop.time()))
        return True

    def _open_device(self, vni: int, network: EncryptedNetwork) -> str:
        """Attach to a network's TAP device. Return an error message, or an empty string on success."""
        try:
            if vni not in self._devices:
                self._devices[vni] = _TapDevice(network)
                self._loop.add_reader(self._devices[vni].fd, self._on_device_readable, self._devices[vni])
        except OSError as error:
            return f"device {network.device}: {error.strerror or error}"
        self._devices[vni].update_routes(network, self._peers.by_address)
        return ""

    def _close_device(self, device: _TapDevice) -> None:
        del self._devices[device.network.vni]
        self._loop.remove_reader(device.fd)
        os.close(device.fd)

    def _bind(self, address: str, port: int) -> str:
        """Bind the UDP socket. Return an error message, or an empty string on success.

        If the address is unchanged, the socket and its queued packets are kept.
        """
        if self._socket is not None and self._bound_address == (address, port):
            return ""
        self._unbind()
        try:
            self._socket = _create_socket(address, port)
        except OSError as error:
            return f"cannot listen on {address}:{port}/udp: {error.strerror or error}"
        self._bound_address = (address, port)
        self._loop.add_reader(self._socket, self._on_socket_readable)
        return ""

    def _unbind(self) -> None:
        if self._socket is not None:
            self._loop.remove_reader(self._socket)
            self._socket.close()
            self._socket = None

    def report(self) -> CryptReport:
        """Return the failed networks, unreachable nodes and packet counters."""
        unreachable = {session.peer.node_id for session in self._active_sessions() if not session.is_ready}
        return CryptReport(
            errors=self._network_errors,
            unreachable=tuple(sorted(unreachable)),
            keys=self._peers.keys,
            counts={"sealed": self._encrypted_count, "opened": self._decrypted_count, **self._peers.dropped},
            accepts_changes=True,
        )

    def _active_sessions(self) -> Sequence[PeerSession]:
        """Return the sessions that need a handshake: those of peers that share a network with this node."""
        return [session for device in self._devices.values() for session in device.peers_by_mac.values()]

    def _send_handshakes(self) -> None:
        """Send handshakes to active peers that have not responded, and repeat every second."""
        if self._next_handshake is not None:
            self._next_handshake.cancel()
        self._next_handshake = self._loop.call_later(HANDSHAKE_INTERVAL, self._send_handshakes)
        addresses = {session.peer.address for session in self._active_sessions()}
        self._transmit_handshakes(self._peers.build_pending_handshakes(addresses, self._loop.time()))

    # -- transmit path ---------------------------------------------------------------------------------------
    def _on_device_readable(self, device: _TapDevice) -> None:
        """Read frames from the device, encrypt them and send them to their destination nodes."""
        max_payload, buffer, peers_by_mac = self._max_payload, device.buffer, device.peers_by_mac
        read_buffers = [buffer[_VNI.size :]]
        for _ in range(_BATCH_SIZE):
            try:
                size = _VNI.size + os.readv(device.fd, read_buffers)
            except BlockingIOError:
                return
            except OSError:  # device deleted; the daemon recreates it and sends a new plan
                self._close_device(device)
                return
            frame = buffer[_VNI.size : size]
            if len(frame) < frames.MIN_FRAME_SIZE:
                continue
            session = peers_by_mac.get(frames.destination_mac(frame))
            if session is None:
                self._handle_unrouted_frame(device, frame)
                continue
            try:
                packets = session.encrypt(buffer[:size], max_payload)
            except PacketDropped as error:
                self._peers.dropped[str(error)] += 1
                continue
            self._encrypted_count += 1
            self._send(packets, max_payload + OVERHEAD, session.peer.address)

    def _handle_unrouted_frame(self, device: _TapDevice, frame: memoryview) -> None:
        """Handle a frame with no known destination peer. ARP requests are answered locally and never
        forwarded.
        """
        address = frames.parse_arp_target(frame)
        if address:
            mac = device.macs_by_ip.get(address)
            if mac is not None:
                self._deliver(device, frames.build_arp_reply(frame, mac))
        elif not frames.is_multicast(frames.destination_mac(frame)):
            self._peers.dropped["unknown destination"] += 1

    def _send(self, packets: bytearray, size: int, address: str) -> None:
        """Send concatenated packets of `size` bytes each. The last may be shorter."""
        if self._socket is None:
            return
        destination, view = (address, self._bound_address[1]), memoryview(packets)
        try:
            if len(packets) <= size:
                self._socket.sendto(packets, destination)
            elif self._use_gso:
                # UDP GSO accepts less than 64 KiB per call and splits it into `size`-byte packets.
                step = _MAX_SEND_SIZE // size * size
                ancillary = [(_SOL_UDP, _UDP_SEGMENT, struct.pack("=H", size))]
                for start in range(0, len(packets), step):
                    self._socket.sendmsg([view[start : start + step]], ancillary, 0, destination)
            else:
                for start in range(0, len(packets), size):
                    self._socket.sendto(view[start : start + size], destination)
        except BlockingIOError:
            # Drop, as any congested link would. The tasks' TCP backs off.
            self._peers.dropped["congested"] += 1
        except OSError as error:
            if self._use_gso and len(packets) > size and error.errno in _GSO_UNSUPPORTED_ERRNOS:
                # The interface lacks checksum offload, so fall back to individual packets.
                self._use_gso = False
            self._peers.dropped[os.strerror(error.errno or 0).lower()] += 1

    # -- receive path ----------------------------------------------------------------------------------------
    def _on_socket_readable(self) -> None:
        """Decrypt received packets and deliver their frames."""
        buffer, now = self._receive_buffer, self._loop.time()
        for _ in range(_BATCH_SIZE):
            if self._socket is None:
                return
            try:
                size, ancillary, _, _ = self._socket.recvmsg_into([buffer], 64)
            except BlockingIOError:
                return
            except OSError:  # ICMP error for an earlier packet
                continue
            # With GRO, the kernel may coalesce equal-sized packets and reports their size.
            packet_size = size
            for level, kind, value in ancillary:
                if level == _SOL_UDP and kind == _UDP_GRO:
                    packet_size = int.from_bytes(value, "little")
            # An empty datagram would make the step size 0.
            payloads, replies = self._peers.process_datagrams(
                buffer[:size], max(packet_size, HEADER.size), now
            )
            for payload in payloads:
                device = None
                if len(payload) >= _VNI.size + frames.MIN_FRAME_SIZE:
                    device = self._devices.get(_VNI.unpack_from(payload)[0])
                if device is None:
                    self._peers.dropped["unknown network"] += 1
                    continue
                self._decrypted_count += 1
                self._deliver(device, memoryview(payload)[_VNI.size :])
            self._transmit_handshakes(replies)

    def _deliver(self, device: _TapDevice, frame: bytes | memoryview) -> None:
        """Write a frame to the TAP device, which passes it to the bridge."""
        try:
            os.write(device.fd, frame)
        except OSError as error:
            self._peers.dropped[f"not delivered: {os.strerror(error.errno or 0).lower()}"] += 1

    def _transmit_handshakes(self, handshakes: Sequence[tuple[bytes, PeerSession]]) -> None:
        for handshake, session in handshakes:
            if self._socket is not None:
                with suppress(OSError):  # no route; the handshake is retried in a second
                    self._socket.sendto(handshake, (session.peer.address, self._bound_address[1]))


def _create_socket(address: str, port: int) -> socket.socket:
    """Create and bind the UDP socket. Its buffers override the host's limit in order to absorb bursts."""
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    try:
        sock.setblocking(False)
        for option in (_SO_RCVBUFFORCE, _SO_SNDBUFFORCE):
            sock.setsockopt(socket.SOL_SOCKET, option, _SOCKET_BUFFER_SIZE)
        # Use the interface MTU, because ICMP path MTU messages can be forged.
        sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_INTERFACE)
        with suppress(OSError):  # UDP_GRO requires Linux 5.0
            sock.setsockopt(_SOL_UDP, _UDP_GRO, 1)
        sock.bind((address, port))
    except OSError:
        sock.close()
        raise
    return sock

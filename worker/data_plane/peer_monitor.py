"""Peer reachability monitoring, so that new connections avoid tasks on unreachable nodes.

**While a manager is connected**, it reports which nodes are alive. Two nodes can still reach the managers but
not each other, for example if a firewall drops VXLAN. This node therefore sends a TCP probe to every node
that has backends, over the routing mesh like real traffic, to a port that all nodes reject (see
`plan.published_ports`). The peer's kernel responds regardless of load, and TCP retransmits lost probes.
Results are also reported to the managers. Probes are rate-limited, so a thousand nodes cost no more than
twenty.

**Without a manager**, dead nodes remain in the endpoints, so this node pings its peers in turn (ICMP echo,
RFC 792) over the routing mesh. That rate is limited too, because an overload may be why the manager is gone.
"""

import asyncio
import errno
import logging
import os
import socket
import struct
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Protocol

from shoal_common.aio.clock import Clock, align_interval
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.ids import Id
from shoal_common.kernel.netns import enter_netns
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.plan.object_names import routing_mesh_address
from worker.data_plane.plan.published_ports import PROBE_PORT

log = logging.getLogger(__name__)
PING_INTERVAL = 1.0
PINGS_PER_INTERVAL = 20
MAX_MISSED_PINGS = 3
PROBE_TIMEOUT = 8.0
"""Long enough for the kernel to send the SYN at least four times."""
PROBES_PER_BATCH = 20
PROBE_INTERVAL = 3.0
"""Seconds between batches of probes. A pass over all peers can take several batches."""
_FIRST_POLL_DELAY, _MAX_POLL_DELAY = 0.05, 0.5
_TCP_SYN_SENT = 2
_ECHO_REPLY, _ECHO_REQUEST = 0, 8
_HEADER = struct.Struct("!BBHHH")


class Pinger(Protocol):
    """Interface for sending pings and recording their replies."""

    @property
    def last_reply_at(self) -> Mapping[str, float]:
        """Monotonic time of the last reply from each address."""

    def ping(self, addresses: Iterable[str]) -> None: ...
    def close(self) -> None: ...


class ReachabilitySink(Protocol):
    """The subset of `DataPlane` that `PeerMonitor` uses."""

    @property
    def state(self) -> NodeNetworkState: ...
    async def set_unreachable_nodes(self, unreachable: frozenset[Id]) -> None: ...


# -- probe targets -------------------------------------------------------------------------------------------
def get_ping_addresses(state: NodeNetworkState, node_id: Id) -> dict[Id, str]:
    """Return each peer's routing mesh address, or its underlay address if either node is not attached."""
    view = state.view
    local_peer = view.peers.get(node_id)
    is_attached = local_peer is None or local_peer.in_routing_mesh
    direct, via_mesh = {}, {}
    for peer in view.peers.values():
        if peer.node_id == node_id:
            continue
        if not (is_attached and peer.in_routing_mesh):
            direct[peer.node_id] = peer.addr
        elif view.ingress_subnet:
            via_mesh[peer.node_id] = routing_mesh_address(view.ingress_subnet, peer.number)
    return direct | via_mesh


class PingSchedule:
    """Chooses the peers to ping in each interval, and counts their consecutive missed pings."""

    def __init__(self, node_id: Id, unreachable: Iterable[Id]) -> None:
        """The `unreachable` nodes stay so until they reply."""
        self._node_id = node_id
        self._pinged_at: dict[Id, float] = {}
        self._misses = dict.fromkeys(unreachable, MAX_MISSED_PINGS)
        self._unanswered_since: dict[Id, float] = {}

    def take_batch(self, peers: Iterable[Id], now: float) -> list[Id]:
        """Return the peers to ping now: those in doubt, then those that have waited longest."""

        def rank(peer: Id) -> tuple[bool, float, bool, Id]:
            is_in_doubt = 0 < self._misses.get(peer, 0) < MAX_MISSED_PINGS
            # Each node starts after its own ID, so that they don't all ping the same peers at once.
            return not is_in_doubt, self._pinged_at.get(peer, float("-inf")), peer < self._node_id, peer

        batch = sorted(peers, key=rank)[:PINGS_PER_INTERVAL]
        for peer in batch:
            self._pinged_at[peer] = now
            self._unanswered_since.setdefault(peer, now)
            self._misses[peer] = self._misses.get(peer, 0) + 1
        return batch

    def record_replies(
        self, addresses: Mapping[Id, str], last_reply_at: Mapping[str, float]
    ) -> frozenset[Id]:
        """Clear the misses of the peers that have replied, and return the unreachable ones."""
        for peer, since in list(self._unanswered_since.items()):
            if peer not in addresses or last_reply_at.get(addresses[peer], float("-inf")) >= since:
                del self._unanswered_since[peer], self._misses[peer]
        return frozenset(
            peer for peer, misses in self._misses.items() if misses >= MAX_MISSED_PINGS and peer in addresses
        )


def get_backend_node_addresses(
    state: NodeNetworkState, node_id: Id, *, unconfirmed: bool = False
) -> dict[Id, str]:
    """Return the routing mesh addresses of the peers that have ready backends.

    With `unconfirmed`, this includes the silent and down nodes whose tasks are a last resort.
    """
    peers, subnet = state.view.peers, state.view.ingress_subnet
    local_peer = peers.get(node_id)
    if local_peer is None or not local_peer.in_routing_mesh or not subnet:
        return {}
    backend_nodes = set[Id]()
    for service in state.view.services.values():
        backend_nodes.update(
            backend.node_id
            for backend in service.backends
            if backend.ready or (unconfirmed and backend.unconfirmed)
        )
    others = [peers[key] for key in sorted(backend_nodes - {node_id}) if key in peers]
    return {
        peer.node_id: routing_mesh_address(subnet, peer.number) for peer in others if peer.in_routing_mesh
    }


async def find_silent_nodes(addresses: Iterable[str]) -> Collection[str]:
    """Send a TCP probe to each routing mesh address, and return those that get no response.

    The sockets are polled together, because a task and a wakeup for each would cost more than the probes.
    """
    waiting: dict[str, socket.socket] = {}
    with ExitStack() as sockets:
        for address in addresses:
            # Connection refused is the expected result. Other errors are local and reveal nothing about the
            # peer.
            with suppress(OSError):
                sock = sockets.enter_context(socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
                if sock.connect_ex((address, PROBE_PORT)) == errno.EINPROGRESS:
                    waiting[address] = sock
        waited = 0.0
        # The kernel's state decides, so a stall of this process does not count as silence.
        while (waiting := _select_unanswered(waiting)) and waited < PROBE_TIMEOUT:
            delay = min(_FIRST_POLL_DELAY + waited, _MAX_POLL_DELAY, PROBE_TIMEOUT - waited)
            await asyncio.sleep(delay)
            waited += delay
    return waiting.keys()


def _select_unanswered(probes: Mapping[str, socket.socket]) -> dict[str, socket.socket]:
    return {
        address: sock
        for address, sock in probes.items()
        if sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0] == _TCP_SYN_SENT
    }


async def probe_node(address: str) -> bool:
    """Return False only if a probe to this routing mesh address gets no response."""
    return not await find_silent_nodes((address,))


# -- monitoring ----------------------------------------------------------------------------------------------
class PeerMonitor:
    """Tracks peer reachability. `manager` holds the session's manager, or None if disconnected."""

    def __init__(
        self,
        plane: ReachabilitySink,
        manager: WatchedValue[ManagerAddr | None],
        pinger: Pinger,
        *,
        node_id: Id,
        clock: Clock,
        report: Callable[[frozenset[Id]], None],
        probe: Callable[[Iterable[str]], Awaitable[Collection[str]]] = find_silent_nodes,
    ) -> None:
        """`report` sends the set of unreachable nodes to the managers."""
        self._plane = plane
        self._manager = manager
        self._pinger = pinger
        self._node_id = node_id
        self._clock = clock
        self._report = report
        self._reported: frozenset[Id] = frozenset()
        self._probe = probe

    async def run(self) -> None:
        try:
            while True:
                await wait_first(
                    lambda: self._manager.wait_until(lambda manager: manager is None), self._probe_loop
                )
                await wait_first(
                    lambda: self._manager.wait_until(lambda manager: manager is not None), self._ping_loop
                )
                # Every ICMP packet, such as those that test the path MTU, would wake the daemon.
                self._pinger.close()
        finally:
            self._pinger.close()
            # The report outlives this monitor, and the next one, after a role change, reports only changes.
            if self._reported:
                self._report(frozenset())

    async def _probe_loop(self) -> None:
        """Probe the nodes that have backends until canceled."""
        while True:
            before = self._plane.state
            unreachable = away = await self._probe_all()
            if unreachable:
                # Report only the nodes that the managers could reach both before and after the pass.
                state, node_id = self._plane.state, self._node_id
                ready = get_backend_node_addresses(state, node_id).keys()
                away &= get_backend_node_addresses(state, node_id, unconfirmed=True).keys() - ready
                unreachable &= ready & get_backend_node_addresses(before, node_id).keys()
            await self._set_unreachable(unreachable | away)
            if unreachable != self._reported:
                self._reported = unreachable
                self._report(unreachable)
            await self._clock.sleep(align_interval(self._clock.monotonic(), PROBE_INTERVAL))

    async def _probe_all(self) -> frozenset[Id]:
        """Probe each node once and return those that did not respond."""
        silent = set[str]()

        async def attempt(batch: Iterable[str]) -> None:
            silent.update(await self._probe(batch))

        nodes = get_backend_node_addresses(self._plane.state, self._node_id, unconfirmed=True)
        addresses = list(nodes.values())
        async with asyncio.TaskGroup() as group:
            for start in range(0, len(addresses), PROBES_PER_BATCH):
                if start:
                    await self._clock.sleep(align_interval(self._clock.monotonic(), PROBE_INTERVAL))
                group.create_task(attempt(addresses[start : start + PROBES_PER_BATCH]))
        return frozenset(node for node, address in nodes.items() if address in silent)

    async def _ping_loop(self) -> None:
        """Ping the peers in turn until canceled."""
        schedule = PingSchedule(self._node_id, self._plane.state.unreachable)
        while True:
            addresses = get_ping_addresses(self._plane.state, self._node_id)
            batch = schedule.take_batch(addresses, self._clock.monotonic())
            self._pinger.ping([addresses[peer] for peer in batch])
            await self._clock.sleep(PING_INTERVAL)
            await self._set_unreachable(schedule.record_replies(addresses, self._pinger.last_reply_at))

    async def _set_unreachable(self, unreachable: frozenset[Id]) -> None:
        """Stop sending new connections to these nodes. Established connections are unaffected."""
        previous = self._plane.state.unreachable
        if unreachable == previous:
            return
        new = sorted(unreachable - previous)
        if new:
            log.warning("excluding unreachable nodes from load balancing: %s", ", ".join(new))
        try:
            await self._plane.set_unreachable_nodes(unreachable)
        except OSError as error:
            log.warning("data plane: %s", error)


# -- ICMP echo -----------------------------------------------------------------------------------------------
class IcmpPinger:
    """Sends pings through a lazily opened raw socket in the node's network namespace."""

    def __init__(self, clock: Clock, namespace: Path | None = None) -> None:
        self._clock = clock
        self._namespace = namespace
        self._socket: socket.socket | None = None
        self._sequence = 0
        self.last_reply_at: dict[str, float] = {}

    def ping(self, addresses: Iterable[str]) -> None:
        """Send an echo request to each address without waiting. Replies are recorded in `last_reply_at`."""
        try:
            sock = self._socket or self._open()
        except OSError as error:
            log.warning("cannot ping other nodes: %s", error)
            return
        self._sequence = (self._sequence + 1) & 0xFFFF
        request = build_echo_request(os.getpid() & 0xFFFF, self._sequence)
        for address in addresses:
            with suppress(OSError):
                # A send error, such as a missing route, shows up as a missing reply.
                sock.sendto(request, (address, 0))

    def _open(self) -> socket.socket:
        with enter_netns(self._namespace):
            self._socket = sock = socket.socket(
                socket.AF_INET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_ICMP
            )
        asyncio.get_running_loop().add_reader(sock, self._read_replies, sock)
        return sock

    def _read_replies(self, sock: socket.socket) -> None:
        with suppress(OSError):
            while True:
                packet, (address, _) = sock.recvfrom(2048)
                if is_echo_reply(packet, os.getpid() & 0xFFFF):
                    self.last_reply_at[address] = self._clock.monotonic()

    def close(self) -> None:
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
            self._socket = None


def build_echo_request(identifier: int, sequence: int) -> bytes:
    """Build an ICMP echo request: type 8, code 0, no payload."""
    # Ones' complement checksum (RFC 1071). The carry needs folding at most twice.
    total = (_ECHO_REQUEST << 8) + identifier + sequence
    total = (total & 0xFFFF) + (total >> 16)
    total = (total & 0xFFFF) + (total >> 16)
    return _HEADER.pack(_ECHO_REQUEST, 0, ~total & 0xFFFF, identifier, sequence)


def is_echo_reply(packet: bytes, identifier: int) -> bool:
    """Return True if an IPv4 packet is an echo reply with this identifier.

    A raw socket receives the replies for all processes.
    """
    # Skip the IPv4 header, whose length is given in 32-bit words in its first byte.
    header = (packet[0] & 0x0F) * 4 if packet else 0
    if len(packet) < header + _HEADER.size:
        return False
    kind, _, _, reply_identifier, _ = _HEADER.unpack_from(packet, header)
    return bool(kind == _ECHO_REPLY and reply_identifier == identifier)

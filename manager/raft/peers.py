"""Tracks peer addresses and batches each iteration's outgoing messages into one frame per peer.

Entries and snapshots use the transport's bulk connection, so that heartbeats never wait behind them.
"""

from manager.raft import codec
from manager.raft.codec import SnapshotChunk, WireMessage
from manager.raft.core.configuration import MemberId
from manager.raft.core.log import Log
from manager.raft.core.messages import Append
from manager.raft.interfaces import Transport

SHARED_CONNECTION_BYTES = 16 * 1024
"""This much of the log goes with the heartbeats in each term, so that a failover waits for no handshake."""


class Peers:
    def __init__(self, transport: Transport, address: str, log: Log) -> None:
        self._transport = transport
        self.own_address = address
        """The address that this member advertises in its frames."""
        self._log = log
        self._outgoing: dict[tuple[MemberId, bool], list[WireMessage]] = {}
        """Keyed by the recipient, and by whether the messages are bulk."""
        self._log_bytes: dict[MemberId, tuple[int, int]] = {}
        """The term, and the bytes of the log sent in it since the member was last unreachable."""
        self._addresses: dict[MemberId, str] = {}
        """Overrides the configuration, so that a moved member is reachable before its new address is
        committed.
        """
        self._advertised: dict[MemberId, str] = {}
        """The address that each member last advertised."""
        self._discovered: dict[MemberId, str] = {}
        """Addresses discovered for members that were unreachable at their advertised address."""

    def record_advertised(self, member: MemberId, address: str) -> None:
        """Record the address advertised in a member's frame.

        Only a changed address takes effect, because a member on a renumbered host keeps advertising its old
        address until an operator updates it.
        """
        if self._advertised.get(member) != address:
            self._advertised[member] = self._addresses[member] = address

    def record_discovered(self, member: MemberId, address: str) -> None:
        """Record an address at which the member responded."""
        self._discovered[member] = self._addresses[member] = address

    def record_unreachable(self, member: MemberId) -> None:
        """Alternate between an unreachable member's advertised and discovered addresses."""
        self._log_bytes.pop(member, None)
        discovered, advertised = self._discovered.get(member), self._advertised.get(member)
        if discovered is not None and advertised is not None:
            self._addresses[member] = advertised if self._addresses[member] == discovered else discovered

    def address_of(self, member: MemberId) -> str | None:
        address = self._addresses.get(member)
        if address is not None:
            return address
        configured = self._log.configuration.find(member)
        return configured.address if configured is not None else None

    def enqueue(self, to: MemberId, message: WireMessage) -> None:
        """Queue a message for the next `flush`."""
        self._outgoing.setdefault((to, self._count_bulk(to, message)), []).append(message)

    def _count_bulk(self, to: MemberId, message: WireMessage) -> bool:
        """Count a message toward the shared bytes. Return True if it belongs on the bulk connection."""
        if not isinstance(message, Append | SnapshotChunk):
            return False
        term, sent = self._log_bytes.get(to, (0, 0))
        sent = sent if term == message.term else 0
        if sent <= SHARED_CONNECTION_BYTES:
            sent += codec.estimate_size(message)
            self._log_bytes[to] = message.term, sent
        return sent > SHARED_CONNECTION_BYTES

    def flush(self) -> None:
        outgoing, self._outgoing = self._outgoing, {}
        for (to, is_bulk), messages in outgoing.items():
            address = self.address_of(to)
            if address is not None:
                send = self._transport.send_bulk if is_bulk else self._transport.send
                send(to, address, codec.encode(to, self.own_address, messages))

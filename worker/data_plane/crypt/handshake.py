"""Handshake that proves a peer's liveness and prevents replay across restarts. Performs no I/O.

An **epoch** is 16 random bytes that a process generates for each peer at startup. The keys for each direction
are derived from a cluster key and both epochs. A restart of either end therefore invalidates all captured
packets, and sequence numbers need not be persisted.

A handshake packet carries the sender's epoch and echoes the last epoch seen from the receiver. A packet that
echoes the local epoch is fresh, so its sender's epoch is accepted. Any other handshake gets a reply but
changes no state.

  type 1 | 0 | sender number 2 | key ID 4 | 0 | sender epoch 16 | receiver epoch or zeros 16 | HMAC-SHA256 16
"""

import hmac
from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import DataKey
from worker.data_plane.crypt.keys import Cipher, KeyRing, derive_key
from worker.data_plane.crypt.packets import (
    FRAME,
    HANDSHAKE,
    HEADER,
    OVERHEAD,
    Decryptor,
    Encryptor,
    PacketDropped,
)
from worker.data_plane.plan.encryption import CryptNode

EPOCH_SIZE = 16
_MAC_SIZE = 16
HANDSHAKE_SIZE = HEADER.size + 2 * EPOCH_SIZE + _MAC_SIZE
_UNKNOWN_EPOCH = bytes(EPOCH_SIZE)
_BURST, _RATE = 8.0, 4.0
"""Per-peer token bucket for handshakes: burst size and rate per second.

Needed because the packets that trigger handshakes can be forged.
"""


# -- peer session --------------------------------------------------------------------------------------------
class PeerSession:
    """Handshake and cipher state for one peer."""

    def __init__(
        self, local_node: CryptNode, peer: CryptNode, ring: KeyRing, *, generate_epoch: Callable[[], bytes]
    ) -> None:
        """`generate_epoch` must never return the same epoch twice."""
        self.local_node = local_node
        self.peer = peer
        self._ring = ring
        self._epoch = generate_epoch()
        """Local epoch for this peer. Sequence numbers restart with each epoch, so reusing one would reuse
        nonces.
        """
        self._peer_epoch = b""
        """The peer's epoch from the last fresh handshake; empty until one arrives."""
        self._past_peer_epochs: set[bytes] = set()
        """The peer's previous epochs. Epochs are never reused, so a packet with one of these is a replay."""
        self._encryptor: Encryptor | None = None
        """None until the peer's epoch is known."""
        self._decryptors: dict[int, Decryptor] = {}
        """Keyed by cluster key ID. The previous key decrypts packets that are in flight during a rotation."""
        self._tokens, self._refilled_at = _BURST, 0.0

    @property
    def is_ready(self) -> bool:
        """Whether the handshake has completed with a shared key, which is required for sending."""
        return self._encryptor is not None

    def rekey(self, ring: KeyRing) -> None:
        """Switch to a key ring that is a successor of the current one."""
        if ring.current_id != self._ring.current_id:
            self._encryptor = None
        self._ring = ring
        self._decryptors = {key: decryptor for key, decryptor in self._decryptors.items() if key in ring.keys}
        self._derive_keys()

    def _derive_keys(self) -> None:
        key = self._ring.current_id
        # Keep an existing encryptor, because its sequence numbers must not restart.
        if self._peer_epoch and key and self._encryptor is None:
            self._encryptor = Encryptor(
                lambda generation: self._derive_send_cipher(key, generation),
                sender_number=self.local_node.number,
                key=key,
            )

    # -- packets ---------------------------------------------------------------------------------------------
    def encrypt(self, frame: memoryview, max_payload: int) -> bytearray:
        """See `Encryptor.encrypt`. Raises PacketDropped until the handshake completes."""
        if self._encryptor is None:
            raise PacketDropped("peer silent" if self._ring.current_id else "no key yet")
        return self._encryptor.encrypt(frame, max_payload)

    def get_decryptor(self, key: int) -> Decryptor:
        """Return the decryptor for the peer's packets under this key ID. Raises PacketDropped."""
        decryptor = self._decryptors.get(key)
        if decryptor is None:
            if key not in self._ring.keys:
                raise PacketDropped("unknown key")
            if not self._peer_epoch:
                raise PacketDropped("peer silent")
            decryptor = self._decryptors[key] = Decryptor(
                lambda generation: self._derive_receive_cipher(key, generation)
            )
        return decryptor

    def _derive_send_cipher(self, key: int, generation: int) -> Cipher:
        epochs = self._epoch + self._peer_epoch
        return Cipher(
            self._ring.keys[key],
            sender=self.local_node.node_id,
            receiver=self.peer.node_id,
            epochs=epochs,
            generation=generation,
        )

    def _derive_receive_cipher(self, key: int, generation: int) -> Cipher:
        epochs = self._peer_epoch + self._epoch
        return Cipher(
            self._ring.keys[key],
            sender=self.peer.node_id,
            receiver=self.local_node.node_id,
            epochs=epochs,
            generation=generation,
        )

    # -- handshakes ------------------------------------------------------------------------------------------
    def build_handshake(self, now: float, *, peer_epoch: bytes = b"") -> bytes:
        """Build a handshake that echoes `peer_epoch`, or by default the last known peer epoch.

        Returns empty bytes if rate-limited or if there is no key.
        """
        key = self._ring.current_id
        self._tokens = min(_BURST, self._tokens + (now - self._refilled_at) * _RATE)
        self._refilled_at = now
        if not key or self._tokens < 1:
            return b""
        self._tokens -= 1
        header = HEADER.pack(HANDSHAKE, 0, self.local_node.number, key, 0)
        message = header + self._epoch + (peer_epoch or self._peer_epoch or _UNKNOWN_EPOCH)
        return message + self._compute_mac(message, key, self.local_node.node_id, self.peer.node_id)

    def handle_handshake(self, packet: bytes, now: float) -> bytes:
        """Process a handshake from the peer and return the reply, if any.

        Raises PacketDropped if it fails authentication.
        """
        key = HEADER.unpack_from(packet)[3]
        if key not in self._ring.keys:
            raise PacketDropped("unknown key")
        if len(packet) != HANDSHAKE_SIZE:
            raise PacketDropped("forged")
        message, mac = packet[:-_MAC_SIZE], packet[-_MAC_SIZE:]
        if not hmac.compare_digest(
            mac, self._compute_mac(message, key, self.peer.node_id, self.local_node.node_id)
        ):
            raise PacketDropped("forged")

        peer_epoch, echoed_epoch = (
            message[HEADER.size : HEADER.size + EPOCH_SIZE],
            message[HEADER.size + EPOCH_SIZE :],
        )
        if echoed_epoch != self._epoch:
            # Possibly a replay. Only a live peer can echo our epoch.
            return self.build_handshake(now, peer_epoch=peer_epoch)
        # Already established. Replying would start an endless exchange.
        if peer_epoch == self._peer_epoch:
            return b""
        if peer_epoch in self._past_peer_epochs:
            raise PacketDropped("replayed")
        if self._peer_epoch:
            self._past_peer_epochs.add(self._peer_epoch)
        # The peer has restarted, which invalidates all keys derived from its epoch.
        self._peer_epoch, self._encryptor, self._decryptors = peer_epoch, None, {}
        self._derive_keys()
        return self.build_handshake(now)

    def _compute_mac(self, message: bytes, key: int, sender: Id, receiver: Id) -> bytes:
        secret = derive_key(
            self._ring.keys[key], "greetings", sender=sender, receiver=receiver, salt=b"", length=32
        )
        return hmac.digest(secret, message, "sha256")[:_MAC_SIZE]


# -- peer table ----------------------------------------------------------------------------------------------
class PeerTable:
    """All peer sessions of this node, indexed by node number and by address."""

    def __init__(self, *, generate_epoch: Callable[[], bytes]) -> None:
        self._generate_epoch = generate_epoch
        self._ring = KeyRing()
        self._local_node: CryptNode | None = None
        self._by_number: dict[int, PeerSession] = {}
        self.by_address: dict[str, PeerSession] = {}
        self.dropped: Counter[str] = Counter()

    @property
    def keys(self) -> tuple[int, ...]:
        return tuple(self._ring.keys)

    def apply(
        self, local_node: CryptNode, peers: Iterable[CryptNode], keys: Sequence[DataKey] | None
    ) -> None:
        """Update the peers and, unless None, the keys. Unchanged peers keep their sessions."""
        ring = self._ring if keys is None else KeyRing(keys)
        # If sequence numbers cannot safely continue, restart all sessions with new epochs and hence new keys.
        previous = (
            self._by_number if local_node == self._local_node and ring.is_successor_of(self._ring) else {}
        )
        self._local_node, self._ring = local_node, ring
        self._by_number = {}
        for peer in peers:
            session = previous.get(peer.number)
            if session is None or session.peer != peer:
                session = PeerSession(local_node, peer, ring, generate_epoch=self._generate_epoch)
            session.rekey(ring)
            self._by_number[peer.number] = session
        self.by_address = {session.peer.address: session for session in self._by_number.values()}

    def process_datagrams(
        self, datagrams: memoryview, size: int, now: float
    ) -> tuple[list[bytes], list[tuple[bytes, PeerSession]]]:
        """Decrypt a batch of datagrams and return (frames, handshakes to send).

        Each datagram is `size` bytes long, except that the last may be shorter.
        """
        frames: list[bytes] = []
        replies: list[tuple[bytes, PeerSession]] = []
        for start in range(0, len(datagrams), size):
            packet = datagrams[start : start + size]
            try:
                if len(packet) < OVERHEAD:
                    raise PacketDropped("not ours")
                kind, fragment_field, sender, key, number = HEADER.unpack_from(packet)
                session = self._by_number.get(sender)
                if session is None:
                    raise PacketDropped("unknown sender")
                if kind == FRAME:
                    frame = session.get_decryptor(key).decrypt(packet, fragment_field, number)
                    if frame:
                        frames.append(frame)
                elif kind == HANDSHAKE:
                    reply = session.handle_handshake(bytes(packet), now)
                    if reply:
                        replies.append((reply, session))
                else:
                    raise PacketDropped("not ours")
            except PacketDropped as error:
                self.dropped[str(error)] += 1
                replies += self._build_resync_handshake(packet, str(error), now)
        return frames, replies

    def _build_resync_handshake(
        self, packet: memoryview, reason: str, now: float
    ) -> list[tuple[bytes, PeerSession]]:
        """Return a handshake for a peer whose frame could not be decrypted.

        The frame may predate a restart of either side, and a handshake resynchronizes both.
        """
        if reason in ("not ours", "unknown sender", "replayed") or packet[0] != FRAME:
            return []
        session = self._by_number[HEADER.unpack_from(packet)[2]]
        handshake = session.build_handshake(now)
        return [(handshake, session)] if handshake else []

    def build_pending_handshakes(
        self, addresses: Iterable[str], now: float
    ) -> list[tuple[bytes, PeerSession]]:
        """Return handshakes for the peers at `addresses` whose sessions are not established yet."""
        handshakes = []
        for address in addresses:
            session = self.by_address.get(address)
            if session is None or session.is_ready:
                continue
            handshake = session.build_handshake(now)
            if handshake:
                handshakes.append((handshake, session))
        return handshakes

"""Packet format of encrypted networks, with encryption, decryption and replay protection.

  type 1 | fragment 1 | sender number 2 | key ID 4 | sequence number 8 | ciphertext | tag 16

The header is authenticated as associated data. The kernel delivers up to 64 KiB of TCP data as one frame.
Frames larger than a packet are fragmented, and the fragments are encrypted separately with consecutive
sequence numbers. `fragment` holds the index, and its top bit marks the last one. A frame is delivered only if
all its fragments arrive.

The nonce is a per-key salt followed by the sequence number, whose upper 32 bits are the key generation. A new
key is derived every 2^32 packets, so a nonce is never reused with the same key.
"""

import struct
from collections import OrderedDict
from collections.abc import Callable

from cryptography.exceptions import InvalidTag

from worker.data_plane.crypt.keys import Cipher

HEADER = struct.Struct("!BBHIQ")
TAG_SIZE = 16
OVERHEAD = HEADER.size + TAG_SIZE
FRAME, HANDSHAKE = 1, 2
LAST_FRAGMENT = 0x80
MAX_FRAGMENTS = 128
GENERATION_SHIFT = 32
"""Number of low bits of the sequence number that count packets within one key generation."""
_MAX_PARTIAL_FRAMES = 16

CipherFactory = Callable[[int], Cipher]
"""Returns the cipher for a key generation."""


class PacketDropped(Exception):
    """A packet was dropped. The message is the name of its drop counter."""


# -- encryption ----------------------------------------------------------------------------------------------
class Encryptor:
    """Encrypts frames for one receiver under one cluster key."""

    def __init__(
        self, make_cipher: CipherFactory, *, sender_number: int, key: int, last_sequence: int = 0
    ) -> None:
        self._make_cipher = make_cipher
        self._sender_number = sender_number
        self._key = key
        self._last_sequence = last_sequence
        """Must increase monotonically, because nonce reuse breaks AES-GCM."""
        self._cipher = make_cipher(last_sequence >> GENERATION_SHIFT)

    def encrypt(self, frame: memoryview, max_payload: int) -> bytearray:
        """Encrypt a frame into concatenated packets, each but the last with `max_payload` bytes of payload.

        Raises PacketDropped if the frame needs too many fragments.
        """
        size = len(frame)
        last_index = max(size - 1, 0) // max_payload
        if last_index >= MAX_FRAGMENTS:
            raise PacketDropped("too large")
        packets, sequence = bytearray(), self._last_sequence
        cipher = self._cipher
        for index in range(last_index + 1):
            sequence += 1
            if not sequence & ((1 << GENERATION_SHIFT) - 1):
                cipher = self._cipher = self._make_cipher(sequence >> GENERATION_SHIFT)
            fragment_field = index if index < last_index else index | LAST_FRAGMENT
            header = HEADER.pack(FRAME, fragment_field, self._sender_number, self._key, sequence)
            content = frame[index * max_payload : (index + 1) * max_payload]
            packets += header
            # The nonce is the salt plus the sequence number, which ends the header.
            packets += cipher.aead.encrypt(cipher.salt + header[8:], content, header)
        self._last_sequence = sequence
        return packets


# -- decryption ----------------------------------------------------------------------------------------------
class Decryptor:
    """Decrypts packets from one sender under one cluster key."""

    def __init__(self, make_cipher: CipherFactory) -> None:
        self._make_cipher = make_cipher
        self._generation = 0
        self._cipher = make_cipher(0)
        """The cipher for the most recent packet's generation."""
        self._window = ReplayWindow()
        self._partial_frames: OrderedDict[int, _PartialFrame] = OrderedDict()
        """Keyed by the sequence number of the first fragment."""

    def decrypt(self, packet: memoryview, fragment_field: int, sequence: int) -> bytes | None:
        """Decrypt a packet and return its frame, or None while fragments are missing.

        `fragment_field` and `sequence` come from the packet header. Raises PacketDropped.
        """
        if not self._window.is_fresh(sequence):
            raise PacketDropped("replayed")
        if sequence >> GENERATION_SHIFT != self._generation:
            self._switch_generation(sequence >> GENERATION_SHIFT)
        header = packet[: HEADER.size]
        try:
            content = self._cipher.aead.decrypt(self._cipher.salt + header[8:], packet[HEADER.size :], header)
        except InvalidTag:
            raise PacketDropped("forged") from None
        self._window.accept(sequence)
        if fragment_field == LAST_FRAGMENT:
            return content
        return self._reassemble(sequence, fragment_field, content)

    def _switch_generation(self, generation: int) -> None:
        """Switch to an adjacent key generation.

        Packets of two generations can interleave around a rollover. Any other generation is forged, and is
        rejected before the cost of deriving a key.
        """
        if abs(generation - (self._window.top >> GENERATION_SHIFT)) > 1:
            raise PacketDropped("forged")
        self._generation, self._cipher = generation, self._make_cipher(generation)

    def _reassemble(self, sequence: int, fragment_field: int, content: bytes) -> bytes | None:
        """Add a fragment to its frame, and return the frame once it is complete.

        Only a few partial frames are kept, because lost fragments are never retransmitted.
        """
        index = fragment_field & ~LAST_FRAGMENT
        partial_frame = self._partial_frames.get(sequence - index)
        if partial_frame is None:
            partial_frame = self._partial_frames[sequence - index] = _PartialFrame()
            if len(self._partial_frames) > _MAX_PARTIAL_FRAMES:
                self._partial_frames.popitem(last=False)
        partial_frame.parts[index] = content
        if fragment_field & LAST_FRAGMENT:
            partial_frame.count = index + 1
        if len(partial_frame.parts) != partial_frame.count:
            return None
        del self._partial_frames[sequence - index]
        return b"".join(partial_frame.parts[index] for index in range(partial_frame.count))


class _PartialFrame:
    """A frame that is being reassembled."""

    __slots__ = ("count", "parts")

    def __init__(self) -> None:
        self.parts: dict[int, bytes] = {}
        self.count = 0
        """Total number of fragments, or 0 until the last one arrives."""


REPLAY_WINDOW_SIZE = 8192
"""Maximum reordering, in packets. Bursts can take different network paths, and 1 MB is about 700 packets."""


class ReplayWindow:
    """Anti-replay window (RFC 4303, section 3.4.3), implemented as a ring buffer as in RFC 6479.

    Sequence numbers start at 1. Each number in the window has a one-byte slot, which is reused as the window
    advances.
    """

    __slots__ = ("_seen", "top")

    def __init__(self) -> None:
        self.top = 0
        self._seen = bytearray(REPLAY_WINDOW_SIZE)

    def is_fresh(self, sequence: int) -> bool:
        """Return True if the sequence number is ahead of the window, or inside it and not yet seen."""
        top = self.top
        return sequence > top or (
            sequence > top - REPLAY_WINDOW_SIZE
            and sequence > 0
            and not self._seen[sequence % REPLAY_WINDOW_SIZE]
        )

    def accept(self, sequence: int) -> None:
        """Mark an authenticated packet as seen. Accepting others would let anyone advance the window."""
        top, seen = self.top, self._seen
        if sequence > top:
            if sequence - top >= REPLAY_WINDOW_SIZE:
                self._seen = seen = bytearray(REPLAY_WINDOW_SIZE)
            else:
                for skipped in range(top + 1, sequence):
                    seen[skipped % REPLAY_WINDOW_SIZE] = 0
            self.top = sequence
        seen[sequence % REPLAY_WINDOW_SIZE] = 1

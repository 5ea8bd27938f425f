"""Wire format of Raft messages: MessagePack frames.

A frame holds up to about 1 MiB, or a single larger entry, and always stays below the transport's 4 MiB limit.
Messages are encoded as arrays. New fields must be appended and have a default, because members run different
versions during an upgrade.
"""

from collections.abc import Iterable, Iterator, Sequence

import msgspec

from manager.raft.core.configuration import MemberId
from manager.raft.core.entries import SnapshotMeta, estimate_entry_size
from manager.raft.core.messages import (
    Append,
    Appended,
    Committed,
    Heartbeat,
    HeartbeatReply,
    PreVote,
    PreVoteReply,
    ReadReply,
    ReadRequest,
    Rejected,
    Stale,
    TimeoutNow,
    Vote,
    VoteReply,
)

MAX_FRAME_BYTES = 1024 * 1024
"""Soft limit on frame size. Further messages go into a new frame."""
_MESSAGE_OVERHEAD = 64
"""Upper bound on a message's size in bytes, excluding entries and chunks."""


class SnapshotChunk(msgspec.Struct, frozen=True, kw_only=True, gc=False, array_like=True, tag=32):
    """One chunk of a snapshot. In the last chunk, `number + 1 == count`."""

    term: int
    snapshot: SnapshotMeta
    number: int
    count: int
    chunk: bytes


class SnapshotAck(msgspec.Struct, frozen=True, kw_only=True, gc=False, array_like=True, tag=33):
    """Cumulative acknowledgment of all snapshot chunks below `number`, the next chunk expected."""

    index: int
    number: int


WireMessage = (
    PreVote
    | PreVoteReply
    | Vote
    | VoteReply
    | Append
    | Appended
    | Rejected
    | Heartbeat
    | HeartbeatReply
    | Stale
    | TimeoutNow
    | ReadRequest
    | ReadReply
    | Committed
    | SnapshotChunk
    | SnapshotAck
)


class Envelope(msgspec.Struct, frozen=True, kw_only=True, gc=False, array_like=True):
    """A batch of messages for one member. Includes the sender's address, which a new member lacks."""

    to: MemberId
    address: str
    messages: tuple[WireMessage, ...]


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Envelope)


def encode(to: MemberId, address: str, messages: Sequence[WireMessage]) -> list[bytes]:
    """Encode the messages, in order, into as few frames as the size limit allows."""
    return [
        _encoder.encode(Envelope(to=to, address=address, messages=tuple(batch)))
        for batch in _partition(messages)
    ]


def decode(frame: bytes) -> Envelope:
    """Decode a frame. Raises `msgspec.MsgspecError` if it is malformed."""
    return _decoder.decode(frame)


def _partition(messages: Sequence[WireMessage]) -> Iterable[Sequence[WireMessage]]:
    """Group messages into frames, with a fast path for the common case of a single message."""
    if len(messages) == 1:
        return (messages,)
    return _split(messages)


def _split(messages: Sequence[WireMessage]) -> Iterator[list[WireMessage]]:
    batch: list[WireMessage] = []
    total = 0
    for message in messages:
        size = estimate_size(message)
        # Messages are never split, so an oversized one gets a separate frame.
        if batch and total + size > MAX_FRAME_BYTES:
            yield batch
            batch, total = [], 0
        batch.append(message)
        total += size
    yield batch


def estimate_size(message: WireMessage) -> int:
    if isinstance(message, Append):
        return _MESSAGE_OVERHEAD + sum(map(estimate_entry_size, message.entries))
    if isinstance(message, SnapshotChunk):
        return _MESSAGE_OVERHEAD + len(message.chunk)
    return _MESSAGE_OVERHEAD

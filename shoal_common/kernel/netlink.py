"""Minimal netlink client: attributes, acknowledged batches and dumps.

All calls block, so they run in the worker thread.

pyroute2 is not used because the data plane sends thousands of FDB entries: each takes 7 us in a batch here,
versus 340-540 us with pyroute2. Importing it would also add 11 MiB to the daemon.
"""

import errno
import os
import socket
import struct
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from shoal_common.kernel.netns import enter_netns

REQUEST, ACK, REPLACE, EXCLUSIVE, CREATE = 0x1, 0x4, 0x100, 0x200, 0x400
DUMP = 0x300
_DUMP_INTERRUPTED = 0x10
_NESTED = 0x8000
_HEADER = struct.Struct("=IHHII")
_ATTRIBUTE = struct.Struct("=HH")
_ERROR, _DONE = 2, 3
_BATCH_BEGIN, _BATCH_END, _GENERATION = 0x10, 0x11, 1
# Socket options: omit the request payload from ACKs, and include error messages (extended ACK).
_SOL_NETLINK, _CAP_ACK, _EXT_ACK = 270, 10, 11
_MAX_BATCH_SIZE = 50
"""The ACKs for a batch must fit in the receive buffer."""


class NetlinkError(OSError):
    """The kernel rejected a netlink request."""

    def __init__(self, error_code: int, description: str, detail: str = "") -> None:
        super().__init__(
            error_code, f"{description}: {os.strerror(error_code)}" + (f" ({detail})" if detail else "")
        )


class NetlinkRequest:
    """A netlink message, plus the errnos that mean the desired state already holds."""

    __slots__ = ("body", "description", "flags", "ignored_errnos", "kind")

    def __init__(
        self, kind: int, flags: int, body: bytes, *, description: str, ignored_errnos: tuple[int, ...] = ()
    ) -> None:
        self.kind = kind
        self.flags = flags
        self.body = body
        self.description = description
        self.ignored_errnos = ignored_errnos


def pack_attribute(kind: int, payload: bytes) -> bytes:
    """Encode an attribute: header, payload and padding."""
    length = 4 + len(payload)
    return _ATTRIBUTE.pack(length, kind) + payload + b"\0" * (-length % 4)


def pack_nested(kind: int, *children: bytes) -> bytes:
    return pack_attribute(kind | _NESTED, b"".join(children))


def pack_u8(kind: int, value: int) -> bytes:
    return pack_attribute(kind, bytes((value,)))


def pack_u32(kind: int, value: int) -> bytes:
    return pack_attribute(kind, struct.pack("=I", value))


def pack_string(kind: int, value: str) -> bytes:
    return pack_attribute(kind, value.encode() + b"\0")


def parse_attributes(body: bytes, start: int = 0) -> dict[int, bytes]:
    """Parse the attributes from offset `start` into a dict by type. The last duplicate wins."""
    return dict(_iter_attributes(body, start))


def iter_attribute_payloads(body: bytes) -> Iterator[bytes]:
    """Yield the payload of each element in a nested attribute list."""
    return (payload for _, payload in _iter_attributes(body, 0))


def _iter_attributes(body: bytes, start: int) -> Iterator[tuple[int, bytes]]:
    end = len(body)
    while start + 4 <= end:
        length, kind = _ATTRIBUTE.unpack_from(body, start)
        # An invalid length would cause an infinite loop.
        if length < 4:
            break
        # Mask out NLA_F_NESTED and NLA_F_NET_BYTEORDER.
        yield kind & 0x3FFF, body[start + 4 : start + length]
        start += (length + 3) & ~3


MAX_DUMP_ATTEMPTS = 25
"""On a host that is starting many containers, most dumps are interrupted by interface changes."""


class Netlink:
    """A netlink socket, bound to the network namespace that it was created in."""

    def __init__(self, protocol: int = socket.NETLINK_ROUTE, *, namespace: str | Path | None = None) -> None:
        with enter_netns(namespace):
            self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol)
        # The kernel replies immediately, but a lost reply must not block the worker thread forever.
        self._socket.settimeout(10)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
        self._socket.setsockopt(_SOL_NETLINK, _CAP_ACK, 1)
        self._socket.setsockopt(_SOL_NETLINK, _EXT_ACK, 1)
        # Let the kernel assign the port ID, so that sockets in the same process don't collide.
        self._socket.bind((0, 0))
        self._sequence = 0

    @property
    def port_id(self) -> int:
        """Identifies this socket in the events that its requests cause."""
        return int(self._socket.getsockname()[0])

    def close(self) -> None:
        self._socket.close()

    def execute(self, *requests: NetlinkRequest) -> None:
        """Send the requests in order. If any fail, finish the current batch and raise the first error."""
        for start in range(0, len(requests), _MAX_BATCH_SIZE):
            self._execute_batch(requests[start : start + _MAX_BATCH_SIZE])

    def _execute_batch(self, requests: Sequence[NetlinkRequest]) -> None:
        pending: dict[int, NetlinkRequest] = {}
        packet = bytearray()
        for request in requests:
            self._sequence += 1
            pending[self._sequence] = request
            # Without ACK, the kernel replies only to failed requests.
            packet += _HEADER.pack(
                16 + len(request.body), request.kind, request.flags | REQUEST | ACK, self._sequence, 0
            )
            packet += request.body + b"\0" * (-len(request.body) % 4)
        self._socket.send(packet)
        first_error: NetlinkError | None = None
        # Keep reading after a failure, or unread replies would fill the socket buffer.
        while pending:
            for kind, sequence, _, body in self._receive():
                if kind == _ERROR and sequence in pending:
                    error = _parse_ack(pending.pop(sequence), body)
                    first_error = first_error or error
        if first_error:
            raise first_error

    def transact(self, subsystem: int, generation: int, requests: Sequence[NetlinkRequest]) -> int:
        """Apply the requests atomically, provided that the netfilter ruleset is still at `generation`.

        Returns the new generation. Raises NetlinkError.
        """
        header = struct.pack("!BBH", 0, 0, subsystem)
        begin = NetlinkRequest(
            _BATCH_BEGIN,
            0,
            header + pack_attribute(_GENERATION, struct.pack("!I", generation)),
            description="begin transaction",
        )
        # Netfilter rejects the whole batch if the ruleset has changed since this generation.
        batch = (begin, *requests, NetlinkRequest(_BATCH_END, 0, header, description="commit"))
        first, last = self._sequence + 1, self._sequence + len(batch) - 1
        self._sequence += len(batch)
        packet = bytearray()
        for sequence, request in enumerate(batch, first):
            flags = request.flags | REQUEST | (ACK if sequence == last else 0)
            packet += _HEADER.pack(16 + len(request.body), request.kind, flags, sequence, 0) + request.body
        self._socket.send(packet)
        # An error identifies its request by sequence number. An ACK for the last request means success.
        while True:
            for kind, sequence, _, body in self._receive():
                if kind != _ERROR or not first <= sequence < first + len(batch):
                    continue
                error = _parse_ack(batch[sequence - first], body)
                if error is not None:
                    raise error
                if sequence == last:
                    return generation + 1

    def query(self, kind: int, body: bytes) -> bytes:
        """Send a request and return the payload of its single reply."""
        self._sequence += 1
        self._socket.send(_HEADER.pack(16 + len(body), kind, REQUEST, self._sequence, 0) + body)
        while True:
            for reply_type, sequence, _, payload in self._receive():
                if sequence != self._sequence:
                    continue
                if reply_type == _ERROR:
                    raise NetlinkError(-struct.unpack_from("=i", payload)[0], f"query netlink type {kind}")
                return payload

    def dump(self, kind: int, body: bytes) -> list[bytes]:
        """Return all objects of a type, retrying if concurrent changes interrupt the dump."""
        for _ in range(MAX_DUMP_ATTEMPTS):
            objects = self._dump_once(kind, body)
            if objects is not None:
                return objects
        raise NetlinkError(errno.EAGAIN, f"dump netlink type {kind}")

    def _dump_once(self, kind: int, body: bytes) -> list[bytes] | None:
        """Run one dump. Return None if it was interrupted by a concurrent change."""
        self._sequence += 1
        self._socket.send(_HEADER.pack(16 + len(body), kind, REQUEST | DUMP, self._sequence, 0) + body)
        objects: list[bytes] = []
        is_interrupted = False
        while True:
            for reply_type, sequence, flags, payload in self._receive():
                if sequence != self._sequence:
                    continue
                # Always read to the end: until then, the kernel won't start another dump on this socket.
                is_interrupted = is_interrupted or bool(flags & _DUMP_INTERRUPTED)
                if reply_type == _DONE and is_interrupted:
                    return None
                # NLMSG_DONE also carries an error code, which indicates an incomplete dump.
                if reply_type in (_DONE, _ERROR) and _parse_error_code(payload) < 0:
                    raise NetlinkError(-_parse_error_code(payload), f"dump netlink type {kind}")
                if reply_type == _DONE:
                    return objects
                objects.append(payload)

    def _receive(self) -> Iterator[tuple[int, int, int, bytes]]:
        packet = self._socket.recv(1 << 18)
        offset = 0
        while offset + 16 <= len(packet):
            length, kind, flags, sequence, _ = _HEADER.unpack_from(packet, offset)
            yield kind, sequence, flags, packet[offset + 16 : offset + length]
            offset += (length + 3) & ~3


def _parse_error_code(payload: bytes) -> int:
    """Return 0 for success, or a negative errno."""
    (error_code,) = struct.unpack_from("=i", payload)
    return int(error_code)


def _parse_ack(request: NetlinkRequest, body: bytes) -> NetlinkError | None:
    error_code = -_parse_error_code(body)
    if error_code == 0 or error_code in request.ignored_errnos:
        return None
    # Extended ACK attributes follow the error code (4 bytes) and the request header (16 bytes).
    details: Mapping[int, bytes] = parse_attributes(body, 20) if len(body) > 20 else {}
    return NetlinkError(
        error_code, request.description, details.get(1, b"").rstrip(b"\0").decode(errors="replace")
    )

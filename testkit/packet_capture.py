"""Packet capture and injection on a lab switch.

Tests of encrypted networks use it to inspect traffic between hosts and to replay packets.
"""

import socket
import threading
from contextlib import suppress
from types import TracebackType

from testkit.netlab import Lab

_ETH_P_ALL = 0x0003
_UDP = 17


class PacketCapture:
    """Context manager that captures every frame on the switch."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        with lab.on_the_wire():
            self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL))
        self._socket.setsockopt(socket.SOL_SOCKET, 33, 64 << 20)
        self._socket.settimeout(0.1)
        self._stop_event = threading.Event()
        self._thread = threading.Thread(target=self._record, name="wiretap")
        self.frames: list[bytes] = []

    def __enter__(self) -> PacketCapture:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.end()

    def end(self) -> None:
        self._stop_event.set()
        if self._thread.is_alive():
            self._thread.join()
        self._socket.close()

    def _record(self) -> None:
        while not self._stop_event.is_set():
            with suppress(TimeoutError):
                self.frames.append(self._socket.recv(1 << 17))

    def saw(self, text: bytes) -> int:
        """Return the number of captured frames that contain `text`."""
        return sum(text in frame for frame in list(self.frames))

    def datagrams(self, *, to: str, port: int) -> list[bytes]:
        """Return the Ethernet frames of UDP datagrams sent to this address and port.

        Frames are deduplicated, because the switch sees each on both ingress and egress.
        """
        destination = socket.inet_aton(to)
        udp_frames = (
            f
            for f in list(self.frames)
            if f[12:14] == b"\x08\x00" and f[23] == _UDP and f[30:34] == destination
        )
        return list(
            dict.fromkeys(frame for frame in udp_frames if int.from_bytes(frame[36:38], "big") == port)
        )


def inject_frame(lab: Lab, frame: bytes, *, towards: str) -> None:
    """Inject a frame at the switch, like an on-path machine.

    The UDP checksum is zeroed, because it may not have been computed yet at capture time.
    """
    with lab.on_the_wire():
        packet_socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    with packet_socket:
        packet_socket.bind((lab.port(towards), 0))
        packet_socket.send(frame[:40] + b"\0\0" + frame[42:])

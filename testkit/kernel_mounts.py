"""Real mounts that stand in for a file server: a share, and a silent one. They need root."""

import ctypes
import errno
import os
import select
import struct
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

_LOOKUP, _FORGET, _GETATTR, _INIT, _OPENDIR, _READDIR, _RELEASEDIR, _BATCH_FORGET = (
    1,
    2,
    3,
    26,
    27,
    28,
    29,
    42,
)
_MNT_DETACH = 2
_libc = ctypes.CDLL(None, use_errno=True)


def _mount(source: str, directory: Path, kind: str, options: str) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    if _libc.mount(source.encode(), bytes(directory), kind.encode(), 0, options.encode()):
        pytest.skip(f"this kernel can't mount {kind}: {os.strerror(ctypes.get_errno())}")


def _unmount(directory: Path) -> None:
    _libc.umount2(bytes(directory), _MNT_DETACH)


@contextmanager
def silent_share(directory: Path, kind: str = "fuse.sshfs") -> Iterator[int]:
    """Mount a filesystem that nobody serves. Every access blocks until the block ends, and then fails."""
    if not os.path.exists("/dev/fuse"):
        pytest.skip("this machine has no FUSE")
    device = os.open("/dev/fuse", os.O_RDWR)
    try:
        _mount("nas:/export", directory, kind, f"fd={device},rootmode=40000,user_id=0,group_id=0,allow_other")
        try:
            yield device
        finally:
            _unmount(directory)
    finally:
        os.close(device)


@contextmanager
def empty_share(directory: Path, kind: str = "fuse.sshfs") -> Iterator[None]:
    """Mount an empty, read-only filesystem of a kind that counts as shared."""
    with silent_share(directory, kind) as device, _serving(device, lambda: _answer_fuse(device)):
        yield


def _answer_fuse(device: int) -> None:
    _, opcode, unique = struct.unpack_from("=IIQ", os.read(device, 1 << 20))
    replies = {
        _INIT: struct.pack("=4I2HI", 7, 19, 0, 0, 1, 1, 4096),
        _GETATTR: struct.pack("=16x6Q10I", 1, *[0] * 8, 0o40755, 2, 0, 0, 0, 4096, 0),
        _OPENDIR: bytes(16),
        _READDIR: b"",
        _RELEASEDIR: b"",
    }
    if opcode not in (_FORGET, _BATCH_FORGET):
        error = 0 if opcode in replies else -errno.ENOENT if opcode == _LOOKUP else -errno.ENOSYS
        body = replies.get(opcode, b"")
        os.write(device, struct.pack("=IiQ", 16 + len(body), error, unique) + body)


@contextmanager
def _serving(descriptor: int, answer: Callable[[], None]) -> Iterator[None]:
    stop = threading.Event()

    def serve() -> None:
        while not stop.is_set():
            if select.select([descriptor], [], [], 0.02)[0]:
                answer()

    (thread := threading.Thread(target=serve)).start()
    try:
        yield
    finally:
        stop.set()
        thread.join()

"""TAP devices for encrypted overlays. The daemon creates them, and the encryption helper attaches to them."""

import fcntl
import os
import struct

_TUN_PATH = "/dev/net/tun"
_TUNSETIFF, _TUNSETPERSIST, _TUNSETOFFLOAD, _TUNSETVNETHDRSZ, _TUNSETVNETLE = (
    0x400454CA,
    0x400454CB,
    0x400454D0,
    0x400454D8,
    0x400454DC,
)
_IFF_TAP, _IFF_NO_PI, _IFF_VNET_HDR = 0x0002, 0x1000, 0x4000
_TUN_F_CSUM, _TUN_F_TSO4, _TUN_F_TSO6, _TUN_F_TSO_ECN = 0x01, 0x02, 0x04, 0x08
_VNET_HEADER_SIZE = 10


def check_tap_support() -> str:
    """Return the reason that TAP devices are unavailable on this host, or "" if they are available."""
    try:
        os.close(os.open(_TUN_PATH, os.O_RDWR | os.O_CLOEXEC))
    except OSError as error:
        return f"cannot open {_TUN_PATH}: {error.strerror}. Load the tun module with `modprobe tun`"
    return ""


def create_persistent(name: str) -> None:
    """Create a persistent TAP device if it does not exist. Raises OSError."""
    fd = attach(name)
    try:
        fcntl.ioctl(fd, _TUNSETPERSIST, 1)
    finally:
        os.close(fd)


def attach(name: str) -> int:
    """Attach to a TAP device and return a non-blocking file descriptor.

    Raises OSError if another process is attached.
    """
    fd = os.open(_TUN_PATH, os.O_RDWR | os.O_CLOEXEC | os.O_NONBLOCK)
    try:
        fcntl.ioctl(
            fd, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TAP | _IFF_NO_PI | _IFF_VNET_HDR)
        )
        fcntl.ioctl(fd, _TUNSETVNETHDRSZ, struct.pack("i", _VNET_HEADER_SIZE))
        fcntl.ioctl(fd, _TUNSETVNETLE, struct.pack("i", 1))
        # With TSO, the kernel delivers up to 64 KiB of TCP data per frame.
        fcntl.ioctl(fd, _TUNSETOFFLOAD, _TUN_F_CSUM | _TUN_F_TSO4 | _TUN_F_TSO6 | _TUN_F_TSO_ECN)
    except OSError:
        os.close(fd)
        raise
    return fd

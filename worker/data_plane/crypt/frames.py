"""Ethernet frame and ARP helpers for TAP devices.

Each frame is preceded by a 10-byte virtio-net header that describes checksum and segmentation offloads.
"""

import struct

VNET_HEADER_SIZE = 10
"""Size of struct virtio_net_hdr (little-endian).

The header is tunneled with the frame, so neither end has to compute checksums or segment 64 KiB frames.
"""
_ETHERNET = struct.Struct("!6s6sH")
_ARP = struct.Struct("!HHBBH6s4s6s4s")
_ARP_TYPE = 0x0806
_IPV4_REQUEST = (1, 0x0800, 6, 4, 1)
MIN_FRAME_SIZE = VNET_HEADER_SIZE + _ETHERNET.size


def destination_mac(frame: memoryview) -> bytes:
    return bytes(frame[VNET_HEADER_SIZE : VNET_HEADER_SIZE + 6])


def is_multicast(mac: bytes) -> bool:
    return bool(mac[0] & 1)


def parse_arp_target(frame: memoryview) -> bytes:
    """Return the target IPv4 address of an ARP request, or empty bytes for other frames."""
    if (
        len(frame) < MIN_FRAME_SIZE + _ARP.size
        or _ETHERNET.unpack_from(frame, VNET_HEADER_SIZE)[2] != _ARP_TYPE
    ):
        return b""
    *head, _, sender_ip, _, target_ip = _ARP.unpack_from(frame, MIN_FRAME_SIZE)
    # Ignore requests for the sender's own address, which are duplicate address detection.
    return target_ip if tuple(head) == _IPV4_REQUEST and target_ip != sender_ip else b""


def build_arp_reply(request: memoryview, mac: bytes) -> bytes:
    """Build an ARP reply that maps the requested address to `mac`."""
    *_, sender_mac, sender_ip, _, target_ip = _ARP.unpack_from(request, MIN_FRAME_SIZE)
    ethernet = _ETHERNET.pack(sender_mac, mac, _ARP_TYPE)
    # A zeroed virtio-net header means that no checksum or segmentation is pending.
    return (
        bytes(VNET_HEADER_SIZE)
        + ethernet
        + _ARP.pack(1, 0x0800, 6, 4, 2, mac, target_ip, sender_mac, sender_ip)
    )

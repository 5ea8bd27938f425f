"""Handles the DNS messages that the fast path cannot parse: other classes, several questions, extra records.

dnspython takes 12 MiB and doubles the startup time, so it is imported on first use. This module must be
imported at startup: the process outlives upgrades, which can move or change the file.
"""

lazy import dns.exception
lazy import dns.message
lazy import dns.opcode
lazy import dns.rcode

from worker.data_plane.dns import wire


def build_rejection(packet: bytes) -> bytes:
    """Return a well-formed error response, or empty bytes if no response should be sent."""
    try:
        message = dns.message.from_wire(packet, ignore_trailing=True)
    except dns.exception.DNSException, ValueError:
        return wire.encode_error_response(packet, wire.FORMERR)
    # Never respond to a response: two servers could loop forever.
    if message.flags & 0x8000:
        return b""
    response = dns.message.make_response(message, recursion_available=True)
    response.set_rcode(dns.rcode.NOTIMP if message.opcode() != dns.opcode.QUERY else dns.rcode.REFUSED)
    return response.to_wire()

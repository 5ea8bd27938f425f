"""An upstream DNS server on a lab host, whose records a test can change."""

import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import dns.message
import dns.query
import dns.rcode
import dns.rdatatype
import dns.rrset

from testkit.netlab import Host


class NameServer:
    """Answers as a recursive resolver does, over UDP and TCP."""

    def __init__(self) -> None:
        self.records: dict[str, list[str]] = {}
        """Addresses by name, or the name of a CNAME's target, which ends with a dot."""
        self.ttl = 0
        self.queries: list[str] = []

    def answer(self, query: dns.message.Message) -> dns.message.Message:
        response = dns.message.make_response(query, recursion_available=True)
        name, kind = query.question[0].name.to_text().lower(), query.question[0].rdtype
        self.queries.append(name.rstrip("."))
        while (values := self.records.get(name.rstrip("."))) and values[0].endswith("."):
            response.answer.append(dns.rrset.from_text(name, self.ttl, "IN", "CNAME", values[0]))
            name = values[0]
        if values is None:
            response.set_rcode(dns.rcode.NXDOMAIN)
        elif matching := [
            value for value in values if kind == (dns.rdatatype.AAAA if ":" in value else dns.rdatatype.A)
        ]:
            response.answer.append(dns.rrset.from_text_list(name, self.ttl, "IN", kind, matching))
        return response

    def serve_udp(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while (received := listener.recvfrom(4096))[0]:
                listener.sendto(self.answer(dns.message.from_wire(received[0])).to_wire(), received[1])

    def serve_tcp(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                with listener.accept()[0] as client:
                    dns.query.send_tcp(client, self.answer(dns.query.receive_tcp(client)[0]))


@contextmanager
def run_name_server(host: Host) -> Iterator[NameServer]:
    """Serve on port 53 of the host's address."""
    server = NameServer()
    with host.inside():
        udp, tcp = socket.socket(type=socket.SOCK_DGRAM), socket.create_server((host.address, 53))
    with udp, tcp:
        udp.bind((host.address, 53))
        threads = [
            threading.Thread(target=serve, args=(listener,))
            for serve, listener in ((server.serve_udp, udp), (server.serve_tcp, tcp))
        ]
        for thread in threads:
            thread.start()
        try:
            yield server
        finally:
            for listener, thread in zip((udp, tcp), threads, strict=True):
                with suppress(OSError):  # It wakes the thread even though the socket isn't connected.
                    listener.shutdown(socket.SHUT_RDWR)
                thread.join()

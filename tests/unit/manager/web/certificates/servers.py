"""Small servers on loopback: DNS, also with updates, and HTTP."""

import asyncio
import ssl
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager

import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdatatype
import dns.rrset
import dns.tsig
import dns.update
from dns.rdatatype import RdataType

BROKEN = "broken"
"""The record of a name for which the server finds no answer.

It finds none for any name's addresses of IPv6.
"""


class _Names(asyncio.DatagramProtocol):
    def __init__(self, answer: Answers) -> None:
        self._answer = answer

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, address: object) -> None:
        self._transport.sendto(self._answer(data), address)


class Answers:
    """Has the records that it was given, and in its zones the TXT records of updates with the right key."""

    def __init__(
        self, records: Mapping[str, str], key: dns.tsig.Key | None, zones: Sequence[str], *, refuses: bool
    ) -> None:
        self._records, self._key, self._refuses = records, key, refuses
        self._zones = [dns.name.from_text(zone) for zone in zones]
        self.texts: set[tuple[str, str]] = set()

    def __call__(self, data: bytes) -> bytes:
        query = dns.message.from_wire(data, keyring=self._key)
        answer = dns.message.make_response(query)
        if isinstance(query, dns.update.UpdateMessage):
            is_taken = query.had_tsig and not self._refuses
            answer.set_rcode(dns.rcode.NOERROR if is_taken else dns.rcode.REFUSED)
            for rrset in query.update if is_taken else ():
                texts = {(rrset.name.to_text(), one.strings[0].decode()) for one in rrset}
                self.texts = self.texts - texts if rrset.deleting else self.texts | texts
            return answer.to_wire()
        (question,) = query.question
        name, kind = question.name.to_text(), question.rdtype
        zone = next((zone for zone in self._zones if question.name.is_subdomain(zone)), None)
        if zone is not None:
            answer.flags |= dns.flags.AA
        value = self._records.get(name, "")
        if value == BROKEN or (value and kind is RdataType.AAAA):
            answer.set_rcode(dns.rcode.SERVFAIL)
            return answer.to_wire()
        if value.endswith("."):
            answer.answer.append(dns.rrset.from_text(name, 60, "IN", "CNAME", value))
        elif kind is RdataType.SOA and zone is not None:
            answer.authority.append(
                dns.rrset.from_text(zone, 60, "IN", "SOA", "ns.example.org. root.example.org. 1 2 3 4 5")
            )
        elif kind is RdataType.NS and question.name == zone and f"ns.{name}" in self._records:
            answer.answer.append(dns.rrset.from_text(name, 60, "IN", "NS", f"ns.{name}"))
        elif kind is RdataType.CAA and (issuer := self._records.get(f"CAA {name}")):
            answer.answer.append(dns.rrset.from_text(name, 60, "IN", "CAA", f'0 issue "{issuer}"'))
        elif kind is RdataType.A and value:
            answer.answer.append(dns.rrset.from_text(name, 60, "IN", "A", value))
        elif kind is not RdataType.NS and not value:
            answer.set_rcode(dns.rcode.NXDOMAIN)
        return answer.to_wire()


@asynccontextmanager
async def dns_server(
    records: Mapping[str, str],
    key: dns.tsig.Key | None = None,
    *,
    zones: Sequence[str] = ("example.org.",),
    refuses: bool = False,
    address: str = "127.0.0.1",
    port: int = 0,
) -> AsyncIterator[tuple[Answers, int]]:
    """Yield the answers and the port, which is the same for UDP and TCP.

    `records`: the address of a name, or the name that it is an alias of, with a dot at the end. A zone
    has a name server if `ns.ZONE` has an address. The key `CAA NAME` gives a CAA record's issuer.
    """
    answers = Answers(records, key, zones, refuses=refuses)

    async def by_tcp(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        size = int.from_bytes(await reader.readexactly(2), "big")
        answer = answers(await reader.readexactly(size))
        writer.write(len(answer).to_bytes(2, "big") + answer)
        writer.close()

    async with await asyncio.start_server(by_tcp, address, port) as server:
        port = server.sockets[0].getsockname()[1]
        transport, _ = await asyncio.get_running_loop().create_datagram_endpoint(
            lambda: _Names(answers), (address, port)
        )
        try:
            yield answers, port
        finally:
            transport.close()


@asynccontextmanager
async def http_server(
    pages: Mapping[str, str | int],
    address: str = "127.0.0.1",
    port: int = 0,
    tls: ssl.SSLContext | None = None,
) -> AsyncIterator[int]:
    """Serve a text, a status or a redirect to a URL at each path, and yield the port."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        page = pages.get((await reader.readuntil(b"\r\n\r\n")).split()[1].decode(), 404)
        if isinstance(page, int):
            head, body = f"{page} Error", ""
        else:
            head, body = (f"301 Moved\r\nLocation: {page}", "") if "://" in page else ("200 OK", page)
        writer.write(
            f"HTTP/1.1 {head}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n{body}".encode()
        )
        writer.close()

    async with await asyncio.start_server(answer, address, port, ssl=tls) as server:
        yield server.sockets[0].getsockname()[1]

"""Several name servers are asked as the C library asks them: in their order, and the next one where one
fails.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from random import Random

import dns.flags
import dns.message
import dns.rcode
import dns.rrset
import pytest

from shoal_common.aio.clock import ManualClock
from worker.data_plane.dns.forward import DEMOTION_PERIOD, Forwarder

FIRST, SECOND, THIRD = "127.0.0.1", "127.0.0.2", "127.0.0.3"


class Upstream(asyncio.DatagramProtocol):
    """Answers each question with this code, or with its own address."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.code = dns.rcode.NOERROR
        self.asked = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        self.asked += 1
        question = dns.message.from_wire(data)
        answer = dns.message.make_response(question, recursion_available=True)
        answer.set_rcode(self.code)
        if self.code == dns.rcode.NOERROR:
            answer.answer.append(dns.rrset.from_text(question.question[0].name, 60, "IN", "A", self.address))
        elif self.code == dns.rcode.NXDOMAIN:
            answer.authority.append(dns.rrset.from_text("example.", 60, "IN", "SOA", "a. b. 1 1 1 1 60"))
        self.transport.sendto(answer.to_wire(), addr)  # type: ignore[attr-defined]


class Upstreams:
    """Name servers at one port, and who asks them."""

    def __init__(self, servers: Mapping[str, Upstream], port: int) -> None:
        self.servers = servers
        self.clock = ManualClock()
        self.forwarder = Forwarder(Random(1), self.clock, port=port)

    async def ask(self, *servers: str, name: str = "db1.example.") -> str:
        """The address, or the code."""
        packet = dns.message.make_query(name, "A", use_edns=False).to_wire()
        answer = await self.forwarder.forward(packet, servers, tcp=False)
        if not answer:
            return ""
        assert answer[:2] == packet[:2]
        message = dns.message.from_wire(answer)
        return str(message.answer[0][0]) if message.answer else dns.rcode.to_text(message.rcode())


@pytest.fixture
async def upstreams() -> AsyncIterator[Upstreams]:
    """The third address has no server: what is sent there is refused by the kernel at once."""
    loop, port = asyncio.get_running_loop(), 0
    servers = {}
    for address in (FIRST, SECOND):
        transport, servers[address] = await loop.create_datagram_endpoint(
            lambda at=address: Upstream(at), local_addr=(address, port)
        )
        port = transport.get_extra_info("sockname")[1]
    yield Upstreams(servers, port)
    for server in servers.values():
        server.transport.close()


@pytest.mark.parametrize("code", [dns.rcode.SERVFAIL, dns.rcode.REFUSED, dns.rcode.NOTIMP])
async def test_a_server_that_fails_is_not_the_last_one_asked(
    upstreams: Upstreams, code: dns.rcode.Rcode
) -> None:
    upstreams.servers[FIRST].code = code
    assert await upstreams.ask(FIRST, SECOND) == SECOND


async def test_a_denial_is_an_answer(upstreams: Upstreams) -> None:
    upstreams.servers[FIRST].code = dns.rcode.NXDOMAIN
    assert await upstreams.ask(FIRST, SECOND) == "NXDOMAIN"
    assert not upstreams.servers[SECOND].asked


async def test_when_all_fail_it_is_said_how_and_each_was_asked_once(upstreams: Upstreams) -> None:
    upstreams.servers[FIRST].code, upstreams.servers[SECOND].code = dns.rcode.REFUSED, dns.rcode.SERVFAIL
    assert await upstreams.ask(FIRST, SECOND) == "REFUSED"
    assert [server.asked for server in upstreams.servers.values()] == [1, 1]


async def test_what_the_second_one_denied_does_not_hide_what_the_first_one_knows(
    upstreams: Upstreams,
) -> None:
    """The first knows the company's names and fails for a moment; its stand-in is a public one."""
    first, second = upstreams.servers.values()
    first.code, second.code = dns.rcode.SERVFAIL, dns.rcode.NXDOMAIN
    assert await upstreams.ask(FIRST, SECOND) == "NXDOMAIN"
    first.code = dns.rcode.NOERROR
    assert await upstreams.ask(FIRST, SECOND) == FIRST
    assert await upstreams.ask(FIRST, SECOND) == FIRST
    assert (first.asked, second.asked) == (2, 1), "the last answer was remembered"


async def test_a_silent_server_loses_its_place_for_a_while_and_not_over_one_question(
    upstreams: Upstreams,
) -> None:
    forwarder = upstreams.forwarder
    assert await upstreams.ask(THIRD, FIRST, name="a.example.") == FIRST
    assert forwarder._order_servers([THIRD, FIRST], tcp=False) == [THIRD, FIRST]
    assert await upstreams.ask(THIRD, FIRST, name="b.example.") == FIRST
    assert forwarder._order_servers([THIRD, FIRST], tcp=False) == [FIRST, THIRD]
    assert forwarder._order_servers([THIRD, FIRST], tcp=True) == [THIRD, FIRST]
    await upstreams.clock.advance(DEMOTION_PERIOD + 1)
    assert forwarder._order_servers([THIRD, FIRST], tcp=False) == [THIRD, FIRST]
    assert await upstreams.ask(THIRD) == ""

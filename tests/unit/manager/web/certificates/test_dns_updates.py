"""Records for a CA are put into DNS with a key, where the CA finds them, and taken out again."""

import dns.asyncresolver
import dns.tsig
import pytest

from manager.web.certificates.dns_updates import Rfc2136Provider
from manager.web.certificates.preflight import ValidationBlocked
from shoal_common.aio.clock import SystemClock
from shoal_common.api.ingress.certificates import ChallengeRecord
from shoal_common.api.ingress.dns_key import DnsKey
from testkit.assertions import GoldenTable
from tests.unit.manager.web.certificates.servers import dns_server

GOLDEN = GoldenTable("certificate_messages")
SECRET = "c2VjcmV0c2VjcmV0"
KEY = dns.tsig.Key("acme.", SECRET, "hmac-sha256")


def records_at(port: int, *, resolver_port: int = 0) -> Rfc2136Provider:
    """`resolver_port`: a name server that knows all other domains."""
    resolver = dns.asyncresolver.Resolver(configure=False)
    resolver.nameservers, resolver.port = ["127.0.0.1"], resolver_port or port
    return Rfc2136Provider(DnsKey("127.0.0.1", port, "acme.", SECRET, "hmac-sha256"), SystemClock(), resolver)


async def test_a_record_is_there_while_the_ca_looks() -> None:
    async with dns_server({}, KEY) as (server, port):
        records = records_at(port)
        assert await records.find_zone("www.example.com") is None
        zone = await records.find_zone("*.example.org")
        assert zone is not None
        await zone.publish_txt("text of the CA")
        assert server.texts == {("_acme-challenge.example.org.", "text of the CA")}
        await records.delete_txt(ChallengeRecord(zone=zone.zone, name=zone.owner, text="text of the CA"))
        assert not server.texts


@pytest.mark.parametrize("is_elsewhere", [False, True])
async def test_the_record_is_written_where_the_name_leads(is_elsewhere: bool) -> None:
    """The name may be in a domain of the same server, or of one that takes no updates."""
    aliases = {"_acme-challenge.shop.test.": "x.shop.test.", "x.shop.test.": "wild.example.org."}
    async with (
        dns_server(aliases, zones=("shop.test.",)) as (_, other),
        dns_server({} if is_elsewhere else aliases, KEY) as (server, port),
    ):
        zone = await records_at(port, resolver_port=other).find_zone("*.shop.test")
        assert zone is not None
        await zone.publish_txt("text of the CA")
        assert server.texts == {("wild.example.org.", "text of the CA")}


async def test_names_that_lead_in_a_circle_are_reported() -> None:
    async with dns_server({"_acme-challenge.example.org.": "_acme-challenge.example.org."}, KEY) as (_, port):
        with GOLDEN.raises(ValidationBlocked, "CNAME loop"):
            await records_at(port).find_zone("example.org")


async def test_a_server_that_refuses_is_named() -> None:
    async with dns_server({}, KEY, refuses=True) as (_, port):
        zone = await records_at(port).find_zone("example.org")
        assert zone is not None
        with pytest.raises(ValidationBlocked, match=r"127\.0\.0\.1.*_acme-challenge\.example\.org.*REFUSED"):
            await zone.publish_txt("text")

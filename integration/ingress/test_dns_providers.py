"""The contract of the tested DNS providers, in a namespace that has no route out.

The leader's controller edits two zones, and a real PowerDNS serves them. It also takes the edits of `powerdns`
and `rfc2136`. The other providers' APIs are mocks in front of its database.
"""

import asyncio
import time
from contextlib import ExitStack

import pytest

from integration.ingress.test_dns_failover import directory  # noqa: F401 - a fixture
from manager.web.dns_records import lexicon_process
from manager.web.dns_records.controller import DnsFailoverController, open_zone
from manager.web.dns_records.lexicon_zone import LexiconZone
from manager.web.dns_records.plan import get_dns_state
from manager.web.dns_records.records import ProviderError, RecordChange
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.ingress.dns_providers import RFC2136, TESTED_PROVIDERS, parse_dns_credentials
from shoal_common.api.specs import NodeSpec, SecretSpec
from shoal_common.api.states import NodeState
from testkit.netlab import Lab
from testkit.servers.dns_provider_mocks import MOCKS, TOKEN, MockProvider, serve_mock
from testkit.servers.powerdns import API_KEY, TSIG_SECRET, ZONE, PowerDns
from testkit.waits import WAIT_TIMEOUT
from tests.unit.manager.web.dns_records.test_failover import APP, FOREIGN, ONE, THREE, TWO, world  # noqa: F401

pytestmark = pytest.mark.root
ZONES = (ZONE, "example.net")
ADOPTED, TAKEN, SIX = f"old.{ZONE}", f"taken.{ZONE}", "2001:db8::1"
TTLS = {ZONE: 60, APP: 60, f"*.pr.{ZONE}": 60, ADOPTED: 120, "app.example.net": 60}
"""The managed hostnames."""
UNTESTED = "untested"
"""PowerDNS through Lexicon's own methods, which all untested providers use."""


class InProcessZone(LexiconZone):
    """Saves the start of a subprocess for each job, which test_dns_failover.py covers."""

    async def _run(self, job):
        result = lexicon_process.run_job(job)
        if result.error:
            raise ProviderError(result.error)
        return result


@pytest.mark.parametrize("provider", [*TESTED_PROVIDERS, UNTESTED])
async def test_provider_contract(provider, world, directory, monkeypatch):  # noqa: F811
    if provider == UNTESTED:
        provider = "powerdns"
        monkeypatch.delitem(lexicon_process._APIS, provider)

    def connect(credentials, zone, _clock=None):
        return (InProcessZone if provider != RFC2136 else open_zone)(credentials, zone, SystemClock())

    async def wait_for_addresses(*addresses):
        """Wait until the leader has seen its edits confirmed, then ask DNS."""
        deadline = time.monotonic() + WAIT_TIMEOUT
        expected = unrelated | {
            (name, "AAAA", one, 60) if ":" in one else (name, "A", one, ttl)
            for name, ttl in TTLS.items()
            for one in addresses
        }
        while True:
            state = get_dns_state(world.now)
            assert not state.errors
            assert time.monotonic() < deadline, server.dump() ^ expected
            owned = {name: set(entry.addresses) for name, entry in state.names.items() if entry.addresses}
            if owned == dict.fromkeys(TTLS, frozenset(addresses)) and server.dump() == expected:
                break
            await world.clock.advance(1)
            await asyncio.sleep(0.02)
        for name in (name.replace("*", "any") for name in TTLS):
            assert server.resolve(name) | server.resolve(name, "AAAA") == set(addresses)

    with Lab("dns") as lab, ExitStack() as stack:
        host, mock_class = lab.host("ns", "10.99.0.53/24"), MOCKS.get(provider)
        server = PowerDns(host, (), directory, (*ZONES, *([mock_class.hostname] if mock_class else ())))
        mock = (mock_class or MockProvider)(server, ZONES)
        if mock_class:
            server.put(mock.hostname, "A", host.address)
            stack.enter_context(serve_mock(mock, host, directory / "api.pem"))
            monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(directory / "api.pem"))
            # The apex and the names after these are not on the first page.
            server.fill(mock.max_page_size)
        monkeypatch.setenv("no_proxy", "*")
        secret = mock.secret if mock_class else server.secrets[provider]
        server.put(f"mail.{ZONE}", "A", ONE)
        server.put(ZONE, "TXT", '"v=spf1 -all"', ttl=900)
        server.put(TAKEN, "A", FOREIGN)
        unrelated = server.dump()
        server.put(ADOPTED, "A", FOREIGN, ttl=TTLS[ADOPTED])

        await world.edit(world.now.secrets["s"], spec=SecretSpec(name="key", data=secret.encode()))
        await world.edit(
            world.now.nodes["n1"], spec=NodeSpec(labels={"io.shoal.web-address": f"{ONE},{SIX}"})
        )
        await world.serve(*(name for name in (*TTLS, TAKEN) if name != APP))
        await world.set_labels(
            dns_provider=f"{provider}=key", dns_failover=",".join(ZONES), dns_adopt=ADOPTED
        )
        stack.enter_context(host.inside())
        async with background(DnsFailoverController(world.store, world.proposer, world.clock, connect).run):
            await wait_for_addresses(ONE, SIX, TWO, THREE)
            mock.listings = 0
            await world.set_status("n1", state=NodeState.DOWN)
            await wait_for_addresses(TWO, THREE)
            # To plan, to edit and to confirm, for any number of hostnames. One earlier pass may overlap.
            assert mock.listings <= 4 * len(ZONES)
        assert world.list_codes() == ["dns_records_unmanaged"]

        # A wildcard and its base name share the name of their challenge records.
        before, owner = server.dump(), f"_acme-challenge.{ZONE}"
        zone = connect(parse_dns_credentials(provider, secret.encode()), ZONE)
        changes = [RecordChange(owner, "TXT", add=(text,)) for text in ("base", "wildcard")]
        assert not await zone.apply([*changes, RecordChange(owner, "TXT", delete=("base",))])
        assert server.resolve(owner, "TXT") == {'"wildcard"'}
        outdated = RecordChange(TAKEN, "A", delete=(FOREIGN,), expected=(FOREIGN, ONE))
        assert list(await zone.apply([outdated])) == [TAKEN]
        assert not await zone.apply([RecordChange(owner, "TXT", delete=("wildcard",))])
        assert server.dump() == before

        wrong = secret.replace(TOKEN, "wrong").replace(API_KEY, "wrong").replace(TSIG_SECRET, "d3Jvbmc=")
        with pytest.raises(ProviderError):
            await connect(parse_dns_credentials(provider, wrong.encode()), ZONE).read([ZONE])

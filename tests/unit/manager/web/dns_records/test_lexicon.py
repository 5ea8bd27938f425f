"""Credentials, errors and provider differences that PowerDNS does not show."""

import asyncio
from urllib.parse import urlsplit

import msgspec
import pytest
import requests
from lexicon._private.discovery import find_missing_extras, find_providers

from manager.web.dns_records.lexicon_challenges import LexiconProvider
from manager.web.dns_records.lexicon_process import run_job
from manager.web.dns_records.lexicon_zone import Job, JobResult, LexiconZone
from manager.web.dns_records.provider_apis import open_hetzner
from manager.web.dns_records.records import RecordChange
from shoal_common.aio.clock import SystemClock
from shoal_common.api.ingress.dns_failover import parse_failover_settings
from shoal_common.api.ingress.dns_providers import (
    LEXICON_PROVIDERS,
    LexiconCredentials,
    parse_dns_credentials,
)

ZONE, TOKEN = "example.org", {"auth_token": "hunter2"}


@pytest.fixture
def serve(monkeypatch):
    """Replace the transport, because the URLs of hosted providers are fixed."""

    def install(respond):
        def send(_, request, **options):
            response = requests.Response()
            response.status_code, body = respond(request.method, urlsplit(request.url))
            response.url, response._content = request.url, msgspec.json.encode(body)
            return response

        monkeypatch.setattr(requests.Session, "send", send)

    return install


def test_listed_providers_are_installed():
    assert set(LEXICON_PROVIDERS) <= set(find_providers())
    assert set(filter(find_missing_extras, LEXICON_PROVIDERS)) <= {"route53"}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("name", ["auth_token", "--auth-token", "export LEXICON_HETZNER_AUTH_TOKEN"])
def test_credentials_are_parsed(name, encoding):
    data = f'{name}="hunter2"\r\n# auth_token=old\r\nttl = 300\r\n'.encode(encoding)
    assert parse_dns_credentials("hetzner", data) == LexiconCredentials("hetzner", TOKEN, 300)


@pytest.mark.parametrize("data", [b"hunter2", b"hunter2==", b"auth_token=a\nttl=hunter2"])
def test_invalid_credentials_are_not_echoed(data):
    with pytest.raises(ValueError) as caught:
        parse_dns_credentials("hetzner", data)
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("setting", "value"),
    [
        ("provider", "localzone=a"),
        ("provider", "ovh"),
        ("failover", "*.example.org"),
        ("adopt", "notexample.org"),
    ],
)
def test_invalid_settings_are_rejected(setting, value):
    valid = {"io.shoal.acme-dns": "ovh=a", "io.shoal.dns-failover": "Example.org."}
    assert parse_failover_settings(valid).zones == (ZONE,)
    with pytest.raises(ValueError):
        parse_failover_settings({**valid, f"io.shoal.dns-{setting}": value})


def test_errors_omit_credentials(serve):
    serve(lambda *_: (403, "invalid token hunter2"))
    assert run_job(Job(LexiconCredentials("linode", TOKEN), ZONE)).error == 'status 403: "invalid token ***"'
    assert "auth_token" in run_job(Job(LexiconCredentials("linode", {"key": "hunter2"}), ZONE)).error


def test_deletion_at_the_apex_spares_other_names_with_the_same_address(serve):
    deleted, record = [], {"type": "A", "target": "192.0.2.1", "ttl_sec": 300}

    def respond(method, url):
        if method == "DELETE":
            deleted.append(url.path.rpartition("/")[2])
        records = [{**record, "id": 1, "name": "mail"}, {**record, "id": 2, "name": ""}]
        return 200, {"pages": 1, "data": records if url.path.endswith("records") else [{"id": 7}]}

    serve(respond)
    run_job(
        Job(
            LexiconCredentials("linode", TOKEN),
            ZONE,
            changes=[RecordChange(ZONE, "A", delete=("192.0.2.1",))],
        )
    )
    assert deleted == ["2"]


def test_proxied_cloudflare_name_is_an_alias(serve):
    def respond(*_):
        record = {"id": "1", "type": "A", "content": "192.0.2.1", "ttl": 1}
        result = [{**record, "name": name, "proxied": name == ZONE} for name in (ZONE, f"a.{ZONE}")]
        return 200, {"result": result, "result_info": {"page": 1, "total_pages": 1}}

    serve(respond)
    records = run_job(Job(LexiconCredentials("cloudflare", TOKEN), ZONE, read=[ZONE, f"a.{ZONE}"])).records
    assert {record[:2] for record in records} == {(ZONE, "A"), (ZONE, "ALIAS"), (f"a.{ZONE}", "A")}


@pytest.mark.slow
async def test_rate_limit_stops_the_requests_of_all_orders():
    received = []

    async def respond(reader, writer):
        received.append(await reader.readuntil(b"{}"))
        writer.write(b"HTTP/1.1 429 Too Many Requests\r\nRetry-After: 900\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        options = {**TOKEN, "pdns_server": f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"}
        provider = LexiconProvider(LexiconCredentials("powerdns", options), SystemClock())
        zones = (ZONE, "example.com", "example.net")
        assert all(await asyncio.gather(*(provider.apply(zone, RecordChange(zone, "TXT")) for zone in zones)))
    assert len(received) == 1


async def test_edits_of_one_zone_do_not_overlap():
    steps = []

    class RecordingZone(LexiconZone):
        async def _run(self, job):
            steps.append("start")
            await asyncio.sleep(0)
            steps.append("end")
            return JobResult()

    zones = [RecordingZone(LexiconCredentials("ovh", TOKEN), ZONE, SystemClock()) for _ in range(2)]
    await asyncio.gather(*(zone.apply([]) for zone in zones))
    assert steps == ["start", "end"] * 2


def test_token_of_hetzners_closed_api_is_rejected():
    with pytest.raises(ValueError, match="Hetzner Console"):
        open_hetzner("hetzner", {"auth_token": "a" * 32}, "example.org")

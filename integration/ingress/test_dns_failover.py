"""DNS providers and DNS failover, with PowerDNS and Pebble in namespaces that have no route out."""

import shlex
import shutil
import socket
import ssl
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Event

import pytest

from integration.access.test_certificates import answers
from integration.chaos.machines import MachineCluster
from integration.faults.rig import IMAGE, reachable
from integration.nodes.test_node_reboot import boot, find_order, power_off, power_on
from manager.web.certificates.dns_lookups import WildcardInUse
from manager.web.dns_records.controller import open_zone
from manager.web.dns_records.lexicon_challenges import DnsProviders
from manager.web.dns_records.records import ProviderError, RecordChange
from shoal_common.aio.clock import SystemClock
from shoal_common.api.ingress.dns_providers import parse_dns_credentials
from testkit.assertions import fails_with
from testkit.netlab import Lab
from testkit.pebble import Pebble
from testkit.servers.powerdns import API_KEY, TSIG_SECRET, ZONE, PowerDns
from testkit.waits import wait_until

pytestmark = pytest.mark.root
APP, WILDCARD, SHOP = f"app.{ZONE}", f"*.app.{ZONE}", f"shop.app.{ZONE}"
TTL = 5


@pytest.fixture
def directory():
    """Short enough for Unix sockets."""
    path = Path(tempfile.mkdtemp(prefix="dns-"))
    yield path
    shutil.rmtree(path, ignore_errors=True)


@pytest.mark.parametrize("provider", ["powerdns", "rfc2136"])
async def test_zone_changes_only_the_given_values(provider, directory):
    with Lab("dns") as lab:
        host = lab.host("ns", "10.99.0.53/24")
        server = PowerDns(host, (), directory)
        server.put(ZONE, "A", "192.0.2.1", "192.0.2.2", ttl=120)
        server.put(WILDCARD, "A", "192.0.2.1")
        server.put(f"www.{ZONE}", "CNAME", f"{ZONE}.")
        server.put(f"sub.{ZONE}", "NS", "ns.test.")
        before, secret = server.dump(), server.secrets[provider]
        zone = open_zone(parse_dns_credentials(provider, secret.encode()), ZONE, SystemClock())
        wrong = secret.replace(API_KEY, "wrong").replace(TSIG_SECRET, "d3Jvbmc=").encode()
        with host.inside():
            records = await zone.read([WILDCARD, SHOP, f"sub.{ZONE}", f"www.{ZONE}"])
            assert {(record.name, record.type, record.value.rstrip(".")) for record in records} == {
                (WILDCARD, "A", "192.0.2.1"),
                (f"sub.{ZONE}", "NS", "ns.test"),
                (f"www.{ZONE}", "CNAME", ZONE),
            }
            rejections = await zone.apply(
                [
                    RecordChange(WILDCARD, "A", delete=("192.0.2.1",), expected=("192.0.2.1", "192.0.2.9")),
                    RecordChange(ZONE, "A", ("192.0.2.3",), ("192.0.2.1",), ("192.0.2.1", "192.0.2.2")),
                    RecordChange(SHOP, "AAAA", add=("2001:db8::1",), expected=()),
                    RecordChange(APP, "TXT", add=("base", "wildcard")),
                    RecordChange(APP, "TXT", delete=("base",)),
                ]
            )
            with pytest.raises(ProviderError):
                await open_zone(parse_dns_credentials(provider, wrong), ZONE, SystemClock()).read([ZONE])
        assert list(rejections) == [WILDCARD]
        assert before - server.dump() == {(ZONE, "A", "192.0.2.1", 120)}
        assert server.dump() - before == {
            (ZONE, "A", "192.0.2.3", 120),
            (SHOP, "AAAA", "2001:db8::1", 60),
            (APP, "TXT", '"wildcard"', 60),
        }


async def test_name_servers_are_queried_without_the_provider(directory):
    with Lab("dns") as lab:
        host = lab.host("ns", "10.99.0.53/24")
        server = PowerDns(host, (), directory)
        server.put(ZONE, "A", "192.0.2.1", "192.0.2.2")
        server.put(ZONE, "AAAA", "2001:db8::1")
        server.put(WILDCARD, "A", "192.0.2.3")
        server.put(f"www.{ZONE}", "CNAME", f"{ZONE}.")
        server.put(f"sub.{ZONE}", "NS", "ns.test.")
        expected = {
            ZONE: {"192.0.2.1", "192.0.2.2", "2001:db8::1"},
            WILDCARD: {"192.0.2.3"},
            SHOP: {"192.0.2.3"},
            APP: set(),
            f"absent.{ZONE}": set(),
            f"www.{ZONE}": {ZONE},
            f"a.sub.{ZONE}": {"ns.test"},
        }
        credentials = parse_dns_credentials("vercel", b"auth_token=unused")
        with host.inside():
            answers = await open_zone(credentials, ZONE, SystemClock()).query_name_servers([*expected])
            assert answers == {name: [values] for name, values in expected.items()}
            unknown = open_zone(credentials, "example.test", SystemClock())
            assert await unknown.query_name_servers(["example.test"]) == {"example.test": []}
            # Nothing listens at the first address.
            secret = f"auth_token=unused\nname_servers=10.99.0.54,{host.address}".encode()
            zone = open_zone(parse_dns_credentials("vercel", secret), ZONE, SystemClock())
            assert await zone.query_name_servers([SHOP]) == {SHOP: [expected[SHOP]]}


@pytest.mark.parametrize("provider", [pytest.param("powerdns", marks=pytest.mark.soak), "rfc2136"])
async def test_challenge_record_neither_hides_nor_follows_a_wildcard(provider, directory):
    with Lab("dns") as lab:
        host = lab.host("ns", "10.99.0.53/24")
        server = PowerDns(host, (), directory)
        for name in (f"*.{ZONE}", APP, WILDCARD, f"own.{ZONE}"):
            server.put(name, "A", "192.0.2.1")
        server.put(f"*.mon.{ZONE}", "CNAME", "edge.example.net.")
        server.put(f"_acme-challenge.alias.mon.{ZONE}", "CNAME", f"challenges.{ZONE}.")
        records = DnsProviders(SystemClock()).get(
            parse_dns_credentials(provider, server.secrets[provider].encode())
        )
        with host.inside():
            for name in (SHOP, f"*.other.{ZONE}", f"wiki.mon.{ZONE}"):
                with pytest.raises(WildcardInUse):
                    await records.find_zone(name)
            for name in (ZONE, APP, WILDCARD, f"own.{ZONE}", f"*.mon.{ZONE}"):
                found = await records.find_zone(name)
                assert (found.zone, found.owner) == (ZONE, f"_acme-challenge.{name.removeprefix('*.')}")
            assert (await records.find_zone(f"alias.mon.{ZONE}")).owner == f"challenges.{ZONE}"


def wait_for_finding(manager, code):
    def find():
        status = manager.get("/shoal/status")
        return next((one for one in (*status["Troubles"], *status["Notes"]) if one["Code"] == code), None)

    return wait_until(find, what=f"status reports {code}")


@contextmanager
def unreliable_api(host, is_failing):
    """Forward port 8082 to PowerDNS's API, but answer deletions with 502 while `is_failing` is set."""

    class Handler(BaseHTTPRequestHandler):
        def forward(self):
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, content = 502, b""
            if not (is_failing.is_set() and b'"records": []' in body):
                with host.inside(), closing(HTTPConnection(host.address, 8081, timeout=60)) as connection:
                    connection.request(self.command, self.path, body, dict(self.headers))
                    response = connection.getresponse()
                    status, content = response.status, response.read()
            self.send_response(status)
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_PATCH = forward  # noqa: N815

    with host.inside():
        server = HTTPServer((host.address, 8082), Handler)
    with server, ThreadPoolExecutor() as pool:
        pool.submit(server.serve_forever)
        try:
            yield
        finally:
            server.shutdown()


@contextmanager
def always_resolving(server, expected):
    """Fail if any query during the block gets other than the expected answer for its name."""
    is_done = Event()

    def watch():
        rounds = 0
        while not is_done.wait(0.1):
            assert {name: server.resolve(name) for name in expected} == expected
            rounds += 1
        return rounds

    with ThreadPoolExecutor() as pool:
        watcher = pool.submit(watch)
        try:
            yield
        finally:
            is_done.set()
            assert watcher.result() > 10


@pytest.mark.soak
@pytest.mark.engine
def test_hostnames_resolve_throughout_issuance_and_renewal(archive, directory):
    wiki, own, aliased = f"wiki.apps.{ZONE}", f"own.apps.{ZONE}", f"any.mon.{ZONE}"
    with MachineCluster(directory) as cluster, ExitStack() as stack:
        manager, outside, is_failing = cluster.add("m1"), cluster.client(), Event()
        manager.start()
        manager.import_image(IMAGE, archive, "ENV PATH=/bin")
        manager.enter_by_api("init", AdvertiseAddr=manager.address)
        server = stack.enter_context(closing(PowerDns(outside, [manager.host], directory)))
        ca = stack.enter_context(closing(Pebble(outside, (), directory / "ca")))
        ca.start()
        for name in (f"*.apps.{ZONE}", own):
            server.put(name, "A", manager.address)
        server.put(f"*.mon.{ZONE}", "CNAME", "edge.example.net.")
        before = server.dump()
        stack.enter_context(unreliable_api(outside, is_failing))
        expected = {wiki: {manager.address}, own: {manager.address}, aliased: {"edge.example.net."}}
        stack.enter_context(always_resolving(server, expected))

        def fetch_serials():
            """Return the serial number of each hostname's certificate, once all are valid."""
            serials = set()
            for name in expected:
                with (
                    outside.inside(),
                    socket.create_connection((manager.address, 443), 10) as raw,
                    context.wrap_socket(raw, server_hostname=name) as connection,
                ):
                    serials.add(connection.getpeercert()["serialNumber"])
            return serials

        context = ssl.create_default_context(cafile=ca.issuer())
        secrets = {**server.secrets, "powerdns": server.secrets["powerdns"].replace("8081", "8082")}
        for name, text in secrets.items():
            manager.shoal("secret", "create", name, "-", stdin=text.encode())
        acme = ("--acme-email", "ops@example.org", "--acme-server", ca.url, "--acme-root", str(ca.root))
        manager.shoal("swarm", "update", *acme, "--acme-dns", "powerdns=powerdns")
        is_failing.set()
        routes = [word for name in (wiki, own, f"*.mon.{ZONE}") for word in ("--web", f"{name}=80")]
        options = ("-d", "--name", "site", "--stop-signal", "KILL", *routes)
        manager.shoal("service", "create", *options, IMAGE, "httpd", "-f", "-h", "/etc")
        serials = wait_until(fetch_serials, what="every hostname has a certificate")
        assert "502" in wait_for_finding(manager, "dns_challenge_not_deleted")["Reason"]
        assert {name for name, *_ in server.dump() - before} == {
            f"_acme-challenge.{name}" for name in (own, f"mon.{ZONE}")
        }

        # The next leader knows only what is stored.
        manager.stop()
        is_failing.clear()
        manager.start()
        wait_until(lambda: server.dump() == before, what="the challenge records are deleted")
        wait_until(lambda: not manager.get("/shoal/status")["Troubles"], what="status is healthy")

        # Another URL of the CA renews every certificate.
        for provider in secrets:
            renewal = ("--acme-server", f"{ca.url}?{provider}", "--acme-dns", f"{provider}={provider}")
            manager.shoal("swarm", "update", *renewal)
            wait_until(lambda old=serials: not fetch_serials() & old, what="every certificate is renewed")
            wait_until(lambda: server.dump() == before, what="the challenge records are deleted")
            serials = fetch_serials()


@pytest.mark.soak
@pytest.mark.engine
def test_records_follow_the_working_nodes(archive, directory, request):
    with MachineCluster(directory) as cluster:
        daemons = [cluster.add(name) for name in ("m1", "m2", "m3")]
        first, outside = daemons[0], cluster.client()
        for daemon in daemons:
            (daemon.folder / "orders").mkdir()
            boot(daemon)
            daemon.import_image(IMAGE, archive, "ENV PATH=/bin")
        first.enter_by_api("init", AdvertiseAddr=first.address)
        for daemon in daemons[1:]:
            cluster.join(daemon, first, "manager")
        wait_until(lambda: len(reachable(first)) == 3, what="three managers are reachable")
        server = PowerDns(outside, [daemon.host for daemon in daemons], directory)
        request.addfinalizer(server.close)
        server.put(f"mail.{ZONE}", "A", *(daemon.address for daemon in daemons))
        server.put(APP, "TXT", '"v=spf1 -all"')
        server.put(f"_acme-challenge.{APP}", "TXT", '"of another client"')
        unrelated = server.dump()
        server.put(APP, "A", first.address, ttl=TTL)

        def wait_for_records(*, without=None):
            addresses = {daemon.address for daemon in daemons if daemon is not without}
            expected = unrelated | {(name, "A", one, TTL) for name in (APP, WILDCARD) for one in addresses}
            wait_until(lambda: server.dump() == expected, what=f"the zone has {addresses}", seconds=120)
            assert server.resolve(APP) == server.resolve(SHOP) == addresses

        routes = (
            "--web",
            f"{APP}=80",
            "--web",
            f"{WILDCARD}=80",
            "--mode",
            "global",
            "--stop-signal",
            "KILL",
        )
        first.shoal("service", "create", "-d", "--name", "site", *routes, IMAGE, "httpd", "-f", "-h", "/etc")
        assert APP in wait_for_finding(first, "dns_single_node")["Title"]

        # Enable failover by following the advice of `status`.
        with fails_with("--dns-provider"):
            first.shoal("swarm", "update", "--dns-failover", ZONE)
        secrets = {name: f"{text}ttl={TTL}\n".encode() for name, text in server.secrets.items()}
        first.shoal("secret", "create", "tsig", "-", stdin=secrets["rfc2136"])
        first.shoal("secret", "create", "api", "-", stdin=secrets["powerdns"].replace(b"api-key", b"old"))
        settings = ("--dns-provider", "powerdns=api", "--dns-failover", ZONE, "--web-address", first.address)
        first.shoal("swarm", "update", *settings)
        assert "401" in wait_for_finding(first, "dns_provider_failed")["Reason"]
        wait_for_finding(first, "dns_address_unknown")
        for daemon in daemons:
            first.shoal(
                "node", "update", "--label-add", f"io.shoal.web-address={daemon.address}", daemon.name
            )
        first.shoal("secret", "update", "api", "-", stdin=secrets["powerdns"])
        adopt = ("swarm", "update", "--dns-adopt", APP)
        assert shlex.join(adopt) in str(wait_for_finding(first, "dns_records_unmanaged"))
        assert server.resolve(APP) == {first.address}
        first.shoal(*adopt)
        wait_for_records()

        with closing(Pebble(outside, (), directory / "ca")) as ca:
            ca.start()
            acme = ("--acme-email", "ops@example.org", "--acme-server", ca.url, "--acme-root", str(ca.root))
            first.shoal("swarm", "update", *acme, "--acme-dns", "powerdns=api")
            visit = ("curl", "-sf", "-m", "10", "--noproxy", "*", "--cacert", str(ca.issuer()))
            for url in (f"https://{name}/hostname" for name in (APP, SHOP)):
                wait_until(lambda url=url: answers(outside, *visit, url), what=f"{url} has a certificate")

        # A planned reboot.
        node = next(daemon for daemon in daemons if daemon is not cluster.leader())
        last_published = time.monotonic()
        first.shoal("node", "reboot", "--detach", node.name)

        def is_ordered():
            nonlocal last_published
            now, order = time.monotonic(), find_order(cluster)
            if node.address in server.resolve(APP) | server.resolve(SHOP):
                last_published = now
            return order

        wait_until(is_ordered, what="the reboot is ordered", seconds=120)
        assert time.monotonic() - last_published > TTL
        assert outside.run(*visit, "--connect-to", f"::{node.address}:", f"https://{APP}/hostname")
        power_off(cluster, node.name)
        power_on(cluster, node.name)
        wait_for_records()

        # Power failures.
        for provider, is_leader in (("powerdns=api", True), ("rfc2136=tsig", False)):
            leader = cluster.leader()
            leader.shoal("swarm", "update", "--dns-provider", provider)
            node = next(daemon for daemon in daemons if (daemon is leader) == is_leader)
            started = time.monotonic()
            cluster.machines[node.name].power_off()
            wait_for_records(without=node)
            assert time.monotonic() - started < 30
            print(f"{provider}: {node.name} was withdrawn after {time.monotonic() - started:.1f} s")
            assert outside.run(*visit, f"https://{SHOP}/hostname")
            power_on(cluster, node.name)
            wait_for_records()
        assert not any(API_KEY in daemon.log.read_text() for daemon in daemons)

"""A URL fails only on evidence, its check stays within the cluster's hostnames, and nobody waits long."""

import asyncio
from types import SimpleNamespace

import pytest

from manager.diagnostics.checks.ingress.urls import check_urls
from manager.web.url_checks import visitor
from manager.web.url_checks.checker import MAX_RUNNING, UNFINISHED, UrlChecker
from manager.web.url_checks.targets import Target
from manager.web.url_checks.verdict import Cause, Ending, UrlState, Verdict, Visit, judge
from shoal_common.aio.clock import ManualClock
from shoal_common.api.ingress.web import URL_CHECK_PATH, Web, WebRoute
from shoal_common.api.objects import Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ServiceSpec
from testkit.snapshots import snapshot_with

SECURE = Target("https://a.test", "a.test", has_certificate=True)
PENDING, PLAIN = SECURE._replace(has_certificate=False), Target("http://a.test", "a.test")
OVER_TLS, OVER_HTTP = Visit(Ending.PROXY, scheme="https"), Visit(Ending.PROXY, scheme="http")
SILENCE, NO_TLS = Visit(Ending.NO_CONNECTION), Visit(Ending.NO_HANDSHAKE)
WORKS, LOOPS = Verdict(UrlState.REACHABLE), Verdict(UrlState.FAILING, cause=Cause.REDIRECT_LOOP)


def foreign(status, *redirects):
    return Visit(Ending.FOREIGN, status=status, redirects=redirects)


@pytest.mark.parametrize(
    ("target", "visit", "plain", "expected"),
    [
        (SECURE, OVER_TLS, SILENCE, "reachable"),
        (PLAIN, OVER_HTTP, OVER_HTTP, "reachable"),
        (SECURE, OVER_TLS._replace(certificate_error="private CA"), SILENCE, "reachable"),
        (SECURE, OVER_TLS._replace(is_certificate_wrong=True), SILENCE, "failing handshake"),
        (SECURE, Visit(Ending.NO_RECORD), SILENCE, "waiting dns"),
        (SECURE, SILENCE, SILENCE, "unverified"),
        (SECURE, NO_TLS, foreign(200), "unverified"),
        *((SECURE, foreign(code), foreign(code, 308), "unverified") for code in (200, 302, 401, 403, 503)),
        (SECURE, Visit(Ending.LOOP, redirects=(307,)), SILENCE, "unverified"),
        (SECURE, Visit(Ending.LOOP, redirects=(308,)), SILENCE, "failing redirect_loop"),
        (PENDING, OVER_HTTP, SILENCE, "waiting redirect_loop"),
        (PENDING, foreign(525), Visit(Ending.PROXY), "waiting certificate"),
        (SECURE, foreign(525), OVER_HTTP, "waiting certificate"),
        (PENDING, foreign(525), foreign(525, 301), "failing challenge_redirected"),
        (PENDING._replace(uses_dns_challenge=True), foreign(525), foreign(525, 301), "waiting certificate"),
        (PLAIN, foreign(525, 301), foreign(525, 301), "failing https_disabled"),
        (SECURE, foreign(530), foreign(530), "failing gateway"),
        (PENDING, foreign(530), foreign(530, 301), "failing gateway"),
        (SECURE, foreign(521), foreign(521), "failing gateway"),
        (SECURE, SILENCE, SILENCE._replace(redirects=(308,)), "failing port_closed"),
        (SECURE, NO_TLS, NO_TLS._replace(redirects=(308,)), "failing handshake"),
    ],
)
def test_verdict_follows_from_the_visits(target, visit, plain, expected):
    verdict = judge(target, visit, plain)
    assert f"{verdict.state} {verdict.cause}".strip() == expected
    notes = [*check_urls({target: verdict})]
    assert len(notes) == expected.startswith("failing")
    assert all(note.is_note and note.remediation for note in notes)


@pytest.mark.parametrize(
    ("location", "body", "visited", "state"),
    [
        (f"http://b.test{URL_CHECK_PATH}", b"reached http", ["a.test", "b.test"], "reachable"),
        (f"http://b.test{URL_CHECK_PATH}", b"reached http other-cluster", ["a.test", "b.test"], "unverified"),
        (f"http://foreign.test{URL_CHECK_PATH}", b"", ["a.test"], "unverified"),
        (f"http://unroutable.test{URL_CHECK_PATH}", b"", ["a.test"], "unverified"),
        (f"http://b.test:8080{URL_CHECK_PATH}", b"", ["a.test"], "unverified"),
        ("http://b.test/login", b"", ["a.test"], "unverified"),
        ("http://[", b"", ["a.test"], "unverified"),
    ],
)
async def test_redirects_are_followed_only_within_the_cluster(monkeypatch, location, body, visited, state):
    """The transport is replaced, so that a broken guard connects to nothing."""
    hosts = []

    async def fetch(_addresses, _port, host, *_, **__):
        hosts.append(host)
        return visitor.HttpResponse(
            302 if host == "a.test" else 200, {"location": location, "server": ""}, body
        )

    async def resolve(_, host):
        return ["::" if host == "unroutable.test" else "192.0.2.1"]

    monkeypatch.setattr(visitor, "fetch_path", fetch)
    monkeypatch.setattr(visitor.HttpPreflight, "resolve", resolve)
    routes = tuple(WebRoute(host=f"{name}.test", port=80) for name in ("a", "b", "unroutable"))
    service = Service(id="s", spec=ServiceSpec(name="web"), extensions=Extensions(web=Web(routes=routes)))
    store = SimpleNamespace(snapshot=snapshot_with(service))
    verdict = await visitor.build_url_check("192.0.2.2:2377", store, ManualClock())(PLAIN)
    assert (hosts, verdict.state) == (visited, state)


def test_cluster_on_loopback_checks_nothing():
    assert visitor.build_url_check("127.9.0.1:2377", None, ManualClock()) is None


class Rig:
    def __init__(self):
        self.clock, self.verdicts, self.duration, self.calls = ManualClock(), [WORKS], 0.01, 0
        self.checker = UrlChecker(self.clock, self.check)

    async def check(self, _):
        self.calls += 1
        await self.clock.sleep(self.duration)
        return self.verdicts[min(self.calls, len(self.verdicts)) - 1]

    async def ask(self, *targets):
        """Return the first target's verdict and the seconds that it took. Ten seconds pass in all."""

        async def fetch():
            start = self.clock.monotonic()
            verdicts = await self.checker.fetch_verdicts(targets, 3)
            return verdicts[targets[0]], round(self.clock.monotonic() - start)

        return (await asyncio.gather(fetch(), self.clock.advance(10)))[0]


@pytest.fixture
async def rig():
    rig = Rig()
    task = asyncio.create_task(rig.checker.run())
    yield rig
    task.cancel()
    await asyncio.wait([task])


async def test_passing_failure_is_not_reported_and_success_is_reused(rig):
    rig.verdicts = [LOOPS, WORKS]
    assert (await rig.ask(SECURE))[0] == WORKS
    assert (await rig.ask(SECURE), rig.calls) == ((WORKS, 0), 2)


async def test_unreachable_address_delays_only_the_first_request(rig):
    rig.verdicts, rig.duration = [Verdict(UrlState.UNVERIFIED, "timed out")], 6
    assert await rig.ask(SECURE) == (UNFINISHED, 3)
    assert await rig.ask(SECURE) == (rig.verdicts[0], 0)


async def test_error_in_a_check_does_not_stop_the_manager(rig):
    rig.verdicts = []
    assert (await rig.ask(SECURE))[0].state is UrlState.UNVERIFIED
    rig.verdicts = [WORKS]
    assert (await rig.ask(PLAIN))[0] == WORKS


async def test_checks_are_limited(rig):
    await rig.ask(*(SECURE._replace(service_id=str(number)) for number in range(100)))
    assert rig.calls == MAX_RUNNING

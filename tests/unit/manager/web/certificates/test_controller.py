"""Each name gets one order, also if leaders change or the CA fails. Failed ones are repeated ever later."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from manager.web.certificates.acme import (
    AcmeError,
    CaServerError,
    CaUnavailable,
    RenewalWindow,
    parse_problem_document,
)
from manager.web.certificates.challenges import iter_web_certificates
from manager.web.certificates.preflight import ValidationBlocked
from shoal_common.api.changes import Put, Remove
from shoal_common.api.errors import Unavailable
from shoal_common.api.ingress.eab_key import EabKey
from shoal_common.api.objects import Secret
from shoal_common.api.specs import SECOND, SecretSpec
from shoal_common.api.states import Kind
from testkit.assertions import mentions
from tests.remedies.admission import status
from tests.unit.manager.web.certificates.rig import DAY, HOUR, Rig

APP = "app.example.org"
CLOSED = AcmeError("connection", "192.0.2.1: Timeout during connect")


async def test_a_new_name_has_its_certificate_in_two_seconds() -> None:
    rig = await Rig().found(APP, "shop.example.org")
    async with rig.led():
        await rig.clock.advance(2)
        assert rig.has(APP)
        assert rig.has("shop.example.org")
        assert [one.names for one in iter_web_certificates(rig.now)] == [(APP,), ("shop.example.org",)]
        assert len(rig.ca.orders) == 2


@pytest.mark.parametrize("is_quick", [False, True])
async def test_the_next_leader_goes_on_with_an_order_also_from_a_snapshot(is_quick: bool) -> None:
    rig = await Rig().found(APP)
    rig.ca.is_slow, rig.ca.is_quick = True, is_quick
    async with rig.led():
        await rig.clock.advance(2)
    attempt = rig.kept(APP).attempt
    assert attempt is not None
    assert attempt.order is not None
    rig.store.restore(list(rig.store.capture()))
    async with rig.led():
        await rig.clock.advance(1)
        rig.ca.is_slow = False
        await rig.clock.advance(5)
    assert rig.has(APP)
    assert len(rig.ca.orders) == 1
    assert attempt.order.key in rig.kept(APP).pem


async def test_a_name_that_leads_elsewhere_costs_no_order_and_is_tried_soon_again() -> None:
    rig = await Rig().found(APP)
    rig.blocked[APP] = ValidationBlocked(f"there is no DNS record for {APP}", "Create it")
    async with rig.led():
        await rig.clock.advance(HOUR)
        (trouble,) = status(rig.now, at=rig.clock.wall()).problems
        assert trouble.code == "certificate_issuance_failed"
        assert mentions(trouble.title, APP)
        assert trouble.reason == f"there is no DNS record for {APP}"
        assert mentions(trouble.context, "HTTP")
        assert not rig.ca.orders
        rig.blocked.clear()
        await rig.clock.advance(32)
        assert rig.has(APP)
        assert not status(rig.now, at=rig.clock.wall()).problems


async def test_refusals_are_rare_whoever_leads() -> None:
    """Let's Encrypt stops after five refusals of a name in an hour."""
    rig = await Rig().found(APP)
    rig.ca.refuses = CLOSED
    for _ in range(24 * 12):
        async with rig.led():
            await rig.clock.advance(HOUR / 12)
    times = [at for _, at in rig.ca.checks]
    assert all(later - first > HOUR for first, later in zip(times, times[5:], strict=False))
    async with rig.led():
        await rig.clock.advance(20 * DAY)
        assert len(rig.ca.checks) - len(times) <= 20, "what lasts takes a person, and a CA counts"
        rig.ca.refuses = None
        await rig.clock.advance(DAY)
    assert rig.has(APP)


async def test_visible_change_ends_a_pause_within_a_minute() -> None:
    rig = await Rig().found(APP)
    rig.ca.refuses = CLOSED
    async with rig.led():
        await rig.clock.advance(HOUR / 2)
        rig.ca.refuses = None
        await rig.clock.advance(600)
        assert (len(rig.ca.checks), rig.has(APP)) == (4, False)
        rig.observation = "another address"
        await rig.clock.advance(40)
        assert rig.has(APP)


async def test_next_leader_ends_a_pause_when_the_name_starts_to_reach_the_cluster() -> None:
    rig = await Rig().found(APP)
    rig.ca.refuses = CLOSED
    async with rig.led():
        await rig.clock.advance(8 * HOUR)
    rig.blocked[APP], rig.ca.refuses = ValidationBlocked("it leads elsewhere", "Change it"), None
    async with rig.led():
        await rig.clock.advance(HOUR)
        assert not rig.has(APP)
        rig.blocked.clear()
        await rig.clock.advance(40)
        assert rig.has(APP)


async def test_constant_changes_stay_within_the_limit_whoever_leads() -> None:
    rig = await Rig().found(APP)
    rig.ca.refuses = CLOSED
    for leader in range(20):
        async with rig.led():
            for step in range(20):
                rig.observation = leader, step
                await rig.clock.advance(31)
    times = [at for _, at in rig.ca.checks]
    assert len(times) >= 15
    assert all(later - first > HOUR for first, later in zip(times, times[5:], strict=False))


async def test_state_that_was_rejected_before_ends_no_pause() -> None:
    rig = await Rig().found(APP)
    rig.ca.refuses = CLOSED
    async with rig.led():
        for step in range(100):
            rig.observation = step % 2
            await rig.clock.advance(31)
    assert len(rig.ca.checks) == 4


@pytest.mark.parametrize("setting", ["web_address", "acme_retry"])
async def test_a_change_of_the_settings_is_tried_at_once(setting: str) -> None:
    rig = await Rig().found(APP)
    rig.ca.refuses = CLOSED
    async with rig.led():
        await rig.clock.advance(DAY)
        rig.ca.refuses = None
        await rig.set_labels(notify="https://chat.test/")
        await rig.clock.advance(2)
        assert not rig.has(APP)
        await rig.set_labels(**{setting: "192.0.2.9"})
        await rig.clock.advance(2)
    assert rig.has(APP)


async def test_a_limit_holds_for_as_long_as_the_ca_says() -> None:
    rig = await Rig().found(APP)
    rig.ca.refuses = AcmeError("rateLimited", "too many certificates", retry_after=2 * DAY)
    async with rig.led():
        await rig.clock.advance(HOUR)
        await rig.set_labels(web_address="192.0.2.9")
    async with rig.led():
        await rig.clock.advance(DAY)
    assert len(rig.ca.checks) == 1


async def test_renewal_outlives_a_ca_that_is_away_and_managers_that_were_off() -> None:
    rig = await Rig().found(APP)
    async with rig.led():
        await rig.clock.advance(59 * DAY)
        assert len(rig.ca.orders) == 1
        rig.ca.is_away = True
        await rig.clock.advance(2 * DAY)
        assert not status(rig.now, at=rig.clock.wall()).problems
    for days, said in ((15, "needs a new certificate"), (20, "has an expired certificate")):
        await rig.clock.advance(days * DAY)
        async with rig.led():
            await rig.clock.advance(HOUR)
        (trouble,) = status(rig.now, at=rig.clock.wall()).problems
        assert trouble.title == f"{APP} {said}"
        assert [one.names for one in iter_web_certificates(rig.now)] == [(APP,)]
    await rig.clock.advance(DAY)
    rig.ca.is_away = False
    async with rig.led():
        await rig.clock.advance(2)
        assert rig.has(APP)


@pytest.mark.parametrize("length", [0, -HOUR])
async def test_a_renewal_window_that_does_not_end_after_its_start_is_ignored(length: int) -> None:
    rig = await Rig().found(APP)
    async with rig.led():
        await rig.clock.advance(2)
        planned, soon = rig.kept(APP).renew_at, rig.clock.wall() + 2 * DAY * SECOND
        rig.ca.windows[rig.kept(APP).pem] = RenewalWindow(soon, soon + int(length * SECOND))
        await rig.clock.advance(DAY)
        assert rig.kept(APP).renew_at == planned


async def test_the_ca_says_when_to_renew() -> None:
    rig = await Rig().found(APP)
    async with rig.led():
        await rig.clock.advance(DAY)
        soon = rig.clock.wall() + 2 * DAY * SECOND
        rig.ca.windows[rig.kept(APP).pem] = RenewalWindow(soon, soon + DAY * SECOND)
        await rig.clock.advance(DAY)
        assert soon <= rig.kept(APP).renew_at <= soon + DAY * SECOND
        await rig.clock.advance(3 * DAY)
        assert len(rig.ca.orders) == 2


@pytest.mark.parametrize(
    "fault",
    [
        AcmeError("malformed", "not found", status=404),
        CaServerError("500"),
        CaUnavailable("no answer"),
        KeyError("x"),
    ],
)
async def test_one_certificate_does_not_stop_the_questions_about_the_others(fault: Exception) -> None:
    names = ("a.example.org", "b.example.org", "c.example.org")
    rig = await Rig().found(*names)
    async with rig.led():
        await rig.clock.advance(2)
        first = {name: rig.kept(name).pem for name in names}
        soon = rig.clock.wall() + 8 * HOUR * SECOND
        rig.ca.windows = dict.fromkeys(first.values(), RenewalWindow(soon, soon + HOUR * SECOND)) | {
            first["a.example.org"]: fault
        }
        await rig.clock.advance(DAY)
        assert [name for name in names if rig.kept(name).pem != first[name]] == [
            "b.example.org",
            "c.example.org",
        ]


@pytest.mark.parametrize(
    "fault",
    [
        AcmeError("rateLimited", "too many certificates", retry_after=DAY),
        CaServerError("500: internal error"),
        CaUnavailable("no answer"),
    ],
)
async def test_one_answer_of_the_ca_does_not_stop_the_other_names(fault: Exception) -> None:
    names = [f"app{number}.example.org" for number in range(60)]
    rig = await Rig().found(*names)
    rig.ca.faults = dict.fromkeys(names, fault)
    async with rig.led():
        await rig.clock.advance(60)
        await rig.serve(APP)
        await rig.clock.advance(2)
        assert rig.has(APP)


async def test_a_paused_name_shows_the_whole_link_that_ends_the_pause() -> None:
    """Only that page does: Let's Encrypt names no time."""
    link = f"https://portal.test/unpause?jwt={'a.b-c_' * 100}"
    rig = await Rig().found(APP)
    rig.ca.faults[APP] = parse_problem_document(
        {
            "type": "urn:ietf:params:acme:error:rateLimited",
            "detail": f"{'Your account ' * 30}. Please visit: {link}",
        }
    )
    async with rig.led():
        await rig.clock.advance(HOUR)
        (trouble,) = status(rig.now, at=rig.clock.wall()).problems
        assert link in trouble.reason
        assert trouble.remediation is not None
        assert trouble.remediation.command == "shoal swarm update --acme-retry"
        rig.ca.faults.clear()
        await rig.set_labels(acme_retry="1")
        await rig.clock.advance(2)
        assert rig.has(APP)


async def test_a_ca_may_want_an_account_that_was_made_on_its_site() -> None:
    rig = await Rig().found(APP)
    rig.ca.wants = EabKey("me", b"secret")
    async with rig.led():
        await rig.clock.advance(2)
        (trouble,) = status(rig.now, at=rig.clock.wall()).problems
        assert trouble.remediation is not None
        assert trouble.remediation.command == "shoal swarm update --acme-eab SECRET"
        await rig.proposer.propose(
            [Put(object=Secret(id="e", spec=SecretSpec(name="eab", data=b"kid=me\nhmac=c2VjcmV0\n")))]
        )
        await rig.set_labels(acme_eab="eab")
        await rig.clock.advance(2)
        assert rig.has(APP)


async def test_a_certificate_of_another_ca_counts_as_none() -> None:
    """The first may be from a CA for tests, which no browser trusts."""
    rig = await Rig().found(APP)
    async with rig.led():
        await rig.clock.advance(2)
        rig.blocked[APP] = ValidationBlocked(f"there is no DNS record for {APP}", "Create it")
        await rig.set_labels(acme_server="https://other.test/dir")
        await rig.clock.advance(2)
        (trouble,) = status(rig.now, at=rig.clock.wall()).problems
        assert trouble.code == "certificate_issuance_failed"
        assert mentions(trouble.title, APP)
        assert mentions(trouble.context, "ca.test")


async def test_certificates_that_are_left_without_a_ca_are_reported_before_they_end() -> None:
    rig = await Rig().found(APP)
    async with rig.led():
        await rig.clock.advance(2)
        await rig.set_labels(acme_email="", acme_server="")
        for days, count in ((75, 0), (2, 1)):
            await rig.clock.advance(days * DAY)
            assert len(status(rig.now, at=rig.clock.wall()).problems) == count


async def test_another_ca_issues_at_once_and_the_old_certificate_serves_until_then() -> None:
    rig = await Rig().found(APP)
    async with rig.led():
        await rig.clock.advance(2)
        before = rig.kept(APP).pem
        rig.ca.is_away = True
        await rig.set_labels(acme_server="https://other.test/dir")
        await rig.clock.advance(2)
        assert [one.pem for one in iter_web_certificates(rig.now)] == [before]
        rig.ca.is_away = False
        await rig.clock.advance(HOUR)
        assert rig.kept(APP).server == "https://other.test/dir"
        assert rig.kept(APP).pem != before


async def test_a_wildcard_takes_dns_and_then_serves_the_names_below_it() -> None:
    rig = await Rig().found("*.example.org")
    async with rig.led():
        await rig.clock.advance(2)
        (trouble,) = status(rig.now, at=rig.clock.wall()).problems
        assert trouble.remediation is not None
        assert trouble.remediation.command == "shoal swarm update --acme-dns PROVIDER=SECRET"
        key = Secret(id="s", spec=SecretSpec(name="dns", data=b"server=192.0.2.1\nkey=k\nsecret=c2VjcmV0"))
        await rig.proposer.propose([Put(object=key)])
        rig.ca.refuses = AcmeError("unauthorized", "No TXT record found")
        await rig.set_labels(acme_dns="rfc2136=dns")
        await rig.clock.advance(2)
        (trouble,) = status(rig.now, at=rig.clock.wall()).problems
        assert mentions(trouble.reason, "DNS", "No TXT record found")
        rig.ca.refuses = None
        await rig.clock.advance(60)
        assert rig.has("*.example.org")
        await rig.serve(APP)
        await rig.clock.advance(HOUR)
        assert len(rig.ca.orders) == 2, "the refused one, and that of the wildcard"
        assert not rig.ca.records


async def test_a_name_server_that_is_away_stops_only_names_that_need_it() -> None:
    rig = await Rig().found(APP, "closed.example.org", "*.example.org", acme_dns="rfc2136=dns")
    await rig.proposer.propose(
        [Put(object=Secret(id="s", spec=SecretSpec(name="dns", data=b"server=a\nkey=k\nsecret=c2VjcmV0")))]
    )
    rig.ca.has_dns, rig.blocked["closed.example.org"] = (
        False,
        ValidationBlocked("port 80 cannot be reached", "Open it"),
    )
    async with rig.led():
        await rig.clock.advance(2)
        assert rig.has(APP)
        assert {trouble.reason for trouble in status(rig.now, at=rig.clock.wall()).problems} == {
            "the DNS server does not answer"
        }


async def test_names_do_not_end_with_a_wildcard_that_cannot_be_renewed() -> None:
    rig = await Rig().found("*.example.org", APP, acme_dns="rfc2136=dns")
    await rig.proposer.propose(
        [Put(object=Secret(id="s", spec=SecretSpec(name="dns", data=b"server=a\nkey=k\nsecret=c2VjcmV0")))]
    )
    async with rig.led():
        await rig.clock.advance(2)
    rig.ca.denied = {"example.org"}
    await rig.clock.advance(80 * DAY)
    async with rig.led():
        await rig.clock.advance(60)
    await rig.clock.advance(15 * DAY)
    assert not rig.has("*.example.org")
    assert rig.has(APP)
    assert [one.names for one in iter_web_certificates(rig.now)] == [("*.example.org",), (APP,)]


async def test_a_key_for_other_records_leaves_a_name_its_other_way() -> None:
    rig = await Rig().found(APP, "*.shop.example.org", acme_dns="rfc2136=dns")
    await rig.proposer.propose(
        [Put(object=Secret(id="s", spec=SecretSpec(name="dns", data=b"server=a\nkey=k\nsecret=c2VjcmV0")))]
    )
    rig.ca.denied, rig.blocked[APP] = (
        {APP, "shop.example.org"},
        ValidationBlocked("it leads elsewhere", "Change its record"),
    )
    async with rig.led():
        await rig.clock.advance(2)
        reasons = {trouble.title: trouble.reason for trouble in status(rig.now, at=rig.clock.wall()).problems}
        by_host = {
            host: reason
            for title, reason in reasons.items()
            for host in (APP, "*.shop.example.org")
            if host in title
        }
        assert (len(reasons), by_host) == (
            2,
            {APP: "it leads elsewhere; DNS-01 also failed: REFUSED", "*.shop.example.org": "REFUSED"},
        )
        rig.blocked.clear()
        await rig.clock.advance(60)
        assert rig.has(APP)


async def test_services_that_need_none_get_none() -> None:
    rig = await Rig().found()
    await rig.serve("plain.example.org", plain=True)
    await rig.serve("own.example.org", cert="secret")
    async with rig.led():
        await rig.clock.advance(HOUR)
    assert not rig.ca.orders


async def test_a_ca_that_lost_its_accounts_gets_ours_again() -> None:
    rig = await Rig().found(APP)
    async with rig.led():
        await rig.clock.advance(2)
        rig.ca.forgets = True
        await rig.serve("shop.example.org")
        await rig.clock.advance(2)
        assert rig.has("shop.example.org")


async def test_a_stack_that_is_deployed_again_needs_no_new_certificate() -> None:
    rig = await Rig().found()
    service = await rig.serve(APP)
    async with rig.led():
        await rig.clock.advance(2)
        await rig.proposer.propose([Remove(kind=Kind.SERVICE, id=service.id)])
        await rig.clock.advance(20 * DAY)
        await rig.serve(APP)
        await rig.clock.advance(DAY)
        assert len(rig.ca.orders) == 1
        await rig.proposer.propose([Remove(kind=Kind.SERVICE, id=next(iter(rig.now.services)))])
        await rig.clock.advance(100 * DAY)
        assert not rig.now.certificates


async def test_a_log_that_takes_nothing_for_a_while_delays_only() -> None:
    rig = await Rig().found(APP)
    async with rig.led(refusing=Unavailable, refusals=3):
        await rig.clock.advance(60)
    assert rig.has(APP)


@settings(max_examples=20, deadline=None)
@given(
    st.lists(
        st.tuples(st.sampled_from(("fine", "away", "refuses", "slow")), st.sampled_from((20, 70, 400, 3000))),
        max_size=15,
    )
)
async def test_no_history_of_faults_burns_a_limit_or_ends_without_a_certificate(
    history: list[tuple[str, int]],
) -> None:
    """Each part has another leader."""
    rig = await Rig().found(APP)
    for state, seconds in history:
        rig.ca.is_away, rig.ca.is_slow, rig.ca.refuses = (
            state == "away",
            state == "slow",
            CLOSED if state == "refuses" else None,
        )
        async with rig.led():
            await rig.clock.advance(seconds)
    rig.ca.is_away, rig.ca.is_slow, rig.ca.refuses = False, False, None
    async with rig.led():
        await rig.clock.advance(DAY + 60)
    assert rig.has(APP)
    times = [at for _, at in rig.ca.checks]
    assert all(later - first > HOUR for first, later in zip(times, times[5:], strict=False))


async def test_a_wrong_server_that_is_mended_is_asked_at_once() -> None:
    rig = await Rig().found(APP)
    rig.ca.is_away = True
    async with rig.led():
        await rig.clock.advance(HOUR)
        rig.ca.is_away = False
        await rig.set_labels(acme_root="-----BEGIN CERTIFICATE-----")
        await rig.clock.advance(2)
        assert rig.has(APP)


async def test_a_ca_that_is_away_is_not_asked_by_each_name() -> None:
    names = [f"app{number}.example.org" for number in range(50)]
    rig = await Rig().found(*names)
    rig.ca.is_away = True
    async with rig.led():
        await rig.clock.advance(60)
        assert rig.ca.openings < 10
        rig.ca.is_away = False
        await rig.clock.advance(60)
    assert all(map(rig.has, names))
    assert len(rig.ca.orders) == len(names)

"""A challenge record is deleted after its order, whatever fails in between."""

import pytest

from manager.web.certificates.challenge_records import ChallengeRecords
from manager.web.certificates.dns_lookups import wait_for_txt
from manager.web.certificates.dnspython import load_dnspython
from shoal_common.api.changes import Put, Remove
from shoal_common.api.objects import Secret
from shoal_common.api.specs import SecretSpec
from shoal_common.api.states import Kind
from tests.remedies.admission import status
from tests.unit.manager.web.certificates.rig import Rig

WILDCARD, NOT_DELETED = "*.example.org", "dns_challenge_not_deleted"


@pytest.fixture
async def rig():
    """The CA takes its time to validate."""
    rig = await Rig().found(WILDCARD, acme_dns="rfc2136=dns")
    secret = Secret(id="s", spec=SecretSpec(name="dns", data=b"server=a\nkey=k\nsecret=c2VjcmV0"))
    await rig.proposer.propose([Put(object=secret)])
    rig.ca.is_slow = True
    return rig


def list_codes(rig):
    return [problem.code for problem in status(rig.now, at=rig.clock.wall()).problems]


@pytest.mark.parametrize("is_deleted_by_hand", [False, True])
async def test_failed_deletion_is_reported_and_finished_by_the_next_leader(rig, is_deleted_by_hand):
    async with rig.led():
        await rig.clock.advance(2)
        rig.ca.is_slow = rig.ca.has_dns = False
        await rig.clock.advance(20)
    assert (rig.has(WILDCARD), len(rig.ca.records), list_codes(rig)) == (True, 1, [NOT_DELETED])
    if is_deleted_by_hand:
        rig.ca.records.clear()
    else:
        rig.ca.has_dns = True
    async with rig.led():
        await rig.clock.advance(40)
    assert (rig.ca.records, list_codes(rig), rig.kept(WILDCARD).challenge_records) == ({}, [], ())


@pytest.mark.parametrize("is_removed", [False, True])
async def test_next_leader_keeps_a_record_only_for_an_order_that_it_resumes(rig, is_removed):
    async with rig.led():
        await rig.clock.advance(2)
    if is_removed:
        await rig.proposer.propose([Remove(kind=Kind.SERVICE, id="0")])
    async with rig.led():
        await rig.clock.advance(20)
        assert bool(rig.ca.records) != is_removed
        rig.ca.is_slow = False
        await rig.clock.advance(20)
    assert not rig.ca.records


async def test_deletion_that_dns_does_not_confirm_is_reported(rig):
    rig.ca.is_slow, rig.ca.ignores_deletions = False, True
    async with rig.led():
        await rig.clock.advance(300)
        assert list_codes(rig) == []
        await rig.clock.advance(300)
        assert list_codes(rig) == [NOT_DELETED]


async def test_record_that_was_never_created_is_not_reported(rig):
    rig.ca.is_slow, rig.ca.denied = False, {"app.example.org"}
    await rig.proposer.propose([Remove(kind=Kind.SERVICE, id="0")])
    await rig.serve("app.example.org")
    async with rig.led():
        for _ in range(10):
            await rig.clock.advance(1)
            assert list_codes(rig) == []
    assert (rig.has("app.example.org"), rig.kept("app.example.org").challenge_records) == (True, ())


async def test_name_server_with_an_unencodable_name_counts_as_unreachable(rig):
    await load_dnspython()
    # The escapes make the label too long for IDNA, which fails before any lookup.
    server = "\\200" * 20 + ".invalid."
    assert not await wait_for_txt([server], "_acme-challenge.example.org", "text", rig.clock, 10)


async def test_unexpected_error_in_a_deletion_is_retried(rig, monkeypatch):
    async def fail(_record):
        raise UnicodeError

    rig.ca.is_slow = False
    async with rig.led():
        with monkeypatch.context() as patch:
            patch.setattr(rig.ca, "delete_txt", fail)
            await rig.clock.advance(20)
        assert (rig.has(WILDCARD), len(rig.ca.records)) == (True, 1)
        await rig.clock.advance(20)
    assert not rig.ca.records


async def test_failed_deletion_is_repeated_although_the_name_servers_lack_the_record(rig):
    async def is_served(_record):
        return False

    async with rig.led():
        await rig.clock.advance(2)
    records = ChallengeRecords(rig.store, rig.proposer, rig.clock, is_served)
    for has_dns in (False, True):
        rig.ca.has_dns = has_dns
        await records.delete(WILDCARD, lambda: rig.ca)
    assert (rig.ca.records, rig.kept(WILDCARD).challenge_records) == ({}, ())

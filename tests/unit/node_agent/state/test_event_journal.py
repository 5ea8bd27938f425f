"""The event history survives restarts and damage, stays bounded, and says when it is incomplete."""

from contextlib import asynccontextmanager
from random import Random

import pytest
from msgspec.structs import replace

from manager.raft.encryption import RecordCipher
from manager.store.store import Store
from node_agent.docker_api.resources.events.event_log import MAX_EVENTS, EventLog, SavedEvents
from node_agent.state.event_journal import EventJournal
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.loop_supervisor import Supervisor
from shoal_common.api.changes import Put
from shoal_common.api.objects import Secret
from shoal_common.api.specs import SECOND, SecretSpec
from tests.unit.node_agent.docker_api.resources.events.test_event_log import change, settle


@asynccontextmanager
async def recording(path, store, key=bytes(32), clock=None):
    events = EventLog()
    journal = EventJournal(events, path / "events", RecordCipher(key, "c"), clock or ManualClock(wall=SECOND))
    async with journal.record(store, Supervisor(ManualClock(), Random(0))):
        await settle(store)
        yield events, journal


async def create(store, *names, labels=None):
    for name in names:
        change(store, Put(object=Secret(id=name, spec=SecretSpec(name=name, labels=labels or {}))))
    await settle(store)


def list_names(events):
    return [event.actor.attributes["name"] for event in events.export(0)[0].events]


async def test_replayed_raft_log_adds_only_new_events(tmp_path):
    async with recording(tmp_path, store := Store()):
        await create(store, "a", "b")
    async with recording(tmp_path, store := Store()) as (events, _):
        assert list_names(events) == ["a", "b"]
        await create(store, "a", "b", "c")
        assert list_names(events) == ["a", "b", "c"]
        assert events.get_complete_since(()) == 0
        assert [entry.version for entry in events.get_events_after(events.find_sequence(2))] == [3]


async def test_missed_changes_are_reported_after_every_restart(tmp_path):
    async with recording(tmp_path, store := Store()):
        await create(store, "a")
    await create(store, "missed")
    for _ in range(2):
        async with recording(tmp_path, store) as (events, _):
            assert (list_names(events), events.get_complete_since(())) == (["a"], 2 * SECOND)


async def test_outage_starts_at_the_last_save_even_if_that_had_no_events(tmp_path):
    clock = ManualClock(wall=SECOND)
    async with recording(tmp_path, store := Store(), clock=clock) as (events, journal):
        await create(store, "a")
        await journal.save()
        await clock.advance(3)
        assert events.outages == ()
    for second in (60, 90):
        async with recording(tmp_path, store, clock=ManualClock(wall=second * SECOND)) as (events, _):
            pass
    assert events.outages == ((4 * SECOND, 60 * SECOND), (60 * SECOND, 90 * SECOND))


def test_idle_time_before_an_upgrade_is_no_outage():
    events = EventLog()
    events.restore([SavedEvents(incidents_missing_until=None)], stopped_at=SECOND, now=9000 * SECOND)
    assert events.outages == ()


async def test_torn_record_loses_only_its_own_events(tmp_path):
    async with recording(tmp_path, store := Store()) as (_, journal):
        await create(store, "a")
        await journal.save()
        await create(store, "torn")
    (tmp_path / "events").write_bytes((tmp_path / "events").read_bytes()[:-3])
    async with recording(tmp_path, store):
        await create(store, "c")
    async with recording(tmp_path, store) as (events, _):
        assert (list_names(events), events.get_complete_since(())) == (["a", "c"], 2 * SECOND)


async def test_history_is_unreadable_without_the_raft_key(tmp_path):
    async with recording(tmp_path, store := Store()):
        await create(store, "a")
    async with recording(tmp_path, Store(), key=b"x" * 32) as (events, _):
        assert list_names(events) == []


async def test_failed_write_is_repeated(tmp_path):
    async with recording(tmp_path, store := Store()) as (_, journal):
        await create(store, "a")
        await journal.save()
        (tmp_path / "events").unlink()
        await create(store, "b")
        await journal.save()
    async with recording(tmp_path, store) as (events, _):
        assert list_names(events) == ["a", "b"]


@pytest.mark.slow
async def test_file_size_is_bounded(tmp_path):
    rng, sizes = Random(0), []
    async with recording(tmp_path, store := Store()) as (events, journal):
        await create(store, "large", labels={str(n): rng.randbytes(5000).hex() for n in range(100)})
        await journal.save()
        assert (tmp_path / "events").stat().st_size < 5000
        (event,) = events.export(0)[0].events
        for _ in range(12):
            events.add_problem_events(
                replace(event, actor=replace(event.actor, attributes={"name": rng.randbytes(200).hex()}))
                for _ in range(MAX_EVENTS // 2)
            )
            await journal.save()
            sizes.append((tmp_path / "events").stat().st_size)
        assert max(sizes) < 3 * sizes[1]
        assert (events.get_complete_since(["secret"]), events.get_complete_since(["task"])) == (SECOND, 0)

"""Forced quorum recovery: the member keeps its whole log, and becomes the only voter in a new term."""

from random import Random

from manager.raft.core.configuration import Configuration, Member, MemberId
from manager.raft.core.core import Core
from manager.raft.core.effects import Apply
from manager.raft.core.entries import (
    Command,
    ConfigurationEntry,
    Entry,
    HardState,
    Noop,
    SnapshotMeta,
    StoredState,
)
from manager.raft.core.events import Persisted, Tick
from manager.raft.core.state import Leader
from manager.raft.recovery import build_recovery_batch, next_index
from testkit.fakes.memory_raft import MemoryStorage

ME, ONE, TWO = MemberId("me"), MemberId("one"), MemberId("two")
THREE = Configuration(members=tuple(Member(id=one, address=f"{one}:1") for one in (ME, ONE, TWO)))


def log(*entries: Entry, term: int, commit: int) -> MemoryStorage:
    storage = MemoryStorage()
    storage.write(HardState(term=term, vote=ONE), entries, commit)
    storage.sync()
    return storage


def recovered(storage: MemoryStorage, *payloads: bytes) -> StoredState:
    addition = build_recovery_batch(storage.load(), ME, "me:2", payloads)
    storage.write(addition.hard, addition.entries, addition.commit)
    storage.sync()
    return storage.load()


def applied_when_leading(stored: StoredState) -> list[bytes]:
    """What a core on this storage gives to the state machine before it has heard of anybody."""
    core = Core(ME, stored=stored, randrange=Random(1).randrange)
    found: list[bytes] = []
    ticket = 0
    for _ in range(100):
        effects = core.step_all([Tick()])
        while effects:
            found += [
                e.payload
                for one in effects
                if isinstance(one, Apply)
                for e in one.entries
                if isinstance(e, Command)
            ]
            tickets = [one.ticket for one in effects if hasattr(one, "ticket")]
            ticket = max([ticket, *tickets])
            effects = core.step_all([Persisted(ticket=ticket)]) if tickets else []
    assert isinstance(core.state.role, Leader)
    return found


def test_recovery_commits_the_whole_log() -> None:
    first: Entry = ConfigurationEntry(index=1, term=1, configuration=THREE)
    storage = log(
        first,
        Command(index=2, term=1, payload=b"acknowledged"),
        Command(index=3, term=4, payload=b"unknown"),
        term=7,
        commit=2,
    )
    stored = recovered(storage, b"recovery")
    assert [entry.index for entry in stored.entries] == [1, 2, 3, 4, 5]
    assert stored.commit == 5
    assert applied_when_leading(stored) == [b"acknowledged", b"unknown", b"recovery"]


def test_recovery_starts_a_new_term_with_no_vote_and_a_single_member() -> None:
    stored = recovered(
        log(ConfigurationEntry(index=1, term=1, configuration=THREE), Noop(index=2, term=3), term=9, commit=1)
    )
    assert stored.hard == HardState(term=10)
    assert stored.entries[-1] == ConfigurationEntry(
        index=3, term=10, configuration=Configuration(members=(Member(id=ME, address="me:2"),))
    )


def test_recovery_appends_after_the_snapshot_of_a_fully_compacted_log() -> None:
    stored = StoredState(
        hard=HardState(term=3),
        snapshot=SnapshotMeta(index=40, term=3, configuration=THREE),
        base_index=40,
        base_term=3,
        commit=40,
    )
    assert next_index(stored) == 41
    addition = build_recovery_batch(stored, ME, "me:1", [b"x"])
    assert [(entry.index, entry.term) for entry in addition.entries] == [(41, 4), (42, 4)]
    assert addition.commit == 42


def test_recovery_can_be_repeated() -> None:
    storage = log(ConfigurationEntry(index=1, term=1, configuration=THREE), term=1, commit=1)
    recovered(storage, b"first")
    stored = recovered(storage, b"second")
    assert [entry.index for entry in stored.entries] == [1, 2, 3, 4, 5]
    assert applied_when_leading(stored) == [b"first", b"second"]

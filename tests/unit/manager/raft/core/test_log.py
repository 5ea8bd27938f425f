"""The Raft log: only uncommitted entries are replaced, and only durable, committed entries are applied."""

import pytest

from manager.raft.core.configuration import Configuration, Member, MemberId
from manager.raft.core.entries import Command, ConfigurationEntry, Entry, HardState, SnapshotMeta, StoredState
from manager.raft.core.log import InvariantViolation, Log
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("raft_errors")


def entries(first: int, *terms: int) -> list[Entry]:
    return [Command(index=first + at, term=term, payload=b"x" * 10) for at, term in enumerate(terms)]


def members(*names: str) -> Configuration:
    return Configuration(members=tuple(Member(id=MemberId(name), address=name) for name in names))


def log_of(*terms: int, commit: int = 0) -> Log:
    return Log(StoredState(hard=HardState(term=9), entries=tuple(entries(1, *terms)), commit=commit))


def shown(log: Log) -> list[int]:
    return [entry.term for entry in log.entries_between(log.base_index, log.last_index)]


def test_new_log_is_empty_with_term_zero_at_index_zero() -> None:
    log = log_of()
    assert (log.last_index, log.last_term, log.term_at(0), log.term_at(1)) == (0, 0, 0, None)


def test_merge_skips_existing_entries() -> None:
    log = log_of(1, 1, 2)
    log.merge(entries(2, 1, 2))
    assert shown(log) == [1, 1, 2]


def test_delayed_append_does_not_truncate_the_log() -> None:
    log = log_of(1, 1, 2, 2, 2)
    log.merge(entries(2, 1))
    assert shown(log) == [1, 1, 2, 2, 2]


def test_the_first_conflict_and_all_after_it_are_replaced() -> None:
    log = log_of(1, 1, 2, 2, 2)
    log.merge(entries(3, 3, 3))
    assert shown(log) == [1, 1, 3, 3]


def test_a_committed_entry_is_never_replaced() -> None:
    log = log_of(1, 1, 2, commit=3)
    with GOLDEN.raises(InvariantViolation, "overwriting a committed entry"):
        log.merge(entries(3, 3))


def test_nothing_beyond_the_end_can_be_committed() -> None:
    with pytest.raises(InvariantViolation):
        log_of(1, 1).commit_to(3)


def test_the_commit_index_never_goes_back() -> None:
    log = log_of(1, 1, 1, commit=2)
    assert not log.commit_to(1)
    assert log.commit == 2


@pytest.mark.parametrize(
    ("mine", "last", "is_current"),
    [
        ((1, 1), (2, 1), True),
        ((1, 1), (3, 1), True),
        ((1, 2), (9, 1), False),
        ((1, 1, 1), (1, 2), True),
        ((1, 1, 1), (2, 1), False),
    ],
)
def test_logs_are_compared_by_last_term_and_then_by_length(
    mine: tuple[int, ...], last: tuple[int, int], is_current: bool
) -> None:
    assert log_of(*mine).is_current(*last) is is_current


def test_conflict_hint_skips_a_whole_term() -> None:
    log = log_of(1, 2, 5, 5, 5, 5)
    assert log.find_conflict_hint(6, 3) == (2, 2)
    assert log.find_conflict_hint(99, 9) == (6, 5)


def test_batch_respects_the_size_limit_but_has_at_least_one_entry() -> None:
    log = log_of(1, 1, 1, 1)
    assert len(log.entries_from(1, max_bytes=100)) == 2
    assert len(log.entries_from(1, max_bytes=1)) == 1
    assert log.entries_from(5, max_bytes=100) == ()


def test_entries_are_applied_once_and_only_when_committed_and_durable() -> None:
    log = log_of(1)
    log.append(entries(2, 1, 1))
    assert [entry.index for entry in log.take_unwritten()] == [2, 3]
    log.track_write(1)
    log.commit_to(3)
    assert [entry.index for entry in log.take_applicable()] == [1]
    log.mark_written(1)
    assert [entry.index for entry in log.take_applicable()] == [2, 3]
    assert log.take_applicable() == ()


def test_write_of_a_replaced_entry_does_not_advance_the_durable_index() -> None:
    """Entry 2 of term 1 is being written, is replaced, and comes again by a later leader: the first write is
    not its proof.
    """
    log = log_of(1)
    log.append(entries(2, 1))
    log.take_unwritten()
    log.track_write(1)
    log.merge(entries(2, 2))
    log.take_unwritten()
    log.track_write(2)
    log.merge(entries(2, 3))
    log.take_unwritten()
    log.track_write(3)
    log.mark_written(2)
    assert log.durable == 1
    log.mark_written(3)
    assert log.durable == 2


def test_latest_configuration_applies_until_its_entry_is_truncated() -> None:
    log = log_of(1)
    log.append(
        [
            ConfigurationEntry(index=2, term=1, configuration=members("a")),
            ConfigurationEntry(index=3, term=1, configuration=members("a", "b")),
        ]
    )
    assert (log.configuration, log.configuration_index) == (members("a", "b"), 3)
    assert log.configuration_at(2) == members("a")
    log.merge(entries(3, 2))
    assert (log.configuration, log.configuration_index) == (members("a"), 2)


def test_compaction_keeps_a_tail_and_its_terms_and_memberships() -> None:
    log = log_of(1, 1, 2, 2, 3, commit=5)
    log.take_applicable()
    log.append([ConfigurationEntry(index=6, term=3, configuration=members("a", "b"))])
    log.compact(SnapshotMeta(index=4, term=2, configuration=members("a")), keep_from=3)
    assert (log.base_index, log.base_term, shown(log)) == (2, 1, [2, 2, 3, 3])
    assert log.term_at(1) is None
    assert log.configuration == members("a", "b")


def test_compaction_beyond_the_applied_index_is_rejected() -> None:
    with pytest.raises(InvariantViolation):
        log_of(1, 1, commit=1).compact(SnapshotMeta(index=2, term=1), keep_from=1)


def test_restored_log_is_durable_only_after_the_snapshot_is_written() -> None:
    log = log_of(1, 1)
    log.restore(SnapshotMeta(index=50, term=4, configuration=members("a")))
    log.track_write(7)
    assert (log.last_index, log.last_term, log.commit, log.durable) == (50, 4, 50, 0)
    log.mark_written(7)
    assert log.durable == 50


def test_restoring_an_already_committed_snapshot_is_rejected() -> None:
    with pytest.raises(InvariantViolation):
        log_of(1, 1, commit=2).restore(SnapshotMeta(index=2, term=1))


def test_log_and_configurations_are_loaded_from_stored_state() -> None:
    stored = StoredState(
        hard=HardState(term=3),
        snapshot=SnapshotMeta(index=4, term=2, configuration=members("a")),
        base_index=2,
        base_term=1,
        entries=(*entries(3, 2, 2), ConfigurationEntry(index=5, term=3, configuration=members("a", "b"))),
        commit=4,
    )
    log = Log(stored)
    assert (log.term_at(2), log.commit, log.applying, log.durable) == (1, 4, 4, 5)
    assert log.configuration == members("a", "b")
    assert log.configuration_at(4) == members("a")

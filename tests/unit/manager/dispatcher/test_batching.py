"""Dispatcher batching: delays are short when the leader is idle, and grow to a limit under load."""

import pytest

from manager.dispatcher.batching import (
    FANOUT_DELAY_PER_NODE,
    FANOUT_DELAY_THRESHOLD,
    MAX_BATCH_DELAY,
    MAX_FANOUT_DELAY,
    MAX_IMMEDIATE_PASSES,
    MIN_BATCH_DELAY,
    WRITE_BURST,
    WRITES_PER_SECOND,
    BatchTimer,
    WriteBudget,
    fanout_delay,
)


def test_batch_delay_grows_under_load_and_resets_when_idle() -> None:
    pace, pauses = BatchTimer(), []
    for is_quiet in (False, False, False, True, False):
        pauses.append(pace.next_delay(has_updates=True, ack_revision=0))
        pace.adjust_delay(was_idle=is_quiet)
    assert pauses == [MIN_BATCH_DELAY, 2 * MIN_BATCH_DELAY, MAX_BATCH_DELAY, MAX_BATCH_DELAY, MIN_BATCH_DELAY]


def test_limited_number_of_passes_without_updates_skip_the_delay() -> None:
    pace = BatchTimer()
    assert [pace.next_delay(has_updates=False, ack_revision=0) for _ in range(MAX_IMMEDIATE_PASSES + 1)] == [
        0.0
    ] * MAX_IMMEDIATE_PASSES + [MIN_BATCH_DELAY]
    pace.adjust_delay(was_idle=False)
    assert pace.next_delay(has_updates=False, ack_revision=0)
    pace.adjust_delay(was_idle=True)
    assert not pace.next_delay(has_updates=False, ack_revision=0)


def test_node_acknowledgments_are_batched() -> None:
    pace = BatchTimer()
    assert [pace.next_delay(has_updates=False, ack_revision=number) for number in (1, 2, 2, 3)] == [
        MIN_BATCH_DELAY,
        MIN_BATCH_DELAY,
        0.0,
        MIN_BATCH_DELAY,
    ]


def test_fanout_delay_applies_above_a_threshold_and_is_capped() -> None:
    assert [fanout_delay(nodes) for nodes in (0, FANOUT_DELAY_THRESHOLD, 100, 1_000)] == [
        0.0,
        0.0,
        100 * FANOUT_DELAY_PER_NODE,
        MAX_FANOUT_DELAY,
    ]


def test_write_budget_allows_a_burst_and_then_limits_the_rate() -> None:
    budget = WriteBudget(at=100)
    assert [budget.spend(at=100) for _ in range(WRITE_BURST)] == [0.0] * WRITE_BURST
    assert budget.spend(at=100) == pytest.approx(1 / WRITES_PER_SECOND)
    at, writes = 100.0, 0
    while at < 110:
        at += 0.001 + budget.spend(at=at)
        writes += 1
    assert writes == pytest.approx(10 * WRITES_PER_SECOND, abs=2)
    assert budget.spend(at=200) == 0

"""Polls share their wakeups, and are never delayed by it."""

import pytest

from shoal_common.aio.clock import align_interval


@pytest.mark.parametrize("interval", [1.0, 2.0, 5.0])
@pytest.mark.parametrize("now", [100.0, 100.003, 100.5, 100.98])
def test_a_poll_ends_on_the_last_whole_second_within_its_interval(now, interval):
    assert now + align_interval(now, interval) == pytest.approx(100 + interval)


def test_a_timer_that_fires_early_does_not_poll_twice():
    assert align_interval(100.999, 1.0) == pytest.approx(1.001)


def test_a_short_interval_is_aligned_to_its_multiples():
    assert align_interval(100.1, 0.5) == pytest.approx(0.4)
    assert align_interval(100.5, 0.5) == pytest.approx(0.5)

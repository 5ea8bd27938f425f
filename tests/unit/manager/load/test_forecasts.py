"""A forecast is said early enough, with about the right time, and hardly ever of what never comes.

`bench/resources/forecasts.py` counts both over many more series.
"""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from manager.load.forecasts import CONFIRMATION_HOURS, HIGH_MEMORY_LEVEL, HOURS_PER_DAY, predict_exhaustion
from manager.load.utilization_history import RETENTION_HOURS
from testkit.samples.synthetic_usage import GROWING, HARMLESS

LEVELS = st.lists(st.floats(0, 1), min_size=1, max_size=3 * HOURS_PER_DAY)


@pytest.mark.parametrize("kind", GROWING)
@pytest.mark.parametrize("seed", [1, 2])
def test_what_fills_up_is_said_hours_before(kind: str, seed: int) -> None:
    levels = GROWING[kind](Random(seed))
    said = [predict_exhaustion(levels[-RETENTION_HOURS:end]) for end in range(-12, -1)]
    assert any(growth is not None and growth.hours_left < 48 for growth in said)


def test_the_time_is_that_of_the_line() -> None:
    levels = [0.3] * 60 + [0.3 + 0.05 * hour for hour in range(1, 12)]
    growth = predict_exhaustion(levels)
    assert growth is not None
    assert growth.hours_left == pytest.approx(3, abs=0.5)
    assert growth.hourly_rate == pytest.approx(0.05, abs=0.005)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["flat", "daily_logs", "nightly_batch", "office_hours", "one_import"])
def test_what_ends_by_itself_is_never_said(kind: str) -> None:
    for seed in range(3):
        levels = HARMLESS[kind](Random(seed))
        assert not any(
            predict_exhaustion(levels[max(0, hour - RETENTION_HOURS) : hour])
            for hour in range(1, len(levels), 3)
        )


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["weekly_logs", "restarted_cache", "pruned_images"])
def test_what_has_ended_by_itself_before_is_usual(kind: str) -> None:
    for seed in range(3):
        levels = HARMLESS[kind](Random(seed))
        # The last three days of three weeks.
        assert not any(
            predict_exhaustion(levels[hour - RETENTION_HOURS : hour])
            for hour in range(len(levels) - 72, len(levels))
        )


@given(LEVELS)
def test_any_levels_have_an_answer(levels: list[float]) -> None:
    growth = predict_exhaustion(levels)
    if growth is not None:
        assert max(levels[-HOURS_PER_DAY:]) >= HIGH_MEMORY_LEVEL
        assert len(levels) >= HOURS_PER_DAY
        assert growth.hourly_rate > 0
        assert growth.hours_left >= 0


@given(LEVELS, st.integers(1, 3 * HOURS_PER_DAY))
def test_levels_that_stay_or_fall_reach_nothing(levels: list[float], hours: int) -> None:
    falling = sorted(levels, reverse=True)
    assert predict_exhaustion(falling + falling[-1:] * (hours + CONFIRMATION_HOURS)) is None

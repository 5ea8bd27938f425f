"""Predicts when a disk or memory limit will be exhausted. No I/O.

The input is a series of hourly *levels*: utilization as a fraction of the limit.

Plain linear extrapolation is usually wrong, because logs are rotated, caches plateau and batch jobs finish.
Growth therefore only counts if it:
- is steady: each third of the period adds a similar amount, and the last adds nearly as much as the first;
- has lasted long relative to the time remaining;
- clearly exceeds every rise in the last two weeks that ended without reaching the limit.

The rules are applied to hourly levels, to catch exhaustion within hours, and to daily peaks, to catch slower
trends despite daily cycles. `bench/resources/forecasts.py` measures false and late forecasts.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

HOURS_PER_DAY = 24
"""At least a full day of levels is needed as a baseline."""
HIGH_MEMORY_LEVEL, HIGH_DISK_LEVEL = 0.8, 0.85
"""Minimum levels for a forecast. Most caches, and images that are pruned weekly, peak below these."""
FULL_LEVEL = 0.97
"""A drop from this level is attributed to the limit: a task was killed, or a user freed space."""
MIN_DROP = 0.02
"""Smaller drops are noise."""
CONFIRMATION_HOURS = 4
"""Growth must be detected in two consecutive hours within this window, to prevent flapping."""


class _Timescale(NamedTuple):
    """Growth detection thresholds for one time resolution."""

    min_steps: int
    """Minimum duration of the growth, in hours or days."""
    max_extrapolation: float
    """Maximum ratio of the time remaining to the duration of the growth."""


_HOURLY = _Timescale(min_steps=6, max_extrapolation=1.5)
_DAILY = _Timescale(min_steps=3, max_extrapolation=2.0)


class Growth(NamedTuple):
    """A trend that will reach the limit."""

    hours_left: float
    hourly_rate: float
    """Increase per hour, as a fraction of the limit."""


class _Rise(NamedTuple):
    """A period of growth without a significant drop."""

    low: float
    high: float
    start: int
    """Index of the lowest level."""

    @property
    def height(self) -> float:
        return self.high - self.low


def predict_exhaustion(levels: Sequence[float], *, threshold: float = HIGH_MEMORY_LEVEL) -> Growth | None:
    """Predict when a resource will reach its limit, or return None if there is no steady growth above
    `threshold`.

    `levels` holds the hourly utilization, oldest first, and ends with the current value.
    """
    if len(levels) < HOURS_PER_DAY + CONFIRMATION_HOURS:
        return None
    # The resource filled up and was then freed, so earlier growth no longer applies.
    if max(levels[-HOURS_PER_DAY:]) >= FULL_LEVEL and levels[-1] < threshold:
        return None
    growths = [
        _detect_growth(levels[: len(levels) - hours_ago], threshold)
        for hours_ago in range(CONFIRMATION_HOURS)
    ]
    for hours_ago, (newer, older) in enumerate(pairwise(growths)):
        # A drop invalidates growth detected before it.
        if levels[-1 - hours_ago] - levels[-1] > MIN_DROP:
            return None
        if newer is not None and older is not None:
            return newer._replace(hours_left=max(0.0, newer.hours_left - hours_ago))
    return None


def _detect_growth(levels: Sequence[float], threshold: float) -> Growth | None:
    hourly = _detect_steady_growth(levels, _HOURLY, threshold)
    if hourly is not None:
        return hourly
    # Fall back to daily peaks, with days aligned to the latest level.
    ends = range(len(levels), HOURS_PER_DAY - 1, -HOURS_PER_DAY)
    daily_peaks = [max(levels[end - HOURS_PER_DAY : end]) for end in reversed(ends)]
    daily = _detect_steady_growth(daily_peaks, _DAILY, threshold)
    if daily is None:
        return None
    return Growth(hours_left=daily.hours_left * HOURS_PER_DAY, hourly_rate=daily.hourly_rate / HOURS_PER_DAY)


def _detect_steady_growth(levels: Sequence[float], scale: _Timescale, threshold: float) -> Growth | None:
    """Return the growth trend that ends at the latest level, with times in units of one sample."""
    if len(levels) <= scale.min_steps or levels[-1] < threshold:
        return None
    last, earlier = _split_rises(levels)
    # A rise that was stopped by the limit is likely to recur, so exclude it from the baseline.
    normal_rises = [rise for rise in earlier if rise.high < FULL_LEVEL]
    normal_peak = max((rise.high for rise in normal_rises), default=0.0)
    if levels[-1] - last.low < 1.2 * max((rise.height for rise in normal_rises), default=0.0):
        return None
    # Require a margin, because normal peaks vary slightly.
    if levels[-1] < normal_peak + 0.1 * (1 - normal_peak):
        return None
    # Growth may have started partway through a plateau, so also try shorter windows.
    steps = len(levels) - 1 - last.start
    while steps >= scale.min_steps:
        rate = _compute_steady_rate(levels[-steps - 1 :])
        if rate is not None and 1 - levels[-1] <= rate * steps * scale.max_extrapolation:
            return Growth(hours_left=(1 - levels[-1]) / rate, hourly_rate=rate)
        steps = steps * 2 // 3
    return None


def _split_rises(levels: Sequence[float]) -> tuple[_Rise, list[_Rise]]:
    """Return the current rise and the earlier rises that ended in a drop."""
    completed = []
    rise = _Rise(levels[0], levels[0], 0)
    for index, level in enumerate(levels):
        rise = rise._replace(high=max(rise.high, level))
        # Tolerate drops that are small relative to the rise.
        if rise.high - level > max(MIN_DROP, rise.height / 4):
            completed.append(rise)
            rise = _Rise(level, level, index)
        # Exclude a leading plateau, which would understate the growth rate.
        elif level <= rise.low:
            rise = _Rise(level, level, index)
    return rise, completed


def _compute_steady_rate(levels: Sequence[float]) -> float | None:
    """Return the growth per sample, or None if it is not steady across all thirds of the series."""
    steps = len(levels) - 1
    first, last = levels[0], levels[-1]
    # Smooth the endpoints, so that a single outlier cannot decide the result.
    if steps > _HOURLY.min_steps:
        first, last = sum(levels[:2]) / 2, sum(levels[-2:]) / 2
    third = steps // 3
    segment_rates = (
        (levels[third] - first) / third,
        (levels[-third - 1] - levels[third]) / (steps - 2 * third),
        (last - levels[-third - 1]) / third,
    )
    rate = (last - first) / steps
    if last - first < 0.03 or min(segment_rates) < rate / 2 or segment_rates[2] < 0.75 * segment_rates[0]:
        return None
    # If growth is slowing, cap the rate based on the last third.
    return min(rate, 1.2 * segment_rates[2])

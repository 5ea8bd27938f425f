"""Synthetic hourly disk and memory usage series for evaluating `manager.load.forecasts`.

Each pattern is a function of a random number generator. `GROWING` patterns end at the limit. `HARMLESS`
patterns never reach it, although many of them grow for a while.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from random import Random

HOURS = 24 * 21
UsagePattern = Callable[[Random], list[float]]


def truncate_at_limit(levels: Iterable[float]) -> list[float]:
    """Return the series up to and including the first sample that reaches the limit."""
    series = []
    for level in levels:
        series.append(min(1.0, max(0.0, level)))
        if level >= 1:
            break
    return series


def _clamp(ceiling: float, levels: Iterable[float]) -> list[float]:
    return [min(ceiling, max(0.0, level)) for level in levels]


# -- Patterns that reach the limit ---------------------------------------------------------------------------
def leak(rng: Random) -> list[float]:
    """A memory leak introduced by a new release."""
    base, start, rate, noise = (
        rng.uniform(0.1, 0.6),
        rng.randrange(30, 200),
        rng.uniform(0.01, 0.06),
        rng.uniform(0.0005, 0.006),
    )
    return truncate_at_limit(
        base + max(0, hour - start) * rate + rng.gauss(0, noise) for hour in range(HOURS)
    )


def slow_leak(rng: Random) -> list[float]:
    base, start, rate = rng.uniform(0.1, 0.5), rng.randrange(100), rng.uniform(0.002, 0.008)
    return truncate_at_limit(
        base + max(0, hour - start) * rate + rng.gauss(0, 0.004) for hour in range(HOURS)
    )


def leak_by_day(rng: Random) -> list[float]:
    """A per-request memory leak, which slows down at night."""
    rate, level, start = rng.uniform(0.004, 0.02), rng.uniform(0.1, 0.4), rng.randrange(24, 120)
    levels = []
    for hour in range(HOURS):
        if hour >= start:
            level += rate * (1 + 0.8 * math.sin((hour % 24 - 9) / 12 * math.pi))
        levels.append(level + rng.gauss(0, 0.004))
    return truncate_at_limit(levels)


def leak_again(rng: Random) -> list[float]:
    """A leaking process that has already been OOM-killed twice."""
    rate, base = rng.uniform(0.015, 0.05), rng.uniform(0.05, 0.2)
    cycle = truncate_at_limit(base + rate * hour + rng.gauss(0, 0.003) for hour in range(HOURS))
    return [*cycle[:-1], 0.99, *cycle[:-1], 0.99, *cycle]


def steady_disk(rng: Random) -> list[float]:
    base, rate = rng.uniform(0.4, 0.7), rng.uniform(0.025, 0.08) / 24
    return truncate_at_limit(base + hour * rate + rng.gauss(0, 0.002) for hour in range(HOURS))


def disk_with_rotated_logs(rng: Random) -> list[float]:
    """Steady disk growth masked by daily log rotation."""
    base, rate, logs = rng.uniform(0.5, 0.6), rng.uniform(0.025, 0.05) / 24, rng.uniform(0.03, 0.15)
    start = rng.randrange(24)
    return truncate_at_limit(
        base + hour * rate + logs * ((hour + start) % 24) / 24 + rng.gauss(0, 0.001) for hour in range(HOURS)
    )


def nightly_dumps(rng: Random) -> list[float]:
    """Nightly backups that are never pruned."""
    base, dump, start = rng.uniform(0.4, 0.6), rng.uniform(0.03, 0.08), rng.randrange(24)
    return truncate_at_limit(
        base + dump * ((hour + start) // 24) + rng.gauss(0, 0.001) for hour in range(HOURS)
    )


def runaway_log(rng: Random) -> list[float]:
    base, start, rate = rng.uniform(0.3, 0.6), rng.randrange(100, 300), rng.uniform(0.01, 0.05)
    return truncate_at_limit(
        base + 0.05 * (hour % 24) / 24 + max(0, hour - start) * rate + rng.gauss(0, 0.002)
        for hour in range(HOURS)
    )


# -- Patterns that stay below the limit ----------------------------------------------------------------------
def flat(rng: Random) -> list[float]:
    base, noise = rng.uniform(0.1, 0.93), rng.uniform(0.001, 0.02)
    return _clamp(0.97, (base + rng.gauss(0, noise) for _ in range(HOURS)))


def daily_logs(rng: Random) -> list[float]:
    base, logs, start = rng.uniform(0.2, 0.7), rng.uniform(0.05, 0.25), rng.randrange(24)
    return _clamp(
        0.97, (base + logs * ((hour + start) % 24) / 24 + rng.gauss(0, 0.002) for hour in range(HOURS))
    )


def weekly_logs(rng: Random) -> list[float]:
    base, logs, start = rng.uniform(0.2, 0.6), rng.uniform(0.05, 0.35), rng.randrange(168)
    return _clamp(
        0.97, (base + logs * ((hour + start) % 168) / 168 + rng.gauss(0, 0.002) for hour in range(HOURS))
    )


def cache(rng: Random) -> list[float]:
    """A cache that approaches its maximum size asymptotically."""
    ceiling, time_constant, start = rng.uniform(0.4, 0.96), rng.uniform(3, 60), rng.randrange(100)
    return _clamp(
        0.98,
        (
            ceiling * (1 - math.exp(-max(0, hour - start) / time_constant)) + rng.gauss(0, 0.004)
            for hour in range(HOURS)
        ),
    )


def even_cache(rng: Random) -> list[float]:
    """A cache that grows linearly, and is indistinguishable from a leak until it reaches its size cap."""
    ceiling, rate, start = rng.uniform(0.4, 0.92), rng.uniform(0.01, 0.08), rng.randrange(100)
    return _clamp(
        0.98, (min(ceiling, max(0, hour - start) * rate) + rng.gauss(0, 0.003) for hour in range(HOURS))
    )


def restarted_cache(rng: Random) -> list[float]:
    """Like `even_cache`, but reset by a deployment every few days."""
    ceiling, rate, period = rng.uniform(0.5, 0.92), rng.uniform(0.02, 0.08), rng.randrange(40, 100)
    return _clamp(0.98, (min(ceiling, hour % period * rate) + rng.gauss(0, 0.003) for hour in range(HOURS)))


def nightly_batch(rng: Random) -> list[float]:
    base, size, start, duration = (
        rng.uniform(0.1, 0.5),
        rng.uniform(0.1, 0.45),
        rng.randrange(24),
        rng.randrange(2, 8),
    )
    levels = []
    for hour in range(HOURS):
        progress = ((hour + start) % 24 + 1) / duration
        levels.append(base + (size * progress if progress <= 1 else 0) + rng.gauss(0, 0.004))
    return _clamp(0.98, levels)


def office_hours(rng: Random) -> list[float]:
    base, size, start = rng.uniform(0.1, 0.4), rng.uniform(0.1, 0.5), rng.randrange(168)
    levels = []
    for hour in range(HOURS):
        day, hour_of_day = divmod((hour + start) % 168, 24)
        busy = (
            max(0.0, math.sin((hour_of_day - 7) / 13 * math.pi))
            if day < 5 and 7 <= hour_of_day <= 20
            else 0.0
        )
        levels.append(base + size * busy + rng.gauss(0, 0.005))
    return _clamp(0.98, levels)


def one_import(rng: Random) -> list[float]:
    base, size, start, duration = (
        rng.uniform(0.2, 0.5),
        rng.uniform(0.1, 0.4),
        rng.randrange(50, 300),
        rng.randrange(1, 14),
    )
    return _clamp(
        0.95,
        (
            base + size * min(1, max(0, hour - start) / duration) + rng.gauss(0, 0.001)
            for hour in range(HOURS)
        ),
    )


def pruned_images(rng: Random) -> list[float]:
    """Images pulled every few hours, and pruned weekly or at 85% disk usage."""
    low = level = rng.uniform(0.3, 0.5)
    levels = []
    for hour in range(HOURS):
        if rng.random() < 0.15:
            level += rng.uniform(0.005, 0.03)
        if level > 0.85 or hour % 168 == 100:
            level = low
        levels.append(level + rng.gauss(0, 0.0005))
    return _clamp(0.97, levels)


def wandering(rng: Random) -> list[float]:
    level = mean = rng.uniform(0.3, 0.8)
    levels = []
    for _ in range(HOURS):
        level += 0.05 * (mean - level) + rng.gauss(0, 0.015)
        levels.append(level)
    return _clamp(0.97, levels)


def collected_garbage(rng: Random) -> list[float]:
    base, size, period = rng.uniform(0.2, 0.4), rng.uniform(0.2, 0.5), rng.randrange(3, 30)
    return _clamp(
        0.97, (base + size * (hour % period) / period + rng.gauss(0, 0.01) for hour in range(HOURS))
    )


GROWING: Mapping[str, UsagePattern] = {
    kind.__name__: kind
    for kind in (
        leak,
        slow_leak,
        leak_by_day,
        leak_again,
        steady_disk,
        disk_with_rotated_logs,
        nightly_dumps,
        runaway_log,
    )
}
DISKS = frozenset(
    {
        *("steady_disk", "disk_with_rotated_logs", "nightly_dumps", "runaway_log"),
        *("daily_logs", "weekly_logs", "one_import", "pruned_images"),
    }
)
"""Names of the disk usage patterns. All others model memory."""
HARMLESS: Mapping[str, UsagePattern] = {
    kind.__name__: kind
    for kind in (
        flat,
        daily_logs,
        weekly_logs,
        cache,
        even_cache,
        restarted_cache,
        nightly_batch,
        office_hours,
        one_import,
        pruned_images,
        wandering,
        collected_garbage,
    )
}

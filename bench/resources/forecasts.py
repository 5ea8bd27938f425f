"""Benchmark the accuracy and lead time of the disk and memory exhaustion forecasts in `shoal status`.

    .venv/bin/python -m bench.resources.forecasts             100 synthetic series of each kind, two minutes
    .venv/bin/python -m bench.resources.forecasts 10

Each series covers three weeks (`testkit/samples/synthetic_usage.py`) and is evaluated hourly over a two-week window.
A forecast is a false positive if the limit is never reached, and late if it gives less than two hours of
warning.
"""

import sys
from collections.abc import Sequence
from itertools import pairwise
from random import Random
from statistics import median
from typing import NamedTuple

from manager.load.forecasts import CONFIRMATION_HOURS, HIGH_DISK_LEVEL, HIGH_MEMORY_LEVEL, predict_exhaustion
from manager.load.utilization_history import RETENTION_HOURS
from testkit.samples.synthetic_usage import DISKS, GROWING, HARMLESS

MIN_LEAD_HOURS = 2


class Forecast(NamedTuple):
    hour: int
    hours_left: float
    """Predicted hours until the limit is reached."""


def compute_forecasts(levels: Sequence[float], kind: str) -> list[Forecast]:
    """Evaluate the series at every hour and return the resulting forecasts."""
    threshold = HIGH_DISK_LEVEL if kind in DISKS else HIGH_MEMORY_LEVEL
    forecasts = []
    for hour in range(1, len(levels)):
        growth = predict_exhaustion(levels[max(0, hour - RETENTION_HOURS) : hour], threshold=threshold)
        if growth is not None:
            forecasts.append(Forecast(hour, growth.hours_left))
    return forecasts


def main() -> int:
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 100
    print("reaches the limit         series   never said   late   hours before   forecast / truth")
    for name, generate in GROWING.items():
        missed = late = 0
        lead_times, ratios = [], []
        for seed in range(count):
            levels = generate(Random(seed))
            # Ignore forecasts from before the last restart.
            restarts = (
                hour for hour, (level, next_level) in enumerate(pairwise(levels)) if level - next_level > 0.5
            )
            start_hour = max(restarts, default=0) + CONFIRMATION_HOURS
            forecasts = [
                forecast for forecast in compute_forecasts(levels, name) if forecast.hour > start_hour
            ]
            if not forecasts:
                missed += 1
                continue
            lead_time = len(levels) - forecasts[0].hour
            late += lead_time < MIN_LEAD_HOURS
            lead_times.append(lead_time)
            ratios.append(forecasts[0].hours_left / lead_time)
        print(
            f"{name:24} {count:7} {missed:12} {late:6} {median(lead_times):14.0f}"
            f"   {median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"
        )
    print("\nnever does                series   with a false forecast   hours of it, each")
    for name, generate in HARMLESS.items():
        hours = [len(compute_forecasts(generate(Random(seed)), name)) for seed in range(count)]
        false_positives = [number for number in hours if number]
        print(
            f"{name:24} {count:7} {len(false_positives):23} {median(false_positives) if false_positives else 0:19.0f}"
        )
    return 0


if __name__ == "__main__":
    sys.exit(main())

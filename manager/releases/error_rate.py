"""Decides whether an update has raised a service's error rate. Pure.

The proxy does not know which task responded, so the whole service is compared with its own past. If new tasks
that get a share `s` of the requests fail `d` more often, the service's rate rises by `s * d`. Dividing by a
small share also multiplies the noise, and an update is evaluated many times. Both rates therefore get a
confidence margin in favor of the update.
"""

from collections.abc import Sequence
from math import inf, log, sqrt
from typing import NamedTuple

from manager.web.traffic import MIN_ERRORS
from shoal_common.api.ingress.traffic import RequestCounts, sum_counts

BASELINE_MARGIN, OBSERVED_MARGIN = 2.0, 3.0
"""In standard deviations."""
MIN_SHARE = 0.1
"""With a smaller share, the permitted increase would be within the normal variation of the rate."""
_CHANGE_THRESHOLD = 9.0
"""The G statistic above which two periods have different rates. It corresponds to three deviations."""
_BASELINE_PERIODS = (5.0, 15.0, 30.0, 60.0, 150.0, 300.0, inf)
_EVALUATION_PERIODS = (inf, 120.0, 30.0)
"""The shorter periods keep a long healthy phase from hiding errors that have just begun."""


class Observation(NamedTuple):
    age: float
    """Seconds since the requests were reported."""
    counts: RequestCounts
    share: float = 1.0
    """The fraction of the requests that new tasks are expected to have served."""


class Regression(NamedTuple):
    counts: RequestCounts
    increase: float
    """Estimated increase of the error rate on the new tasks."""


def select_baseline(history: Sequence[Observation]) -> RequestCounts:
    """Return the requests since the error rate last changed.

    A plain average would understate an outage that has just begun, so that its fix would be blamed. It would
    also let an outage that has ended excuse a bad release.
    """
    baseline, start = RequestCounts(), -inf
    for end in _BASELINE_PERIODS:
        earlier = sum_counts(item.counts for item in history if start < item.age <= end)
        both = sum_counts((baseline, earlier))
        gain = _log_likelihood(baseline) + _log_likelihood(earlier) - _log_likelihood(both)
        if 2 * gain > _CHANGE_THRESHOLD:
            break
        baseline, start = both, end
    return baseline


def find_regression(
    baseline: RequestCounts, observed: Sequence[Observation], limit: float
) -> Regression | None:
    """Return the evidence that the new tasks' error rate exceeds the baseline by more than `limit`."""
    for period in _EVALUATION_PERIODS:
        recent = [item for item in observed if item.age <= period]
        counts = sum_counts(item.counts for item in recent)
        if counts.errors - baseline.error_rate * counts.requests < MIN_ERRORS:
            continue
        share = sum(item.share * item.counts.requests for item in recent) / counts.requests
        allowed = _wilson_bound(baseline, BASELINE_MARGIN) + max(share, MIN_SHARE) * limit
        if not baseline.errors:
            # The margin of a short or missing baseline would excuse any rate.
            allowed = min(allowed, limit)
        if _wilson_bound(counts, -OBSERVED_MARGIN) > allowed:
            return Regression(counts, min(1.0, (counts.error_rate - baseline.error_rate) / share))
    return None


def _wilson_bound(counts: RequestCounts, z: float) -> float:
    """Return the upper end of the error rate's Wilson score interval, or the lower end for a negative `z`."""
    spread = sqrt(max(0.0, counts.errors * (1 - counts.error_rate)) + z * z / 4)
    return (counts.errors + z * z / 2 + z * spread) / (counts.requests + z * z)


def _log_likelihood(counts: RequestCounts) -> float:
    outcomes = (counts.errors, counts.requests - counts.errors)
    return sum(count * log(count / counts.requests) for count in outcomes if count > 0)

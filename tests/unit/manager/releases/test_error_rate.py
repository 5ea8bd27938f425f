"""Seeded trials of the error rate decision, which is repeated after every report as on the leader."""

from random import Random

import pytest

from manager.releases.error_rate import Observation, find_regression, select_baseline
from shoal_common.api.ingress.traffic import RequestCounts

LIMIT = 0.05


def draw(rng, requests, rate):
    return RequestCounts(requests, sum(rng.random() < rate for _ in range(requests)))


def is_rejected(rng, *, per_report, share, before, new_rate):
    """Evaluate one minute of an update. `before` has the error rate of each earlier report, newest first."""
    baseline = select_baseline(
        [Observation(5 * n + 2, draw(rng, per_report, rate)) for n, rate in enumerate(before)]
    )
    observed = []
    for _ in range(12):
        counts = draw(rng, per_report, share * new_rate + (1 - share) * before[0])
        observed = [*(item._replace(age=item.age + 5) for item in observed), Observation(0, counts, share)]
        if find_regression(baseline, observed, LIMIT):
            return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize("trials", [200, pytest.param(10_000, marks=pytest.mark.soak)])
@pytest.mark.parametrize(("background", "tolerated"), [(0.01, 0), (0.2, 0.005)])
def test_good_releases_pass(trials, background, tolerated):
    rng = Random(1)
    rejected = sum(
        is_rejected(
            rng,
            per_report=rng.choice([5, 50, 500]),
            share=rng.choice([0.02, 0.25, 1]),
            before=[background] * rng.choice([4, 24]),
            new_rate=background,
        )
        for _ in range(trials)
    )
    assert rejected <= tolerated * trials


@pytest.mark.parametrize(
    ("per_report", "share", "before", "new_rate", "expected"),
    [
        pytest.param(100, 0.25, [0.01] * 24, 1 / 3, True, id="bad canary"),
        pytest.param(10, 1, [0.01] * 24, 1 / 3, True, id="little traffic"),
        pytest.param(100, 1, [0] * 4 + [1] * 20, 1 / 3, True, id="bad release after an outage"),
        pytest.param(100, 0.25, [1] * 2 + [0] * 60, 0, False, id="fix for a new outage"),
        pytest.param(500, 0.25, [0] * 24, 0.04, False, id="below the limit"),
    ],
)
def test_release_is_rejected_only_if_it_raises_the_error_rate_beyond_the_limit(
    per_report, share, before, new_rate, expected
):
    rng = Random(2)
    for _ in range(50):
        assert (
            is_rejected(rng, per_report=per_report, share=share, before=before, new_rate=new_rate) is expected
        )


def test_regression_requires_at_least_ten_errors():
    assert not find_regression(RequestCounts(), [Observation(0, RequestCounts(9, 9))], LIMIT)
    assert find_regression(RequestCounts(), [Observation(0, RequestCounts(10, 10))], LIMIT)

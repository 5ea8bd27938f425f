"""`--keep-logs` is read as people write it, and what is unclear is refused."""

import pytest

from shoal_common.api.services.log_retention import LogLimits, parse_log_limits


@pytest.mark.parametrize(
    ("text", "limits"),
    [
        ("14d,5GB", LogLimits(size=5_000_000_000, seconds=14 * 86_400)),
        ("5GB, 14d", LogLimits(size=5_000_000_000, seconds=14 * 86_400)),
        ("12h", LogLimits(seconds=43_200)),
        ("2w,1GiB", LogLimits(size=1 << 30, seconds=14 * 86_400)),
        ("1.5g", LogLimits(size=1_500_000_000)),
        ("500M", LogLimits(size=500_000_000)),
        ("", None),
        ("off", None),
        ("false", None),
    ],
)
def test_limits_are_read(text: str, limits: LogLimits | None) -> None:
    assert parse_log_limits(text) == limits


@pytest.mark.parametrize("text", ["500m", "14", "5KB", "14d,7d", "0d", "-1d", "14 d", "x" * 1000, "१४d"])
def test_other_texts_are_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"14d,5GB|10MB") as refused:
        parse_log_limits(text)
    assert len(str(refused.value)) < 200

"""A build is killed only if the host is both out of memory and waiting for it."""

import pytest

from node_agent.host.build_priority import ThrashingDetector


@pytest.mark.parametrize(
    ("stalled_seconds", "available_mib", "swap_mib", "expected"),
    [(4, 50, 0, True), (1, 50, 0, False), (4, 500, 0, False), (4, 50, 500, False)],
)
def test_thrashing_needs_waits_and_a_shortage(
    stalled_seconds: int, available_mib: int, swap_mib: int, *, expected: bool
) -> None:
    meminfo = f"MemTotal: 990000 kB\nMemAvailable: {available_mib << 10} kB\nSwapFree: {swap_mib << 10} kB\n"
    pressure = "some avg10=0.00 total={}000000\nfull avg10=0.00 total=0\n"
    detector = ThrashingDetector()
    assert not detector.observe(10, pressure.format(900), meminfo)
    assert detector.observe(15, pressure.format(900 + stalled_seconds), meminfo) is expected

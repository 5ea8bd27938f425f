"""A build is killed only if the host has almost no memory or swap left."""

import pytest

from node_agent.host.build_priority import is_out_of_memory


@pytest.mark.parametrize(
    ("total", "available", "swap", "expected"),
    [(1024, 50, 0, True), (1024, 50, 500, False), (512, 50, 0, False), (65536, 100, 0, False)],
)
def test_reserve_is_small_and_includes_swap(total: int, available: int, swap: int, *, expected: bool) -> None:
    meminfo = f"MemTotal: {total << 10} kB\nMemAvailable: {available << 10} kB\nSwapFree: {swap << 10} kB\n"
    assert is_out_of_memory(meminfo) is expected


def test_unknown_memory_kills_nothing() -> None:
    assert not is_out_of_memory("")

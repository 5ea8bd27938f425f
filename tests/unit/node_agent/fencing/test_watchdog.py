"""The watchdog process is started once, outlives its daemon, and exits with the last lease."""

from pathlib import Path

import pytest

from node_agent.fencing.client import WatchdogClient
from node_agent.fencing.process import parse_container_ids, read_leases
from shoal_common.aio.clock import SystemClock
from shoal_common.api.specs import SECOND
from testkit.leftovers import find_processes
from testkit.waits import wait_until
from worker.tasks.fencing import Leases

ID = "5e" * 32


@pytest.mark.parametrize(
    ("cgroup", "found"),
    [
        (f"0::/system.slice/docker-{ID}.scope", {ID}),
        (f"4:memory:/docker/{ID}\n0::/", {ID}),
        (f"0::/machine.slice/libpod-{ID}.scope/container", {ID}),
        (f"0::/machine.slice/libpod-conmon-{ID}.scope", set()),
        ("0::/system.slice/shoald.service", set()),
    ],
)
def test_a_process_belongs_to_the_container_in_its_cgroup(cgroup: str, found: set[str]) -> None:
    assert parse_container_ids(cgroup) == found


@pytest.mark.parametrize("content", ["", "[]", '{"contact": 1}', '{"contact": 1, "timeouts": [1]}'])
def test_a_damaged_lease_file_is_ignored(tmp_path: Path, content: str) -> None:
    (tmp_path / "leases.json").write_text(content)
    assert read_leases(tmp_path / "leases.json") is None


def test_the_next_daemon_adopts_the_watchdog(tmp_path: Path) -> None:
    clock = SystemClock()
    first, second = WatchdogClient(tmp_path, clock), WatchdogClient(tmp_path, clock)
    leases = Leases(clock.monotonic(), {ID: 600 * SECOND})
    try:
        wait_until(lambda: first.enforce(leases), what="the watchdog runs")
        assert second.read() == leases
        assert second.enforce(leases)
        assert len(find_processes(tmp_path)) == 1
    finally:
        none = Leases(clock.monotonic(), {})
        wait_until(lambda: first.enforce(none) and not find_processes(tmp_path), what="the watchdog exits")

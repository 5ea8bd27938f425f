"""`make demo` forms a cluster, deploys to it, survives the loss of a worker and the leader, and cleans up."""

import os
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from testkit.cluster_rig import REPOSITORY
from testkit.leftovers import find_processes
from testkit.netlab import engine_skip_reason


class DemoRun(NamedTuple):
    pid: int
    status: int
    output: str
    directory: Path

    def assert_passed(self, *checks: str) -> None:
        assert not [check for check in checks if f"PASS  {check}:" not in self.output], self.output


@pytest.fixture(scope="module")
def demo() -> DemoRun:
    """Run the Makefile's command. It gets its own run directory, because it removes everything in there."""
    environment = {name: value for name, value in os.environ.items() if name != "FORCE_COLOR"}
    temporary = Path(environment.pop("SHOAL_IT")).parent
    with subprocess.Popen(
        (sys.executable, "-m", "testkit.leftovers", "integration.demo"),
        cwd=REPOSITORY,
        env={**environment, "TMPDIR": str(temporary), "COLUMNS": "120"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    ) as process:
        try:
            output, _ = process.communicate()
        finally:
            process.terminate()
    return DemoRun(process.pid, process.returncode, output, temporary / f"shoal-it-{process.pid}")


def test_stack_survives_lost_worker_and_leader(demo: DemoRun) -> None:
    assert demo.status == 0, demo.output
    demo.assert_passed(
        "The service answers",
        "All replicas get requests",
        "All nodes serve the port",
        "Replicas can read the secret",
        "Lost tasks are replaced",
        "A new leader is elected",
        "No replica is restarted",
        "No errors outside failover",
    )


@pytest.mark.engine
def test_vip_balances_and_client_ip_is_preserved(demo: DemoRun) -> None:
    demo.assert_passed("The VIP balances requests", "The client IP is preserved")


def test_first_and_last_lines_say_if_tasks_are_not_containers(demo: DemoRun) -> None:
    first, *_, last = demo.output.splitlines()
    for line in (first, last):
        assert ("not containers" in line) == bool(engine_skip_reason()), demo.output


def test_demo_leaves_nothing_behind(demo: DemoRun) -> None:
    assert not find_processes(demo.directory)
    assert not demo.directory.exists()
    assert not list(Path("/run/netns").glob(f"shoal-demo-{demo.pid}-*"))

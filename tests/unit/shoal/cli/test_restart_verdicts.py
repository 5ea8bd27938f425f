"""Commands that restart tasks without an update end with a real manager's verdict."""

import pytest

from testkit.assertions import mentions
from tests.unit.shoal.cli import test_waiting

swarm, shoal = test_waiting.swarm, test_waiting.shoal


@pytest.mark.slow
def test_drain_blames_only_the_services_that_it_broke(shoal):
    pinned = "--update-progress-deadline 1s --constraint node.hostname==w1"
    shoal(f"{test_waiting.CREATE} broken -d {pinned} unready")
    shoal(f"{test_waiting.CREATE} pinned {pinned} web")
    shoal(f"{test_waiting.CREATE} spread --replicas 2 web")
    output = shoal("node update --availability drain --detach=false w1", code=2)
    lines = [line for line in output.splitlines() if not line.endswith(": stopping")]  # without the progress
    assert mentions(lines[0], "broken", "already unhealthy")
    assert lines[1].endswith("but pinned did not become healthy")
    assert mentions(lines[2], "pinned", "no suitable node")
    assert "`shoal node update --availability active w1`" in lines[-1]

    shoal("node update --availability active w1")
    shoal("service rm pinned")
    assert mentions(shoal("service rebalance"), "broken", "already unhealthy")
    assert sorted(shoal("service ps spread -f desired-state=running --format {{.Node}}").split()) == [
        "m1",
        "w1",
    ]

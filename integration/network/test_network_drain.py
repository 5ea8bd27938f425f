"""No request fails while tasks come and go: a short form of `make bench-drain` on a real cluster."""

import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from testkit.drain_rig import Drill

pytestmark = [pytest.mark.root, pytest.mark.engine]


@pytest.fixture(params=[2, pytest.param(3, marks=pytest.mark.soak)], ids="{} nodes".format)
def drill(request: pytest.FixtureRequest) -> Iterator[Drill]:
    folder = Path(tempfile.mkdtemp(prefix="shoal-drain-"))
    with Drill(
        folder,
        tag="drainit",
        network="10.94.0",
        nodes=request.param,
        drain_timeout="1s",
        replicas=4,
        pause=0.1,
    ) as running:
        running.deploy("polite")
        yield running
    shutil.rmtree(folder, ignore_errors=True)


def test_no_request_fails_through_a_rolling_update_a_drained_node_and_fewer_replicas(drill: Drill) -> None:
    with drill.traffic():
        phases = [
            drill.phase("update, the old task stops first", drill.update),
            drill.phase("update, the new task starts first", lambda: drill.update("start-first")),
            drill.phase("node drained", lambda: drill.drain("m2")),
            drill.phase("four replicas to two", lambda: drill.scale(2)),
        ]
    for phase in phases:
        print(phase)
    assert [str(phase) for phase in phases if phase.failures] == []

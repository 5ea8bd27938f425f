"""Work on many volumes grows linearly. The tests count calls, which don't depend on the machine's load."""

import pytest

from manager.diagnostics.drain import TaskOutcome, preview_drain
from shoal_common.api.changes import Put
from shoal_common.api.objects import Service
from testkit.scale.work_counter import count_calls
from tests.unit.manager.volumes.volume_world import VolumeWorld, database


def build_snapshot(services):
    world = VolumeWorld(2)
    world.names = lambda task: ()
    specs = (database(f"data{number}", name=f"db{number}") for number in range(services))
    world.do(*(Put(object=Service(id=spec.name, spec=spec)) for spec in specs))
    world.settle()
    return world.now


@pytest.mark.parametrize("moves_volumes", [False, True])
def test_drain_preview_grows_linearly(moves_volumes):
    def count(services):
        snapshot = build_snapshot(services)
        with count_calls() as calls:
            preview = preview_drain(snapshot, snapshot.nodes["n1"], moves_volumes=moves_volumes)
        outcome = TaskOutcome.MOVES if moves_volumes else TaskOutcome.WAITS
        assert [task.outcome for task in preview.tasks] == [outcome] * (services // 2)
        return calls.total()

    assert count(40) < 4.2 * count(10)

"""While a global service runs two versions, a node gets no task that its version's constraints would evict."""

import pytest
from msgspec.structs import replace

from manager.orchestrator.canaries import update_canary_state
from shoal_common.api.changes import Put
from shoal_common.api.objects import UpdateStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import GlobalMode, ServiceMode
from shoal_common.api.states import UpdateState
from tests.unit.manager.orchestrator.conftest import web
from tests.unit.manager.orchestrator.test_slot_table import CheckedWorld

GLOBAL = ServiceMode(global_=GlobalMode())


@pytest.mark.parametrize(
    ("count", "constraint", "nodes", "status"),
    [
        ("1", "node.id==n4", ["n4"], "1 of 1"),
        ("100%", "node.id!=n1", ["n2", "n3", "n4"], "3 of 3"),
        ("1", "node.id==none", [], "0 of 1"),
    ],
)
def test_canaries_run_only_on_nodes_that_meet_the_new_constraints(only, count, constraint, nodes, status):
    world = CheckedWorld(4)
    world.create(web(mode=GLOBAL), extensions=Extensions(update_canary=count))
    world.settle()
    before = world.now.services["s1"]
    after = replace(before, spec=web("b", mode=GLOBAL, placement=only(constraint)), previous_spec=before.spec)
    world.do(Put(object=update_canary_state(world.now, before, after), base=before.version))
    world.settle()
    assert [task.node_id for task in world.running() if task.canary_of] == nodes
    assert world.images().count("a") == 4
    assert status in world.status()[1]


def test_paused_update_leaves_a_node_empty_that_the_old_version_excludes(world, only):
    world.create(web(mode=GLOBAL, placement=only("node.id!=n1")))
    world.settle()
    world.update(web("b", mode=GLOBAL), update_status=UpdateStatus(state=UpdateState.PAUSED))
    world.settle()
    assert [task.node_id for task in world.tasks()] == ["n2", "n3"]
    world.update(web("b", mode=GLOBAL))
    world.wait(10)
    assert world.images() == ["b"] * 3

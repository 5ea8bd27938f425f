"""New data goes to a node that has room for every service that shares it."""

from manager.scheduler.task_groups import TaskGroup, place_task_groups
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.states import Availability
from tests.unit.manager.scheduler.scheduler_helpers import GIB, after, node, placed, service, waiting


def group(*services, candidates=("n1", "n2")):
    return TaskGroup([(put.object.spec, Extensions()) for put in services], candidates)


def select(snapshot, *groups):
    return [result.node_id for result in place_task_groups(snapshot, groups)]


def test_reservations_of_the_whole_group_outweigh_the_task_count():
    snapshot = after(node("n1", memory=4 * GIB), node("n2"), service("busy"))
    snapshot = placed(waiting(snapshot, 5, "busy", node_id="n2"))
    db, cache = service("db", memory=3 * GIB), service("cache", memory=3 * GIB)
    assert select(snapshot, group(db)) == ["n1"]
    assert select(snapshot, group(db, cache)) == ["n2"]


def test_earlier_groups_use_up_capacity():
    snapshot = after(node("n1", memory=4 * GIB), node("n2", memory=4 * GIB))
    results = place_task_groups(snapshot, [group(service(name, memory=3 * GIB)) for name in "abc"])
    assert [result.node_id for result in results] == ["n1", "n2", ""]
    assert "insufficient resources on 2 nodes" in results[2].error


def test_groups_without_reservations_are_spread():
    assert select(after(node("n1"), node("n2")), *(group(service(name)) for name in "abc")) == [
        "n1",
        "n2",
        "n1",
    ]


def test_node_filters_and_candidates_apply():
    snapshot = after(node("n1", availability=Availability.DRAIN), node("n2"), node("n3", disk="ssd"))
    assert select(snapshot, group(service("db"))) == ["n2"]
    ssd = service("db", constraints=("node.labels.disk == ssd",))
    assert select(snapshot, group(ssd), group(ssd, candidates=("n2", "n3", "removed"))) == ["", "n3"]


def test_a_service_does_not_compete_with_its_own_tasks():
    db = service("db", memory=6 * GIB)
    snapshot = placed(waiting(after(node("n1"), db), 1, "db"))
    assert select(snapshot, group(db), group(service("other", memory=6 * GIB))) == ["n1", ""]

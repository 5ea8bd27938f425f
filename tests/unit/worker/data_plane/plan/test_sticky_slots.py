"""Two tasks never share a routing identity."""

from hypothesis import given
from hypothesis import strategies as st

from shoal_common.api.network.endpoint import Backend
from worker.data_plane.plan.sticky_slots import StickySlots


def assign_sticky_slots(backends):
    slots, task_ids = StickySlots(), []
    for one in backends:
        slots.assign(one.task_id, one, one.slot)
        slots.settle()
        task_ids.append(one.task_id)
    return {task_id: slots.get(task_id) for task_id in task_ids}


def backend(task_id, slot=1, index=0):
    return Backend(task_id=str(task_id), node_id="n1", slot=slot, affinity_index=index, ready=True)


@given(st.lists(st.tuples(st.sampled_from([0, 1, 2, 501]), st.integers(0, 5))))
def test_numbers_are_unique_and_independent_of_order(tasks):
    backends = [backend(number, *task) for number, task in enumerate(tasks)]
    numbers = assign_sticky_slots(backends)
    assert len(set(numbers.values())) == len(backends)
    assert assign_sticky_slots(reversed(backends)) == numbers


def test_a_task_keeps_its_number_when_another_joins_or_leaves_its_slot():
    for old_id, new_id in ("ab", "ba"):
        old, canary = backend(old_id), backend(new_id, index=1)
        assert assign_sticky_slots([old, canary]) == {old_id: 1} | assign_sticky_slots([canary])

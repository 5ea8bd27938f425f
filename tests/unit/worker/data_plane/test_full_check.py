"""A resync repairs a change that the incremental computation missed, and leaves a correct plan alone."""

from unittest.mock import Mock

from testkit.data_plane.plane_histories import NODE_ID, generate_history
from testkit.data_plane.plane_oracle import compute_plan, describe, list_planned_elements
from worker.data_plane.kernel_datapath import KernelDatapath
from worker.data_plane.plan.full_check import FULL_CHECK_INTERVAL, FullCheckSchedule, list_differences
from worker.data_plane.plan.published_ports import PortConflicts


def test_check_is_due_only_at_a_resync_after_a_change_and_an_interval():
    first, *_, last = generate_history(0, 5)
    schedule = FullCheckSchedule()
    for state, intervals, recheck, is_due in (
        (first, 0, True, False),
        (last, 0.9, True, False),
        (last, 1, False, False),
        (last, 1, True, True),
        (first, 1.9, True, False),
        (last, 9, True, False),
        (first, 9, True, True),
    ):
        assert schedule.claim(state, intervals * FULL_CHECK_INTERVAL, recheck=recheck) == is_due


def test_resync_repairs_a_missed_change(tmp_path, caplog):
    clock, kernel = Mock(), Mock(**{"find_underlay.return_value": 1500, "enable_ipv6.return_value": "no"})
    datapath = KernelDatapath(node_id=NODE_ID, runtime=tmp_path, clock=clock)
    datapath._ports = Mock(**{"apply.return_value": PortConflicts()})

    def resync(state, intervals):
        clock.monotonic.return_value = intervals * FULL_CHECK_INTERVAL
        datapath._program(kernel, state, None, recheck=True)
        return kernel.apply.call_args.args[0]

    def describe_tasks(plan):
        return {key: describe(list_planned_elements(rules.table)) for key, rules in plan.sandboxes.items()}

    *history, last = generate_history(0, 30)
    for state in history[:10]:
        correct = resync(state, 0)
    assert resync(history[9], 1).services is correct.services
    assert "full computation" not in caplog.text

    datapath._services._inputs = last  # The tracker takes these changes for applied.
    full = compute_plan(last, NODE_ID)
    stale = resync(last, 1.5)
    assert describe_tasks(stale) != describe_tasks(full)
    assert "task rules" in list_differences(stale, full)
    for intervals in (2, 2.5):
        repaired = resync(last, intervals)
        assert describe_tasks(repaired) == describe_tasks(full)
        assert repaired.services.published == full.services.published
    assert caplog.text.count("full computation") == 1

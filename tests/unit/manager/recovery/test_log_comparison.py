"""Of the logs that a recovery leaves behind, the one with everything is found, and it is not always the
longest.
"""

from manager.recovery.log_comparison import find_complete_log, format_unique_objects, includes_log
from shoal_common.api.contracts import ManagerReport, ObjectSummary
from shoal_common.api.operations.recoveries import Recovery
from shoal_common.api.states import Kind

FORCED = Recovery(at=1, index=48, node_id="m3")
AGAIN = Recovery(at=2, index=60, node_id="m1")


def log(index: int, *recoveries: Recovery, term: int = 2, has: str = "") -> ManagerReport:
    return ManagerReport(
        last_entry=(term, index),
        recoveries=recoveries,
        objects=tuple(ObjectSummary(Kind.CONFIG, name, name) for name in has),
    )


def test_without_a_recovery_the_log_that_reaches_further_has_all() -> None:
    assert find_complete_log({"m1": log(50), "m2": log(51), "m3": log(48)}) == "m2"
    assert find_complete_log({"m1": log(51, term=2), "m2": log(50, term=3)}) == "m2", (
        "a later term replaced what the other had not committed"
    )


def test_a_forced_log_has_all_of_one_that_ends_before_it_left() -> None:
    assert find_complete_log({"m1": log(48), "m3": log(54, FORCED, term=3)}) == "m3"
    assert find_complete_log({"m1": log(40, FORCED, term=3), "m3": log(70, FORCED, AGAIN, term=4)}) == "m3"


def test_a_forced_log_that_missed_changes_does_not_win_by_its_length() -> None:
    """51 on the managers that were lost, 54 on the one that was forced at 48: three changes are only in the
    shorter log.
    """
    lost, forced = log(51, has="abc"), log(54, FORCED, term=3, has="ad")
    assert find_complete_log({"m2": lost, "m3": forced}) == ""
    assert not includes_log(forced, lost)
    assert not includes_log(lost, forced)
    assert (format_unique_objects(lost, forced), format_unique_objects(forced, lost)) == (
        "configs b, c",
        "config d",
    )


def test_two_that_were_forced_apart_have_parted() -> None:
    assert find_complete_log({"m1": log(60, FORCED, term=3), "m2": log(70, AGAIN, term=3)}) == ""

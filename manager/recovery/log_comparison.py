"""Comparison of managers' Raft logs after a forced recovery, to find the complete one. No I/O.

The longest log is not always the most complete: if a lagging manager is force-recovered, its index soon
overtakes the others. Recovery histories are therefore compared first. Logs with the same recoveries are
identical up to the end of the shorter one.
"""

from collections.abc import Mapping
from itertools import takewhile

from manager.recovery.recovery import format_objects
from shoal_common.api.contracts import ManagerReport


def includes_log(report: ManagerReport, other: ManagerReport) -> bool:
    """Return True if the log in `report` contains every entry acknowledged in `other`."""
    pairs = zip(report.recoveries, other.recoveries, strict=False)
    # The logs share a history up to the first recovery that differs.
    shared_count = len(list(takewhile(lambda pair: pair[0] == pair[1], pairs)))
    # The other log has an unshared recovery, so this log lacks everything after it.
    if len(other.recoveries) > shared_count:
        return False
    if len(report.recoveries) > shared_count:  # the histories diverge at this recovery
        return other.last_entry[1] <= report.recoveries[shared_count].index
    return report.last_entry >= other.last_entry


def find_complete_log(reports: Mapping[str, ManagerReport]) -> str:
    """Return the name of the manager whose log includes all the others, or "" if the logs have diverged."""
    for name, report in reports.items():
        if all(includes_log(report, other) for other in reports.values()):
            return name
    return ""


def format_unique_objects(report: ManagerReport, other: ManagerReport) -> str:
    """Format the objects in `report` that `other` lacks, such as "service web, configs a, b"."""
    other_ids = {item.id for item in other.objects}
    return format_objects([item for item in report.objects if item.id not in other_ids])

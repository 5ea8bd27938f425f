"""The leader's in-memory cache of each node's latest CPU and memory usage report.

Does no I/O. Callers supply the time.
"""

from collections.abc import Set

from shoal_common.api.assignment import NodeUsage
from shoal_common.api.contracts import NodeUsageReport, UsagePage
from shoal_common.api.ids import Id

MAX_TASKS_PER_PAGE = 20_000
"""Keeps a page under 1 MiB, not counting its last node."""
TASK_LOAD_WEIGHT = 8
"""Size of a `TaskLoad` relative to a `TaskUsage`. It is larger because it may hold an error message."""


class UsageCache:
    def __init__(self) -> None:
        self._reports: dict[Id, tuple[NodeUsage, float]] = {}

    def record(self, node_id: Id, usage: NodeUsage, *, now: float) -> None:
        self._reports[node_id] = usage, now

    def get_report(self, node_id: Id, *, since: float) -> NodeUsage | None:
        """Return the node's latest report, or None if there is none since `since`."""
        usage, received_at = self._reports.get(node_id, (None, 0.0))
        return usage if received_at >= since else None

    def get_reports_since(self, since: float) -> dict[Id, NodeUsage]:
        """Return the latest report of each node that has reported since `since`."""
        return {
            node_id: usage for node_id, (usage, received_at) in self._reports.items() if received_at >= since
        }

    def retain_nodes(self, node_ids: Set[Id]) -> None:
        """Evict the reports of nodes that are not in `node_ids`."""
        for node_id in self._reports.keys() - node_ids:
            del self._reports[node_id]

    def get_page(self, after: Id, *, now: float) -> UsagePage:
        """Return the page of reports that follows node ID `after`, ordered by node ID."""
        nodes, tasks = [], 0
        for node_id in sorted(cached_id for cached_id in self._reports if cached_id > after):
            usage, received_at = self._reports[node_id]
            nodes.append(
                NodeUsageReport(node_id=node_id, usage=usage, age_ms=round(1000 * (now - received_at)))
            )
            # A node's report is never split across pages, so it may exceed the limit.
            tasks += len(usage.tasks) + TASK_LOAD_WEIGHT * len(usage.loads) + 1
            if tasks >= MAX_TASKS_PER_PAGE:
                break
        return UsagePage(nodes=tuple(nodes))

"""An index of each service's tasks by version and state, so that a question about them needs no scan.

A *cohort* is the tasks of one service that agree on every field of `get_cohort_key`. A service has a handful
of cohorts however many tasks it has. A condition that reads only those fields holds for all tasks of a cohort
or for none, so it is enough to test one.
"""

from collections.abc import Hashable

from manager.store.tables import EMPTY, GroupsDraft, Map, TableDraft
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task

Cohorts = Map[Id, Map[Hashable, Map[Id, bool]]]
"""Service ID -> cohort key -> task IDs."""


def get_cohort_key(task: Task) -> Hashable:
    status = task.status
    return (
        task.template_version,
        task.job_iteration,
        task.desired_state,
        task.is_reserve,
        task.was_reserve,
        task.may_start,
        task.port_history,
        status.state,
        status.ready,
        status.standby,
        status.open_ports,
        status.internal_ports,
    )


class CohortsDraft:
    __slots__ = ("_base", "_members")

    def __init__(self, base: Cohorts) -> None:
        self._base = base
        self._members: dict[tuple[Id, Hashable], TableDraft[Id, bool]] = {}

    def add(self, task: Task) -> None:
        self._open(task).set(task.id, True)

    def remove(self, task: Task) -> None:
        self._open(task).discard(task.id)

    def _open(self, task: Task) -> TableDraft[Id, bool]:
        key = (task.service_id, get_cohort_key(task))
        members = self._members.get(key)
        if members is None:
            cohorts = self._base.get(task.service_id)
            members = self._members[key] = TableDraft(cohorts.get(key[1], EMPTY) if cohorts else EMPTY)
        return members

    def finish(self) -> Cohorts:
        cohorts = GroupsDraft(self._base)
        for (service_id, key), draft in self._members.items():
            if members := draft.finish():
                cohorts.set(service_id, key, members)
            else:
                cohorts.discard(service_id, key)
        return cohorts.finish()

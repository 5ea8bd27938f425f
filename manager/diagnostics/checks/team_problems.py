"""Team-scoped cluster status: the problems of a team's services, volumes and deployments, redacted for its
members. No I/O.

Node and cluster problems are omitted, because only administrators can fix them.
"""

from collections.abc import Collection, Iterable, Sequence

from msgspec.structs import replace

from manager.access.teams.hints import MemberReader, redact_hints
from manager.access.teams.scope import Scope
from manager.diagnostics.checks.services.slot_scan import scan_slots
from manager.diagnostics.checks.status import ClusterStatus, build_cluster_status
from manager.diagnostics.problem import Problem, Remediation
from manager.load.utilization_history import Forecast
from manager.store.snapshot import Snapshot
from manager.web.traffic import TrafficHistory
from shoal_common.aio.time_slicing import run_at_once
from shoal_common.api.ids import Id
from shoal_common.api.states import Kind

_TEAM_KINDS = (Kind.SERVICE, Kind.TASK, Kind.VOLUME)


def build_team_status(
    full_snapshot: Snapshot,
    team_snapshot: Snapshot,
    scope: Scope,
    *,
    at: int,
    forecasts: Sequence[Forecast] = (),
    unpullable: Sequence[Problem] = (),
    traffic: TrafficHistory | None = None,
    only: Collection[Id] | None = None,
) -> ClusterStatus:
    """Return the status visible to `scope`.

    `team_snapshot` is the part of `full_snapshot` within the scope. `at` is the wall-clock time in
    nanoseconds. `only` selects the services to examine.
    """
    # Scheduling reasons depend on all nodes and on the resources that other teams use.
    snapshot = replace(
        team_snapshot,
        nodes=full_snapshot.nodes,
        indexes=replace(team_snapshot.indexes, usage=full_snapshot.indexes.usage),
    )
    team_forecasts = [forecast for forecast in forecasts if forecast.resource.id in team_snapshot.services]
    summary = build_cluster_status(
        snapshot,
        at=at,
        forecasts=team_forecasts,
        unpullable=unpullable,
        traffic=traffic,
        full_snapshot=full_snapshot,
        scan=run_at_once(scan_slots(snapshot, at, only)),
    )

    def filter_and_redact(problems: Iterable[Problem]) -> tuple[Problem, ...]:
        return tuple(
            _redact_problem(full_snapshot, scope, problem)
            for problem in problems
            if problem.kind in _TEAM_KINDS or problem.code in ("deployment_failed", "variables_waiting")
        )

    return replace(
        summary,
        problems=filter_and_redact(summary.problems),
        notes=filter_and_redact(summary.notes),
        upcoming=filter_and_redact(summary.upcoming),
    )


def _redact_problem(full_snapshot: Snapshot, scope: Scope, problem: Problem) -> Problem:
    """Redact a problem for the scope. A remediation that the user cannot apply is replaced with an
    escalation.
    """
    remediation = problem.remediation or Remediation(code="", text="")
    texts = [problem.title, problem.reason, problem.context, remediation.text]
    title, reason, context, advice = redact_hints(full_snapshot, scope, texts)
    if contact := MemberReader(full_snapshot, scope).find_contact(remediation.command):
        problem = replace(problem, remediation=Remediation(code="escalate", text=f"{advice}: ask {contact}"))
    elif advice != remediation.text:
        problem = replace(
            problem, remediation=Remediation(code="escalate", text=advice, command=remediation.command)
        )
    if [title, reason, context] != texts[:3]:
        # The details may repeat what was redacted from the text.
        problem = replace(problem, details={})
    return replace(problem, title=title, reason=reason, context=context)

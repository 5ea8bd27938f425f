"""Whether a release is to blame for a site that fails. Pure.

It is if the failing paths worked until it began, and never since it took over. Only then may Shoal undo it.
An excuse changes the failure's code to `SITE_DOWN`, but the version fails all the same. See `facts`.

Times are Unix seconds.
"""

from msgspec import Struct

from manager.orchestrator.context import ReconcileContext
from manager.releases.facts import (
    MIN_SUCCESSES,
    MIN_SUSPICIOUS_ERRORS,
    SLOW_START_PERIOD,
    Downtime,
    Fact,
    Finding,
    assess_site,
    broke_known_paths,
    drop_maintenance,
    find_downtime,
    find_first_attempt,
    get_drain_time,
    get_ready_time,
    is_site,
    list_sites,
)
from manager.releases.outages import has_excuse, list_needed_nodes
from manager.releases.scope import find_origin, may_await_backend, may_be_upgrading_data
from manager.store.snapshot import Snapshot
from manager.web.traffic import TrafficHistory
from shoal_common.api.ingress.traffic import sum_counts
from shoal_common.api.objects import Service
from shoal_common.api.services.verdicts import Failure, Severity
from shoal_common.api.specs import SECOND
from shoal_common.api.stacks.deployments import (
    PATHS_FAILING,
    REQUESTS_FAILING,
    SITE_DOWN,
    Deployment,
    revision_id,
)
from shoal_common.api.states import UpdateState

CHECK_INTERVAL = 2.0


class RequestWatch(Struct, kw_only=True):
    """What this leader has observed of one release's requests."""

    finished_at: int
    """Distinguishes the release from an earlier one with the same ID."""
    due_at: float = 0.0
    """Monotonic time of the next evaluation."""
    excused_until: float = 0.0
    failure: Failure | None = None
    is_unknown: bool = False


def describe_update(service: Service) -> Deployment | None:
    """Describe a completed update as a deployment of one service, which began when its way back ended."""
    status, previous = service.update_status, service.previous_spec
    if status is None or status.state is not UpdateState.COMPLETED or previous is None:
        return None
    times = (past.at for past in service.history if past.spec.task_template == previous.task_template)
    return Deployment(
        id=service.id,
        created_at=next(times, status.started_at),
        finished_at=status.completed_at,
        services={service.spec.name: service.id},
    )


def observe(
    context: ReconcileContext, deployment: Deployment, traffic: TrafficHistory, watch: RequestWatch
) -> None:
    """Record the worst failure of the release's sites in `watch`, and whether the fact of one is unknown."""
    snapshot, found = context.snapshot, []
    is_revision, watch.is_unknown = deployment.id in snapshot.revisions, False
    changed = _list_changed(snapshot, deployment)
    sites = list_sites(snapshot, deployment.stack) if is_revision else [*filter(is_site, changed)]
    ready_at = get_ready_time(snapshot, deployment) if sites else 0.0
    for site in sites:
        finding = assess_site(snapshot, site, traffic, deployment.created_at / SECOND, ready_at)
        watch.is_unknown |= finding.fact is Fact.UNKNOWN
        if finding.fact is Fact.FAILING:
            found.append(_Case(context, deployment, site, traffic, ready_at).judge_downtime(finding, watch))
        elif any(counts.known_errors for _, counts in traffic.iter_counts(site.id, ready_at)):
            found.append(_Case(context, deployment, site, traffic, ready_at).find_broken_paths(watch))
    watch.failure = max(filter(None, found), key=rank_failure, default=None)


def rank_failure(failure: Failure) -> tuple[bool, Severity, bool]:
    return failure.code != PATHS_FAILING, failure.severity, failure.code != SITE_DOWN


class _Case:
    """The evidence against a release, from a site that has had errors since it was ready."""

    def __init__(
        self,
        context: ReconcileContext,
        deployment: Deployment,
        site: Service,
        traffic: TrafficHistory,
        ready_at: float,
    ) -> None:
        self._context, self._snapshot = context, context.snapshot
        self._deployment, self._site, self._ready_at = deployment, site, ready_at
        self._reports = drop_maintenance([*traffic.iter_counts(site.id, 0.0)])
        self._first = find_first_attempt(self._snapshot, deployment)
        self._began_at = self._first.created_at / SECOND
        changed = (site, *_list_changed(self._snapshot, deployment))
        drained = (get_drain_time(self._snapshot, item, deployment.created_at) for item in changed)
        self._took_over_at = max(ready_at, *drained)

    def judge_downtime(self, finding: Finding, watch: RequestWatch) -> Failure | None:
        """Return the failure of a site that is down, or None if that concerns another release."""
        downtime, excuse = find_downtime(self._reports, self._ready_at), ""
        if finding.downtime is None:
            excuse = "they may have waited too briefly"
        elif self._has_worked(finding.downtime) or self._was_replaced_before(finding.downtime):
            current = self._snapshot.current_revision(self._deployment.stack)
            if current is not None and current.number > self._deployment.number:
                return None  # the later revision answers for it
            excuse = "the release had answered requests before the errors began"
        elif downtime is None:
            excuse = "a status of 503 can mean maintenance"
        elif self._was_down(downtime):
            # Otherwise, one broken site would discredit every later version of the stack's other services.
            if self._site.id not in self._deployment.services.values():
                return None
            excuse = "the errors began before the release"
        elif self._is_excused(watch):
            excuse = "a service that it may need is down"
        symptom = "nearly all requests failed" if finding.downtime else "visitors gave up on their requests"
        if excuse:
            text = f"{symptom}. That causes no rollback, because {excuse}"
            return self._build_failure(SITE_DOWN, Severity.SUSPECTED, text)
        downtime = find_downtime(self._reports, max(watch.excused_until, self._ready_at))
        if downtime is not None and self._is_confirmed(downtime):
            return self._build_failure(REQUESTS_FAILING, Severity.CONFIRMED, downtime.message)
        return self._build_failure(REQUESTS_FAILING, Severity.SUSPECTED, symptom)

    def find_broken_paths(self, watch: RequestWatch) -> Failure | None:
        total = sum_counts(counts for sample, counts in self._reports if sample.start >= self._ready_at)
        since = max(watch.excused_until, self._began_at)
        errors = sum(
            path.errors
            for path in total.known_paths.values()
            if path.failing_since >= since and path.worked_at < self._took_over_at
        )
        if errors < MIN_SUSPICIOUS_ERRORS or self._is_excused(watch):
            return None
        return self._build_failure(PATHS_FAILING, Severity.OBSERVED, "paths that had worked began to fail")

    def _was_down(self, downtime: Downtime) -> bool:
        # The totals cover the paths that the nodes did not list.
        previous = self._snapshot.deployments.get(revision_id(self._first.stack, self._first.number - 1))
        before = [(sample, counts) for sample, counts in self._reports if sample.end <= self._began_at]
        since = 0.0 if previous is None else previous.finished_at / SECOND
        return bool(find_downtime(before, since)) or not broke_known_paths(downtime.counts, self._began_at)

    def _has_worked(self, downtime: Downtime) -> bool:
        later = (counts for sample, counts in self._reports if sample.start >= self._took_over_at)
        return sum(counts.completed for counts in later if not counts.errors) >= MIN_SUCCESSES or any(
            path.worked_at >= self._took_over_at for path in downtime.counts.known_paths.values()
        )

    def _was_replaced_before(self, downtime: Downtime) -> bool:
        """Return True if a later revision had changed the site before its first error."""
        origin = find_origin(self._snapshot, self._site, self._snapshot.version)
        if (
            origin is None
            or self._deployment.id not in self._snapshot.revisions
            or origin.number <= self._deployment.number
        ):
            return False
        return broke_known_paths(downtime.counts, origin.created_at / SECOND)

    def _is_excused(self, watch: RequestWatch) -> bool:
        if is_excused := has_excuse(self._snapshot, self._site, self._first.created_at):
            watch.excused_until = self._context.timestamp.wall / SECOND
        return is_excused

    def _is_confirmed(self, downtime: Downtime) -> bool:
        snapshot, site = self._snapshot, self._site
        may_be_starting = any(
            may_be_upgrading_data(snapshot, revision) or may_await_backend(snapshot, revision, site)
            for revision in snapshot.revisions_of(self._deployment.stack)
            if self._first.number <= revision.number <= self._deployment.number
        )
        if not downtime.is_confirmed or (may_be_starting and downtime.seconds < SLOW_START_PERIOD):
            return False
        # A lost node is marked as down only after several heartbeats.
        since = self._context.timestamp.monotonic - downtime.seconds
        return all(self._context.has_heartbeat(node, since) for node in list_needed_nodes(snapshot, site))

    def _build_failure(self, code: str, severity: Severity, text: str) -> Failure:
        message = f"after the rollout, {text}"
        return Failure(code=code, message=message, severity=severity, site=self._site.spec.name)


def _list_changed(snapshot: Snapshot, deployment: Deployment) -> list[Service]:
    return [*filter(None, map(snapshot.services.get, deployment.services.values()))]

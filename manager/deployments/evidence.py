"""Holds back a deployment's success until its traffic is known to arrive. Pure.

Healthy tasks don't show that. While they prove stable, nodes make two kinds of checks, so that a good release
rarely waits for them:

- A node that accepts a changed service's traffic probes the nodes of its tasks. If none responds, the
  deployment waits for that node's regular report, from which `manager.web.reachability` tells every client.
- One node visits each route (`visits`). If a route that worked keeps failing, so does the deployment. It is
  visited now and then afterward, and is successful after all once the route works.

Only the routes' outcomes are stored. A new leader repeats the checks, which can only delay a verdict.
"""

from collections.abc import Hashable, Mapping, Sequence
from itertools import chain, islice, zip_longest
from math import inf
from typing import NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from manager.deployments import visits
from manager.deployments.outcome import RolloutTimers, Step, mark_failed
from manager.deployments.visits import Route
from manager.orchestrator.volatile_state import ClockReading
from manager.queries.lifecycle.working_version import PROBATION_PERIOD
from manager.releases.facts import CONFIRMATION_PERIOD
from manager.releases.scope import has_left_revision
from manager.store.snapshot import Snapshot
from manager.web.reachability import find_serving_nodes, iter_mesh_paths
from manager.web.traffic import REPORT_DELAY, TrafficHistory
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.ids import Id
from shoal_common.api.network.traffic_checks import CheckResult, ProbePeers, TrafficCheck, VisitRoute
from shoal_common.api.services.progress import STABILITY_PERIOD
from shoal_common.api.specs import SECOND
from shoal_common.api.stacks.deployments import SITE_DOWN, VISIT_FAILED, Deployment, DeploymentState

FIRST_VISIT_TIMEOUT = 5.0
"""Seconds for the visit before a release. It is short, because an open request delays the old task's stop."""
VISIT_TIMEOUT = 30.0
"""Seconds for a later visit, whose request may be the one that loads the application."""
RETRY_INTERVAL, MAX_RETRY_INTERVAL = 2.0, 60.0
REPORT_TIMEOUT = 30.0
"""Seconds to wait for a node to report what its probe has found."""
MAX_PROBES, MAX_PROBED_PEERS = 64, 8
"""For each deployment, and for each probe. The regular reports cover the other nodes of a large cluster."""


class Check(Struct, kw_only=True):
    """The attempts of one check. Times are monotonic."""

    attempts: int = 0
    is_running: bool = False
    result: CheckResult | None = None
    first_result_at: float = inf
    result_at: float = -inf
    excused_at: float = -inf

    def record(self, result: CheckResult, now: float) -> None:
        self.is_running, self.result = False, result
        self.first_result_at, self.result_at = min(self.first_result_at, now), now

    @property
    def due_at(self) -> float:
        """A check that has long been failing is repeated less often."""
        if self.is_running or self.result is None:
            return inf if self.is_running else -inf
        interval = (self.result_at - self.first_result_at) / 10
        return self.result_at + min(max(RETRY_INTERVAL, interval), MAX_RETRY_INTERVAL)


class Order(NamedTuple):
    """An attempt to start. Its result goes to `Check.record`."""

    check: Check
    node_id: Id
    request: TrafficCheck


class Evidence(Struct, kw_only=True):
    """What this leader has observed of one deployment's traffic."""

    before: dict[str, Check] | None = None
    """The visits before the release that are still to be evaluated, by address. None before they start."""
    expected: set[str] = set()
    healthy_at: float = inf
    """The monotonic time at which the last service became healthy. `after` starts again if that changes."""
    after: dict[Hashable, Check] = {}
    last_ready_at: int = 0
    """After a failure, the latest time at which one of the stack's tasks became ready."""
    orders: list[Order] = []
    """The controller takes these."""

    def start(self, check: Check, nodes: Sequence[Id], request: TrafficCheck) -> None:
        """Use the nodes in turn, so that the fault of one can't fail a release."""
        self.orders.append(Order(check, nodes[check.attempts % len(nodes)], request))
        check.is_running, check.attempts = True, check.attempts + 1


def require_evidence(
    snapshot: Snapshot,
    step: Step,
    evidence: Evidence,
    *,
    timers: RolloutTimers,
    traffic: TrafficHistory,
    now: ClockReading,
) -> Step:
    """Return the next step of a running deployment. `step` is the one that its tasks call for."""
    stored, deployment = snapshot.deployments[step.deployment.id], step.deployment
    if deployment.state is DeploymentState.FAILED:  # by its tasks, so no later visit can make up for it
        return replace(step, deployment=replace(deployment, failing_routes={}))
    if snapshot.feature_level < LEVEL_3_0 or snapshot.revisions[stored.id].options.is_for_run:
        return step
    review = _Review(snapshot, stored, evidence, now)
    review.establish_baseline()
    times = (timers.healthy_since.get(name, inf) for name in deployment.services)
    healthy_at = (
        inf if step.restarts or deployment.pending_restarts else max(times, default=timers.last_progress_at)
    )
    if healthy_at != evidence.healthy_at:
        evidence.healthy_at, evidence.after = healthy_at, {}
    if healthy_at < inf:
        review.probe_mesh()
        review.visit_routes(traffic, timers.healthy_since)
    if review.is_waiting and deployment.state is DeploymentState.SUCCESSFUL:
        deployment = replace(stored, deadline=0)
    return replace(step, deployment=review.apply(deployment), wake_at=min(step.wake_at, review.wake_at))


def awaits_recovery(snapshot: Snapshot, deployment: Deployment) -> bool:
    """Return True if the stack's current deployment has failed by its visits."""
    is_failed = deployment.state is DeploymentState.FAILED and bool(deployment.failing_routes)
    return is_failed and snapshot.revisions_of(deployment.stack)[-1].id == deployment.id


def plan_recovery(snapshot: Snapshot, deployment: Deployment, evidence: Evidence, now: ClockReading) -> Step:
    """Return the next step of a deployment that `awaits_recovery`."""
    revision, services = snapshot.revisions[deployment.id], snapshot.services_of_stack(deployment.stack)
    tasks = (task for key in services for task, _ in snapshot.sample_tasks(key) if task.is_ready)
    if (ready_at := max((task.state_since for task in tasks), default=0)) != evidence.last_ready_at:
        evidence.last_ready_at, evidence.after = ready_at, {}  # a new task may be the repair
    review, working, failing = _Review(snapshot, deployment, evidence, now), set[str](), dict[str, str]()
    for route in review.routes:
        if route.address in deployment.failing_routes:
            if (result := review.visit(route).result) and visits.has_worked(result):
                working.add(route.address)
            else:
                failing[route.address] = route.site.spec.name
    working_routes = tuple(sorted({*deployment.working_routes, *working}))
    deployment = replace(deployment, working_routes=working_routes, failing_routes=failing)
    if not (failing or has_left_revision(snapshot, revision)):
        deployment = replace(deployment, state=DeploymentState.SUCCESSFUL, code="", message="")
    return Step(deployment=deployment, wake_at=review.wake_at)


class _Review:
    """One evaluation of a deployment's checks. It orders those that are due."""

    def __init__(
        self, snapshot: Snapshot, deployment: Deployment, evidence: Evidence, now: ClockReading
    ) -> None:
        self._snapshot, self._deployment, self._evidence = snapshot, deployment, evidence
        self._now, self._wall = now.monotonic, now.wall / SECOND
        self.routes = [*visits.iter_routes(snapshot, deployment.stack)]
        self.is_waiting, self.wake_at = False, inf
        self._working = {*deployment.working_routes}
        self._failing: Mapping[str, str] = deployment.failing_routes
        self._message, self._failure_code = deployment.message, ""

    def apply(self, deployment: Deployment) -> Deployment:
        """Return the deployment with the outcomes."""
        known = (self._working | self._evidence.expected).difference(self._failing)
        working = tuple(sorted(route.address for route in self.routes if route.address in known))
        deployment = replace(deployment, working_routes=working, failing_routes=self._failing)
        if self._failure_code:
            return mark_failed(deployment, self._failure_code, self._message)
        if self._failing:
            return replace(deployment, code=VISIT_FAILED, message=self._message)
        return replace(deployment, code="", message="") if deployment.code == VISIT_FAILED else deployment

    def establish_baseline(self) -> None:
        """Decide which routes are expected to work."""
        snapshot, deployment, evidence = self._snapshot, self._deployment, self._evidence
        if evidence.before is None:
            evidence.before, earlier = {}, visits.find_earlier_record(snapshot, deployment)
            evidence.expected = {
                *deployment.working_routes,
                *deployment.failing_routes,
                *earlier.failing_routes,
            }
            # A route that moves to a new service is known only from the record.
            old = [route for route in self.routes if route.site.created_at < deployment.created_at]
            is_late = bool(earlier.working_routes or old) and visits.has_begun(snapshot, deployment)
            old = [] if is_late else old
            evidence.expected |= {*earlier.working_routes}.difference(route.address for route in old)
            for route in old:
                nodes = visits.list_visitors(snapshot, route.site)
                if (
                    nodes
                    and route.address not in evidence.expected
                    and find_serving_nodes(snapshot, route.site)
                ):
                    check = evidence.before[route.address] = Check()
                    request = VisitRoute(host=route.host, path=route.path, timeout=FIRST_VISIT_TIMEOUT)
                    evidence.start(check, nodes, request)
        for address, check in [*evidence.before.items()]:
            if check.result is None:
                continue
            del evidence.before[address]
            if visits.has_worked(check.result) or (
                address in visits.find_earlier_record(snapshot, deployment).working_routes
                and (check.result.error or visits.has_begun(snapshot, deployment))
            ):
                evidence.expected.add(address)

    def probe_mesh(self) -> None:
        """Wait until each probe has been answered, or its node has reported the cut."""
        if self._now >= (deadline := self._evidence.healthy_at + REPORT_TIMEOUT):
            return
        for node_id, request in self._list_probes():
            check = self._evidence.after.setdefault((node_id, request), Check())
            # A node that can't be asked isn't known to accept traffic either.
            if check.result is None or not (check.result.has_answered or check.result.error):
                self._repeat(check, [node_id], request)
                self.is_waiting, self.wake_at = True, min(self.wake_at, deadline)

    def _list_probes(self) -> list[tuple[Id, ProbePeers]]:
        snapshot, by_service = self._snapshot, []
        nodes = [node for node in snapshot.nodes.values() if node.description.feature_level >= LEVEL_3_0]
        for service in filter(None, map(snapshot.services.get, self._deployment.services.values())):
            probes = []
            for node, targets in islice(iter_mesh_paths(snapshot, service, nodes), MAX_PROBES):
                if peers := sorted(targets.difference(node.description.unreachable))[:MAX_PROBED_PEERS]:
                    probes.append((node.id, ProbePeers(node_ids=tuple(peers))))
            by_service.append(probes)
        in_turn = filter(None, chain.from_iterable(zip_longest(*by_service)))
        return [*dict.fromkeys(in_turn)][:MAX_PROBES]

    def visit_routes(self, traffic: TrafficHistory, healthy_since: Mapping[str, float]) -> None:
        """Wait for the routes that are expected to work, and note those that fail."""
        snapshot, deployment, evidence = self._snapshot, self._deployment, self._evidence
        awaited, failing = {*evidence.expected, *(evidence.before or ())}, dict[str, str]()
        if not evidence.after.keys() & awaited and any(route.address in awaited for route in self.routes):
            handovers = (
                healthy_since[name] + visits.get_handover_delay(snapshot, deployment, name)
                for name in deployment.services
            )
            begins_at = max(handovers, default=evidence.healthy_at + STABILITY_PERIOD)
            if self._now < begins_at:
                self.is_waiting, self.wake_at = True, min(self.wake_at, begins_at)
                return
        ready_at = self._wall - (self._now - evidence.healthy_at)
        for route in self.routes:
            is_awaited, check = route.address in awaited, evidence.after.get(route.address)
            if check and check.result and visits.has_worked(check.result):
                self._working.add(route.address)
                continue
            if (check and not is_awaited) or not visits.list_visitors(snapshot, route.site):
                continue
            if check and visits.is_judged_by_visitors(snapshot, deployment, route.site, traffic, ready_at):
                continue
            check = self.visit(route)
            if is_awaited:  # reports of visitors' requests wake no controller
                self.is_waiting, self.wake_at = True, min(self.wake_at, self._now + RETRY_INTERVAL)
            if check.result and route.address in evidence.expected:
                failing[route.address] = route.site.spec.name
                self._judge(route, check, check.result, traffic)
            elif route.address in deployment.failing_routes:
                failing[route.address] = route.site.spec.name
        self._failing = failing

    def visit(self, route: Route) -> Check:
        """Visit the route if that is due."""
        check = self._evidence.after.setdefault(route.address, Check())
        request = VisitRoute(host=route.host, path=route.path, timeout=VISIT_TIMEOUT)
        has_worked = check.result is not None and visits.has_worked(check.result)
        if not has_worked and (nodes := visits.list_visitors(self._snapshot, route.site)):
            self._repeat(check, nodes, request)
        return check

    def _repeat(self, check: Check, nodes: Sequence[Id], request: TrafficCheck) -> None:
        if check.due_at <= self._now:
            self._evidence.start(check, nodes, request)
        self.wake_at = min(self.wake_at, check.due_at)

    def _judge(self, route: Route, check: Check, result: CheckResult, traffic: TrafficHistory) -> None:
        """An excuse delays the verdict by up to a minute, and prevents a rollback if it lasts longer."""
        snapshot, deployment = self._snapshot, self._deployment
        if self._failure_code:
            return
        if result.error or visits.is_excused(snapshot, deployment, route.site):
            check.excused_at = self._now
        self._message = visits.describe_failure(route, result)
        period = visits.get_confirmation_period(snapshot, deployment, route.site, result)
        overdue = check.result_at - check.first_result_at - period
        is_excused = check.result_at < check.excused_at + CONFIRMATION_PERIOD
        # Visitors that keep getting errors will soon be enough for the judge.
        is_visited = traffic.count(route.site.id, self._wall - REPORT_DELAY).known_errors > 0
        if overdue < (PROBATION_PERIOD if is_excused or is_visited else 0):
            return
        self._failure_code = SITE_DOWN if is_excused else VISIT_FAILED
        if is_excused:
            self._message += ". That causes no rollback, because a node or a service that it may need is down"

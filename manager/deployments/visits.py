"""The routes that Shoal visits for a deployment, and what the answers prove. Pure.

A route is *expected* to work if it answered below 500 before the release. The first visit starts with the
rollout and doesn't delay it, so it can lose the race with the new tasks, or be lost with its leader. A
failure then proves nothing, and the record of the previous deployment decides. A route that an earlier
release broke stays expected, because the next one is meant to fix it.
"""

from collections.abc import Iterator
from itertools import chain, islice
from typing import NamedTuple

from manager.queries.services.sites import get_allocated_routes
from manager.queries.services.stopped import is_stopped
from manager.releases.facts import (
    CODE_CACHE_PERIOD,
    CONFIRMATION_PERIOD,
    MAINTENANCE_STATUS,
    MIN_SUCCESSES,
    SLOW_START_PERIOD,
    STARTING_STATUSES,
    Fact,
    assess_site,
    list_sites,
)
from manager.releases.outages import has_excuse, list_needed_nodes
from manager.releases.scope import may_await_backend, may_be_upgrading_data
from manager.store.snapshot import Snapshot
from manager.web.reachability import MeshPath, find_proxy_nodes, find_serving_nodes
from manager.web.traffic import MIN_ERRORS, PROPAGATION_DELAY, TrafficHistory
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.ids import Id
from shoal_common.api.ingress.web import WebRoute
from shoal_common.api.network.traffic_checks import CheckResult
from shoal_common.api.objects import Service
from shoal_common.api.services.progress import STABILITY_PERIOD
from shoal_common.api.specs import SECOND, STACK_LABEL, Mode, replica_count, service_mode
from shoal_common.api.stacks.deployments import Deployment, DeploymentState
from shoal_common.api.states import TaskState
from shoal_common.text.hostnames import H2C

MAX_ROUTES_PER_SITE = 16
"""They are requested at the same time, and more could overload a small application."""
_MAX_VISITORS = 3


class Route(NamedTuple):
    site: Service
    host: str
    path: str

    @property
    def address(self) -> str:
        return self.host + self.path


def iter_routes(snapshot: Snapshot, stack: str) -> Iterator[Route]:
    """Yield the routes that are open to anonymous visitors. An unchanged site may need a changed service."""
    for site in list_sites(snapshot, stack):
        is_scaled_down = service_mode(site.spec) is Mode.REPLICATED and not replica_count(site.spec)
        is_idle = is_scaled_down or is_stopped(site.spec) or site.job_status is not None
        password, _ = site.web_secrets
        if is_idle or password or site.extensions.web_visit == "off":
            continue
        for route in [*filter(_can_visit, get_allocated_routes(site))][:MAX_ROUTES_PER_SITE]:
            yield Route(site, route.host, route.path + "/" * (route.matches == "inside"))


def _can_visit(route: WebRoute) -> bool:
    is_protected = route.rules is not None and route.rules.has_access_control
    return bool(route.port) and not (is_protected or route.host.startswith("*") or route.protocol == H2C)


def list_visitors(snapshot: Snapshot, site: Service) -> list[Id]:
    """Return a few nodes that can visit the site, starting with those that have one of its tasks."""
    targets, proxies = find_serving_nodes(snapshot, site), find_proxy_nodes(snapshot)
    keys = chain(sorted(targets), (key for key in snapshot.nodes if key not in targets))
    capable = (
        node.id
        for node in (snapshot.nodes[key] for key in keys if key in proxies)
        if node.description.feature_level >= LEVEL_3_0 and not (targets and MeshPath(node, targets).is_cut)
    )
    return [*islice(capable, _MAX_VISITORS)]


def has_worked(result: CheckResult) -> bool:
    return result.has_answered and result.status < 500


# -- before the release --------------------------------------------------------------------------------------
def has_begun(snapshot: Snapshot, deployment: Deployment) -> bool:
    """Return True once the deployment has started or stopped a task."""
    return any(
        task.state >= TaskState.STARTING and task.state_since >= deployment.created_at
        for key in deployment.services.values()
        for task in snapshot.tasks_of(key).values()
    )


def find_earlier_record(snapshot: Snapshot, deployment: Deployment) -> Deployment:
    """Return the latest deployment before this one that has the results of visits, or an empty one."""
    revisions = reversed(snapshot.revisions_of(deployment.stack))
    earlier = (snapshot.deployments[item.id] for item in revisions if item.number < deployment.number)
    return next((item for item in earlier if item.working_routes or item.failing_routes), Deployment(id=""))


# -- after it ------------------------------------------------------------------------------------------------
def get_handover_delay(snapshot: Snapshot, deployment: Deployment, name: str) -> float:
    """Return the seconds after a service became healthy in which its previous version may still answer."""
    tasks = snapshot.tasks_of(deployment.services[name]).values()
    running = [task for task in tasks if task.state is TaskState.RUNNING]
    has_new_files = name in snapshot.revisions[deployment.id].summary.files
    # A later task has started only after the files arrived.
    if has_new_files and any(task.created_at <= deployment.created_at for task in running):
        return CODE_CACHE_PERIOD
    return STABILITY_PERIOD if all(task.is_desired for task in running) else PROPAGATION_DELAY


def get_confirmation_period(
    snapshot: Snapshot, deployment: Deployment, site: Service, result: CheckResult
) -> float:
    """Return the seconds for which a route must keep failing.

    An application that migrates its schema on start may answer 503 meanwhile, or leave requests waiting.
    """
    revision = snapshot.revisions[deployment.id]
    may_be_starting = (
        result.status in (*STARTING_STATUSES, MAINTENANCE_STATUS)
        or not (result.has_answered or result.error)
        or may_be_upgrading_data(snapshot, revision)
        or may_await_backend(snapshot, revision, site)
    )
    return SLOW_START_PERIOD if may_be_starting else CONFIRMATION_PERIOD


def is_excused(snapshot: Snapshot, deployment: Deployment, site: Service) -> bool:
    """Return True if a service that the site may need is down, or if their nodes can't reach each other."""
    nodes = list_needed_nodes(snapshot, site)
    is_split = any(not nodes.isdisjoint(snapshot.nodes[key].description.unreachable) for key in nodes)
    return is_split or has_excuse(snapshot, site, deployment.created_at)


def is_judged_by_visitors(
    snapshot: Snapshot, deployment: Deployment, site: Service, traffic: TrafficHistory, ready_at: float
) -> bool:
    """Return True if the site isn't quiet, so that the judge can tell from its requests. Takes Unix time."""
    recent = traffic.count(site.id, max(ready_at, traffic.updated_at - CONFIRMATION_PERIOD))
    finding = assess_site(snapshot, site, traffic, deployment.created_at / SECOND, ready_at)
    if finding.fact is not Fact.FAILING:
        return recent.completed >= MIN_SUCCESSES
    return finding.downtime is None or finding.downtime.counts.known_errors >= MIN_ERRORS


def describe_failure(route: Route, result: CheckResult) -> str:
    if result.error:
        outcome = f"could not be requested: {result.error}"
    else:
        outcome = f"responds with status {result.status}" if result.has_answered else "does not respond"
    return f"{route.site.spec.name}: {route.address} worked before, but now {outcome}"


def explain_failed_visits(snapshot: Snapshot, service: Service) -> str:
    """Return which of the service's routes have failed its stack's current deployment, or ""."""
    revision = snapshot.current_revision(service.spec.labels.get(STACK_LABEL, ""))
    if (
        revision is None
        or (deployment := snapshot.deployments[revision.id]).state is not DeploymentState.FAILED
    ):
        return ""
    routes = sorted(
        address for address, name in deployment.failing_routes.items() if name == service.spec.name
    )
    return f"requests to {routes[0]} have been failing since revision {revision.number}" if routes else ""

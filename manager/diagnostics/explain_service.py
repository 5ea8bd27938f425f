"""Human-readable explanations of why a service or its tasks are not in their desired state. Pure.

Each controller supplies its own reasons: the scheduler for filters, the allocator for address pools, and the
orchestrator for unmet preconditions. This module only aggregates them per service.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from math import ceil
from typing import NamedTuple

from msgspec import Struct

from manager.access.host_access import find_forbidden_access
from manager.allocator.addresses import create_address_pool
from manager.allocator.capacity import is_nearly_full
from manager.allocator.context import list_swarm_attachments
from manager.data.copies import find_stranded_data
from manager.deployments.assessment import assess_replicas
from manager.deployments.visits import explain_failed_visits
from manager.diagnostics.codes import PROBLEM_CODES
from manager.diagnostics.explain_budget import iter_budget_waits
from manager.diagnostics.explain_identity import explain_waiting_replicas
from manager.diagnostics.explain_lost_tasks import find_node_waits, format_node_wait
from manager.diagnostics.explain_roles import find_role_problem
from manager.diagnostics.explain_task import (
    explain_ipv6_mismatch,
    explain_no_restart,
    is_missing_generic_resources,
    iter_task_reasons,
)
from manager.image_updates.reasons import explain_image_updates
from manager.jobs.messages import explain_schedule
from manager.jobs.states import get_effective_mode
from manager.orchestrator import dry_run
from manager.queries.availability.disruption import describe_decision, find_budget
from manager.queries.availability.update_order import should_start_first
from manager.queries.availability.volume_stops import find_stop_requests
from manager.queries.lifecycle.dependencies import describe_missing_dependency, get_wait_reason
from manager.queries.lifecycle.downgrades import explain_conversion
from manager.queries.lifecycle.drift import (
    get_placement_constraints,
    is_node_schedulable,
    is_task_unreachable,
)
from manager.queries.lifecycle.peer_discovery import explain_discovery_deadlock
from manager.queries.lifecycle.policies import is_updating
from manager.queries.lifecycle.sidecar_slots import explain_missing_sidecar_tasks
from manager.queries.nodes.isolation import is_isolated
from manager.queries.nodes.messages import Message
from manager.queries.nodes.silence import is_on_silent_node
from manager.queries.services.sites import get_allocated_routes
from manager.scheduler.explain import (
    NodeRejection,
    RejectionCache,
    explain_permanent_rejections,
    explain_rejections,
    explain_task_conflict,
    lacks_generic_resources,
)
from manager.secrets.secret_consumers import get_current_secret_error, iter_service_consumers
from manager.secrets.version_usage import explain_version_status
from manager.store.indexes import slot_of
from manager.store.snapshot import Snapshot
from manager.web import auth_checks
from manager.web.certificates.messages import describe_issuance_status
from manager.web.certificates.plan import find_managed_names
from manager.web.certificates.selection import find_certificate_fault, iter_host_certificates
from manager.web.open_ports import explain_bypass, list_bypasses
from manager.web.reachability import explain_unreachable
from manager.web.routes import (
    find_blocked_routes,
    find_ingress_port_conflict,
    find_route_conflicts,
    format_route_removal_hint,
    get_requested_web,
    get_traefik_routes,
    group_failed_ingress_nodes,
)
from manager.web.traefik.labels import EMPTY_TRANSLATION
from shoal_common.api.constraints import matches_constraints
from shoal_common.api.errors import Details
from shoal_common.api.ids import Id
from shoal_common.api.objects import Service, Task
from shoal_common.api.services.exit_reasons import PROMOTION_COUNTDOWN
from shoal_common.api.specs import SECOND, Mode, replica_count, service_mode
from shoal_common.api.states import NodeState, TaskState, UpdateState
from shoal_common.api.update_codes import UpdateCode, get_update_code
from shoal_common.text.humanize import format_count
from shoal_common.text.suggestion import Suggestion

MAX_EXPLAINED_TASKS = 200
MAX_EXPLAINED_NODES = 100
"""Response size limits. A service may have thousands of tasks with the same problem."""
NO_ELIGIBLE_NODE_MESSAGE = (
    "no eligible node: the service runs one task per eligible node, but no node meets its requirements"
)
_UPDATE_SUBJECT = "update"
_JOB_MODES = (Mode.REPLICATED_JOB, Mode.GLOBAL_JOB)
_FAILED_STATES = (TaskState.FAILED, TaskState.REJECTED, TaskState.ORPHANED)


class TaskExplanation(Struct, frozen=True, kw_only=True, gc=False):
    """The reasons for a task's state, most important first."""

    task: Task
    name: str
    reasons: tuple[str, ...]
    nodes: tuple[NodeRejection, ...] = ()
    """For a pending task, why each node was rejected."""


class Cause(NamedTuple):
    """A service-level reason for not being in the desired state."""

    code: str
    subject: str
    message: str
    details: Details = frozendict()
    """Shown unredacted to team members, so the details must describe only this service."""

    @property
    def text(self) -> str:
        if self.subject == _UPDATE_SUBJECT:
            # Docker's status messages usually begin with the same word.
            return f"{self.subject}: {self.message.removeprefix(f'{self.subject} ')}"
        return f"{self.subject}: {self.message}" if self.subject else self.message


class ServiceExplanation(Struct, frozen=True, kw_only=True, gc=False):
    """A service's task counts, service-level causes and problem tasks."""

    service: Service
    running: int
    desired: int
    completed: int | None
    """For a job, or if all replicas have completed, their number. Otherwise None."""
    causes: tuple[Cause, ...]
    tasks: tuple[TaskExplanation, ...]
    """Tasks with a problem, and the latest failure in each failing slot.

    Limited to MAX_EXPLAINED_TASKS, starting with one task per distinct reason.
    """
    omitted_task_count: int = 0
    nodes: tuple[NodeRejection, ...] = ()
    """For a global service with no eligible node, why each node was rejected."""

    @property
    def reasons(self) -> tuple[str, ...]:
        return tuple(cause.text for cause in self.causes)


def explain_service_state(snapshot: Snapshot, service: Service, *, at: int = 0) -> ServiceExplanation:
    """Explain a service's state. `at` is the wall-clock time in nanoseconds, for time-dependent reasons."""
    # Ignore tasks from a job's earlier runs.
    iteration = service.job_iteration
    tasks = [task for task in snapshot.tasks_of(service.id).values() if task.job_iteration == iteration]
    tasks.sort(key=lambda task: (task.slot, task.node_id, task.created_at, task.id))
    desired_tasks = [task for task in tasks if task.is_desired]
    # A completed task is in its desired state, although it is not serving.
    healthy_ids = {
        task.id
        for task in desired_tasks
        if task.state is TaskState.COMPLETE or (task.is_ready and not is_task_unreachable(snapshot, task))
    }
    counts = assess_replicas(snapshot, service)
    is_done = get_effective_mode(service) in _JOB_MODES or 0 < counts.desired <= counts.completed

    rejections = find_global_service_rejections(snapshot, service)
    # List this cause first, because the others are irrelevant without an eligible node.
    causes = [Cause("no_eligible_node", "", NO_ELIGIBLE_NODE_MESSAGE)] if rejections else []
    causes += _collect_service_causes(
        snapshot, service, at, has_unready_tasks=len(healthy_ids) < len(desired_tasks) or not desired_tasks
    )
    problem_tasks = _select_problem_tasks(snapshot, tasks, healthy_ids)
    rejection_cache = RejectionCache(snapshot)
    return ServiceExplanation(
        service=service,
        running=counts.ready,
        desired=counts.desired if is_done else counts.expected,
        completed=counts.completed if is_done else None,
        causes=tuple(causes),
        tasks=tuple(
            _build_task_explanation(snapshot, task, rejection_cache)
            for task in islice(problem_tasks, MAX_EXPLAINED_TASKS)
        ),
        omitted_task_count=max(0, len(problem_tasks) - MAX_EXPLAINED_TASKS),
        nodes=tuple(rejections[:MAX_EXPLAINED_NODES]),
    )


def explain_task_state(snapshot: Snapshot, task: Task) -> TaskExplanation:
    """Explain a task's state."""
    return _build_task_explanation(snapshot, task, RejectionCache(snapshot))


def _build_task_explanation(
    snapshot: Snapshot, task: Task, rejection_cache: RejectionCache
) -> TaskExplanation:
    """Build the explanation for one task.

    `rejection_cache` holds node rejections, which are identical for all tasks of a template.
    """
    is_pending = task.state is TaskState.PENDING and task.is_desired
    return TaskExplanation(
        task=task,
        name=f"{snapshot.template_of(task).service_name}.{task.slot or task.node_id}",
        reasons=tuple(iter_task_reasons(snapshot, task)),
        nodes=tuple(rejection_cache.explain(task)[:MAX_EXPLAINED_NODES]) if is_pending else (),
    )


# -- task selection ------------------------------------------------------------------------------------------
def _select_problem_tasks(
    snapshot: Snapshot, tasks: Sequence[Task], healthy_ids: Collection[Id]
) -> list[Task]:
    """Return the tasks that need an explanation, starting with one task per distinct reason.

    This keeps a rare failure visible among thousands of identical ones.
    """
    problem_tasks = {}
    for task in tasks:
        is_healthy = (
            task.id in healthy_ids and not task.status.warning and not find_stranded_data(snapshot, task)
        )
        mismatch = task.status.port_mismatch
        refuses_connections = mismatch is not None and bool(
            mismatch.closed or mismatch.one_network or explain_ipv6_mismatch(snapshot, task)
        )
        fails_trial = task.status.trial is not None and bool(task.status.trial.error)
        is_cut_off = not task.state.is_terminal and (
            is_isolated(snapshot.nodes.get(task.node_id)) or is_on_silent_node(snapshot, task)
        )
        if task.is_desired and (refuses_connections or fails_trial or is_cut_off or not is_healthy):
            problem_tasks[task.id] = task
    last_failures = {slot_of(task): task for task in tasks if task.state in _FAILED_STATES}
    problem_tasks |= {task.id: task for task in last_failures.values()}
    # `tasks` is sorted oldest first within each slot, so the newest task wins.
    last_tasks = {slot_of(task): task for task in tasks}
    for task in last_tasks.values():
        if task.state is TaskState.COMPLETE and explain_no_restart(snapshot, task):
            problem_tasks[task.id] = task

    first_by_reason = {
        # Iterate in reverse, so that the first task with each reason wins.
        (task.state, task.desired_state, task.status.err): task.id
        for task in reversed([*problem_tasks.values()])
    }
    representative_ids = set(first_by_reason.values())
    return sorted(problem_tasks.values(), key=lambda task: task.id not in representative_ids)


# -- unschedulable services ----------------------------------------------------------------------------------
def find_global_service_rejections(snapshot: Snapshot, service: Service) -> list[NodeRejection]:
    """Return why each node is rejected for a global service, or an empty list if any node is eligible.

    A global service with no eligible node has no tasks on which to report a reason.
    """
    if get_effective_mode(service) not in (Mode.GLOBAL, Mode.GLOBAL_JOB):
        return []
    constraints = get_placement_constraints(service.spec.task_template.placement)
    template = snapshot.templates.get((service.id, service.template_version))
    eligible_nodes = [
        node
        for node in snapshot.nodes.values()
        if is_node_schedulable(node) and matches_constraints(constraints, node)
    ]
    if any(template is None or not lacks_generic_resources(template, node) for node in eligible_nodes):
        return []
    for task in snapshot.tasks_of(service.id).values():
        if task.is_desired and not is_missing_generic_resources(snapshot, task):
            return []  # a node that is down keeps its task
    # No task exists, so run the scheduler's filters on a dummy one.
    return explain_rejections(
        snapshot, Task(id="", service_id=service.id, template_version=service.template_version)
    )


def explain_unschedulable_update(before: Snapshot, after: Snapshot, service_id: Id) -> str:
    """Return why an update to a running service produces tasks that no node can run, or ""."""
    old, new = before.services.get(service_id), after.services.get(service_id)
    # Running tasks are not replaced unless the template changes.
    if old is None or new is None or old.template_version == new.template_version:
        return ""
    # With no running tasks there is nothing to lose. The new tasks stay pending and report why.
    if not any(task.state is TaskState.RUNNING for task in before.tasks_of(service_id).values()):
        return ""
    closest_matches = explain_permanent_rejections(after, after.templates[(service_id, new.template_version)])
    if not closest_matches:
        return ""
    effect = "the running tasks would be stopped, and no node can run their replacements"
    # Other modes bind tasks to specific nodes, so the old task stops before the new one starts.
    if get_effective_mode(new) is Mode.REPLICATED:
        effect = "the old version would keep running, because no node can run the new version"
    return f"service {new.spec.name}: {effect}: {'; '.join(closest_matches[0].reasons)}"


# -- service-level causes ------------------------------------------------------------------------------------
def _collect_service_causes(
    snapshot: Snapshot, service: Service, at: int, *, has_unready_tasks: bool
) -> Iterator[Cause]:
    """Yield service-level causes in order: desired state, dependencies, then networking."""
    status = service.update_status
    if status is not None and status.state not in (UpdateState.COMPLETED, UpdateState.ROLLBACK_COMPLETED):
        shortage = {"lacks_capacity": True} if explain_insufficient_capacity(snapshot, service) else {}
        yield Cause(
            get_update_code(service),
            _UPDATE_SUBJECT,
            _describe_update_progress(snapshot, service, at) or status.state.value.replace("_", " "),
            {"update_state": status.state.value, **shortage},
        )
    if conversion := explain_conversion(snapshot, service):
        yield Cause("data_may_be_converted", "data", conversion)
    yield from _explain_budget_waits(snapshot, service, at)
    if (
        service_mode(service.spec) is Mode.REPLICATED
        and not replica_count(service.spec)
        and service.runs is None
    ):
        yield Cause(
            "scaled_to_zero",
            "scale",
            "the service is scaled to 0 replicas. To start a task, run "
            f"`{Suggestion('service scale', f'{service.spec.name}=1')}`",
        )
    yield from _to_causes("schedule", explain_schedule(snapshot, service))
    yield from _to_causes("automatic_update", explain_image_updates(snapshot, service, at))
    if service.pending_reason:
        yield Cause("allocation_failed", "network", service.pending_reason)
    yield from _explain_ingress(snapshot, service)
    yield from _explain_lost_traffic(snapshot, service)
    if problem := find_role_problem(snapshot, service):
        yield Cause(problem.code, "primary", f"{problem.reason}. {problem.context}")
    if deadlock := explain_discovery_deadlock(snapshot, service, guess=True):
        yield Cause("peer_discovery", "", deadlock)
    dependency = get_wait_reason(snapshot, service)
    if dependency:
        # A failed dependency does not stop running tasks.
        message = dependency if has_unready_tasks else f"any new tasks will be {dependency}"
        yield Cause("dependency_not_ready", "start order", message, {"blocking": has_unready_tasks})
    elif missing := describe_missing_dependency(snapshot, service):
        yield Cause(
            "dependency_not_ready", "start order", f"an update will be {missing}", {"blocking": False}
        )
    for code, replica, message in explain_waiting_replicas(snapshot, service):
        yield Cause(code, f"replica {replica}", message, {"replica": replica})
    for wait in find_node_waits(snapshot, service):
        yield Cause("task_node_down", "", format_node_wait(wait), {"node": wait.node.called})
    main_service_problem = explain_missing_sidecar_tasks(snapshot, service)
    if main_service_problem:
        yield Cause("main_service_not_ready", "sidecar", main_service_problem)
    privileges = find_forbidden_access(snapshot, service.spec, service.extensions)
    if privileges:
        yield Cause(
            "host_access_forbidden",
            "forbidden",
            f"{', '.join(privilege.description for privilege in privileges)} would give the service control "
            "of the host. Existing tasks keep running, but the service cannot be recreated",
        )
    yield from _to_causes("secret_or_config_version", explain_version_status(snapshot, service))
    if service.rebalance is not None:
        remaining_moves = format_count(service.rebalance.moves_left, "move")
        yield Cause(
            "rebalancing",
            "rebalance",
            f"in progress, {service.rebalance.parallelism} at a time, at most {remaining_moves} remaining",
        )
    yield from _explain_networks(snapshot, service)
    yield from _explain_certificates(snapshot, service, at)
    secret_errors = (
        get_current_secret_error(snapshot, secret_consumer)
        for secret_consumer in iter_service_consumers(service)
    )
    yield from _to_causes("secret_unusable", filter(None, secret_errors))
    yield from _to_causes("node_error", _find_port_conflicts(snapshot, service))


def _to_causes(code: str, messages: Iterable[str]) -> Iterator[Cause]:
    return (Cause(code, "", message) for message in messages)


def _explain_budget_waits(snapshot: Snapshot, service: Service, at: int) -> Iterator[Cause]:
    if find_budget(snapshot, service) is None:
        return
    for wait in iter_budget_waits(snapshot, service, find_stop_requests(snapshot), at):
        message = f"{wait.reason}. To continue now and risk an outage, run `{wait.override}`"
        yield Cause(UpdateCode.DISRUPTION_BUDGET, wait.subject, message, wait.details)


def _explain_lost_traffic(snapshot: Snapshot, service: Service) -> Iterator[Cause]:
    if reason := explain_unreachable(snapshot, service):
        yield Cause("tasks_unreachable", "network", f"{reason}. For the fix, run `{Suggestion('status')}`")
    if reason := explain_failed_visits(snapshot, service):
        logs = Suggestion("service logs --tail 20", service.spec.name)
        yield Cause("visit_failed", "requests", f"{reason}. For the cause, run `{logs}`")


def _explain_ingress(snapshot: Snapshot, service: Service) -> Iterator[Cause]:
    """Yield HTTP ingress problems, such as hostname conflicts, forward auth errors and missing proxies."""
    for route, owner in find_route_conflicts(snapshot, service):
        remediation = format_route_removal_hint(route, owner)
        message = f"{route.address} is in use by service {owner.spec.name}. To release it: {remediation}"
        yield Cause("hostname_conflict", "hostname", message, {"hostname": route.host})
    for label in get_traefik_routes(snapshot).get(service.id, EMPTY_TRANSLATION).unsupported:
        yield Cause("traefik_router_ignored", "hostname", f"cannot apply label {label}")
    for route in find_blocked_routes(snapshot, service):
        yield Cause(
            "hostname_blocked",
            "hostname",
            f"{route.address} is blocked, because Traefik labels restrict access to it. To unblock it, run "
            f"`{Suggestion('service update --web', f'{route.address}=PORT', service.spec.name)}`",
        )
    if get_requested_web(snapshot, service) is None:
        return
    for problem in auth_checks.find_auth_errors(snapshot, service):
        yield Cause("forward_auth_unavailable", "forward auth", f"all requests are denied: {problem}")
    for name in auth_checks.find_unready_auth_services(snapshot, service):
        message = (
            f"all requests are denied, because {name} has no ready tasks. For details, run "
            f"`{Suggestion('service why', name)}`"
        )
        yield Cause("forward_auth_not_ready", "forward auth", message)
    for bypass in list_bypasses(snapshot, service, get_requested_web(snapshot, service)):
        yield Cause("forward_auth_bypass", "published port", explain_bypass(snapshot, service, bypass))
    port_conflict = find_ingress_port_conflict(snapshot)
    if port_conflict:
        yield Cause("ingress_port_conflict", "hostname", f"HTTP ingress is disabled while {port_conflict}")
        return
    for reason, nodes in group_failed_ingress_nodes(snapshot).items():
        first, *others = sorted(node.called for node in nodes)
        suffix = f" and {len(others)} more" if others else ""
        yield Cause(
            "ingress_unavailable", "hostname", f"HTTP ingress is unavailable on {first}{suffix}: {reason}"
        )


def _explain_networks(snapshot: Snapshot, service: Service) -> Iterator[Cause]:
    """Yield a cause for each attached network that is missing, unallocated or nearly out of addresses."""
    for attachment in list_swarm_attachments(service.spec.task_template, service.spec.networks):
        network = snapshot.networks.get(attachment.target)
        if network is None:
            yield Cause("network_not_found", "network", f"{attachment.target} does not exist")
            continue
        name = network.spec.name
        if network.pending_reason:
            yield Cause("network_no_subnet", f"network: {name}", network.pending_reason)
            continue
        pool = create_address_pool(network, snapshot.addresses(network.id))
        if pool is not None and is_nearly_full(pool):
            message = f"network {name} ({network.subnet}) has {pool.used} of {pool.usable} addresses in use"
            yield Cause("network_nearly_full", "addresses", message)


def _explain_certificates(snapshot: Snapshot, service: Service, at: int) -> Iterator[Cause]:
    """Yield causes for pending ACME certificates and for invalid user-supplied certificates."""
    hosts = {route.host for route in get_allocated_routes(service)}
    for host in sorted(hosts & find_managed_names(snapshot).keys()):
        pending_reason = describe_issuance_status(snapshot, host, at)
        if pending_reason:
            yield Cause("certificate_pending", f"certificate: {host}", pending_reason, {"hostname": host})
    # Checking expiry requires the current time.
    if not at:
        return
    for certificate in iter_host_certificates(snapshot, service):
        problem = find_certificate_fault(certificate, at)
        if problem is not None:
            kind, message = problem
            code = PROBLEM_CODES[f"own-certificate-{kind}"]
            yield Cause(code, f"certificate: {certificate.host}", message, {"hostname": certificate.host})


def _find_port_conflicts(snapshot: Snapshot, service: Service) -> Iterator[str]:
    """Yield node reports of other processes bound to one of the service's ports."""
    for node in sorted(snapshot.nodes.values(), key=lambda node: node.called):
        for conflict in Message.PORT_CONFLICT.find_all(node):
            if node.status.state is NodeState.READY and conflict["service"] == service.spec.name:
                yield f"node {node.called}: {conflict.string}"


# -- updates -------------------------------------------------------------------------------------------------
def describe_update_status(snapshot: Snapshot, service: Service, *, at: int = 0) -> str:
    """Return the update's status message, with what the update is waiting for."""
    message, wait = (
        _describe_update_progress(snapshot, service, at),
        dry_run.find_update_refusal(snapshot, service),
    )
    return message if wait is None else f"{message}; {describe_decision(wait)}"


def _describe_update_progress(snapshot: Snapshot, service: Service, at: int) -> str:
    """Return the update's status message, with any canary promotion countdown or capacity problem."""
    message = "" if service.update_status is None else service.update_status.message
    remaining = 0 if service.canaries is None else service.canaries.promote_at - at
    # A paused update does not promote its canaries, even when promotion is due.
    if at and remaining > 0 and service.extensions.update_promote_after and is_updating(service):
        message += PROMOTION_COUNTDOWN + _format_rounded_duration(remaining)
    wait = dry_run.find_client_wait(snapshot, service)
    return "; ".join(
        filter(
            None, (message, explain_insufficient_capacity(snapshot, service), wait.message if wait else "")
        )
    )


def _format_rounded_duration(nanoseconds: int) -> str:
    """Format a duration in a single unit, rounded up."""
    seconds = ceil(nanoseconds / SECOND)
    if seconds <= 90:
        return f"{seconds}s"
    if seconds <= 5400:
        return f"{ceil(seconds / 60)}m"
    return f"{ceil(seconds / 3600)}h"


def explain_insufficient_capacity(snapshot: Snapshot, service: Service) -> str:
    """Return why an update cannot start new tasks alongside the old ones, or "".

    Start-first and canary updates need capacity for both.
    """
    if not is_updating(service) or not (
        should_start_first(snapshot, service, 1) or service.canaries is not None
    ):
        return ""
    reasons = {}
    for task, old in _find_blocked_replacements(snapshot, service):
        messages = explain_task_conflict(snapshot, task, old)
        if messages:
            reasons[task.id] = messages
    if not reasons:
        return ""

    # Pick the example deterministically, so that the message is stable across calls.
    example = "; ".join(reasons[min(reasons)])
    if len(reasons) == 1:
        subject = "1 new task"
    else:
        subject = f"{len(reasons)} new tasks"
    name = service.spec.name
    if service.canaries is not None:
        return (
            f"insufficient capacity to run {subject} alongside the existing tasks ({example}). Free up "
            "capacity on another node, or skip the canary phase with "
            f"`{Suggestion('service update --update-canary 0', name)}`"
        )
    return (
        f"insufficient capacity to run {subject} alongside the existing tasks, as start-first requires "
        f"({example}). Free up capacity on another node, or stop old tasks first with "
        f"`{Suggestion('service update --update-order stop-first', name)}`"
    )


def _find_blocked_replacements(snapshot: Snapshot, service: Service) -> Iterator[tuple[Task, Task]]:
    """Yield (unschedulable task, other desired task in the same slot) pairs."""
    for task in snapshot.tasks_of(service.id).values():
        if task.state is not TaskState.PENDING or not task.status.err:
            continue
        if not task.is_desired:
            continue
        for old in snapshot.tasks_of_slot(*slot_of(task)):
            if old.id != task.id and old.is_desired:
                yield task, old

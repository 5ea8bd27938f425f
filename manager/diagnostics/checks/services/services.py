"""Health checks for services: failing or pending tasks, and paused or rolled-back updates. No I/O."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Any

from msgspec.structs import replace

from manager.allocator.context import list_swarm_attachments
from manager.data.copies import find_stranded_data
from manager.data.pins import find_own_copies
from manager.data.volumes import format_node_name, get_pinned_volumes
from manager.deployments.assessment import assess_replicas, is_failure
from manager.diagnostics.checks.services.autoscaling import suggest_lower_max_replicas
from manager.diagnostics.checks.services.placement import (
    describe_competitors,
    has_unsatisfiable_constraints,
    suggest_node_labels,
    suggest_placement_fix,
)
from manager.diagnostics.checks.services.registry_login import suggest_ecr_login
from manager.diagnostics.checks.services.slot_scan import SlotScan, TaskIssues
from manager.diagnostics.explain_mounts import (
    suggest_creating_volume,
    suggest_mount_fix,
    suggest_own_directory,
)
from manager.diagnostics.explain_service import (
    explain_insufficient_capacity,
    explain_task_state,
    find_global_service_rejections,
)
from manager.diagnostics.explain_task import describe_task_exit, explain_no_restart, suggest_volume_recovery
from manager.diagnostics.make_room import suggest_making_room
from manager.diagnostics.problem import (
    MAX_LISTED_NAMES,
    Problem,
    Remediation,
    RemediationAction,
    format_name_list,
)
from manager.jobs.states import get_effective_mode
from manager.orchestrator import dry_run
from manager.orchestrator.decisions import WaitReason
from manager.queries.availability.readiness_checks import find_trial_failure, has_trial
from manager.queries.lifecycle.canaries import count_ready_canaries, format_canary_status
from manager.queries.lifecycle.dependencies import creation_order, get_failed_pre_start_job, get_wait_reason
from manager.queries.lifecycle.drift import get_placement_constraints, make_up_to_date_predicate
from manager.queries.lifecycle.policies import NONE, get_restart_policy, is_paused, is_updating
from manager.queries.nodes.messages import Message
from manager.queries.services.secret_versions import describe_old_secrets
from manager.queries.stacks.revisions import find_restorable_project, has_failed
from manager.releases.obstacles import iter_rollback_blockers
from manager.scheduler.explain import NodeRejection, explain_rejections
from manager.store.indexes import slot_of
from manager.store.snapshot import Snapshot
from shoal_common.api.constraints import Constraint
from shoal_common.api.ids import Id
from shoal_common.api.objects import Network, Service, Task, UpdateStatus
from shoal_common.api.services.default_logs import LOCAL_LOGS_WARNING
from shoal_common.api.services.exit_reasons import format_task_error
from shoal_common.api.specs import SECOND, STACK_LABEL, Mode, ServiceSpec, replica_count
from shoal_common.api.stacks.deployments import DeploymentSource, format_rollback_command
from shoal_common.api.states import Kind, TaskState, UpdateState
from shoal_common.api.update_codes import UpdateCode, get_update_code, get_update_failure
from shoal_common.text.images import strip_digest
from shoal_common.text.suggestion import Suggestion

MAX_SCHEDULING_ANALYSES = 10
"""Maximum number of pending-task problems that get a per-node scheduling analysis, which is expensive."""
ROLLBACK_REPORT_PERIOD = 24 * 3600 * SECOND
"""How long a completed rollback is reported, in nanoseconds."""


def check_services(snapshot: Snapshot, scan: SlotScan, now: int) -> Iterator[Problem]:
    """Yield service problems, sorted by service name.

    Only services with an abnormal task or status are inspected, which keeps this fast on large healthy
    clusters.
    """
    services = [
        service
        for service in scan.examined
        if service.id in scan.services or _has_abnormal_status(service) or has_trial(service)
    ]
    # Report a shared cause, such as a registry outage, once for all affected services.
    rejection_groups = _group_by_rejection(services, scan)
    for service in services:
        issues = scan.services.get(service.id, TaskIssues())
        hook_job = get_failed_pre_start_job(snapshot, service)
        if is_paused(service) and hook_job is not None:
            yield _failed_hook_problem(snapshot, service, hook_job)
        elif is_paused(service):
            yield _paused_update_problem(snapshot, service)
        elif _is_awaiting_promotion(service):
            yield _pending_promotion_problem(snapshot, service)
        elif issues.failing and service.id not in rejection_groups:
            yield _crash_loop_problem(snapshot, service, issues, now)
        elif issues.failing and rejection_groups[service.id][0] is service:
            # Report the group once, at its first service.
            yield _shared_rejection_problem(snapshot, rejection_groups[service.id], issues)
        yield from _check_other_tasks(snapshot, service, issues)
    yield from _check_pending_tasks(snapshot, services, scan)
    yield from _check_global_placement(snapshot, scan.examined)
    for service in services:
        if _has_auto_rolled_back(service, now) and not _was_redeployed(snapshot, service):
            yield _rollback_problem(snapshot, service)


def _has_abnormal_status(service: Service) -> bool:
    """Return True if the service has an allocation failure, or an update that is paused or rolled back."""
    if service.pending_reason:
        return True
    status = service.update_status
    return status is not None and status.state not in (UpdateState.UPDATING, UpdateState.COMPLETED)


def _check_other_tasks(snapshot: Snapshot, service: Service, issues: TaskIssues) -> Iterator[Problem]:
    """Yield task problems other than crash loops and pending tasks."""
    # Failures of scheduled jobs are reported by `check_jobs`, and hook failures as part of the paused update.
    if issues.failed and service.runs is None and service.hook_run is None:
        yield _permanent_failure_problem(snapshot, service, issues.failed)
    if issues.unready:
        yield _not_ready_problem(snapshot, service, issues.unready)
    if failure := find_trial_failure(snapshot, service):
        yield _failed_check_problem(snapshot, service, *failure)
    # Waiting for a dependency does not count as a slow start.
    if issues.slow and not get_wait_reason(snapshot, service):
        yield _slow_start_problem(snapshot, service, issues.slow)
    for node_id in sorted({task.node_id for task in issues.awaiting_mount}):
        yield _mount_problem(
            snapshot, service, [task for task in issues.awaiting_mount if task.node_id == node_id]
        )
    for task in issues.with_empty_volumes:
        yield from _check_empty_volumes(snapshot, service, task)
    warned = issues.with_warnings
    if tasks := [task for task in warned if not task.status.warning.startswith(LOCAL_LOGS_WARNING)]:
        yield _volume_options_problem(snapshot, service, tasks)
    if tasks := [task for task in warned if LOCAL_LOGS_WARNING in task.status.warning]:
        yield from _check_local_logs(snapshot, service, tasks)


# -- networks ------------------------------------------------------------------------------------------------
def check_networks(snapshot: Snapshot) -> Iterator[Problem]:
    """Yield a problem for each network without a subnet, listing the services whose tasks it blocks."""
    waiting: dict[Id, list[str]] = {}
    for service in snapshot.services.values():
        if service.pending_reason:
            for network in _list_networks(snapshot, service):
                waiting.setdefault(network.id, []).append(service.spec.name)
    for network in sorted(snapshot.networks.values(), key=lambda network: network.spec.name):
        # Skip networks that are being removed, because no task can start on them anyway.
        if not network.pending_reason or network.pending_delete:
            continue
        names = sorted(waiting.get(network.id, []))
        yield Problem(
            type_key="no-addresses",
            kind=Kind.NETWORK,
            ids=(network.id,),
            title=f"Network {network.spec.name} has no subnet",
            reason=network.pending_reason,
            context=f"{format_name_list(names, overflow_label='more services')} cannot start"
            if names
            else "",
            remediation=_suggest_recreating_network(snapshot, network),
            details={"network": network.spec.name, "services": names},
        )


def _suggest_recreating_network(snapshot: Snapshot, network: Network) -> Remediation:
    """Suggest the next step in recreating a network, which cannot be removed while services use it."""
    name, recreate = network.spec.name, "recreate it with an unused --subnet"
    if network.spec.ingress and snapshot.ingress_port_owners:
        return Remediation(
            code="recreate_network",
            text=f"Unpublish all ports, remove the network, and {recreate}",
            details={"network": name},
        )
    if users := [service.spec.name for service in snapshot.users_of(Kind.NETWORK, network.id).values()]:
        return Remediation(
            code="detach_network",
            text=f"Detach all services, remove the network, {recreate}, and reattach the services",
            command=Suggestion("service update --detach --network-rm", name, min(users)),
            details={"network": name, "service": min(users)},
        )
    return Remediation(
        code="recreate_network",
        text=f"Remove the network and {recreate}",
        command=Suggestion("network rm", name),
        details={"network": name},
    )


def _list_networks(snapshot: Snapshot, service: Service) -> list[Network]:
    attachments = list_swarm_attachments(service.spec.task_template, service.spec.networks)
    return [
        snapshot.networks[network.target] for network in attachments if network.target in snapshot.networks
    ]


# -- failing and unready tasks -------------------------------------------------------------------------------
def _crash_loop_problem(snapshot: Snapshot, service: Service, issues: TaskIssues, now: int) -> Problem:
    """Return the problem for crash-looping tasks, including the time until the next retry."""
    last, successor = _find_latest_failure(issues)
    failed = [task for task, _ in issues.failing]
    nodes = {format_node_name(snapshot, task.node_id) for task in failed if task.node_id}
    context = [f"on {format_name_list(sorted(nodes), overflow_label='more nodes')}"] if nodes else []
    if successor.desired_state is TaskState.READY:
        seconds = (successor.created_at + successor.start_after - now) // SECOND
        if seconds > 0:
            context.append(f"retrying in {seconds} s")
    title = _format_title(snapshot, service, failed, "is failing repeatedly", "are failing repeatedly")
    waits = dry_run.find_waits(snapshot, [slot_of(successor)]).values()
    old = next((wait.task for wait in waits if wait.reason is WaitReason.HANDOVER), None)
    old = old or snapshot.tasks.get(successor.replaces)
    if old is not None and old.is_desired:
        title += f", so the task on {format_node_name(snapshot, old.node_id)} cannot move"
    return _make_problem(
        service,
        "failing",
        title,
        describe_task_exit(snapshot, last) if last.state.is_terminal else successor.status.err,
        context="; ".join(context),
        # Prefer a rollback to reading logs: the last update is the likely cause, and reverting it helps
        # immediately.
        remediation=_suggest_registry_login(service, last)
        or _suggest_more_memory(snapshot, service, last)
        or suggest_rollback(snapshot, service)
        or _suggest_inspection(service, last),
        **_describe_affected_tasks(snapshot, service, failed),
    )


def _find_latest_failure(issues: TaskIssues) -> tuple[Task, Task]:
    """Return the most recently failed task and its replacement."""
    return max(issues.failing, key=lambda pair: pair[0].updated_at)


def _group_by_rejection(services: Sequence[Service], scan: SlotScan) -> dict[Id, list[Service]]:
    """Group services whose tasks are rejected with the same error, such as a registry outage.

    Maps each service ID to its group. Container exits are not grouped, because identical exits can have
    unrelated causes.
    """
    by_reason: dict[str, list[Service]] = {}
    for service in services:
        issues = scan.services.get(service.id)
        if issues is None or not issues.failing or is_paused(service) or _is_awaiting_promotion(service):
            continue
        last, _ = _find_latest_failure(issues)
        if last.was_rejected and last.status.err:
            by_reason.setdefault(last.status.err, []).append(service)
    groups: dict[Id, list[Service]] = {}
    for group in by_reason.values():
        if len(group) > 1:
            groups |= dict.fromkeys([service.id for service in group], group)
    return groups


def _shared_rejection_problem(snapshot: Snapshot, services: Sequence[Service], issues: TaskIssues) -> Problem:
    """Return a single problem for services whose tasks are rejected with the same error.

    `issues` belongs to the first service.
    """
    names = [service.spec.name for service in services]
    last, _ = _find_latest_failure(issues)
    return Problem(
        type_key="failing",
        kind=Kind.SERVICE,
        ids=tuple(service.id for service in services),
        title=f"{format_name_list(names, overflow_label='more services')} are failing repeatedly",
        reason=describe_task_exit(snapshot, last),
        remediation=_suggest_registry_login(services[0], last)
        or _suggest_service_why("Fix the error, and the tasks will start automatically", *names),
        details={"services": names},
    )


def _suggest_registry_login(service: Service, failed: Task) -> Remediation | None:
    return suggest_ecr_login(service, failed.status.err) if failed.state is TaskState.REJECTED else None


def _suggest_more_memory(snapshot: Snapshot, service: Service, failed: Task) -> Remediation | None:
    """Suggest doubling the limit of a task that exceeded it, unless it ended during an update."""
    resources, name = service.spec.task_template.resources, service.spec.name
    limit = resources.limits.memory_bytes if resources and resources.limits else 0
    is_replaced = is_updating(service) and failed.state.is_terminal
    if not limit or not Message.OUT_OF_MEMORY.match(failed.status.err) or is_replaced or service.hook_run:
        return None
    if is_in_project(snapshot, service):
        text = "Reduce the application's memory use, or raise `mem_limit` in the Compose file"
        return Remediation(code="raise_memory_limit", text=text, details={"service": name})
    return Remediation(
        code="raise_memory_limit",
        text="Reduce the application's memory use, or raise its limit",
        command=Suggestion("service update --limit-memory", f"{2 * limit >> 20}M", name),
        details={"service": name},
    )


def is_in_project(snapshot: Snapshot, service: Service) -> bool:
    """Return True if the service is configured in a Compose file, which `service update` would bypass."""
    stack = snapshot.stacks.get(service.spec.labels.get(STACK_LABEL, ""))
    return stack is not None and stack.spec.is_project


def _suggest_inspection(service: Service, failed: Task) -> Remediation:
    """Suggest a command for investigating a task failure.

    A rejected task has no logs, so it gets `service why` instead.
    """
    if failed.state is TaskState.REJECTED:
        return _suggest_service_why("Fix the error, and the task will start automatically", service.spec.name)
    return Remediation(
        code="view_logs",
        text="View recent logs",
        command=Suggestion("service logs --tail 20", service.spec.name),
        details={"service": service.spec.name},
    )


def _permanent_failure_problem(snapshot: Snapshot, service: Service, tasks: Sequence[Task]) -> Problem:
    """Return the problem for failed tasks that the restart policy does not replace."""
    last = max(tasks, key=creation_order)
    title = _format_title(
        snapshot, service, tasks, "failed and will not be restarted", "failed and will not be restarted"
    )
    remediation = Remediation(
        code="restart_service",
        text="Restart the service",
        command=Suggestion("service update --force", service.spec.name),
        details={"service": service.spec.name},
    )
    policy = get_restart_policy(service.spec.task_template, service)
    if policy.condition == NONE and service.job_status is None and is_in_project(snapshot, service):
        text = (
            "If the service is meant to keep running, unlike a migration, set `restart: unless-stopped` in "
            "the Compose file. To run it again once"
        )
        remediation = replace(remediation, text=text)
    return _make_problem(
        service,
        "failed",
        title,
        describe_task_exit(snapshot, last),
        context=explain_no_restart(snapshot, last),
        remediation=_suggest_more_memory(snapshot, service, last) or remediation,
        **_describe_affected_tasks(snapshot, service, tasks),
    )


def _not_ready_problem(snapshot: Snapshot, service: Service, tasks: Sequence[Task]) -> Problem:
    """Return the problem for running tasks that receive no traffic because they are unready or unhealthy."""
    title = _format_title(
        snapshot,
        service,
        tasks,
        "is running but not ready for traffic",
        "are running but not ready for traffic",
    )
    if all(task.is_unhealthy for task in tasks):
        title = _format_title(
            snapshot, service, tasks, "is running but unhealthy", "are running but unhealthy"
        )
    elif all(task.is_partly_ready for task in tasks):
        title = _format_title(
            snapshot, service, tasks, "has closed one of its ports", "have closed one of their ports"
        )
    elif all(Message.PROCESS_EXITED.match(task.status.err) for task in tasks):
        title = _format_title(
            snapshot, service, tasks, "has exited with an unknown result", "have exited with unknown results"
        )
    last = max(tasks, key=creation_order)
    return _make_problem(
        service,
        "not-ready",
        title,
        format_task_error(last.status.err),
        remediation=_suggest_more_memory(snapshot, service, last) or _suggest_inspection(service, last),
        **_describe_affected_tasks(snapshot, service, tasks),
    )


def _failed_check_problem(snapshot: Snapshot, service: Service, task: Task, error: str) -> Problem:
    return _make_problem(
        service,
        "check-failed",
        f"The new readiness check of {service.spec.name} fails and is not in effect",
        error,
        remediation=_suggest_service_why("Correct the check or roll back. View details", service.spec.name),
        **_describe_affected_tasks(snapshot, service, [task]),
    )


def _slow_start_problem(snapshot: Snapshot, service: Service, tasks: Sequence[Task]) -> Problem:
    """Return the problem for tasks that are still starting after several minutes, for example on a large
    pull.
    """
    title = _format_title(snapshot, service, tasks, "is still starting", "are still starting")
    reason = explain_task_state(snapshot, min(tasks, key=creation_order)).reasons[0]
    return _make_problem(
        service,
        "slow",
        title,
        reason,
        remediation=_suggest_service_why("View details", service.spec.name),
        **_describe_affected_tasks(snapshot, service, tasks),
    )


def _mount_problem(snapshot: Snapshot, service: Service, tasks: Sequence[Task]) -> Problem:
    """Return the problem for the tasks on one node that are waiting for a disk or share."""
    first = min(tasks, key=creation_order)
    waiting = f"waiting for storage on {format_node_name(snapshot, first.node_id)}"
    return _make_problem(
        service,
        f"no-mount {first.node_id}",
        _format_title(snapshot, service, tasks, f"is {waiting}", f"are {waiting}"),
        first.status.err,
        remediation=suggest_mount_fix(snapshot, first),
        **_describe_affected_tasks(snapshot, service, tasks),
    )


def _check_empty_volumes(snapshot: Snapshot, service: Service, task: Task) -> Iterator[Problem]:
    """Yield a problem if the task started with empty volumes while its data is on another node.

    The user must resolve this, because both copies may now contain data.
    """
    stranded = find_stranded_data(snapshot, task)
    if stranded is None:
        return
    current_node = format_node_name(snapshot, task.node_id)
    data_node = stranded.node.called
    volumes = f"{'volume' if len(stranded.volumes) == 1 else 'volumes'} {format_name_list(stranded.volumes)}"
    yield _make_problem(
        service,
        f"empty-volume {task.slot or task.node_id}",
        f"{_format_task_name(snapshot, task)} started on {current_node} with empty {volumes}; the data is "
        f"on {data_node}",
        f"volumes are local to the node where they were created, and this task previously ran on {data_node}",
        remediation=_suggest_choosing_volume(service, data_node),
        volumes=list(stranded.volumes),
        node=current_node,
        data_node=data_node,
    )


def _suggest_choosing_volume(service: Service, data_node: str) -> Remediation:
    name = service.spec.name
    keep = (
        f"To keep the new volume and clear this problem, run `{Suggestion('service update --force', name)}`"
    )
    # A constraint would take the other replicas away from their data, and make them share one volume.
    if replica_count(service.spec) > 1:
        text = (
            f"{keep}. Otherwise, constrain the service to the nodes that have its data, with at most one "
            "replica on each. View where its tasks run"
        )
        return _suggest_service_why(text, name)
    return Remediation(
        code="pin_to_node",
        text=f"{keep}. Otherwise, move the task back to {data_node}",
        command=Suggestion("service update --constraint-add", f"node.hostname=={data_node}", name),
        details={"service": name, "node": data_node},
    )


def _check_local_logs(snapshot: Snapshot, service: Service, tasks: Sequence[Task]) -> Iterator[Problem]:
    """Yield the problem for tasks that couldn't use the default log driver, if the cluster still has one."""
    if snapshot.cluster is None or snapshot.cluster.spec.task_defaults.log_driver is None:
        return
    name = service.spec.name
    yield _make_problem(
        service,
        "local-logs",
        _format_title(snapshot, service, tasks, "does not ship its logs", "do not ship their logs"),
        LOCAL_LOGS_WARNING + min(tasks, key=creation_order).status.warning.partition(LOCAL_LOGS_WARNING)[2],
        remediation=Remediation(
            code="restart_service",
            text="Once the log driver works, replace the tasks",
            command=Suggestion("service update --force", name),
            details={"service": name},
        ),
        **_describe_affected_tasks(snapshot, service, tasks),
    )


def _volume_options_problem(snapshot: Snapshot, service: Service, tasks: Sequence[Task]) -> Problem:
    """Return the problem for existing volumes whose options differ from the service spec.

    The engine keeps a volume's original options.
    """
    title = _format_title(
        snapshot,
        service,
        tasks,
        "uses a volume whose options differ from the service spec",
        "use volumes whose options differ from the service spec",
    )
    warning = min(tasks, key=creation_order).status.warning
    return _make_problem(
        service,
        "volume-options",
        title,
        warning,
        remediation=_suggest_service_why("List the affected tasks", service.spec.name),
        **_describe_affected_tasks(snapshot, service, tasks),
    )


# -- pending tasks -------------------------------------------------------------------------------------------
def _check_pending_tasks(
    snapshot: Snapshot, services: Sequence[Service], scan: SlotScan
) -> Iterator[Problem]:
    """Yield one problem per group of pending tasks that share a reason and placement constraints."""
    for index, ((reason, _), pending) in enumerate(_group_pending_tasks(snapshot, services, scan).items()):
        first_service = snapshot.services[next(iter(pending))]
        tasks = list(chain(*pending.values()))
        if len(pending) == 1 and tasks:
            # Tasks of one service with the same reason are rejected by the same nodes, so analyze only the
            # first.
            rejections = explain_rejections(snapshot, tasks[0]) if index < MAX_SCHEDULING_ANALYSES else ()
            yield _unschedulable_problem(snapshot, first_service, tasks, reason, rejections)
            continue

        names = [snapshot.services[service_id].spec.name for service_id in pending]
        is_allocation_failure = not all(pending.values())
        title = f"{len(tasks)} tasks of {format_name_list(names, overflow_label='more services')} are pending"
        if is_allocation_failure:
            title = f"Cannot allocate network resources for {names[0]}"
            if len(names) > 1:
                title = (
                    "Cannot allocate network resources for "
                    f"{format_name_list(names, overflow_label='more services')}"
                )
        remediation = _suggest_service_why("View details", *names)
        if tasks and (fix := suggest_own_directory(snapshot, tasks[0])):
            remediation = fix
        elif tasks and any(
            suggest_volume_recovery(snapshot, tasks[0])
        ):  # pinned to a volume, so capacity would not help
            remediation = _suggest_recovery_options(snapshot, tasks[0], *names)
        elif tasks:
            remediation = suggest_node_labels(snapshot, first_service, "a node") or _suggest_capacity_fix(
                snapshot, tasks[0], *names
            )
        yield Problem(
            type_key="unmet" if is_allocation_failure else "waiting",
            kind=Kind.SERVICE,
            ids=tuple(pending),
            title=title,
            reason=reason,
            remediation=remediation,
            details={"services": names, "affected_tasks": len(tasks)},
        )


def _group_pending_tasks(
    snapshot: Snapshot, services: Sequence[Service], scan: SlotScan
) -> Mapping[tuple[str, tuple[Constraint, ...]], Mapping[Id, list[Task]]]:
    """Group pending tasks by (reason, constraints), then by service ID.

    A service that failed to allocate a port, address or network has an empty task list. Constraints are only
    part of the key for tasks that have passed allocation.
    """
    groups: dict[tuple[str, tuple[Constraint, ...]], dict[Id, list[Task]]] = {}
    for service in services:
        # Networks without a subnet are reported by `check_networks`, together with their services.
        if service.pending_reason and not any(
            network.pending_reason for network in _list_networks(snapshot, service)
        ):
            groups.setdefault((service.pending_reason, ()), {})[service.id] = []
        constraints = get_placement_constraints(service.spec.task_template.placement)
        for task in scan.services.get(service.id, TaskIssues()).pending:
            key = (task.status.err, constraints if task.state is TaskState.PENDING else ())
            groups.setdefault(key, {}).setdefault(service.id, []).append(task)
    return groups


def _unschedulable_problem(
    snapshot: Snapshot,
    service: Service,
    tasks: Sequence[Task],
    reason: str,
    rejections: Sequence[NodeRejection],
) -> Problem:
    """Return the problem for a service's unschedulable tasks, with the least disruptive remediation."""
    title = _format_title(snapshot, service, tasks, "is pending", "are pending")
    name = service.spec.name
    shortage = explain_insufficient_capacity(snapshot, service)
    if shortage:
        command = Suggestion("service update --update-order stop-first", name)
        remediation = Remediation(
            code="use_stop_first",
            text="Stop old tasks before starting new ones",
            command=command,
            details={"service": name},
        )
        return _make_problem(
            service,
            "waiting",
            title,
            shortage,
            remediation=remediation,
            **_describe_affected_tasks(snapshot, service, tasks),
        )
    if rejections and (competitors := describe_competitors(snapshot, tasks[0], rejections[0].node_id)):
        reason = f"{reason}; {competitors}"
    # Some recovery options lose data, so let the user choose instead of suggesting a single command.
    move = suggest_own_directory(snapshot, tasks[0])
    move = move or (suggest_making_room(snapshot, tasks[0]) if rejections else None)
    move = move or suggest_creating_volume(snapshot, tasks[0])
    subject = _format_task_name(snapshot, tasks[0]) if len(tasks) == 1 else name
    fix = suggest_placement_fix(snapshot, service, subject, rejections)
    lacks_label = fix is not None and fix.code == "label_node"
    if move is None and not lacks_label and any(suggest_volume_recovery(snapshot, tasks[0])):
        return _make_problem(
            service,
            "waiting",
            title,
            reason,
            remediation=_suggest_recovery_options(snapshot, tasks[0], name),
            **_describe_affected_tasks(snapshot, service, tasks),
        )

    if rejections and tasks[0].state is TaskState.PENDING:
        reason = "; ".join((reason, *rejections[0].reasons))
    # Adding a label or lowering the autoscaling maximum is faster than adding a node.
    remediation = (
        move
        or fix
        or suggest_lower_max_replicas(service, assess_replicas(snapshot, service).ready)
        or _suggest_capacity_fix(snapshot, tasks[0], name)
    )
    return _make_problem(
        service,
        "waiting",
        title,
        reason,
        remediation=remediation,
        **_describe_affected_tasks(snapshot, service, tasks),
    )


def _check_global_placement(snapshot: Snapshot, services: Sequence[Service]) -> Iterator[Problem]:
    """Yield problems for global services with no eligible node, which have no pending task to carry a reason.

    This is only a note, except for jobs, because it can be intentional: a GPU service may be deployed before
    the first GPU node joins.
    """
    for service in services:
        rejections = find_global_service_rejections(snapshot, service)
        if not rejections:
            continue
        name = service.spec.name
        remediation = suggest_placement_fix(snapshot, service, name, rejections) or _suggest_service_why(
            "See why each node is ineligible", name
        )
        reason = "; ".join(rejections[0].reasons)
        problem = _make_problem(
            service, "no-node", f"{name} has no eligible nodes", reason, remediation=remediation
        )
        is_job = get_effective_mode(service) is not Mode.GLOBAL  # a job is expected to run immediately
        yield replace(problem, is_note=not is_job)


def _suggest_capacity_fix(snapshot: Snapshot, task: Task, *names: str) -> Remediation:
    """Suggest changing constraints, adding capacity or enlarging the network, depending on the task's state.

    A PENDING task is waiting for the scheduler. In earlier states, it is waiting for an IP address.
    """
    if task.state is TaskState.PENDING and has_unsatisfiable_constraints(
        snapshot, snapshot.services[task.service_id]
    ):
        return _suggest_service_why(
            "Change the constraints, or add a node that satisfies them", *names, goal="change_constraints"
        )
    if task.state is TaskState.PENDING:
        return _suggest_service_why("Free up capacity, or add a node", *names, goal="add_capacity")
    return _suggest_service_why(
        "Use a larger subnet, or remove unused services from the network", *names, goal="enlarge_network"
    )


# -- updates -------------------------------------------------------------------------------------------------
def _paused_update_problem(snapshot: Snapshot, service: Service) -> Problem:
    """Return the problem for an update that was paused by a failure or by the user."""
    assert service.update_status is not None
    name, is_rollback = service.spec.name, service.update_status.state is UpdateState.ROLLBACK_PAUSED
    desired = [task for task in snapshot.tasks_of(service.id).values() if task.is_desired]
    tasks = [task for task in desired if not task.state.is_terminal]
    # A replica whose task has terminated still counts while it waits for its next attempt.
    total = len(tasks) + len(set(map(slot_of, desired)) - set(map(slot_of, tasks)))
    new_tasks = sum(map(make_up_to_date_predicate(snapshot), tasks))
    failure = _describe_last_failure(snapshot, service, current_template=True)
    reason = "; ".join(filter(None, (_format_update_message(snapshot, service.update_status), failure)))
    remediation = Remediation(
        code="continue_update",
        text="Resume the rollout",
        command=Suggestion("service update --continue", name),
        action=RemediationAction.CONTINUE_UPDATE,
        target=service.id,
        details={"service": name},
    )
    is_old_version_running = (
        bool(failure) and not is_rollback and not new_tasks and any(task.is_ready for task in tasks)
    )
    details: dict[str, Any] = {
        "cause": get_update_code(service),
        "updated_tasks": new_tasks,
        "total_tasks": total,
        "old_version_running": is_old_version_running,
    }
    has_errors = details["cause"] == UpdateCode.ERROR_RATE_EXCEEDED
    # All tasks are up to date, so resuming just completes the update.
    if not has_errors and tasks and new_tasks == total and all(task.is_ready for task in tasks):
        kind = "rollback" if is_rollback else "update"
        title = f"The {kind} of {name} is paused, although all tasks are up to date and ready"
        return _make_problem(service, "update-paused", title, reason, remediation=remediation, **details)

    if (failure or has_errors) and not is_rollback:
        # Resuming would fail again, so prefer a rollback.
        remediation = suggest_rollback(snapshot, service) or remediation
        if any(iter_rollback_blockers(snapshot, service)):
            command = Suggestion("service logs --tail 20", name)
            remediation = Remediation(
                code="view_logs",
                text="Fix the new version, then retry the update",
                command=command,
                details={"service": name},
            )
    title = f"The {'rollback' if is_rollback else 'update'} of {name} is paused"
    if is_old_version_running:
        title = f"{name} is still running the previous version"
    context = f"{new_tasks} of {total} tasks are up to date" if tasks else "no task is running"
    has_failed = get_update_failure(service.update_status).code
    if has_failed and not is_rollback and (back := suggest_rollback(snapshot, service)):
        if remediation.code == back.code:
            context += (
                f"; to go forward, deploy a fix, or run `{Suggestion('service update --continue', name)}`"
            )
        else:
            context += f"; to go back, run `{back.command}`"
    return _make_problem(
        service,
        "update-paused",
        title,
        reason,
        context=context,
        remediation=remediation,
        **details,
    )


def _failed_hook_problem(snapshot: Snapshot, service: Service, hook_job: Service) -> Problem:
    """Return the problem for an update that was paused by a failed pre-start hook."""
    assert service.update_status is not None
    name = service.spec.name
    has_ready_tasks = any(task.is_ready for task in snapshot.tasks_of(service.id).values())
    return _make_problem(
        service,
        "update-paused",
        f"{name} is still running the previous version" if has_ready_tasks else f"{name} cannot start",
        _format_update_message(snapshot, service.update_status),
        context=f"to retry, run `{Suggestion('service update --continue', name)}`",
        remediation=Remediation(
            code="view_logs",
            text="View the pre-start logs",
            command=Suggestion("service logs --tail 20", hook_job.spec.name),
            details={"service": hook_job.spec.name},
        ),
        cause=UpdateCode.PRE_START_FAILED,
        job=hook_job.spec.name,
        old_version_running=has_ready_tasks,
    )


def _is_awaiting_promotion(service: Service) -> bool:
    """Return True if the service's canaries have passed and are waiting for manual promotion."""
    return service.canaries is not None and bool(service.canaries.awaiting_promotion)


def _pending_promotion_problem(snapshot: Snapshot, service: Service) -> Problem:
    """Return the problem for a canary update that is waiting for manual promotion."""
    name = service.spec.name
    ready, canaries = count_ready_canaries(snapshot, service)
    serving = "the old tasks are still serving traffic; " if canaries else ""
    rollback = Suggestion("service rollback", name)
    if project := find_restorable_project(snapshot, service):
        rollback = format_rollback_command(project, is_project=True)
    return _make_problem(
        service,
        "update-tried",
        f"The canary update of {name} is awaiting promotion",
        format_canary_status(ready, canaries),
        context=f"{serving}to roll back, run `{rollback}`",
        remediation=Remediation(
            code="promote_canaries",
            text="Promote the update to all tasks",
            command=Suggestion("service promote", name),
            action=RemediationAction.PROMOTE_CANARIES,
            target=service.id,
            details={"service": name},
        ),
    )


def _has_auto_rolled_back(service: Service, now: int) -> bool:
    """Return True if an automatic rollback is in progress or completed recently.

    Manual rollbacks are not reported.
    """
    status = service.update_status
    # Only a manual rollback retains `previous_spec`, so that it can be undone.
    if status is None or service.previous_spec is not None:
        return False
    if status.state is UpdateState.ROLLBACK_COMPLETED:
        return now - status.completed_at < ROLLBACK_REPORT_PERIOD
    return status.state is UpdateState.ROLLBACK_STARTED


def _was_redeployed(snapshot: Snapshot, service: Service) -> bool:
    """Return True if a later deployment or manual rollback of its stack kept the service as it is."""
    return any(
        revision.version > service.state_version
        and revision.options.source is not DeploymentSource.DRIFT
        and not has_failed(snapshot, revision)
        for revision in snapshot.revisions_of(service.spec.labels.get(STACK_LABEL, ""))
    )


def _rollback_problem(snapshot: Snapshot, service: Service) -> Problem:
    """Return the problem for a rolled-back update, including the image that was restored."""
    assert service.update_status is not None
    name, image = service.spec.name, _get_short_image(service.spec)
    verb = "is rolling" if service.update_status.state is UpdateState.ROLLBACK_STARTED else "was rolled"
    if service.history and _get_short_image(service.history[0].spec) == image:
        image = "the previous version"
    # A task that failed before the update began is not its cause.
    began_at = service.history[1].at if len(service.history) > 1 else 0
    failure = _describe_last_failure(snapshot, service, current_template=False, since=began_at)
    return _make_problem(
        service,
        "update-failed",
        f"{name} {verb} back to {image} after a failed update",
        failure or _format_update_message(snapshot, service.update_status),
        context=_describe_skipped_version(service),
        remediation=Remediation(
            code="view_history",
            text="Review what the failed update changed",
            command=Suggestion("service history", name),
            details={"service": name},
        ),
        image=_get_short_image(service.spec),
        completed=service.update_status.state is UpdateState.ROLLBACK_COMPLETED,
    )


def _describe_skipped_version(service: Service) -> str:
    """Return a note that automatic updates skip the failed image version, if applicable."""
    update_state = service.image_updates
    if update_state is None or not update_state.failed:
        return ""
    return f"automatic updates will skip {strip_digest(update_state.failed)} and wait for a newer version"


def _describe_last_failure(
    snapshot: Snapshot, service: Service, *, current_template: bool, since: int = 0
) -> str:
    """Describe the latest failure among tasks of the current template, or of other templates.

    Running tasks count as failed if they are unhealthy or a hot reload failed.
    """
    failed = []
    for task in snapshot.tasks_of(service.id).values():
        is_current = task.template_version == service.template_version
        if (
            is_current is current_template
            and task.updated_at >= since
            and (is_failure(snapshot, task) or task.is_unhealthy or task.status.files_error)
        ):
            failed.append(task)
    if not failed:
        return ""
    last = max(failed, key=creation_order)
    return (
        describe_task_exit(snapshot, last)
        if is_failure(snapshot, last)
        else last.status.files_error or format_task_error(last.status.err)
    )


def suggest_rollback(snapshot: Snapshot, service: Service) -> Remediation | None:
    """Suggest a rollback if the previous spec has a different task template and can still be restored."""
    previous_spec = service.previous_spec
    # A pre-start job follows its service, and cannot be rolled back on its own.
    if (
        previous_spec is None
        or service.hook_run is not None
        or any(iter_rollback_blockers(snapshot, service))
    ):
        return None
    # Extensions also affect tasks: they hold devices, CPUs and other `docker run` options.
    extensions = service.previous_extensions or service.extensions
    if previous_spec.task_template == service.spec.task_template and extensions == service.extensions:
        return None
    image = _get_short_image(previous_spec)
    target_text = "the previous version" if image == _get_short_image(service.spec) else image
    return Remediation(
        code="roll_back_service",
        text=f"Roll back to {target_text}{describe_old_secrets(snapshot, [previous_spec])}",
        command=Suggestion("service rollback", service.spec.name),
        action=RemediationAction.ROLL_BACK,
        target=service.id,
        details={"service": service.spec.name, "image": image},
    )


# -- formatting ----------------------------------------------------------------------------------------------
def _make_problem(
    service: Service,
    type_key: str,
    title: str,
    reason: str,
    /,
    *,
    context: str = "",
    remediation: Remediation | None = None,
    **details: Any,
) -> Problem:
    return Problem(
        type_key=type_key,
        kind=Kind.SERVICE,
        ids=(service.id,),
        title=title,
        reason=reason,
        context=context,
        remediation=remediation,
        details={"service": service.spec.name, **details},
    )


def _suggest_recovery_options(snapshot: Snapshot, task: Task, *names: str) -> Remediation:
    """The details name the volumes that the task waits for, and their node, for the console's buttons."""
    pinned = filter(None, map(snapshot.volumes.get, get_pinned_volumes(snapshot, task)))
    nodes = {volume.id: volume.primary_node for volume in pinned} | find_own_copies(snapshot, task)
    remediation = _suggest_service_why("View recovery options", *names, goal="recover_volume")
    details = {"volumes": [*nodes], "node": snapshot.hostname_of(next(iter(nodes.values()), ""))}
    return replace(remediation, details={**remediation.details, **details})


def _suggest_service_why(text: str, *names: str, goal: str | None = None) -> Remediation:
    """Return a remediation that runs `shoal service why` on the named services."""
    return Remediation(
        code="explain_service",
        text=text,
        command=Suggestion("service why", *names[:MAX_LISTED_NAMES]),
        details={"services": list(names[:MAX_LISTED_NAMES]), "goal": goal},
    )


def _format_title(
    snapshot: Snapshot, service: Service, tasks: Sequence[Task], singular: str, plural: str
) -> str:
    """Return a title such as `web.2 is pending` or `5 of 148 tasks of web are pending`."""
    if len(tasks) == 1:
        return f"{_format_task_name(snapshot, tasks[0])} {singular}"
    total = max(assess_replicas(snapshot, service).desired, len(tasks))
    count = f"All {total}"
    if len(tasks) < total:
        count = f"{len(tasks)} of {total}"
    elif total == 2:
        count = "Both"
    return f"{count} tasks of {service.spec.name} {plural}"


def _describe_affected_tasks(snapshot: Snapshot, service: Service, tasks: Sequence[Task]) -> dict[str, Any]:
    """Return the details that identify the affected tasks: the name of a single task, or their count."""
    if len(tasks) == 1:
        return {"affected_tasks": 1, "task": f"{service.spec.name}.{tasks[0].slot or tasks[0].node_id}"}
    return {
        "affected_tasks": len(tasks),
        "total_tasks": max(assess_replicas(snapshot, service).desired, len(tasks)),
    }


def _format_task_name(snapshot: Snapshot, task: Task) -> str:
    """Return the task's display name: `web.2`, or `agent on node-7` for a global service."""
    name = snapshot.template_of(task).service_name
    if task.slot:
        return f"{name}.{task.slot}"
    return f"{name} on {format_node_name(snapshot, task.node_id)}"


def _format_update_message(snapshot: Snapshot, status: UpdateStatus) -> str:
    """Return the Docker-compatible update message with the task ID replaced by its display name."""
    task = snapshot.tasks.get(get_update_failure(status).task_id)
    return (
        status.message if task is None else status.message.replace(task.id, _format_task_name(snapshot, task))
    )


def _get_short_image(spec: ServiceSpec) -> str:
    return spec.task_template.container.short_image

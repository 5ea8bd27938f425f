"""Human-readable explanations of why a task is not in its desired state. No I/O.

Reasons are ordered by importance: node and container engine failures come before the task's own wait
conditions. `explain_service` aggregates them per service.
"""

from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import islice

from manager.controlapi.storage.rebuild import can_rebuild
from manager.data.copies import find_stranded_data, is_same_host
from manager.data.host_directories import find_stranded_directory
from manager.data.mounts import OPT_OUT
from manager.data.pins import describe_slot_data, find_own_copies, find_own_copy, find_owner, suggest_opt_out
from manager.data.stale_copies import get_separation
from manager.data.volumes import format_node_name, get_pinned_volumes, has_stale_copy
from manager.diagnostics.admission import can_set_primary
from manager.diagnostics.explain_mounts import (
    is_awaiting_mount,
    suggest_creating_volume,
    suggest_mount_fix,
    suggest_own_directory,
)
from manager.diagnostics.make_room import MAX_CANDIDATES, suggest_making_room
from manager.diagnostics.problem import Remediation
from manager.diagnostics.pull_failures import suggest_pull_fix
from manager.jobs.states import get_effective_mode
from manager.orchestrator import dry_run
from manager.orchestrator.decisions import Wait, WaitReason
from manager.queries.availability.reserves import NEVER_RESTARTED, has_exited
from manager.queries.lifecycle import policies
from manager.queries.lifecycle.dependencies import creation_order
from manager.queries.lifecycle.drift import is_node_down, is_task_unreachable
from manager.queries.lifecycle.working_version import has_left_port_unserved, has_quit
from manager.queries.nodes.isolation import is_isolated
from manager.queries.nodes.messages import Message
from manager.queries.services.first_health_check import describe_health_wait
from manager.scheduler.explain import explain_rejections, get_candidate_nodes, lacks_generic_resources
from manager.scheduler.volume_affinity import VolumeAffinityResolver, format_primary_node, must_wait_for
from manager.store.indexes import slot_of
from manager.store.snapshot import Snapshot
from manager.store.usage import holds_resources
from shoal_common.api.ids import Id
from shoal_common.api.network.port_mismatch import format_port_list
from shoal_common.api.objects import Node, Service, Task, Volume
from shoal_common.api.services.exit_reasons import ENDED_UNKNOWN, format_task_error
from shoal_common.api.specs import SECOND, Mode
from shoal_common.api.states import Availability, NodeState, TaskState
from shoal_common.api.storage.sticky_paths import describe_volume
from shoal_common.api.storage.volumes import Separation
from shoal_common.text.humanize import format_utc_time
from shoal_common.text.suggestion import Suggestion

_RESTARTABLE_STATES = (TaskState.COMPLETE, TaskState.FAILED, TaskState.REJECTED)
"""Terminal states that are subject to the restart policy."""


def iter_task_reasons(snapshot: Snapshot, task: Task) -> Iterator[str]:
    """Yield the reasons for a task's state, most important first."""
    if task.state.is_terminal:
        yield describe_task_exit(snapshot, task)
        # Report the next retry, or why the task will not be replaced.
        restart_note = _describe_next_retry(task) or explain_no_restart(snapshot, task)
        if (task.is_reserve or task.was_reserve) and has_exited(task):
            restart_note = NEVER_RESTARTED
        if restart_note:
            yield restart_note
        if fix := suggest_pull_fix(snapshot, task):
            yield _format_fix(fix)
        return

    node_failure = _describe_node_failure(snapshot, task)
    if node_failure:
        # Report this first, because the rest of the task's status may be stale.
        yield node_failure
    node = snapshot.nodes.get(task.node_id)
    if task.is_reserve:
        yield f"in reserve{_format_node_suffix(node)}: it answers only if no task of the new version can"
        return
    if not task.is_desired:
        yield f"shutdown requested, but still {task.state.api_name}{_format_node_suffix(node)}"
        return

    if wait := dry_run.find_start_wait(snapshot, task):
        yield _describe_wait(wait)
    main_task = snapshot.tasks.get(task.main_task_id)
    if main_task is not None and task.state < TaskState.STARTING and main_task.state < TaskState.RUNNING:
        main_name = f"{snapshot.template_of(main_task).service_name}.{main_task.slot or main_task.node_id}"
        yield f"waiting for main task {main_name}, which is {main_task.state.api_name}"
    if task.status.trial is not None and task.status.trial.error:
        yield f"the new readiness check fails and is not in effect: {task.status.trial.error}"
    yield from _describe_progress(snapshot, task, node)
    # Engine warnings, such as an existing volume with different options.
    if task.status.warning:
        yield task.status.warning
    if task.status.port_mismatch is not None:
        mismatch = task.status.port_mismatch
        hints = (mismatch.message, mismatch.network_note, explain_ipv6_mismatch(snapshot, task))
        yield from (hint for hint in hints if hint and hint not in task.status.err)
    stranded = find_stranded_data(snapshot, task)
    if stranded is not None:
        data_node = stranded.node.called
        yield f"started with empty volume {', '.join(stranded.volumes)}; the existing data is on {data_node}"
    yield from _describe_overlap(snapshot, task)


def _format_fix(fix: Remediation) -> str:
    return f"{fix.text[0].lower()}{fix.text[1:]}" + (f": `{fix.command}`" if fix.command else "")


def _describe_overlap(snapshot: Snapshot, task: Task) -> Iterator[str]:
    """Yield why the task's slot has another desired task."""
    if (original := snapshot.tasks.get(task.stands_in_for)) is not None and original.is_desired:
        yield f"extra copy of task {original.id[:12]}; it will be removed if that task's node responds again"
        return
    predecessor = snapshot.tasks.get(task.replaces)
    if predecessor is not None and predecessor.is_desired:
        yield f"replaces task {task.replaces}, which will stop when this task is ready"
    elif not task.is_ready:
        for old in snapshot.tasks_of_slot(*slot_of(task)):
            if old.is_desired and old.is_ready and not is_task_unreachable(snapshot, old):
                yield f"task {old.id[:12]} is still serving{_format_node_suffix(snapshot.nodes[old.node_id])}"


def summarize_task_state(snapshot: Snapshot, task: Task) -> str:
    """Return a one-line reason why a task is not in its desired state or is being removed, or "" if none.

    Used in task listings.
    """
    if task.status.err:
        # The error from the node or scheduler is the most specific reason.
        return format_task_error(task.status.err)
    if not task.state.is_terminal:
        node = snapshot.nodes.get(task.node_id)
        name = format_node_name(snapshot, task.node_id)
        if task.node_id and node is None:
            return f"node {name} was removed"
        if is_task_unreachable(snapshot, task):
            return f"node {name} is down"
        if not task.is_desired:
            return f"node {name} is drained" if _is_drained(node) else ""
    service = snapshot.services.get(task.service_id)
    # Allocation failures only affect NEW tasks. Tasks in later states already have their addresses.
    if task.state is TaskState.NEW and service is not None and service.pending_reason:
        return service.pending_reason
    return explain_blocked_start(snapshot, task)


# -- node failures -------------------------------------------------------------------------------------------
def _describe_node_failure(snapshot: Snapshot, task: Task) -> str:
    """Describe a failure of the task's node. Returns "" if the node is healthy or the task is unassigned."""
    if not task.node_id:
        return ""
    node = snapshot.nodes.get(task.node_id)
    name = format_node_name(snapshot, task.node_id)
    if node is None:
        return f"node: {name} was removed; the task's current state is unknown"
    if node.status.state is NodeState.DOWN:
        return (
            f"node: {name} is down; the task's current state is "
            f"unknown{_format_reconnect_note(snapshot, task)}"
        )
    if node.is_silent:
        return f"node: {name} is not responding; the task is kept unless the node is marked as down"
    if _is_engine_unavailable(node):
        effect = "tasks cannot be started or stopped"
        return f"engine: the container engine on {name} is not responding; {effect}"
    if is_isolated(node):
        return f"node: {name} has lost its address, so other nodes cannot reach the task; run `shoal status`"
    return ""


def _format_reconnect_note(snapshot: Snapshot, task: Task) -> str:
    """Return a note that a lost task can still resume, if its replacement has not been scheduled."""
    for other in snapshot.tasks_of_slot(*slot_of(task)):
        # A lost task is not abandoned until its replacement is assigned to a node.
        if other.state < TaskState.ASSIGNED and other.is_desired:
            return ". The task will resume if the node recovers before a replacement is scheduled"
    return ""


def _is_engine_unavailable(node: Node) -> bool:
    """Return True if the node is connected but its container engine is unresponsive."""
    return node.status.state is NodeState.READY and node.description.engine_unavailable


def _is_drained(node: Node | None) -> bool:
    return node is not None and node.spec.availability is Availability.DRAIN


def _format_node_suffix(node: Node | None) -> str:
    """Return ` on NODE`, with a note if the node is drained."""
    if node is None:
        return ""
    note = ", which is drained" if _is_drained(node) else ""
    return f" on {node.called}{note}"


# -- start delays --------------------------------------------------------------------------------------------
def explain_blocked_start(snapshot: Snapshot, task: Task) -> str:
    """Return the dependency, crash loop backoff or engine that blocks a task from starting, or ""."""
    wait = dry_run.find_start_wait(snapshot, task)
    if wait is None or wait.reason is WaitReason.PREDECESSOR:
        return ""
    # Ordinary restart delays are too short to be worth reporting.
    is_routine = wait.reason is WaitReason.START_DELAY and task.quick_failures < policies.CRASH_LOOP_THRESHOLD
    return "" if is_routine else _describe_wait(wait)


def _describe_wait(wait: Wait) -> str:
    if wait.reason is not WaitReason.START_DELAY:
        return wait.message
    task = wait.task
    return f"{_describe_restart_delay(task)}: starts {_format_seconds(task.start_after)} after task creation"


def _describe_restart_delay(task: Task) -> str:
    """Describe the task's delay as either crash loop backoff or an ordinary restart delay."""
    if task.quick_failures >= policies.CRASH_LOOP_THRESHOLD:
        return f"backoff after {task.quick_failures} consecutive early failures"
    return "restart delay"


def _format_seconds(nanoseconds: int) -> str:
    return f"{nanoseconds / SECOND:g}s"


# -- startup progress ----------------------------------------------------------------------------------------
def _describe_progress(snapshot: Snapshot, task: Task, node: Node | None) -> Iterator[str]:
    """Yield the task's startup progress and current wait condition."""
    if task.state < TaskState.ASSIGNED:
        yield task.status.err or _describe_unassigned(snapshot, task)
        pending = snapshot.select_tasks(task.service_id, lambda other: other.state is TaskState.PENDING)
        if task in islice(pending, MAX_CANDIDATES) and (
            fix := suggest_making_room(snapshot, task) or suggest_creating_volume(snapshot, task)
        ):
            yield _format_fix(fix)
        else:
            yield from suggest_volume_recovery(snapshot, task)
    elif task.state < TaskState.RUNNING:
        details = task.status.err or _describe_startup(snapshot, task)
        yield f"{task.state.api_name}{_format_node_suffix(node)}" + (f": {details}" if details else "")
        if is_awaiting_mount(snapshot, task):
            yield _format_fix(suggest_mount_fix(snapshot, task))
    elif Message.PROCESS_EXITED.match(task.status.err):
        yield f"waiting for the exit code{_format_node_suffix(node)}: {format_task_error(task.status.err)}"
    elif not task.status.ready:
        cause = "its readiness check has not passed yet"
        if task.awaited_ports:
            cause = f"it has yet to accept a connection on {format_port_list(task.awaited_ports)}"
        yield (
            f"running{_format_node_suffix(node)}, but not ready for traffic: "
            f"{format_task_error(task.status.err) or cause}"
        )
    elif not is_task_unreachable(snapshot, task):
        yield f"running{_format_node_suffix(node)}"


def _describe_unassigned(snapshot: Snapshot, task: Task) -> str:
    """Describe an unassigned task's wait for the allocator or scheduler."""
    service = snapshot.services.get(task.service_id)
    if service is not None and service.pending_reason:
        return service.pending_reason
    if task.state is TaskState.PENDING and any(node.is_silent for node in snapshot.nodes.values()):
        return f"pending: {task.status.message}"  # it names the node that the task is waiting for
    controller = "allocator" if task.state is TaskState.NEW else "scheduler"
    return f"{task.state.api_name}: waiting for the {controller}"


def _describe_startup(snapshot: Snapshot, task: Task) -> str:
    """Return the node's last status message, followed by the next startup step."""
    message = task.status.message
    if not message:
        return "no status reported by the node yet"
    # Skip messages that only repeat the state.
    details = [message] if message != task.state.api_name else []
    next_step = _describe_next_step(snapshot, task)
    if next_step:
        details.append(next_step)
    return ": ".join(details)


def _describe_next_step(snapshot: Snapshot, task: Task) -> str:
    """Describe the next startup step: pulling the image or waiting for the health check."""
    container = snapshot.template_of(task).spec.container_spec
    if container is None:
        return ""
    if task.state is TaskState.PREPARING:
        return f"pulling image {container.image} or creating the container"
    return describe_health_wait(snapshot, task)


# -- volume affinity -----------------------------------------------------------------------------------------
def suggest_volume_recovery(snapshot: Snapshot, task: Task) -> Iterator[str]:
    """Yield recovery options for a task that is pending because of a volume's node affinity."""
    if task.state is not TaskState.PENDING or not task.status.err:
        return
    if (fix := suggest_own_directory(snapshot, task)) is not None:
        yield _format_fix(fix)  # after a move, the other server would follow the volume
        return
    if (directory := find_stranded_directory(snapshot, task)) is not None:
        service, node_id = snapshot.services[task.service_id], directory.claim.node_id
        retry = Suggestion("service update --force", service.spec.name)
        yield f"to run the task on another node, copy {directory.data.name} there, and then run `{retry}`"
        if node_id in snapshot.nodes:
            yield from _suggest_own_copy_recovery(snapshot, task, service, node_id)
        return
    affinity = VolumeAffinityResolver(snapshot)
    placement = affinity.resolve(task)
    # After a cluster recovery, the recorded primary node may not have the latest data, so the user must
    # choose.
    if placement.suspect_volume is not None:
        yield (
            "to recover, make the node that has the newest copy the primary with "
            f"`{Suggestion('volume set-primary', placement.suspect_volume.id, 'NODE')}`. To compare copies, "
            f"run `{Suggestion('volume ls --long')}`"
        )
    if placement.is_split:
        last = get_pinned_volumes(snapshot, task)[-1:]
        yield f"to bring the volumes to one node, run `{Suggestion('volume move', *last, 'NODE')}`"
        for name, node_id in find_own_copies(snapshot, task).items():
            yield (
                f"to start without the copy on {format_node_name(snapshot, node_id)}, label its mount of "
                f"{describe_volume(name)} {OPT_OUT}"
            )
        yield from _suggest_opt_out(snapshot, task)
        return
    yield from _suggest_stale_copy_removal(snapshot, task)
    volume = placement.pinned_volume
    if volume is None:
        if not placement.volumes and (copy := find_own_copy(snapshot, task)) is not None:
            yield from _suggest_own_copy_recovery(snapshot, task, *copy)
        return

    name, primary_name = volume.id, format_primary_node(snapshot, volume)
    node = snapshot.nodes.get(volume.primary_node)
    if node is not None and not is_node_down(node):
        # A volume allows only one writer, so the task starts once the previous user exits.
        if affinity.find_blocking_task(task, placement) is not None:
            return  # no action needed
        if node.spec.availability is not Availability.ACTIVE:
            command = Suggestion("node update --availability active", primary_name)
            yield f"to run the task on {primary_name}, reactivate the node with `{command}`"
        yield (
            "to run the task on another node, move the volume with "
            f"`{Suggestion('volume move', name, 'NODE')}`"
        )
    else:
        yield from _suggest_lost_volume_recovery(snapshot, task, volume)
    yield from _suggest_opt_out(snapshot, task)


def _suggest_opt_out(snapshot: Snapshot, task: Task) -> Iterator[str]:
    if suggest_opt_out(snapshot, task) and (owner := find_owner(snapshot, task)) is not None:
        command = Suggestion("service update --label-add", OPT_OUT, owner[0].spec.name)
        yield f"to let the service run on any node without its data, run `{command}`"


def _suggest_stale_copy_removal(snapshot: Snapshot, task: Task) -> Iterator[str]:
    """Yield the remedy for a task that only a stale copy keeps off a node."""
    volumes = [
        data.volume for data in describe_slot_data(snapshot, task) if data.volume and data.volume.stale_copies
    ]
    rejected = {rejection.node_id for rejection in explain_rejections(snapshot, task)} if volumes else ()
    for volume in volumes:
        for node in sorted(get_candidate_nodes(snapshot, task), key=lambda node: node.called):
            is_separate = get_separation(snapshot, volume, node) is Separation.SEPARATE
            if node.id not in rejected and has_stale_copy(snapshot, volume, node) and is_separate:
                command = Suggestion("volume rm --node", node.called, volume.id)
                yield f"to run on {node.called}, save what you need of its stale copy, and run `{command}`"
                return


def _suggest_own_copy_recovery(snapshot: Snapshot, task: Task, owner: Service, node_id: Id) -> Iterator[str]:
    """Yield the options for a replica whose data is not a volume's primary copy, and so can't be moved."""
    node = snapshot.nodes[node_id]
    if is_node_down(node):
        yield f"to recover the data, bring {node.called} back online; the task will start there automatically"
    elif node.spec.availability is not Availability.ACTIVE:
        command = Suggestion("node update --availability active", node.called)
        yield f"to run the task on {node.called}, reactivate the node with `{command}`"
    elif any(
        other.node_id == node_id and holds_resources(other) and must_wait_for(snapshot, task, other)
        for other in snapshot.tasks_of_slot(*slot_of(task))
    ):
        return  # no action needed
    command = Suggestion("service update --label-add", OPT_OUT, owner.spec.name)
    yield f"to start on another node without the data, run `{command}`. The data stays on {node.called}"


def _suggest_lost_volume_recovery(snapshot: Snapshot, task: Task, volume: Volume) -> Iterator[str]:
    """Yield the options for a volume whose primary node is lost, in order of increasing data loss."""
    name, primary_name = volume.id, format_primary_node(snapshot, volume)
    node = snapshot.nodes.get(volume.primary_node)
    if node is None or node.has_left:
        same_host_nodes = [
            other
            for other in snapshot.nodes.values()
            if is_same_host(snapshot, volume.primary_node, volume.hostname, other)
        ]
        if any(not other.has_left for other in same_host_nodes):
            command = Suggestion("volume set-primary", name, primary_name)
            yield f"{primary_name} has rejoined the swarm. To recover its data, run `{command}`"
        else:
            command = Suggestion("volume set-primary", name, "NODE")
            yield (
                "to recover the data, rejoin the host to the swarm and make it the primary node with "
                f"`{command}`"
            )
    else:
        yield (
            f"to recover the data, bring {primary_name} back online; the task will start there automatically"
        )
    replica = volume.replica
    if replica is not None and replica.at and can_set_primary(snapshot, name, replica.node_id):
        timestamp = format_utc_time(replica.at // SECOND)
        replica_node = format_node_name(snapshot, replica.node_id)
        yield (
            f"to fail over to the replica on {replica_node} (last synced {timestamp}), run "
            f"`{Suggestion('volume set-primary', name, replica_node)}`"
        )
    for stale_copy in volume.stale_copies:
        copy_node = snapshot.nodes.get(stale_copy.node_id)
        if copy_node is None or is_node_down(copy_node) or stale_copy.name:
            continue
        if can_set_primary(snapshot, name, copy_node.id):
            command = Suggestion("volume set-primary", name, copy_node.called)
            yield (
                f"to use the stale copy on {copy_node.called}, which may be significantly out of date, run "
                f"`{command}`"
            )
    if volume.backup is not None:
        timestamp = datetime.fromtimestamp(volume.backup.at // SECOND, UTC).strftime("%Y-%m-%d %H:%M UTC")
        yield (
            f"to restore the backup from {timestamp}, run "
            f"`{Suggestion('volume restore', name, '--node', 'NODE')}`"
        )
    if can_set_primary(snapshot, name, ""):
        yield _suggest_empty_start(snapshot, task, name, primary_name)


def _suggest_empty_start(snapshot: Snapshot, task: Task, volume: str, node: str) -> str:
    template = snapshot.template_of(task)
    if template.stateful and can_rebuild(snapshot, task.service_id, task.slot):
        return (
            "to start the replica empty, so that it copies the data from its peers, run "
            f"`{Suggestion('service rebuild', template.service_name, task.slot)}`"
        )
    return (
        f"to start with an empty volume, run `{Suggestion('volume forget', volume)}`. The volume on {node} "
        "is retained but no longer used"
    )


# -- terminated tasks ----------------------------------------------------------------------------------------
def describe_task_exit(snapshot: Snapshot, task: Task) -> str:
    """Describe a task's terminal state, including its exit code and error."""
    if has_quit(snapshot, task) or has_left_port_unserved(snapshot, task):
        return "exited with code 0, although its service takes traffic"
    text = task.state.api_name
    details = format_task_error(task.status.err) or task.status.message
    container = task.status.container
    if container is not None and container.exit_code:
        text += f" with exit code {container.exit_code}"
        # Strip the exit code from Docker's message to avoid repeating it.
        details = details.removeprefix(f"task: non-zero exit ({container.exit_code})").removeprefix(": ")
    return f"{text}: {details}" if details else text


def _describe_next_retry(task: Task) -> str:
    """Describe when a task that failed during preparation will be retried."""
    if task.desired_state is not TaskState.READY or not task.start_after:
        return ""
    return f"{_describe_restart_delay(task)}: retries {_format_seconds(task.start_after)} after task creation"


def explain_no_restart(snapshot: Snapshot, task: Task) -> str:
    """Return why the restart policy does not replace a terminated task, or "" if it does."""
    if task.state not in _RESTARTABLE_STATES:
        return ""
    for other in snapshot.tasks_of_slot(*slot_of(task)):
        is_successor = other.is_desired or creation_order(task) < creation_order(other)
        # Tasks from a later job iteration are not replacements.
        if other.job_iteration == task.job_iteration and is_successor:
            return ""

    if task.end_cause == ENDED_UNKNOWN:
        return "not restarted: it may have finished its work, so check its logs before you run it again"
    policy = policies.get_restart_policy(
        snapshot.template_of(task).spec, snapshot.services.get(task.service_id)
    )
    is_failure = task.state is not TaskState.COMPLETE
    if policy.condition == policies.NONE or (policy.condition == policies.ON_FAILURE and not is_failure):
        return f"not restarted: the restart condition is {policy.condition}"
    # A scheduled run may have partially completed, so retrying could repeat its side effects.
    if policy.condition == policies.UNSTARTED and not task.was_rejected:
        return "not restarted: scheduled runs are not retried unless the job has a restart policy"
    if policy.max_attempts:
        window_text = f" within {_format_seconds(policy.window)}" if policy.window else ""
        return f"not restarted: maximum restart attempts reached ({policy.max_attempts}{window_text})"
    return ""


def is_missing_generic_resources(snapshot: Snapshot, task: Task) -> bool:
    """Return True if a global service's task is unassigned because its node lacks generic resources (GPUs).

    Such a node is treated as ineligible, as if a constraint excluded it. This does not apply to global jobs,
    which cannot complete until the task runs.
    """
    service, node = snapshot.services.get(task.service_id), snapshot.nodes.get(task.node_id)
    if service is None or get_effective_mode(service) is not Mode.GLOBAL:
        return False
    if node is None or task.state >= TaskState.ASSIGNED:
        return False
    return lacks_generic_resources(snapshot.template_of(task), node)


def explain_ipv6_mismatch(snapshot: Snapshot, task: Task) -> str:
    """Explain why the task refuses IPv6 connections on its published ports, or return "" if it accepts them.

    HTTP ingress ports are ignored, because the proxy connects over IPv4.
    """
    mismatch, service = task.status.port_mismatch, snapshot.services.get(task.service_id)
    if mismatch is None or service is None or service.spec.endpoint_spec is None:
        return ""
    targets = {port.target_port for port in service.spec.endpoint_spec.ports}
    ports = tuple(port for port in mismatch.ipv4_only if port in targets)
    if not ports:
        return ""
    return (
        f"IPv6 connections to {format_port_list(ports)} are refused: the network has IPv6 enabled, but the "
        "task listens only on IPv4. Configure the application to also listen on [::], or use a network "
        "without --ipv6"
    )

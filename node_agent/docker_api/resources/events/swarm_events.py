"""Cluster events derived from store changes. Pure.

Each manager derives events from its applied Raft log. Service, node, secret, config and network events use
Docker's names and attributes. Shoal adds task events and two attributes:
- `index`: the store index of the change, which list responses also carry.
- `reason` (optional): why a task is pending or terminated, an update is paused, or a node is down.

Task and network events also carry the stack label, which decides who sees them once the object is removed.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from manager.deployments.assessment import is_own_failure
from manager.diagnostics.explain_task import summarize_task_state
from manager.secrets.version_usage import describe_version_changes
from manager.store.snapshot import Changes, Snapshot
from node_agent.docker_api.resources.events.event_merge import Actor, Event, LogPosition
from node_agent.docker_api.resources.views.run_views import new_run_error, run_transitions
from shoal_common.api.ids import Id
from shoal_common.api.objects import Network, Node, Object, Service, Task
from shoal_common.api.reports import get_reported_role
from shoal_common.api.services.exit_reasons import NODE_DISCONNECTED
from shoal_common.api.specs import SECOND, STACK_LABEL, replica_count
from shoal_common.api.states import Kind, TaskState, UpdateState
from shoal_common.api.update_codes import get_update_failure

SWARM_LABEL_PREFIX = "com.docker.swarm."
_FAILED_UPDATE_STATES = (UpdateState.PAUSED, UpdateState.ROLLBACK_STARTED, UpdateState.ROLLBACK_PAUSED)
"""Update states whose status message becomes the event's `reason`."""


def derive_events(before: Snapshot, after: Snapshot) -> list[Event]:
    """Return the events for the changes between two store snapshots.

    Returns no events if the snapshots are too far apart to diff.
    """
    changes = after.changes_since(before)
    if changes is None:
        return []
    position = LogPosition(after.version, after.changed_at)
    events: list[Event | None] = []
    for kind, object_id in _changed_ids(changes):
        if kind is Kind.TASK:
            events.append(_task_event(object_id, before, after, position))
            continue
        old, new = _visible_object(before.get(kind, object_id)), _visible_object(after.get(kind, object_id))
        if old is not None or new is not None:
            events.append(_object_event(kind, old, new, position))
    return [event for event in events if event is not None]


def _visible_object(obj: Object | None) -> Object | None:
    """Return the object, or None for a network pending removal, which users see as already removed."""
    if isinstance(obj, Network) and obj.pending_delete:
        return None
    return obj


def _changed_ids(changes: Changes) -> Iterable[tuple[Kind, str]]:
    """Yield the kind and ID of each changed object, in event order."""
    for kind, ids in (
        (Kind.NODE, changes.nodes),
        (Kind.SERVICE, changes.services),
        (Kind.NETWORK, changes.networks),
        (Kind.SECRET, changes.secrets),
        (Kind.CONFIG, changes.configs),
        (Kind.TASK, changes.tasks),
    ):
        # Sort so that all managers emit events in the same order.
        for object_id in sorted(ids):
            yield kind, object_id


def _object_event(kind: Kind, before: Any, after: Any, position: LogPosition) -> Event | None:
    """Return the event for an object, or None if the change is not user-visible."""
    if after is None:
        return _build_event(kind, "remove", before.id, _attributes(kind, before), position)
    attributes, action = _attributes(kind, after), "create"
    if before is not None:
        action = "update"
        differences = _differences(before, after)
        if differences is None:
            return None
        attributes.update(differences)
    if reason := _reason(before, after):
        attributes["reason"] = reason
    status = after.update_status if "updatestate.new" in attributes else None
    if status is not None and (code := get_update_failure(status).code):
        attributes["updatestate.code"] = code
    return _build_event(kind, action, after.id, attributes, position)


def _build_event(
    kind: Kind, action: str, object_id: Id, attributes: Mapping[str, str], position: LogPosition
) -> Event:
    """Build an event in Docker's format."""
    actor = Actor(id=object_id, attributes={**attributes, "index": str(position.version)})
    return Event(
        type=kind.value, action=action, actor=actor, time=position.time // SECOND, time_nano=position.time
    )


def _reason(before: Any, after: Any) -> str:
    """Return the problem that this change reports for a service, node or network, if any."""
    if isinstance(after, Node):
        return "; ".join(filter(None, (after.status.message, *after.description.problems)))
    if isinstance(after, Service) and (reason := _service_reason(before, after)):
        return reason
    pending: str = getattr(after, "pending_reason", "")
    return pending


def _service_reason(before: Service | None, after: Service) -> str:
    """Return why an update stalled, a run failed, or the managers modified the service."""
    status = after.update_status
    # Don't repeat the same problem on later changes to the service.
    is_new = before is None or before.update_status != status
    if status is not None and status.state in _FAILED_UPDATE_STATES and is_new:
        return status.message
    if reason := new_run_error(before, after):
        return reason
    if before is None:
        return ""
    if after.last_scale is not None and after.last_scale != before.last_scale:
        return after.last_scale.reason
    return describe_version_changes(before, after)


# -- tasks ---------------------------------------------------------------------------------------------------
def _task_event(
    task_id: Id, previous_snapshot: Snapshot, snapshot: Snapshot, position: LogPosition
) -> Event | None:
    """Return the event for a change in a task's state, desired state, readiness, role or error, or None."""
    before, after = previous_snapshot.tasks.get(task_id), snapshot.tasks.get(task_id)
    if after is None:
        if before is None:
            # Created and removed between the two snapshots.
            return None
        return _build_event(
            Kind.TASK, "remove", task_id, _task_attributes(before, previous_snapshot), position
        )
    old_states, new_states = (
        _task_state_attributes(before),
        _task_state_attributes(after),
    )
    differences = _diff_attributes({name: (old_states[name], state) for name, state in new_states.items()})
    # A new error produces an event even if the state is unchanged.
    if before is not None and not differences and before.status.err == after.status.err:
        return None
    attributes = _task_attributes(after, snapshot)
    if reason := summarize_task_state(snapshot, after):
        attributes["reason"] = reason
    if "state.new" in differences and is_own_failure(snapshot, after):
        attributes["failure"] = after.end_cause
    if after.stop_reason and not (before and before.stop_reason):
        attributes["stopreason"] = after.stop_reason
    if "state.new" in differences and after.status.err == NODE_DISCONNECTED:
        attributes["stoppedat"] = str(after.status.timestamp)
    if "ready.new" in differences and (origin := _find_failover_origin(snapshot, after)):
        attributes["failoverfrom"] = snapshot.get_node_name(origin)
    action = "create" if before is None else "update"
    return _build_event(Kind.TASK, action, task_id, attributes | differences, position)


def _find_failover_origin(snapshot: Snapshot, task: Task) -> Id:
    """If a task is first ready, in place of one that ended with a lost node, return that node."""
    if task.was_ready or not task.is_ready:
        return ""
    served = (
        old for old in snapshot.tasks_of_slot(task.service_id, task.slot, task.node_id) if old.was_ready
    )
    previous = max(served, key=lambda old: old.created_at, default=task)
    is_lost = previous.state is TaskState.ORPHANED or previous.status.err == NODE_DISCONNECTED
    return previous.node_id if is_lost and previous.node_id != task.node_id else ""


def _task_state_attributes(task: Task | None) -> Mapping[str, str]:
    if task is None:
        return {
            "state": "",
            "desiredstate": "",
            "ready": "false",
            "role": "",
            "reserve": "false",
            "oomkills": "0",
        }
    return {
        "state": task.state.api_name,
        "desiredstate": task.desired_state.api_name,
        "ready": "true" if task.is_ready else "false",
        "role": get_reported_role(task.status),
        "reserve": "true" if task.is_reserve else "false",
        "oomkills": str(task.status.oom_kills),
    }


def _task_attributes(task: Task, snapshot: Snapshot) -> dict[str, str]:
    """Return a task's event attributes, named after its container labels."""
    template = snapshot.template_of(task)
    attributes = {
        "name": f"{template.service_name}.{task.slot or task.node_id}.{task.id}",
        f"{SWARM_LABEL_PREFIX}service.id": task.service_id,
        f"{SWARM_LABEL_PREFIX}service.name": template.service_name,
        "specversion": str(task.template_version),
    }
    if stack := template.service_labels.get(STACK_LABEL):
        attributes[STACK_LABEL] = stack
    if (service := snapshot.services.get(task.service_id)) and service.job_status is not None:
        attributes["jobiteration"] = str(task.job_iteration)
        if service.runs is not None:
            attributes["run"] = attributes["jobiteration"]
    if task.node_id:
        attributes[f"{SWARM_LABEL_PREFIX}node.id"] = task.node_id
        attributes["node"] = snapshot.hostname_of(task.node_id)
    if task.state.is_terminal and task.status.container is not None:
        attributes["exitCode"] = str(task.status.container.exit_code)
    return attributes


# -- event attributes ----------------------------------------------------------------------------------------
def _attributes(kind: Kind, obj: Any) -> dict[str, str]:
    """Return an object's name and labels. As in Docker, a `name` label does not override the name."""
    if isinstance(obj, Node):
        return {"name": obj.description.hostname}
    attributes = {"name": obj.spec.name}
    if isinstance(obj, Network):
        attributes["type"] = obj.spec.driver
        if stack := obj.spec.labels.get(STACK_LABEL):
            attributes[STACK_LABEL] = stack
    if kind is not Kind.NETWORK:
        attributes |= dict(obj.spec.labels)
        attributes["name"] = obj.spec.name
    return attributes


def _differences(before: Any, after: Any) -> Mapping[str, str] | None:
    """Return an update's `.old` and `.new` attributes, or None if it produces no event."""
    if isinstance(after, Service):
        return _service_differences(before, after)
    if isinstance(after, Node):
        return _node_differences(before, after)
    is_unchanged = before.spec == after.spec
    if isinstance(after, Network):
        is_unchanged = is_unchanged and before.pending_reason == after.pending_reason
    return None if is_unchanged else {}


def _node_differences(before: Node, after: Node) -> Mapping[str, str] | None:
    changed = _diff_attributes(
        {
            "state": (before.status.state.value, after.status.state.value),
            "availability": (before.spec.availability.value, after.spec.availability.value),
            "role": (before.spec.role.value, after.spec.role.value),
        }
    )
    problems_changed = before.description.problems != after.description.problems
    if changed or problems_changed or before.spec != after.spec:
        return changed
    return None


def _service_differences(before: Service, after: Service) -> Mapping[str, str] | None:
    """Return a service update's `.old` and `.new` attributes, or None if nothing user-visible changed."""
    changed = _diff_attributes(
        {
            "replicas": (str(replica_count(before.spec)), str(replica_count(after.spec))),
            "image": (_image(before), _image(after)),
            "updatestate": (_update_state(before), _update_state(after)),
            "canaries": (_canary_phase(before), _canary_phase(after)),
            **run_transitions(before, after),
        }
    )
    if "replicas.new" in changed and after.last_scale not in (None, before.last_scale):
        changed["autoscaled.new"] = "true"
    if changed or _visible_fields(before) != _visible_fields(after):
        return changed
    return None


def _visible_fields(service: Service) -> tuple[object, ...]:
    """Return the service fields whose changes are visible to users.

    Managers assign some of them asynchronously, such as ports and hostnames.
    """
    return service.spec, service.extensions, service.pending_reason, service.endpoint


def _diff_attributes(pairs: Mapping[str, tuple[str, str]]) -> dict[str, str]:
    """Return `NAME.old` and `NAME.new` for each pair that differs."""
    changed = {}
    for name, (old, new) in pairs.items():
        if old != new:
            changed[f"{name}.new"] = new
            if old:
                changed[f"{name}.old"] = old
    return changed


def _image(service: Service) -> str:
    return service.spec.task_template.container.image


def _canary_phase(service: Service) -> str:
    """Return the phase of a canary update, or an empty string if there is none."""
    if service.canaries is None:
        return ""
    if service.canaries.awaiting_promotion:
        return "wait"
    return "serve" if service.canaries.promote_at else "start"


def _update_state(service: Service) -> str:
    if service.update_status is None:
        return ""
    return service.update_status.state.value

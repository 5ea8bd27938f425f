"""Remediations for services whose placement constraints match no node. No I/O."""

from collections.abc import Sequence
from itertools import chain
from operator import attrgetter

from manager.data.needs import has_node_local_data, has_only_shared_data
from manager.data.volumes import VolumeUsers, format_node_name, get_movable_volumes
from manager.diagnostics.problem import Remediation, RemediationAction
from manager.queries.lifecycle.drift import get_placement_constraints, is_node_down
from manager.scheduler.explain import NodeRejection, find_bind_mount_node
from manager.scheduler.feasibility_cache import is_schedulable
from manager.store.snapshot import Snapshot
from manager.store.usage import holds_resources
from shoal_common.api.constraints import matches_constraint, matches_constraints
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.specs import Reservations
from shoal_common.api.states import Availability, NodeState
from shoal_common.text.humanize import join_names
from shoal_common.text.suggestion import Suggestion, repeat_flag

_LABEL_PREFIX = "node.labels."


def suggest_placement_fix(
    snapshot: Snapshot, service: Service, subject: str, rejections: Sequence[NodeRejection]
) -> Remediation | None:
    """Suggest a fix for unsatisfied placement constraints, or return None if they are not the only cause.

    `subject` names the task or service in the remediation text. Never suggests removing the constraints of a
    service with node-local data, which would start with an empty volume on another node.
    """
    placement, name = service.spec.task_template.placement, service.spec.name
    template = snapshot.templates.get((service.id, service.template_version))
    pinned_node = None if template is None else find_bind_mount_node(snapshot, template)
    remediation = None if pinned_node is None else _suggest_node_recovery(snapshot, pinned_node, name)
    if remediation is not None:
        return remediation
    if placement is None or not any(rejection.only_constraints for rejection in rejections):
        return None
    constraints = get_placement_constraints(placement)
    matching = [node for node in snapshot.nodes.values() if matches_constraints(constraints, node)]
    data_node = find_data_node(snapshot, service)
    if not any(map(is_schedulable, matching)):
        for node in sorted(matching, key=attrgetter("called")):
            is_usable = node.status.state is NodeState.READY and data_node in ("", node.called)
            if is_usable and (remediation := _suggest_node_recovery(snapshot, node, name)):
                return remediation
    if not has_node_local_data(service.spec):
        labeling = suggest_node_labels(snapshot, service, "a node")
        flags = repeat_flag("--constraint-rm", placement.constraints)
        # A stateless service can run on any node.
        return Remediation(
            code="remove_constraints",
            text=f"Allow {subject} to run on any node",
            command=Suggestion("service update", *flags, name),
            action=RemediationAction.REMOVE_CONSTRAINTS,
            target=service.id,
            details={"service": name, **({"labels": labeling.details["labels"]} if labeling else {})},
        )
    if matching and all(is_schedulable(node) for node in matching):
        return None  # the node with the data is healthy, but full
    if not data_node and has_only_shared_data(snapshot, service):
        return Remediation(
            code="explain_service",
            text="Recover a node that satisfies the constraints, or allow another with the shared storage",
            command=Suggestion("service why", name),
            details={"services": [name], "goal": "recover_node"},
        )
    if data_node:
        remediation = suggest_node_labels(
            snapshot, service, f"{data_node}, which stores the service's data,", data_node
        )
    else:
        remediation = suggest_node_labels(snapshot, service, "the node that stores the service's data")
    return remediation or Remediation(
        code="explain_service",
        text="Recover the node that stores the service's data",
        command=Suggestion("service why", name),
        details={"services": [name], "goal": "recover_node"},
    )


def describe_competitors(snapshot: Snapshot, task: Task, node_id: Id) -> str:
    """Name the other services that reserve the CPU or memory that the task lacks on a node, or return ""."""
    node, usage, needed = snapshot.nodes[node_id], snapshot.usage(node_id), _get_reservations(snapshot, task)
    total = node.description.resources
    lacks_cpu = total.nano_cpus - usage.nano_cpus < needed.nano_cpus <= total.nano_cpus
    lacks_memory = total.memory_bytes - usage.memory_bytes < needed.memory_bytes <= total.memory_bytes
    names = set()
    for other in filter(holds_resources, snapshot.tasks_on(node_id).values()):
        held = _get_reservations(snapshot, other)
        competes = (lacks_cpu and held.nano_cpus) or (lacks_memory and held.memory_bytes)
        if competes and other.service_id != task.service_id and other.service_id in snapshot.services:
            names.add(snapshot.services[other.service_id].spec.name)
    return f"capacity on {node.called} is reserved by {join_names(sorted(names))}" if names else ""


def _get_reservations(snapshot: Snapshot, task: Task) -> Reservations:
    resources = snapshot.template_of(task).spec.resources
    return Reservations() if resources is None or resources.reservations is None else resources.reservations


def has_unsatisfiable_constraints(snapshot: Snapshot, service: Service) -> bool:
    """Return True if no available node satisfies all the service's constraints, regardless of capacity."""
    constraints = get_placement_constraints(service.spec.task_template.placement)
    available_nodes = (node for node in snapshot.nodes.values() if not is_node_down(node))
    return bool(constraints) and not any(matches_constraints(constraints, node) for node in available_nodes)


def _suggest_node_recovery(snapshot: Snapshot, pinned_node: Node, service_name: str) -> Remediation | None:
    """Suggest recovering or reactivating the node that tasks are pinned to. Returns None if it is
    schedulable.
    """
    if is_node_down(pinned_node):
        return Remediation(
            code="explain_service",
            text="Recover the node that stores the service's data",
            command=Suggestion("service why", service_name),
            details={"services": [service_name], "goal": "recover_node"},
        )
    if pinned_node.spec.availability is Availability.ACTIVE:
        return None
    node_name = format_node_name(snapshot, pinned_node.id)
    command = Suggestion("node update --availability active", node_name)
    return Remediation(
        code="activate_node",
        text=f"Reactivate {node_name}",
        command=command,
        details={"node": node_name},
    )


def find_data_node(snapshot: Snapshot, service: Service) -> str:
    """Return the name of the node that holds the service's volume data, or "" unless there is exactly one."""
    users, node_ids = VolumeUsers(snapshot), set[Id]()
    for name in set(
        chain(*(get_movable_volumes(snapshot, task) for task in snapshot.tasks_of(service.id).values()))
    ):
        volume = snapshot.volumes.get(name)
        # Without a primary node, a volume's data is on the nodes where its tasks ran.
        node_ids |= (
            {volume.primary_node}
            if volume is not None and volume.primary_node
            else users.find_data_nodes(name).keys()
        )
    if len(node_ids) != 1:
        return ""
    (node_id,) = node_ids
    return format_node_name(snapshot, node_id) if node_id in snapshot.nodes else ""


def suggest_node_labels(
    snapshot: Snapshot, service: Service, node: str, node_ref: str = "NODE"
) -> Remediation | None:
    """Suggest labeling a node if all constraints that no node satisfies are label constraints.

    `node` describes the target node in the text, and `node_ref` identifies it in the command.
    """
    available_nodes = [node for node in snapshot.nodes.values() if not is_node_down(node)]
    unsatisfied = []
    for constraint in get_placement_constraints(service.spec.task_template.placement):
        if not any(matches_constraint(constraint, node) for node in available_nodes):
            unsatisfied.append(constraint)
    # Other constraints, such as the platform, cannot be satisfied by `node update`.
    if not unsatisfied or not all(
        constraint.equal and constraint.key.startswith(_LABEL_PREFIX) for constraint in unsatisfied
    ):
        return None
    labels = [
        f"{constraint.key.removeprefix(_LABEL_PREFIX)}={constraint.value}" for constraint in unsatisfied
    ]
    return Remediation(
        code="label_node",
        text=f"Label {node} with {join_names(labels)}",
        command=Suggestion("node update", *repeat_flag("--label-add", labels), node_ref),
        details={"labels": labels, "node": None if node_ref == "NODE" else node_ref},
    )

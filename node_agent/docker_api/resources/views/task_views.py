"""Full and brief JSON views of tasks. Pure.

Docker's format repeats the spec and networks in every task of a service, which dominates the cost of listing
thousands of tasks. Lists therefore encode the shared parts once (`EncodedViewCache`), and clients that need
less can request the brief format.
"""

from collections.abc import Callable, Hashable, Iterable
from functools import partial

import msgspec

from manager.diagnostics.explain_task import explain_blocked_start
from manager.queries.availability.roles import get_role
from manager.queries.lifecycle.drift import is_canary
from manager.store.snapshot import Snapshot
from node_agent.docker_api.resources.views.swap_fields import add_swap_fields
from node_agent.docker_api.resources.views.views import (
    Json,
    ipv6_cidr_for,
    object_metadata,
    port_to_json,
    task_network_to_json,
    task_spec_to_json,
)
from shoal_common.aio.time_slicing import Steps, iter_batches
from shoal_common.api.ids import Id
from shoal_common.api.objects import Attachment, Service, Task, Template
from shoal_common.api.reports import ContainerStatus
from shoal_common.api.services.exit_reasons import (
    ENDED_UNKNOWN,
    PRE_STOP_FAILED,
    UNHEALTHY,
    format_swarm_unhealthy_error,
)
from shoal_common.api.states import TaskState
from shoal_common.text.timestamps import format_rfc3339

_RUNNING = TaskState.RUNNING
_encoder = msgspec.json.Encoder()
ViewProvider = Callable[[Hashable, Callable[[], Json]], object]
"""Returns the view for a key. Several tasks may share the result."""


class EncodedViewCache:
    """A `ViewProvider` for one list response that builds and encodes each shared view once."""

    def __init__(self) -> None:
        self._cache: dict[Hashable, msgspec.Raw] = {}

    def __call__(self, key: Hashable, build_view: Callable[[], Json]) -> msgspec.Raw:
        encoded = self._cache.get(key)
        if encoded is None:
            encoded = self._cache[key] = msgspec.Raw(_encoder.encode(build_view()))
        return encoded


def _uncached(_: Hashable, build_view: Callable[[], Json]) -> Json:
    return build_view()


# -- full and brief views ------------------------------------------------------------------------------------
def task_to_json(task: Task, snapshot: Snapshot, *, shared_views: ViewProvider = _uncached) -> Json:
    """Return a task in the format of `GET /tasks`, with extension fields under `Shoal`."""
    template: Template = snapshot.template_of(task)
    view: Json = {
        **object_metadata(task),
        "Labels": {},
        "Spec": shared_views((task.service_id, task.template_version), partial(_template_to_json, template)),
        "ServiceID": task.service_id,
        "Status": _task_status(task, snapshot),
        "DesiredState": task.desired_state.api_name,
        "Volumes": None,
        "Shoal": {"Ready": task.is_ready, "SpecVersion": task.template_version},
    }
    if task.is_reserve:
        view["Shoal"]["Reserve"] = True
    elif task.stop_reason:
        view["Shoal"]["StopReason"] = task.stop_reason
    if role := _role(task, snapshot):
        view["Shoal"]["Role"] = role
    if task.node_id:
        view["NodeID"] = task.node_id
    service = snapshot.services.get(task.service_id)
    if service is not None and is_canary(task, service):
        view["Shoal"]["Canary"] = True
    if task.status.end_cause == ENDED_UNKNOWN:
        view["Shoal"]["ResultUnknown"] = True
    if slot := _slot(task, service):
        view["Slot"] = slot
    if task.job_iteration or (service is not None and _is_job(service)):
        view["JobIteration"] = {"Index": task.job_iteration}
    if task.resources:
        view["AssignedGenericResources"] = [
            {"NamedResourceSpec": {"Kind": resource.kind, "Value": resource.value}}
            for resource in task.resources
        ]
    if task.attachments:
        view["NetworksAttachments"] = [
            {
                "Network": shared_views(
                    attachment.network_id, partial(_network_to_json, attachment.network_id, snapshot)
                ),
                "Addresses": _addresses(attachment, snapshot),
            }
            for attachment in task.attachments
        ]
    return view


def _template_to_json(template: Template) -> Json:
    return add_swap_fields(task_spec_to_json(template.spec), template.run)


def _addresses(attachment: Attachment, snapshot: Snapshot) -> list[str]:
    """Return a task's addresses on one network, in CIDR notation."""
    network = snapshot.networks.get(attachment.network_id)
    ipv6_address = ""
    if network is not None:
        ipv6_address = ipv6_cidr_for(network, attachment.address.partition("/")[0])
    return [address for address in (attachment.address, ipv6_address) if address]


def _is_job(service: Service) -> bool:
    return service.spec.mode.replicated_job is not None or service.spec.mode.global_job is not None


def _slot(task: Task, service: Service | None) -> int:
    """Return a task's slot number as Docker does: jobs count from 0, and slot 0 is omitted."""
    return task.slot - (service is not None and service.spec.mode.replicated_job is not None)


def task_to_brief_json(task: Task, snapshot: Snapshot) -> Json:
    """Return a task's placement and state, without service or container details."""
    status: Json = {"Timestamp": format_rfc3339(task.status.timestamp), "State": task.status.state.api_name}
    if err := get_task_error(task, snapshot):
        status["Err"] = err
    if task.status.container is not None and task.status.container.exit_code:
        status["ContainerStatus"] = {"ExitCode": task.status.container.exit_code}
    view: Json = {
        "ID": task.id,
        "ServiceID": task.service_id,
        "Status": status,
        "DesiredState": task.desired_state.api_name,
        "Shoal": {"Ready": task.is_ready, "SpecVersion": task.template_version, **_never_ran_field(task)},
    }
    if task.is_reserve:
        view["Shoal"]["Reserve"] = True
    elif task.stop_reason:
        view["Shoal"]["StopReason"] = task.stop_reason
    if role := _role(task, snapshot):
        view["Shoal"]["Role"] = role
    if task.node_id:
        view["NodeID"] = task.node_id
    service = snapshot.services.get(task.service_id)
    if slot := _slot(task, service):
        view["Slot"] = slot
    if service is not None and _is_job(service):
        view["JobIteration"] = {"Index": task.job_iteration}
    return view


def pack_tasks(tasks: Iterable[Task], snapshot: Snapshot) -> Steps[list[Json]]:
    """Return brief rows, in which `Alike` lists the ID, slot, node and time in ms of otherwise equal tasks.

    Nearly all current tasks simply run, and their rows would take several times longer to build and parse.
    """
    rows: list[Json] = []
    alike: dict[object, list[tuple[Id, int, Id, int]]] = {}
    for batch in iter_batches(tasks):
        for task in batch:
            status = task.status
            key = task.service_id, task.template_version
            is_plain = _simply_runs(task)
            if is_plain and key in alike:
                alike[key].append((task.id, task.slot, task.node_id, status.timestamp // 1_000_000))
                continue
            rows.append(row := task_to_brief_json(task, snapshot))
            if is_plain and "Role" not in row["Shoal"] and "JobIteration" not in row:
                row["Alike"] = alike[key] = []
        yield len(batch)
    return rows


def _simply_runs(task: Task) -> bool:
    """Return True if the task itself has nothing to add to its brief row."""
    status = task.status
    return (
        status.state is task.desired_state is _RUNNING
        and status.ready
        and not (status.err or status.files_error or status.warning or status.port_mismatch)
        and not (task.is_reserve or task.stop_reason or (status.container and status.container.exit_code))
    )


# -- shared fields -------------------------------------------------------------------------------------------
def _role(task: Task, snapshot: Snapshot) -> str:
    """Return `primary`, `replica` or `unknown` for a running task with a primary check."""
    service = snapshot.services.get(task.service_id)
    if service is None or service.extensions.primary is None or task.state is not TaskState.RUNNING:
        return ""
    return get_role(snapshot, task) or "unknown"


def _never_ran_field(task: Task) -> Json:
    """Return `NeverRan` for a task that terminated without a container, such as an unneeded replacement."""
    if task.state.is_terminal and task.status.container is None:
        return {"NeverRan": True}
    return {}


def get_task_error(task: Task, snapshot: Snapshot) -> str:
    """Return the error that the node reported, or why the task is held in READY or was evicted."""
    status = task.status
    if error := status.err or status.files_error or explain_blocked_start(snapshot, task):
        return error
    if status.state.is_terminal:
        if status.warning.startswith(PRE_STOP_FAILED):
            return status.warning
        return "assigned node no longer meets constraints" if task.was_excluded else ""
    mismatch = status.port_mismatch
    return mismatch.message if mismatch is not None and mismatch.is_misconfigured else status.warning


def _task_status(task: Task, snapshot: Snapshot) -> Json:
    """Return the task's observed status as JSON."""
    status = task.status
    view: Json = {
        "Timestamp": format_rfc3339(status.timestamp),
        "State": status.state.api_name,
        "Message": status.message,
    }
    container = status.container or ContainerStatus()
    if status.state is TaskState.FAILED and status.err.startswith(UNHEALTHY):
        view["Err"] = format_swarm_unhealthy_error(status.err, container.exit_code)
    elif err := get_task_error(task, snapshot):
        view["Err"] = err
    # Clients wait for this field, and then use the container ID or the exit code.
    if container.container_id or status.state.is_terminal:
        view["ContainerStatus"] = {
            "ContainerID": container.container_id,
            "PID": container.pid,
            "ExitCode": container.exit_code,
        }
    ports = [port_to_json(port) for port in status.ports]
    view["PortStatus"] = {"Ports": ports} if ports else {}
    return view


def _network_to_json(network_id: Id, snapshot: Snapshot) -> Json:
    network = snapshot.networks.get(network_id)
    return {"ID": network_id} if network is None else task_network_to_json(network)

"""The summary of an application, which `shoal status` and the console's stack page both show. Pure.

A caller fetches the stack's services, then sends the requests of `list_requests`, and passes the responses to
`build_summary`. Viewers may send all of them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import NamedTuple

from shoal.client.connection.client import Json, Query, encode_filters
from shoal.client.errors import ApiError, CliError
from shoal.client.request_stats import format_requests
from shoal.client.util.humanize import format_decimal_size, format_time_ago
from shoal.client.util.names import natural_sort_key
from shoal.deploy.deployed import NOT_READY, SERVING, TERMINAL_STATES, get_run_service
from shoal.deploy.revisions import (
    HELD,
    describe_outcome,
    describe_url_check,
    format_commit,
    name_revision,
)
from shoal_common.api.services.exit_reasons import format_task_error
from shoal_common.api.services.progress import MAX_SERVICES_PER_REQUEST
from shoal_common.api.stacks.deployments import RevisionHealth, RevisionOutcome
from shoal_common.api.stacks.project_data import (
    format_tree_claim,
    is_stopped_json,
    is_tree_volume,
)
from shoal_common.text.humanize import join_names
from stack_specs.names import NAMESPACE_LABEL

Request = tuple[str, Query]
MAX_LISTED_NODES = 3
STOPPED = "stopped"
_REVISION_STATES: Mapping[str, str] = {
    RevisionOutcome.LIVE: "is live",
    RevisionHealth.DEGRADED: "is degraded",
    RevisionOutcome.OUTGOING: "is being replaced",
    RevisionOutcome.DEPLOYING: "is deploying",
    RevisionOutcome.ROLLED_BACK: "was rolled back",
    RevisionOutcome.FAILED: "failed",
    HELD: "failed and is held",
}


class RevisionSummary(NamedTuple):
    number: int
    state: str
    """Such as "Revision 11 is live"."""
    commit: str
    age: str
    """Such as "deployed 2 days ago by ann"."""


class VolumeSummary(NamedTuple):
    name: str
    label: str
    """The name or path in the stack's file."""
    backup: str


class ServiceSummary(NamedTuple):
    id: str
    name: str
    """The name in the stack's file."""
    replicas: str
    nodes: str
    """Where the ready tasks run, such as "on m1 and w1"."""
    addresses: Sequence[str]
    requests: str
    rollout: Sequence[str]
    """What each group of tasks is doing. Empty if all of them are ready and up to date."""
    volumes: Sequence[VolumeSummary]
    url_checks: Sequence[str] = ()


class StackSummary(NamedTuple):
    name: str
    revisions: Sequence[RevisionSummary]
    """The revision that serves, then the latest one if it is another."""
    services: Sequence[ServiceSummary]
    notes: Sequence[str]
    """What is missing from the summary, and why."""


def build_services_request(stack: str) -> Request:
    return "/services", {"status": True, **encode_filters({"label": [f"{NAMESPACE_LABEL}={stack}"]})}


def list_requests(stack: str, services: Sequence[Json]) -> dict[str, Request]:
    """Return the other requests of a summary, by subject."""
    if not services:
        return {}
    requests: dict[str, Request] = {
        "revisions": (f"/shoal/stacks/{stack}/deployments", {}),
        "tasks": (
            "/tasks",
            {"brief": True, "current": True, **encode_filters({"label": [f"{NAMESPACE_LABEL}={stack}"]})},
        ),
        "nodes": ("/nodes", {}),
        "volumes": ("/shoal/volumes", {}),
    }
    for start in range(0, len(services), MAX_SERVICES_PER_REQUEST):
        ids = ",".join(service["ID"] for service in services[start : start + MAX_SERVICES_PER_REQUEST])
        requests[f"replicas from {start}" if start else "replicas"] = "/shoal/progress", {"services": ids}
    if routed := [service["ID"] for service in services if _get_options(service).get("HostNames")]:
        requests["revisions"] = requests["revisions"][0], {"urls": "quick"}
        requests["traffic"] = "/shoal/usage", {"tasks": False, **encode_filters({"service": routed})}
    return requests


def build_summary(
    stack: str, services: Sequence[Json], responses: Mapping[str, Json | CliError], now: datetime
) -> StackSummary:
    """Summarize a stack. A request that failed costs only its own part."""
    known = {key: value for key, value in responses.items() if not isinstance(value, CliError)}
    nodes = {node["ID"]: node for node in known.get("nodes", ())}
    requests = {entry["ServiceID"]: entry for entry in known.get("traffic", {}).get("Requests", ())}
    progress = {
        row["ID"]: row for key in known if key.startswith("replicas") for row in known[key]["Services"]
    }
    tasks, reserves = defaultdict(list), defaultdict(list)
    for task in known.get("tasks", ()):
        if task["Status"]["State"] not in TERMINAL_STATES and task["DesiredState"] not in TERMINAL_STATES:
            tasks[task["ServiceID"]].append(task)
        elif _get_options(task).get("Reserve") and task["Status"]["State"] == "running":
            reserves[task["ServiceID"]].append(
                f"previous version: 1 in reserve {_format_nodes([task], nodes)}".rstrip()
            )
    rows, latest = [], (known.get("revisions") or [{}])[0]
    for service in sorted(services, key=lambda service: natural_sort_key(service["Spec"]["Name"])):
        if get_run_service(service):
            continue
        key = service["ID"]
        ready = [task for task in tasks[key] if _describe_task(task, nodes) == SERVING]
        addresses = [*_iter_addresses(service, latest.get("URLs", ()))]
        rows.append(
            ServiceSummary(
                id=key,
                name=service["Spec"]["Name"].removeprefix(f"{stack}_"),
                replicas=_format_replicas(
                    service, progress.get(key, {}), len(ready) if "tasks" in known else "?"
                ),
                nodes=_format_nodes(ready, nodes),
                addresses=addresses,
                url_checks=[
                    describe_url_check(check)
                    for check in latest.get("URLChecks", ())
                    if check["URL"] in addresses
                ],
                requests=format_requests(requests[key]) if key in requests else "",
                rollout=[]
                if _is_job(service)
                else reserves[key] + _describe_rollout(service, tasks[key], nodes),
                volumes=[
                    VolumeSummary(volume["Name"], label_volume(stack, volume), _describe_backup(volume, now))
                    for volume in select_volumes(service, known.get("volumes", ()))
                ],
            )
        )
    notes = [
        f"Cannot show the {key}: {error.cause}"
        for key, error in responses.items()
        if isinstance(error, CliError) and not (isinstance(error, ApiError) and error.status == 404)
    ]
    return StackSummary(stack, [*_iter_revisions(known.get("revisions", ()), now)], rows, notes)


def _iter_revisions(history: Sequence[Json], now: datetime) -> Iterator[RevisionSummary]:
    for revision in reversed(history):
        outcome = revision["Outcome"]
        if outcome in (RevisionOutcome.LIVE, RevisionOutcome.OUTGOING) or revision["IsCurrent"]:
            verb = "deployed" if revision["State"] == "successful" else "started"
            user = revision.get("User") or revision["Author"]
            age = f"{verb} {_format_age(revision['CreatedAt'], now)}{user and f' by {user}'}"
            result = _REVISION_STATES.get(describe_outcome(revision), "is the latest")
            state = f"{name_revision(revision)} {result}"
            yield RevisionSummary(revision["Revision"], state, format_commit(revision), age)


def _format_age(timestamp: str, now: datetime) -> str:
    return format_time_ago(timestamp, now=now).lower()


def _get_options(service: Json) -> Json:
    return service.get("Shoal") or {}


def _is_job(service: Json) -> bool:
    mode = service["Spec"].get("Mode") or {}
    return "ReplicatedJob" in mode or "GlobalJob" in mode or "Runs" in _get_options(service)


def _format_replicas(service: Json, row: Json, ready_tasks: int | str) -> str:
    """Format the counts of a progress row. Without a row, use the service's status and its tasks."""
    status = defaultdict(int, service.get("ServiceStatus") or {})
    if is_stopped_json(service["Spec"]):
        return STOPPED
    desired = row.get("Desired", status["DesiredTasks"])
    completed = row.get("Completed", 0 if row.get("Active") else row.get("Healthy", 0))
    if 0 < desired <= completed:
        return "completed"
    if _is_job(service):
        counts = (status["RunningTasks"], "running"), (status["CompletedTasks"], "completed")
        runs = _get_options(service).get("Runs") or {}
        idle = "scheduled" if runs.get("Next") and not runs.get("Paused") else "not running"
        return ", ".join(f"{count} {state}" for count, state in counts if count) or idle
    return f"{row.get('Ready', ready_tasks)}/{desired - completed}"


def _describe_task(task: Json, nodes: Mapping[str, Json]) -> str:
    node, state = nodes.get(task.get("NodeID", "")), task["Status"]["State"]
    if node is not None and node["Status"]["State"] == "down":
        return "unreachable"
    if _get_options(task).get("Ready", state == "running"):
        return SERVING
    if state in ("starting", "running"):
        return NOT_READY
    return "pending" if state in ("new", "pending") else "starting"


def _describe_rollout(service: Json, tasks: Sequence[Json], nodes: Mapping[str, Json]) -> list[str]:
    """Return a line for each version and state of the tasks, the outgoing version first."""
    # The daemon lists the wanted versions only during an update.
    wanted = _get_options(service).get("SpecVersions")
    groups = defaultdict(list)
    for task in tasks:
        is_wanted = not wanted or _get_options(task).get("SpecVersion") in wanted
        groups[is_wanted, _describe_task(task, nodes)].append(task)
    if groups.keys() <= {(True, SERVING)}:
        return []
    is_mixed = not all(is_wanted for is_wanted, _ in groups)
    lines = []
    for (is_wanted, state), group in sorted(groups.items()):
        if state == SERVING and not is_mixed:
            continue
        version = ("incoming version: " if is_wanted else "outgoing version: ") if is_mixed else ""
        error = next(filter(None, (task["Status"].get("Err") for task in group)), "")
        text = f"{version}{len(group)} {state} {_format_nodes(group, nodes)}".rstrip()
        lines.append(f"{text} ({format_task_error(error)})" if error else text)
    return lines


def _format_nodes(tasks: Iterable[Json], nodes: Mapping[str, Json]) -> str:
    used = [nodes[key] for key in {task.get("NodeID") for task in tasks} if key in nodes]
    if len(used) > MAX_LISTED_NODES:
        return f"on {len(used)} nodes"
    names = [node["Spec"].get("Name") or node["Description"].get("Hostname") or node["ID"] for node in used]
    return f"on {join_names(sorted(names, key=natural_sort_key))}" if names else ""


def _iter_addresses(service: Json, urls: Sequence[str]) -> Iterator[str]:
    options = _get_options(service)
    endpoint, is_plain = service.get("Endpoint") or {}, (options.get("Web") or {}).get("Plain")
    for address, target in (options.get("HostNames") or {}).items():
        if isinstance(target, int):  # not a redirect
            # A stack without revisions has no `urls`.
            is_secure = not is_plain and address.partition("/")[0] in endpoint.get("Certificates", ())
            is_secure = is_secure or f"https://{address}" in urls
            yield f"{'https' if is_secure else 'http'}://{address}"
    for port in endpoint.get("Ports") or ():
        if port.get("PublishedPort"):
            yield f"port {port['PublishedPort']}/{port.get('Protocol', 'tcp')}".removesuffix("/tcp")


def select_volumes(service: Json, volumes: Sequence[Json]) -> Iterator[Json]:
    """Yield the volumes with the service's data, even if it is stopped."""
    spec = service["Spec"]
    mounts = spec["TaskTemplate"].get("ContainerSpec", {}).get("Mounts") or ()
    writable = {mount.get("Source") for mount in mounts if not mount.get("ReadOnly")}
    for volume in volumes:
        name = volume["Name"]
        # A project's file or directory holds data only if a container can write to it.
        if is_tree_volume(name) and name not in writable:
            continue
        if (
            name in writable
            or (volume.get("Claim") or {}).get("ServiceName") == spec["Name"]
            or any(task["ServiceID"] == service["ID"] for task in volume["Tasks"])
        ):
            yield volume


def label_volume(stack: str, volume: Json) -> str:
    """Return the name of a volume within its stack, such as `data` or `./data`."""
    # The project's name is followed by a slash for a path on the host, and by a colon for a delivered one.
    claim = volume.get("Beside", "")
    if not claim.startswith((f"{stack}/", format_tree_claim(stack, ""))):
        return str(volume["Name"].removeprefix(f"{stack}_"))
    path = claim[len(stack) + 1 :]
    return str(path if path.split("/")[0] in (".", "..") else f"./{path}")


def _describe_backup(volume: Json, now: datetime) -> str:
    text = "no backup"
    if backup := volume.get("Backup"):
        text = f"backed up {_format_age(backup['At'], now)} ({format_decimal_size(backup['Size'], digits=3)})"
        if backup.get("Damaged"):
            text += ", damaged"
        elif backup.get("Doubt"):
            text += ", may be unusable"
    return f"{text}, last attempt failed" if volume.get("BackupError") else text

"""`/shoal/status`: cluster problems, each with an API request that remediates it where possible.

This endpoint is a Shoal extension to the Engine API.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from manager.data.volumes import get_pinned_volumes, is_volume_blocked
from manager.diagnostics.checks.ingress.urls import check_urls
from manager.diagnostics.checks.selection import select_related_services
from manager.diagnostics.checks.services.autoscaling import is_at_max_replicas
from manager.diagnostics.checks.services.images import check_incomplete_images
from manager.diagnostics.checks.services.slot_scan import SlotScan, scan_slots
from manager.diagnostics.checks.status import ClusterStatus, build_cluster_status
from manager.diagnostics.lost_images import LostImageDetector
from manager.diagnostics.problem import Problem, Remediation, RemediationAction
from manager.load.utilization_history import Forecast
from manager.store.snapshot import Snapshot
from manager.streams.image_broker import ImageLocation
from manager.streams.stream_broker import get_node_name
from manager.web.traffic import TrafficHistory
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.cluster.cluster_backups import backup_summary_to_json
from node_agent.docker_api.resources.interfaces import AdminSwarm
from node_agent.docker_api.resources.lists import build_index_header
from node_agent.docker_api.resources.views import views
from node_agent.docker_api.resources.views.url_checks import fetch_url_verdicts
from node_agent.docker_api.resources.views.views import Json
from shoal_common.aio.clock import Clock
from shoal_common.aio.time_slicing import run_with_pauses
from shoal_common.api.contracts import AutoscaleReport, NodeUsageReport
from shoal_common.api.errors import LeaderTimeout, ManagerDiskUnwritable, NoLeader
from shoal_common.api.ids import Id
from shoal_common.api.objects import Volume
from shoal_common.api.operations.notifications import DeliveryTestResult
from shoal_common.api.specs import NodeSpec, Placement, ServiceSpec
from shoal_common.api.states import Role, TaskState
from shoal_common.text.timestamps import format_rfc3339


class Selection(NamedTuple):
    """The services that a caller asks about."""

    service_ids: Sequence[Id]
    stack: str


def parse_selection(request: ApiRequest) -> Selection | None:
    selection = Selection(request.query.get_all("service"), request.query.get("stack"))
    return selection if any(selection) else None


def narrow_status(status: Json, service_ids: Collection[Id]) -> Json:
    """Keep only the entries about these services and about nodes. The totals would be incomplete."""
    selected = set(service_ids)
    return {"Leader": True} | {
        key: [item for item in status[key] if item["Kind"] == "node" or selected.intersection(item["IDs"])]
        for key in ("Troubles", "Notes")
    }


class StatusHandlers:
    """Handlers for the cluster status and test notification endpoints."""

    def __init__(self, swarm: AdminSwarm, clock: Clock) -> None:
        self._swarm, self._clock = swarm, clock
        self._lost_images = LostImageDetector(self._locate_copies, clock)

    async def _locate_copies(self, image: str) -> Sequence[ImageLocation]:
        return await self._swarm.locate_image_copies(image)

    def routes(self) -> Sequence[Route]:
        return (
            Route("GET", "/shoal/status", self.get_status),
            Route("POST", "/shoal/notify-test", self.notify_test),
        )

    async def get_status(self, request: ApiRequest) -> ApiResponse:
        if selection := parse_selection(request):
            response, _ = await self.fetch_status(selection=selection)
            return json_response(response)
        response, snapshot = await self.fetch_status(with_notes=True)
        if snapshot is None:
            return json_response(response)
        services = snapshot.services.values()
        verdicts = await fetch_url_verdicts(request, lambda: self._swarm.manager().urls, snapshot, services)
        incomplete = await self._lost_images.find_incomplete_images(snapshot)
        notes = (*check_urls(verdicts), *check_incomplete_images(snapshot, incomplete))
        response["Notes"] += [_problem_to_json(note, snapshot) for note in notes]
        if (backups := backup_summary_to_json(snapshot)) is not None:
            response["ClusterBackup"] = backups
        # Relays exist only with WireGuard.
        if snapshot.cluster is not None and snapshot.cluster.wireguard:
            page = await self._swarm.manager().fetch_usage()
            response["Relayed"] = relayed_traffic_to_json(snapshot, page.nodes)
        return json_response(response, headers=build_index_header(snapshot))

    async def fetch_status(
        self, *, with_notes: bool = False, selection: Selection | None = None
    ) -> tuple[Json, Snapshot | None]:
        """Return the cluster's problems, and the snapshot that they describe.

        If there is no leader, report only that, because the local state may be stale. `with_notes` also
        runs the node queries that can only result in a note.
        """
        if reason := self._swarm.no_leader_reason:
            return _no_leader_status(no_leader_problem(reason))
        try:
            snapshot = await self._swarm.read()
            only = select_related_services(snapshot, *selection) if selection else None
            services = (
                snapshot.services.values() if only is None else [snapshot.services[key] for key in only]
            )
            # Autoscaler decisions cost an extra RPC and only explain why a service has too few tasks.
            needs_scaling = any(map(is_at_max_replicas, services))
            scaling = await self._swarm.manager().fetch_scaling_decisions() if needs_scaling else ()
            lost_images = await self._lost_images.find_lost_images(snapshot, services)
            single_copies = await self._lost_images.find_single_copies(snapshot) if with_notes else None
        except NoLeader as no_leader_error:
            return _no_leader_status(no_leader_problem(self._swarm.no_leader_reason or str(no_leader_error)))
        except LeaderTimeout as timeout_error:
            title = "The swarm leader is not responding; running tasks are unaffected"
            return _no_leader_status(
                no_leader_problem(str(timeout_error), code=timeout_error.code, title=title)
            )
        except ManagerDiskUnwritable as error:
            title = "This manager has dropped out of the swarm, which continues without it"
            return _no_leader_status(no_leader_problem(str(error), code=error.code, title=title))
        forecasts = await self._swarm.manager().fetch_forecasts() if only is None else ()
        unpullable = await self._swarm.manager().find_unpullable_images(snapshot) if with_notes else ()
        at = self._clock.wall()
        response = build_status_json(
            snapshot,
            at=at,
            scan=await run_with_pauses(scan_slots(snapshot, at, only)),
            scaling=scaling,
            lost_images=lost_images,
            single_copies=single_copies,
            unpullable=unpullable,
            forecasts=forecasts,
            traffic=self._swarm.manager().traffic,
        )
        return (response if only is None else narrow_status(response, only)), snapshot

    async def notify_test(self, _: ApiRequest) -> ApiResponse:
        """Send a test notification from this manager to every receiver."""
        return notification_test_response(await self._swarm.manager().send_test_notifications())


def notification_test_response(results: Sequence[DeliveryTestResult]) -> ApiResponse:
    """Build the response that lists each receiver's test result."""
    receivers = [
        {"Receiver": result.receiver, "Taken": result.delivered, "Answer": result.response}
        for result in results
    ]
    return json_response({"Receivers": receivers})


# -- JSON views ----------------------------------------------------------------------------------------------
def _no_leader_status(problem: Json) -> tuple[Json, None]:
    return {"Leader": False, "Troubles": [problem]}, None


def no_leader_problem(
    reason: str,
    *,
    code: str = NoLeader.code,
    title: str = "The swarm has no leader: existing tasks keep running, but no changes can be made",
) -> Json:
    """Return the problem reported when the cluster cannot accept writes."""
    return {
        "Kind": "swarm",
        "IDs": [],
        "Title": title,
        "Reason": reason,
        "Meanwhile": "",
        **views.code_fields(code, {}),
    }


def build_status_json(
    snapshot: Snapshot,
    *,
    at: int,
    scan: SlotScan | None = None,
    scaling: Sequence[AutoscaleReport] = (),
    lost_images: Collection[str] = (),
    single_copies: Mapping[str, Id] | None = None,
    unpullable: Sequence[Problem] = (),
    forecasts: Sequence[Forecast] = (),
    traffic: TrafficHistory | None = None,
) -> Json:
    """Compute the cluster status as JSON. `at` is the wall-clock time in ns, for problems with a grace
    period.
    """
    summary = build_cluster_status(
        snapshot,
        at=at,
        scan=scan,
        scaling=scaling,
        lost_images=lost_images,
        single_copies=single_copies,
        unpullable=unpullable,
        forecasts=forecasts,
        traffic=traffic,
    )
    return status_to_json(summary, snapshot)


def status_to_json(summary: ClusterStatus, snapshot: Snapshot) -> Json:
    """Return a status as JSON. `snapshot` holds the state that is visible to the requester."""
    volumes = () if summary.scan.is_partial else sorted(snapshot.volumes.items())
    has_held_volume = any(is_volume_blocked(volume) for _, volume in volumes)
    waiting = _map_waiting_services(snapshot) if has_held_volume else {}
    jobs = [_volume_job_to_json(snapshot, volume, waiting.get(name, ())) for name, volume in volumes]
    return {
        "Leader": True,
        "Nodes": summary.nodes,
        "Services": summary.services,
        "ServingTasks": summary.scan.ready_tasks,
        "UnavailableServices": list(summary.scan.unavailable_services),
        "Replicas": {
            key: {"Desired": counts.desired, "Completed": counts.completed}
            for key, counts in summary.scan.replicas.items()
            if counts.replicas
        },
        "Troubles": [_problem_to_json(problem, snapshot) for problem in summary.problems],
        "Notes": [_problem_to_json(note, snapshot) for note in summary.notes],
        "Soon": [_problem_to_json(problem, snapshot) for problem in summary.upcoming],
        "VolumeJobs": [job for job in jobs if job is not None],
    }


def relayed_traffic_to_json(snapshot: Snapshot, reports: Sequence[NodeUsageReport]) -> list[Json]:
    """Return the node pairs that communicate through a relay, highest traffic first. Pure."""
    pairs: list[Json] = []
    for report in reports:
        for traffic in report.usage.relayed:
            pairs.append(
                {
                    "Nodes": sorted(get_node_name(snapshot, node_id) for node_id in traffic.nodes),
                    "Relay": get_node_name(snapshot, report.node_id),
                    "BytesPerSecond": traffic.bytes_per_second,
                }
            )
    return sorted(pairs, key=lambda pair: (-pair["BytesPerSecond"], pair["Nodes"]))


def _map_waiting_services(snapshot: Snapshot) -> dict[str, set[Id]]:
    """Return the services that have an unassigned task, by each volume that pins the task."""
    waiting: dict[str, set[Id]] = {}
    for state in (TaskState.NEW, TaskState.PENDING):
        for task in snapshot.tasks_by_state(state).values():
            for name in get_pinned_volumes(snapshot, task):
                waiting.setdefault(name, set()).add(task.service_id)
    return waiting


def _volume_job_to_json(snapshot: Snapshot, volume: Volume, waiting: Collection[Id]) -> Json | None:
    """Return the progress of a volume's move or restore and the services waiting for it, or None if idle."""
    job = volume.restore or volume.move
    if job is None:
        return None
    return {
        "Volume": volume.id,
        "Kind": "move" if volume.restore is None else "restore",
        "Node": get_node_name(snapshot, job.target),
        "Done": job.done,
        "Size": job.size,
        "WaitsFor": job.wait_reason,
        "Waiting": sorted(waiting) if is_volume_blocked(volume) else [],
    }


def _problem_to_json(problem: Problem, snapshot: Snapshot) -> Json:
    view: Json = {
        "Kind": problem.kind.value,
        "IDs": list(problem.ids),
        "Title": problem.title,
        "Reason": problem.reason,
        "Meanwhile": problem.context,
        **views.code_fields(problem.code, problem.details),
    }
    if problem.expected_at:
        view |= {"At": format_rfc3339(problem.expected_at), "When": problem.expected_at_text}
    remediation = problem.remediation
    if remediation is not None:
        view["Cure"] = {
            "Text": remediation.text,
            "Command": str(remediation.command),
            **views.code_fields(remediation.code, remediation.details),
        }
        if remediation.action is not None:
            view["Cure"]["Request"] = _remediation_request(remediation, remediation.action, snapshot)
    return view


# -- remediation requests ------------------------------------------------------------------------------------
def _remediation_request(remediation: Remediation, action: RemediationAction, snapshot: Snapshot) -> Json:
    """Build the API request for a remediation. It is rejected if the object changes in the meantime."""
    match action:
        case RemediationAction.CONTINUE_UPDATE:
            return {"Method": "POST", "Path": f"/shoal/services/{remediation.target}/continue"}
        case RemediationAction.PROMOTE_CANARIES:
            return {"Method": "POST", "Path": f"/shoal/services/{remediation.target}/promote"}
        case RemediationAction.ROLL_BACK:
            version = snapshot.services[remediation.target].version
            path = f"/services/{remediation.target}/update?version={version}&rollback=previous"
            # A rollback requires a body, although the spec in it is ignored.
            return {"Method": "POST", "Path": path, "Body": {}}
        case RemediationAction.REMOVE_CONSTRAINTS:
            service = snapshot.services[remediation.target]
            spec = views.service_spec_to_json(_without_constraints(service.spec))
            return _update_request("services", service.id, service.version, spec)
        case RemediationAction.RESTART:
            service = snapshot.services[remediation.target]
            template = service.spec.task_template
            forced_template = replace(template, force_update=template.force_update + 1)
            spec = views.service_spec_to_json(replace(service.spec, task_template=forced_template))
            return _update_request("services", service.id, service.version, spec)
        case RemediationAction.PROMOTE_NODE:
            node = snapshot.nodes[remediation.target]
            return _update_request("nodes", node.id, node.version, _promoted_spec(node.spec))


def _update_request(collection: str, object_id: str, version: int, body: Json) -> Json:
    return {"Method": "POST", "Path": f"/{collection}/{object_id}/update?version={version}", "Body": body}


def _without_constraints(spec: ServiceSpec) -> ServiceSpec:
    """Return the spec without placement constraints, so that its tasks can run on any node."""
    placement = replace(spec.task_template.placement or Placement(), constraints=())
    return replace(spec, task_template=replace(spec.task_template, placement=placement))


def _promoted_spec(spec: NodeSpec) -> Json:
    view: Json = msgspec.to_builtins(replace(spec, role=Role.MANAGER))
    return view

"""`/shoal/progress`: the managers' assessment of services, which waiting clients display."""

import asyncio
from collections.abc import Callable, Sequence

from manager.deployments.progress import ServiceProgress, add_traffic_faults, get_service_progress
from manager.deployments.restart_progress import get_restart_progress
from manager.diagnostics.checks.stacks.rollbacks import describe_held_services
from manager.diagnostics.explain_service import describe_update_status
from manager.jobs.states import get_effective_mode
from manager.orchestrator.modes import get_job_size
from manager.orchestrator.updates.update import get_failure_action
from manager.queries.lifecycle.deadlines import get_progress_timeout
from manager.queries.lifecycle.drift import is_task_unschedulable
from manager.queries.lifecycle.policies import get_verification_period
from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response, parse_int64
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.views.run_views import run_summary_to_json
from node_agent.docker_api.resources.views.task_views import get_task_error
from node_agent.docker_api.resources.views.views import Json
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import InvalidValue
from shoal_common.api.objects import Service
from shoal_common.api.services.progress import (
    MAX_LISTED_REPLICAS,
    MAX_SERVICES_PER_REQUEST,
    ProgressCode,
    ProgressState,
)
from shoal_common.api.specs import SECOND, Mode
from shoal_common.api.states import UpdateState

Redact = Callable[[Snapshot, Sequence[str]], list[str]]


class ProgressHandlers:
    def __init__(
        self, swarm: Swarm, clock: Clock, *, unfiltered: Swarm | None = None, redact: Redact | None = None
    ) -> None:
        """A team member's services are assessed in `unfiltered`, because their view lacks node labels."""
        self._swarm, self._clock, self._unfiltered, self._redact = swarm, clock, unfiltered, redact

    def routes(self) -> Sequence[Route]:
        return (Route("GET", "/shoal/progress", self.progress, role="view"),)

    async def progress(self, request: ApiRequest) -> ApiResponse:
        """Assess the listed services. A missing service is a failed row, so 404 means no such route."""
        query = request.query
        targets = _parse_targets(query.get("services"))
        is_rollback, follow_run = query.get_bool("rollback"), query.get_bool("run")
        slot = parse_int64(query.get("replica") or "0")
        if slot is None or slot < 0:
            raise InvalidValue(
                f"invalid value {query.get('replica')!r} for replica: expected the number of a replica",
                "replica",
                query.get("replica"),
            )
        visible = await self._swarm.read()
        snapshot = visible if self._unfiltered is None else await self._unfiltered.read()
        now = self._clock.wall()

        def assess(service_id: str, since: int | None) -> Json:
            service = snapshot.services.get(service_id) if service_id in visible.services else None
            if service is None:
                return {
                    "ID": service_id,
                    "State": ProgressState.FAILED,
                    "Code": ProgressCode.SERVICE_REMOVED,
                    "Message": "removed",
                }
            since = snapshot.version if since is None else since
            if is_rollback:
                since = max(since, service.state_version)
            if query.get_bool("restart"):
                progress = get_restart_progress(snapshot, service, since=since, slot=slot)
            else:
                progress = get_service_progress(
                    snapshot, service.spec.name, service_id, since=since, follow_run=follow_run, slot=slot
                )
            progress = add_traffic_faults(snapshot, progress)
            return progress_to_json(progress) | _describe_rollout(snapshot, service, progress, now)

        def assess_all() -> list[Json]:
            return redact_rows(snapshot, [assess(*target) for target in targets.items()], self._redact)

        return json_response({"Index": snapshot.version, "Services": await asyncio.to_thread(assess_all)})


def _parse_targets(text: str) -> dict[str, int | None]:
    """Parse a comma-separated list of `ID[:INDEX]`."""
    targets = {}
    for item in text.split(","):
        service_id, colon, index = item.partition(":")
        since = targets[service_id] = parse_int64(index) if colon else None
        if not service_id or (colon and since is None) or len(targets) > MAX_SERVICES_PER_REQUEST:
            raise InvalidValue(
                f"invalid value {item!r} for services: expected 1 to {MAX_SERVICES_PER_REQUEST} "
                "comma-separated items of the form ID or ID:INDEX",
                "services",
                item,
            )
    return targets


def progress_to_json(progress: ServiceProgress) -> Json:
    """Return the fields that this route shares with a deployment's status."""
    return {
        "Name": progress.name,
        "ID": progress.id,
        "State": progress.state,
        "Desired": progress.desired,
        "Updated": progress.updated,
        "Healthy": progress.healthy,
        "Code": progress.code,
        "Message": progress.message,
        "IsDown": progress.is_down,
        "OldServing": progress.old_serving,
        "MainService": progress.main_service,
        **({"HasReserve": True} if progress.has_reserve else {}),
    }


def redact_rows(snapshot: Snapshot, rows: list[Json], redact: Redact | None) -> list[Json]:
    """Redact the rows' messages in place. One batch is used, because searching for hidden names is slow."""
    if redact is not None:
        items = [item for row in rows for item in (row, *row.get("Replicas", ()))]
        fields = [
            (item, key) for item in items for key in ("Message", "UpdateMessage", "Error") if item.get(key)
        ]
        for (item, key), text in zip(
            fields, redact(snapshot, [item[key] for item, key in fields]), strict=True
        ):
            item[key] = text
    return rows


def _describe_rollout(snapshot: Snapshot, service: Service, progress: ServiceProgress, now: int) -> Json:
    mode, status = get_effective_mode(service), service.update_status
    replicas = [
        {
            "Slot": task.slot,
            "NodeID": task.node_id,
            "State": task.state.api_name,
            "Error": get_task_error(task, snapshot),
        }
        for task in progress.tasks
    ]
    if progress.desired > MAX_LISTED_REPLICAS:
        replicas = [replica for replica in replicas if replica["Error"]]
    last_change = max((task.state_since for task in progress.tasks), default=0)
    timeout = get_progress_timeout(snapshot, service)
    is_updating = status is not None and status.state is UpdateState.UPDATING
    if rolls_back := is_updating and get_failure_action(service) == "rollback":
        timeout *= 2  # the leader rolls the update back first
    return {
        "Mode": mode,
        "Ready": progress.ready,
        "Completed": progress.completed,
        "TaskID": progress.task_id,
        "Replicas": replicas,
        "Skipped": progress.skipped,
        "Unplaced": sum(map(is_task_unschedulable, progress.tasks)),
        "Active": sum(task.is_desired and not task.state.is_terminal for task in progress.tasks),
        "MaxConcurrent": get_job_size(service)[0] if mode is Mode.REPLICATED_JOB else 0,
        "Runs": run_summary_to_json(service) if progress.is_idle else None,
        "UpdateState": "" if status is None else status.state,
        "UpdateMessage": "" if status is None else describe_update_status(snapshot, service, at=now),
        "IsRolledBack": progress.is_rolled_back,
        "RollsBack": rolls_back,
        "HasCanaries": service.canaries is not None,
        "WaysOut": describe_held_services(snapshot, [service]),
        "Steps": progress.steps,
        "Uptime": max(0, now - last_change) / SECOND if last_change else 0,
        "MinUptime": progress.min_uptime,
        "MonitorPeriod": get_verification_period(service) / SECOND,
        "ProgressTimeout": 0 if progress.is_suspended else timeout,
    }

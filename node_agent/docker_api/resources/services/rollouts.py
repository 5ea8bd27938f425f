"""`/shoal/services/ID/history`, `/rebalance`, `/pause`, `/continue` and `/promote`.

Spec history and rollout control. These endpoints are Shoal extensions to the Engine API.
"""

from collections.abc import Sequence

import msgspec

from manager.queries.lifecycle.drift import make_up_to_date_predicate
from manager.queries.services.secret_versions import warn_old_secrets
from manager.queries.stacks.revisions import find_service_revision
from manager.secrets.version_usage import get_versions_by_name
from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response, parse_int64
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.requests import describe_requester, resolve_object
from node_agent.docker_api.resources.views import views
from node_agent.docker_api.resources.views.revision_outcomes import get_outcome
from node_agent.docker_api.resources.views.views import Json
from shoal_common.api.commands import PauseUpdate, RebalanceService, ResumeUpdate
from shoal_common.api.errors import FailedPrecondition, InvalidValue
from shoal_common.api.objects import PastSpec, Service
from shoal_common.api.stacks.deployments import RevisionOutcome
from shoal_common.api.states import Kind
from shoal_common.text.timestamps import format_rfc3339


class RolloutHandlers:
    """Handlers for the service history and rollout endpoints."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm

    def routes(self) -> Sequence[Route]:
        return (
            Route("GET", "/shoal/services/{id}/history", self.history, role="view"),
            Route("POST", "/shoal/services/{id}/rebalance", self.rebalance, role="deploy"),
            Route("POST", "/shoal/services/{id}/pause", self.pause, role="deploy"),
            Route("POST", "/shoal/services/{id}/continue", self.resume, role="deploy"),
            Route("POST", "/shoal/services/{id}/promote", self.promote, role="deploy"),
        )

    async def history(self, request: ApiRequest) -> ApiResponse:
        """List a service's specs, starting with the current one."""
        snapshot = await self._swarm.read()
        service: Service = resolve_object(snapshot, Kind.SERVICE, request.params["id"])
        # `history` excludes the current spec.
        current = PastSpec(
            version=service.state_version,
            spec=service.spec,
            extensions=service.extensions,
            commit=service.commit,
        )
        # Authors are recorded in the audit log, not in the specs.
        authors = {entry.version: entry.actor for entry in snapshot.audit_log.values() if entry.is_request}
        rows = []
        for spec in (current, *service.history):
            row = {**_past_spec_to_json(spec, snapshot), "By": authors.get(spec.version, "")}
            if (revision := find_service_revision(snapshot, service, spec.version)) is not None:
                row |= {"Revision": revision.number, "Outcome": get_outcome(snapshot, revision)}
                row["State"] = snapshot.deployments[revision.id].state
                row["RevisionCommit"] = revision.origin.commit
                # The service and its stack can each have changed without the other.
                if row["Outcome"] in (RevisionOutcome.LIVE, RevisionOutcome.REPLACED):
                    row["Outcome"] = RevisionOutcome.LIVE if spec is current else RevisionOutcome.REPLACED
            target = service.previous_spec if spec is current else spec.spec
            if target and (warnings := warn_old_secrets(snapshot, [target])):
                row["RollbackWarnings"] = warnings
            rows.append(row)
        return json_response(rows)

    async def rebalance(self, request: ApiRequest) -> ApiResponse:
        """Start rebalancing a service's tasks across nodes, in batches of `atOnce` tasks."""
        text = request.query.get("atOnce") or "1"
        parallelism = parse_int64(text)
        if parallelism is None or parallelism < 1:
            raise InvalidValue(
                f"invalid value {text!r} for atOnce: expected the number of tasks to move in parallel, at "
                "least 1",
                "atOnce",
                text,
            )
        service = await self._resolve_service(request)
        request_id = self._swarm.generate_id()
        await self._swarm.execute(RebalanceService(request_id=request_id, id=service.id, at_once=parallelism))
        return ApiResponse(status=200)

    async def pause(self, request: ApiRequest) -> ApiResponse:
        """Pause a service's update and record the requester."""
        snapshot = await self._swarm.read()
        service: Service = resolve_object(snapshot, Kind.SERVICE, request.params["id"])
        # An update that has just started has no status yet.
        if service.update_status is None and _are_tasks_up_to_date(service, snapshot):
            raise FailedPrecondition(
                f"cannot pause the update of service {service.spec.name}: no update is in progress",
                code="no_update_in_progress",
                service=service.spec.name,
            )
        requester = describe_requester(request, snapshot, self._swarm.node_id)
        await self._swarm.execute(
            PauseUpdate(request_id=self._swarm.generate_id(), id=service.id, by=requester)
        )
        return ApiResponse(status=200)

    async def resume(self, request: ApiRequest) -> ApiResponse:
        """Resume a paused update."""
        service = await self._resolve_service(request)
        await self._swarm.execute(ResumeUpdate(request_id=self._swarm.generate_id(), id=service.id))
        return ApiResponse(status=200)

    async def promote(self, request: ApiRequest) -> ApiResponse:
        """Promote the canaries, rolling the update out to all tasks."""
        service = await self._resolve_service(request)
        request_id = self._swarm.generate_id()
        await self._swarm.execute(ResumeUpdate(request_id=request_id, id=service.id, promote=True))
        return ApiResponse(status=200)

    async def _resolve_service(self, request: ApiRequest) -> Service:
        service: Service = resolve_object(await self._swarm.read(), Kind.SERVICE, request.params["id"])
        return service


def _are_tasks_up_to_date(service: Service, snapshot: Snapshot) -> bool:
    """True if no task needs replacing, even if the template is newer than the tasks."""
    is_up_to_date = make_up_to_date_predicate(snapshot)
    tasks = snapshot.tasks_of(service.id).values()
    return all(is_up_to_date(task) for task in tasks if task.is_desired)


def _past_spec_to_json(past: PastSpec, snapshot: Snapshot) -> Json:
    view: Json = {
        "Version": {"Index": past.version},
        "ReplacedAt": format_rfc3339(past.at),
        "Spec": views.service_spec_to_json(past.spec),
    }
    if extensions := msgspec.to_builtins(past.extensions):
        view["Shoal"] = extensions
    if past.commit:
        view["Commit"] = past.commit
    if versions := get_versions_by_name(snapshot, past.spec.task_template):
        view["DataVersions"] = versions
    return view

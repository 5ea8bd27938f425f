"""`/shoal/services/ID/runs` and `/run`: list and trigger job runs."""

from collections.abc import Sequence

from manager.jobs.history import list_runs
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.requests import resolve_object
from node_agent.docker_api.resources.views.run_views import run_summary_to_json, run_to_json
from shoal_common.api.commands import RunService
from shoal_common.api.objects import Service
from shoal_common.api.states import Kind


class JobRunHandlers:
    """Handlers for the job run endpoints."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm

    def routes(self) -> Sequence[Route]:
        return (
            Route("GET", "/shoal/services/{id}/runs", self.list, role="view"),
            Route("POST", "/shoal/services/{id}/run", self.run, role="deploy"),
        )

    async def list(self, request: ApiRequest) -> ApiResponse:
        """List the runs, newest first, with the service's run summary."""
        snapshot = await self._swarm.read()
        service: Service = resolve_object(snapshot, Kind.SERVICE, request.params["id"])
        summary = {} if service.runs is None else run_summary_to_json(service)
        return json_response({**summary, "Runs": [run_to_json(run) for run in list_runs(snapshot, service)]})

    async def run(self, request: ApiRequest) -> ApiResponse:
        """Trigger a run and return its number, or 0 if it is queued behind the current run."""
        before: Service = resolve_object(await self._swarm.read(), Kind.SERVICE, request.params["id"])
        await self._swarm.execute(RunService(request_id=self._swarm.generate_id(), id=before.id))
        # Read again to find out whether the run started or was queued.
        after: Service = resolve_object(await self._swarm.read(), Kind.SERVICE, before.id)
        number = after.job_iteration
        is_new = before.job_status is None or number != before.job_iteration
        return json_response({"Run": number if is_new else 0}, status=201)

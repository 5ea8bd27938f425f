"""`/shoal/audit`: the audit log, oldest entry first. A Shoal extension.

Recent entries are held in the replicated store, so all managers return the same list.
"""

from collections.abc import Sequence

from manager.store.snapshot import AuditRecord
from node_agent.docker_api.http.audit_context import parse_actor_name
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, Json, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.http.timestamps import parse_timestamp
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.views.audit_records import describe_deployment, list_records
from shoal_common.aio.clock import Clock
from shoal_common.text.timestamps import format_rfc3339


class AuditResource:
    """Handler for the audit log."""

    def __init__(self, swarm: Swarm, clock: Clock) -> None:
        self._swarm, self._clock = swarm, clock

    def routes(self) -> Sequence[Route]:
        return (Route("GET", "/shoal/audit", self.list, role="view"),)

    async def list(self, request: ApiRequest) -> ApiResponse:
        """List the entries from `since` onward, optionally filtered by user and stack."""
        filters = request.query.get_filters("user", "stack")
        since_param, snapshot = request.query.get("since"), await self._swarm.read()
        since = parse_timestamp(since_param, now=self._clock.wall(), name="since") if since_param else 0
        rows = []
        for entry in list_records(snapshot):
            if entry.at < since:
                continue
            if filters.matches_exact("user", parse_actor_name(entry.actor)) and filters.matches_exact(
                "stack", entry.stack
            ):
                rows.append(_audit_entry_to_json(entry))
        return json_response(rows)


def _audit_entry_to_json(entry: AuditRecord) -> Json:
    view: dict[str, object] = {
        "At": format_rfc3339(entry.at),
        "By": entry.actor,
        "What": entry.action,
        "Stack": entry.stack,
        "Index": entry.version,
    }
    if (deployment := entry.deployment) is not None:
        view |= {
            "Revision": deployment.number,
            "Services": deployment.services,
            "Details": describe_deployment(deployment),
        }
        if deployment.is_outcome:
            view["Outcome"] = deployment.state
    return view

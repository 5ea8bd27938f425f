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
from shoal_common.aio.clock import Clock
from shoal_common.api.stacks.deployments import ChangeSummary, Revision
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
        revisions = {revision.version: revision for revision in snapshot.revisions.values()}
        rows = []
        for _, entry in sorted(snapshot.audit_log.items()):
            if entry.at < since:
                continue
            if filters.matches_exact("user", parse_actor_name(entry.actor)) and filters.matches_exact(
                "stack", entry.stack
            ):
                rows.append(_audit_entry_to_json(entry, revisions.get(entry.version)))
        return json_response(rows)


def _audit_entry_to_json(entry: AuditRecord, revision: Revision | None) -> Json:
    summary = revision.summary if revision else ChangeSummary()
    services = sorted((*summary.created, *summary.updated, *summary.removed))
    return {
        "At": format_rfc3339(entry.at),
        "By": entry.actor,
        "What": entry.action,
        "Stack": entry.stack,
        "Index": entry.version,
        **({"Services": services} if services else {}),
    }

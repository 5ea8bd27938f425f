"""`/shoal/status` for team members: problems with their services and volumes.

Node and cluster problems are omitted, because only administrators can fix them.
"""

from collections.abc import Sequence

from manager.access.teams.scope import get_teams
from manager.diagnostics.checks.cluster.user_certificates import find_expiring_user_certificates
from manager.diagnostics.checks.selection import select_related_services
from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.cluster.status import (
    narrow_status,
    no_leader_problem,
    parse_selection,
    status_to_json,
)
from node_agent.docker_api.resources.lists import build_index_header
from node_agent.docker_api.resources.views.views import Json, code_fields
from node_agent.docker_api.teams.swarm import TeamSwarm
from shoal_common.aio.clock import Clock
from shoal_common.text.timestamps import format_rfc3339


class TeamStatusHandlers:
    """Status handler for team members."""

    def __init__(self, swarm: TeamSwarm, clock: Clock) -> None:
        self._swarm, self._clock = swarm, clock

    def routes(self) -> Sequence[Route]:
        return (Route("GET", "/shoal/status", self.get_status, role="view"),)

    async def get_status(self, request: ApiRequest) -> ApiResponse:
        # Without a leader, the local state may be stale.
        if reason := self._swarm.no_leader_reason:
            return json_response({"Leader": False, "Troubles": [no_leader_problem(reason)]})
        visible_snapshot, full_snapshot, at = (
            await self._swarm.read(),
            await self._swarm.unfiltered.read(),
            self._clock.wall(),
        )
        selection = parse_selection(request)
        only = select_related_services(visible_snapshot, *selection) if selection else None
        response = status_to_json(await self._swarm.status(at, only), visible_snapshot)
        if only is not None:
            response = narrow_status(response, only)
        elif expiry := certificate_expiry_warning(full_snapshot, self._swarm.user, at):
            response["Troubles"].append(_expiry_problem(expiry))
        return json_response(response, headers=build_index_header(visible_snapshot))


def _expiry_problem(expiry: str) -> Json:
    """Convert a certificate expiry warning to a problem entry."""
    # `certificate_expiry_warning` returns "title: hint".
    title, hint = expiry.split(": ")
    return {
        "Kind": "cluster",
        "IDs": [],
        "Title": title,
        "Reason": "Clients that use this certificate will be rejected after it expires",
        "Meanwhile": "",
        "Cure": {"Text": hint.capitalize(), "Command": "", **code_fields("escalate", {})},
        **code_fields("user_certificate_expiring", {}),
    }


def certificate_expiry_warning(snapshot: Snapshot, user: str, at: int) -> str:
    """Return a warning if the user's latest certificate expires soon, or an empty string.

    `snapshot` must be unfiltered.
    """
    for certificate in find_expiring_user_certificates(get_teams(snapshot.cluster), at):
        if certificate.user == user:
            return (
                f"Your certificate expires on {format_rfc3339(certificate.expires_at)[:10]}: ask an "
                "administrator for a new one"
            )
    return ""

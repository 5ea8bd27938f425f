"""Session checks, including the recent sign-in required to add a sign-in method.

Without that check, anyone with access to an unattended browser could add a permanent credential.
"""

from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.audit_context import AUDIT_ACTOR, format_actor
from node_agent.docker_api.http.messages import ApiRequest
from node_agent.docker_api.teams.identity import authenticate_request
from shoal_common.api.access.teams import Token
from shoal_common.api.errors import Forbidden
from shoal_common.api.specs import SECOND

REAUTH_WINDOW = 15 * 60 * SECOND
"""Maximum session age, in nanoseconds, for adding a sign-in method."""


def require_session(snapshot: Snapshot, request: ApiRequest, wall_time: int) -> Token:
    """Return the request's console session. Raises Unauthorized or Forbidden."""
    token = authenticate_request(snapshot.cluster, request.peer, request.headers, now=wall_time).token
    if token is None or token.session is None:
        raise Forbidden(
            "this operation requires a console session. Sign in to the console", code="session_required"
        )
    AUDIT_ACTOR.set(format_actor(token.user, request.peer.address))
    return token


def require_recent_session(snapshot: Snapshot, request: ApiRequest, wall_time: int) -> Token:
    """Return the request's session if it is within `REAUTH_WINDOW`. Raises Unauthorized or Forbidden."""
    token = require_session(snapshot, request, wall_time)
    if wall_time - token.created_at > REAUTH_WINDOW:
        raise Forbidden(
            "adding a sign-in method requires a recent sign-in. Sign out, sign in again and retry",
            code="reauthentication_required",
        )
    return token

"""Secret and config versioning: update parameters and the version list. Pure.

Docker's update endpoint can only change labels. With `renew=true` in addition to `version`, it can also
change the data.
"""

from manager.secrets.version_usage import list_version_usage
from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.messages import ApiRequest, parse_int64
from node_agent.docker_api.resources.views.views import Json
from shoal_common.api.commands import Renewal
from shoal_common.api.errors import InvalidValue
from shoal_common.api.objects import Config, Secret
from shoal_common.api.states import Kind
from shoal_common.text.timestamps import format_rfc3339
from stack_specs.options import hot_reload


def versions_to_json(snapshot: Snapshot, kind: Kind, secret_or_config: Secret | Config) -> list[Json]:
    """List the versions, newest first, with their consumers but without their data."""
    return [
        {
            "Version": version.number,
            "CreatedAt": format_rfc3339(version.at),
            "Services": version.services,
            "Tasks": version.tasks,
            "CanGoBack": version.returns,
        }
        for version in list_version_usage(snapshot, kind, secret_or_config)
    ]


def parse_renewal(request: ApiRequest) -> Renewal | None:
    """Parse the parameters for rotating a secret or config.

    Returns None if the `renew` parameter is not set. Raises InvalidArgument.
    """
    query = request.query
    if not query.get_bool("renew"):
        return None
    text = query.get("rollbackTo") or "0"
    rollback_to = parse_int64(text)
    if rollback_to is None or rollback_to < 0:
        raise InvalidValue(
            f"invalid value {text!r} for rollbackTo: expected a secret or config version number",
            "rollbackTo",
            text,
        )
    try:
        in_place = tuple(hot_reload.parse_reload_action(query.get("inPlace")))
    except ValueError as error:
        raise InvalidValue(f"invalid value for inPlace: {error}", "inPlace") from None
    return Renewal(
        back_to=rollback_to, in_place=in_place, follow_after=_parse_follow_after(query.get("followAfter"))
    )


def _parse_follow_after(text: str) -> int:
    """Parse `followAfter`, the delay before services update automatically, from seconds to nanoseconds.

    The delay lets clients update the services themselves.
    """
    seconds = parse_int64(text or "0")
    if seconds is None or not 0 <= seconds <= 600:
        raise InvalidValue(
            f"invalid value {text!r} for followAfter: expected 0 to 600 seconds", "followAfter", text
        )
    return seconds * 1_000_000_000

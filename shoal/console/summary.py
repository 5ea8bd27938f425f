"""`/api/stacks/NAME/summary`: the summary that `shoal status` shows, for a stack's page."""

from shoal.client.connection.client import Json, build_target
from shoal.client.errors import ApiError, CliError
from shoal.client.util.humanize import utc_now
from shoal.console.api_client import DaemonClient, DaemonError
from shoal.deploy.summary import Request, build_services_request, build_summary, list_requests
from shoal_common.api.errors import TooLarge


async def fetch_summary(daemon: DaemonClient, stack: str) -> Json:
    """Return the summary as JSON. Requests are sequential, so that one pooled connection serves them all."""
    services = await _get(daemon, build_services_request(stack))
    responses: dict[str, Json | CliError] = {}
    for subject, request in list_requests(stack, services).items():
        try:
            responses[subject] = await _get(daemon, request)
        except CliError as error:
            responses[subject] = error
    summary = build_summary(stack, services, responses, utc_now())
    return {
        "revisions": [revision._asdict() for revision in summary.revisions],
        "services": [
            {**service._asdict(), "volumes": [volume._asdict() for volume in service.volumes]}
            for service in summary.services
        ],
        "notes": summary.notes,
    }


async def _get(daemon: DaemonClient, request: Request) -> Json:
    try:
        return await daemon.request_json("GET", build_target(*request))
    except DaemonError as error:
        raise ApiError(error.status, error.message) from error
    except (OSError, TooLarge) as error:
        raise CliError(str(error)) from error

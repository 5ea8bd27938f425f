"""Preserve automatically updated images when a stack file still names the older version.

The managers apply the same rule for other clients. The CLI needs it to preview a deploy.
"""

from collections.abc import Mapping

from shoal.client.connection.client import Json
from shoal.client.services import extensions
from shoal_common.api.images.image_updates import try_parse_update_policy
from shoal_common.text.images import strip_digest
from shoal_common.text.suggestion import Suggestion
from stack_specs.conversion.requests import ServiceRequest

_AUTO_UPDATE_LABEL = f"{extensions.LABEL_PREFIX}auto-update"


def get_auto_updated_image(request: ServiceRequest, existing: Json) -> str:
    """Return the auto-updated image that overrides the file's image, or an empty string.

    If the file no longer enables automatic updates, its image applies again.
    """
    requested = ((existing or {}).get("ImageUpdates") or {}).get("Asked")
    if not requested or strip_digest(requested) != strip_digest(request.image):
        return ""
    options = extensions.parse_stack_extensions(request.extensions, request.stack_name)
    body: Json = request.body
    labels: Mapping[str, str] = body.get("Labels") or {}
    if try_parse_update_policy(options.get("AutoUpdate") or labels.get(_AUTO_UPDATE_LABEL, "")) is None:
        return ""
    running = str(existing["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"])
    # If the tag is unchanged, resolve it through the registry as usual.
    return "" if strip_digest(running) == strip_digest(requested) else running


def format_auto_update_warning(
    request: ServiceRequest, newer_image: str, rollback: Suggestion | str = ""
) -> str:
    """Format the warning for a preserved image. The managers do not warn when it is requested explicitly."""
    rollback = rollback or Suggestion("service rollback", request.name)
    return (
        f"service {request.name} was automatically updated to {strip_digest(newer_image)}; keeping that "
        f"image instead of {strip_digest(request.image)}. To revert, run `{rollback}`"
    )

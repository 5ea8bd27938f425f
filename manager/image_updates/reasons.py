"""Status messages about automatic image updates, for `service why` and problem reports. No I/O."""

from collections.abc import Iterator
from datetime import UTC, datetime

from manager.data.needs import has_named_volumes
from manager.image_updates.plan import get_update_schedule
from manager.image_updates.versions import required_policy
from manager.jobs.cron import load_timezone_or_utc, parse_timezone_prefix
from manager.queries.services.image_versions import get_spec_image
from manager.store.snapshot import Snapshot
from shoal_common.api.images.image_updates import (
    AUTO_UPDATE_AT,
    DEFAULT_AUTO_UPDATE_SCHEDULE,
    ImageUpdateState,
    try_parse_update_policy,
)
from shoal_common.api.objects import Service
from shoal_common.api.specs import SECOND
from shoal_common.text.images import split_tag, strip_digest
from shoal_common.text.suggestion import Suggestion


def explain_image_updates(snapshot: Snapshot, service: Service, now: int) -> Iterator[str]:
    """Yield the lines for `service why`. `now` is the wall-clock time, or 0 to omit the next update time."""
    policy = try_parse_update_policy(service.extensions.auto_update)
    if policy is None:
        return
    update_state, image = service.image_updates or ImageUpdateState(), get_spec_image(service.spec)
    option = f"--auto-update {service.extensions.auto_update}"
    if update_state.requested_image:
        requested = strip_digest(update_state.requested_image)
        previous = "an earlier digest of the same tag" if requested == strip_digest(image) else requested
        yield f"image: {option} replaced {previous} with {strip_digest(image)}"
    if update_state.failed:
        yield (
            f"image: {strip_digest(update_state.failed)} was rolled back, so {option} is waiting for a "
            "newer version"
        )
    if update_state.check_error:
        yield f"image: check for {option} failed: {update_state.check_error}"
    elif update_state.newer:
        if policy.notify_only:
            hint = "To update"
        else:
            hint = f"The update is scheduled {_format_next_update_time(snapshot, now)}. To update now"
        yield f"image: {describe_newer_image(service)}. {hint}, run `{format_update_command(service)}`"
    elif update_state.checked_at:
        newest = "the latest usable version" if update_state.skipped else "the latest version"
        yield (
            f"image: {strip_digest(image)} is {newest} allowed by {option}. The next check is "
            f"{_format_next_update_time(snapshot, now)}"
        )
    if update_state.skipped:
        yield f"image: {option} skipped a version: {update_state.skipped}"
    if update_state.outside_policy:
        yield f"image: {_describe_outside_policy(service, update_state.outside_policy)}"


def _describe_outside_policy(service: Service, newer: str) -> str:
    """Describe a newer version that the policy excludes, and the policy that would allow it."""
    container = service.spec.task_template.container
    policy = required_policy(split_tag(container.image)[1], split_tag(newer)[1])
    if not policy:
        return f"{newer} is available, but automatic updates never switch to a different image variant"
    text = f"{newer} is available and requires --auto-update {policy}"
    if policy == "major" and has_named_volumes(container):
        return (
            f"{text}, which is not allowed for services with a volume. Read the upgrade notes and update "
            "manually"
        )
    return text


def describe_newer_image(service: Service) -> str:
    """Describe the available update, which may be a new digest for the same tag."""
    assert service.image_updates is not None
    newer, image = strip_digest(service.image_updates.newer), get_spec_image(service.spec)
    if newer == image:
        return f"{newer} is not pinned to a digest yet"
    if newer == strip_digest(image):
        return f"a new digest is available for {newer}"
    return f"{newer} is available"


def format_update_command(service: Service) -> Suggestion:
    """Return the CLI command that applies the available update."""
    assert service.image_updates is not None
    return Suggestion("service update --image", strip_digest(service.image_updates.newer), service.spec.name)


def _format_next_update_time(snapshot: Snapshot, now: int) -> str:
    due = get_update_schedule(snapshot).next_after(now) if now else None
    if due is None:
        return "at the next --auto-update-at time"
    timezone = load_timezone_or_utc(
        parse_timezone_prefix(snapshot.settings.get(AUTO_UPDATE_AT) or DEFAULT_AUTO_UPDATE_SCHEDULE)
    )
    return "at " + datetime.fromtimestamp(due // SECOND, UTC).astimezone(timezone).strftime(
        "%Y-%m-%d %H:%M %Z"
    )

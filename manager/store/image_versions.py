"""What a service remembers of the versions of its image, through updates, deploys and rollbacks. Pure.

While automatic updates are on, the swarm may run a newer version than the one that a user has named. A stack
file still names that one. So a deploy that names it again keeps the newer version, as it keeps the number of
tasks that autoscaling has set.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from cluster.api.extensions import Extensions
from cluster.api.image_updates import ImageUpdates, policy_of
from cluster.api.images import name_of, split_tag
from cluster.api.objects import Service
from cluster.api.specs import Placement, Platform, ServiceSpec


def image_of(spec: ServiceSpec | None) -> str:
    """Return the image; empty for a plugin or without a spec."""
    return "" if spec is None else spec.task_template.container.image


def with_image(spec: ServiceSpec, image: str, platforms: tuple[Platform, ...]) -> ServiceSpec:
    """Return the spec with another image. Its platforms limit the nodes for the tasks."""
    template = spec.task_template
    assert template.container_spec is not None
    placement = replace(template.placement or Placement(), platforms=platforms)
    container = replace(template.container_spec, image=image)
    return replace(spec, task_template=replace(template, container_spec=container, placement=placement))


# -- deploys -------------------------------------------------------------------------------------------------
def with_newer_image(before: Service, spec: ServiceSpec, extensions: Extensions) -> ServiceSpec:
    """Return the spec of a deploy, with the service's present image if an automatic update chose that.

    Another image than at the last deploy is a user's choice, and counts. A push that was rolled back does not
    come back by its tag, unless the deploy changes something else, too: that may be what the new one needs.
    """
    memory, running, named = before.image_updates, image_of(before.spec), image_of(spec)
    if memory is None or policy_of(extensions.auto_update) is None or named == running:
        return spec
    placement = before.spec.task_template.placement
    platforms = () if placement is None else placement.platforms
    kept = with_image(spec, running, platforms)
    if memory.asked and name_of(named) == name_of(memory.asked) != name_of(running):
        return kept
    is_unchanged = kept == with_image(before.spec, running, platforms)
    return kept if named == memory.failed and is_unchanged else spec


def image_kept(requested: ServiceSpec, service: Service) -> Iterator[str]:
    """Warn about an image that `with_newer_image` has overruled."""
    named, running = name_of(image_of(requested)), name_of(image_of(service.spec))
    memory, name = service.image_updates, service.spec.name
    if memory is None or image_of(requested) == image_of(service.spec):
        return
    if image_of(requested) == memory.failed:
        yield f"service {name} keeps its image: the present {named} was rolled back, and is not tried again"
    elif named != running:
        yield (
            f"service {name} keeps {running}, not {named}: --auto-update {service.extensions.auto_update} "
            f"chose it; to go back: shoal service rollback {name}"
        )


# -- what is remembered --------------------------------------------------------------------------------------
def remembered(before: Service, after: Service) -> ImageUpdates | None:
    """Return what a service remembers after an update by a user."""
    memory, image = before.image_updates, image_of(after.spec)
    if memory is None or policy_of(after.extensions.auto_update) is None:
        return None
    left = image_of(before.spec)
    if image != left:
        return ImageUpdates(failed=_failed(memory, left, image))
    if after.extensions.auto_update != before.extensions.auto_update:
        return replace(memory, looked_at=0, newer="", open_until=0, skipped="", outside_policy="")
    # The update may bring new credentials, so a failed check is repeated at once.
    return replace(memory, looked_at=0) if memory.fault else memory


def _failed(memory: ImageUpdates, left: str, image: str) -> str:
    """Return the version that is not tried again after a user has chosen this image."""
    # Back to the one that the swarm had replaced, which is a rollback in other words.
    if memory.asked and name_of(image) == name_of(memory.asked) != name_of(left):
        return left
    # Another repository has other versions, and the user may try the failed one again.
    is_same_repository = split_tag(image)[0] == split_tag(left)[0]
    if is_same_repository and memory.failed != image:
        return memory.failed
    return ""


def after_rollback(before: Service, after: Service, *, was_tried: bool = True) -> ImageUpdates | None:
    """Return what a service remembers once it goes back: the version that it leaves is not tried again.

    `was_tried`: False if no task of that version has run, which says nothing about it.
    """
    memory, left, image = before.image_updates, image_of(before.spec), image_of(after.spec)
    if memory is None or left == image:
        return memory
    chosen = "" if memory.asked == image else memory.asked
    failed = left if was_tried else memory.failed
    # A user who undoes a rollback wants the version after all.
    if memory.failed == image:
        failed = ""
    return replace(memory, asked=chosen, failed=failed, newer="", open_until=0)


def is_chosen_by_swarm(service: Service) -> bool:
    """True if the present update of the service brings a version that no user has chosen.

    A user's own change of the image forgets the image that was asked for before.
    """
    memory, previous = service.image_updates, image_of(service.previous_spec)
    return memory is not None and bool(memory.asked) and previous not in ("", image_of(service.spec))

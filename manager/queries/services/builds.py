"""The builds that services run: whether two are the same under any name, and what their commits are. Pure."""

from itertools import groupby, takewhile

from manager.store.snapshot import Snapshot
from shoal_common.api.images.images import has_build_tag, identify_build
from shoal_common.api.objects import Service
from shoal_common.api.specs import STACK_LABEL, ServiceSpec
from shoal_common.api.stacks.origins import describe_commit


def get_build(spec: ServiceSpec) -> str:
    return identify_build(spec.task_template.container.image)


def has_same_build(first: Service, second: Service) -> bool:
    return get_build(first.spec) == get_build(second.spec)


def has_new_build(service: Service) -> bool:
    return service.previous_spec is not None and get_build(service.previous_spec) != get_build(service.spec)


def _list_builds(service: Service) -> list[tuple[str, int]]:
    """Return the builds in the service's history, newest first, each with the index at which it began."""
    states = [(service.spec, service.state_version), *((past.spec, past.version) for past in service.history)]
    spans = groupby(states, key=lambda state: get_build(state[0]))
    return [(build, min(version for _, version in span)) for build, span in spans]


def has_gone_back_without(service: Service, other: Service) -> bool:
    """Return True if the service has returned to an earlier build, and left `other` on the abandoned one."""
    (current, returned_at), *earlier = _list_builds(service)
    build, since = _list_builds(other)[0]
    names = [name for name, _ in earlier]
    return current in names and build in names[: names.index(current)] and since <= returned_at


def has_skipped_build(service: Service, build: str) -> bool:
    """Return True if the service had the build after its last working one, and has moved on to another."""
    working = get_build(service.previous_spec or service.spec)
    return build in takewhile(working.__ne__, (name for name, _ in _list_builds(service)[1:]))


def describe_build_commit(snapshot: Snapshot, spec: ServiceSpec) -> str:
    """Return the commit from which the service's built image was first deployed, or "" if it is unknown."""
    container = spec.task_template.container
    if not has_build_tag(container.short_image):
        return ""
    for revision in snapshot.revisions_of(spec.labels.get(STACK_LABEL, "")):
        # A deployment of other services keeps the image, but may come from any commit.
        is_deployed = spec.name in (*revision.summary.created, *revision.summary.updated)
        if is_deployed and container.image in revision.images:
            return describe_commit(revision.origin)
    return ""

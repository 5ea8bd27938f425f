"""Detection of an engine's containers, volumes and images that do not belong to the swarm.

Users may still need these objects, so `purge` deletes them only on request.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from node_agent.host_tools.http_client import container_name
from shoal_common.api.values import Value
from shoal_common.text.humanize import format_count
from worker.interfaces import CLUSTER_LABEL

Json = Mapping[str, Any]
_ANONYMOUS_VOLUME_NAME = re.compile("[0-9a-f]{64}")
_MAX_LISTED_NAMES = 5


class ForeignObjects(Value, frozen=True, kw_only=True):
    """Names of the engine objects that do not belong to the swarm."""

    running: tuple[str, ...] = ()
    stopped: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    images: tuple[str, ...] = ()

    def __str__(self) -> str:
        """Return a summary such as `2 containers (db, cache), 1 volume (data)`, or an empty string."""
        kinds = (
            ("container", (*self.running, *self.stopped)),
            ("volume", self.volumes),
            ("image", self.images),
        )
        return ", ".join(_format_names(kind, names) for kind, names in kinds if names)


def find_foreign_objects(
    containers: Iterable[Json], volumes: Iterable[Json], images: Iterable[Json]
) -> ForeignObjects:
    """Find the non-swarm objects in the /containers/json?all=1, /volumes and /images/json responses.

    Named volumes always count as user data, because services store their data in them. An image belongs to
    the swarm if only tasks use it, or if it is untagged because it was pulled by digest.
    """
    running, stopped = list[str](), list[str]()
    task_volumes, task_images, other_images = set[str](), set[str](), set[str]()
    for container in containers:
        if CLUSTER_LABEL in (container.get("Labels") or {}):
            task_volumes |= {mount.get("Name") for mount in container.get("Mounts") or ()}
            task_images.add(container["ImageID"])
            continue
        other_images.add(container["ImageID"])
        is_running = container["State"] in ("running", "paused", "restarting")
        (running if is_running else stopped).append(container_name(container))

    volume_names = []
    for volume in volumes:
        # A task's anonymous volume is useless without the task.
        is_anonymous = _ANONYMOUS_VOLUME_NAME.fullmatch(volume["Name"])
        if not is_anonymous or volume["Name"] not in task_volumes:
            volume_names.append(volume["Name"])

    image_names = list[str]()
    for image in images:
        tags = _image_tags(image)
        if image["Id"] in other_images or (image["Id"] not in task_images and tags):
            image_names += tags or [image["Id"].removeprefix("sha256:")[:12]]
    return ForeignObjects(
        running=tuple(sorted(running)),
        stopped=tuple(sorted(stopped)),
        volumes=tuple(sorted(volume_names)),
        images=tuple(sorted(image_names)),
    )


def _image_tags(image: Json) -> list[str]:
    """Return an image's tags.

    Ignores the `name:1@sha256:...` entries that containerd's image store lists for images pulled by a
    service.
    """
    return [tag for tag in image.get("RepoTags") or () if tag != "<none>:<none>" and "@" not in tag]


def _format_names(kind: str, names: Sequence[str]) -> str:
    listed = [
        name[:12] if _ANONYMOUS_VOLUME_NAME.fullmatch(name) else name for name in names[:_MAX_LISTED_NAMES]
    ]
    more = f" and {len(names) - _MAX_LISTED_NAMES} more" if len(names) > _MAX_LISTED_NAMES else ""
    return f"{format_count(len(names), kind)} ({', '.join(listed)}{more})"

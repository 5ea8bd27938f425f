"""Reads an image's origin from what its engine reports. Pure."""

from collections.abc import Iterable, Mapping

from shoal_common.api.images.images import DIRECTORY_IMAGE_LABEL, RESTORED_IMAGE_PREFIX, ImageOrigin
from shoal_common.api.services.replicas import COMPOSE_PROJECT_LABEL
from shoal_common.api.specs import STACK_LABEL


def read_origin(labels: Mapping[str, str], repo_digests: Iterable[str]) -> ImageOrigin:
    copies = f"{RESTORED_IMAGE_PREFIX.removesuffix(':')}@"
    return ImageOrigin(
        project=labels.get(DIRECTORY_IMAGE_LABEL) or labels.get(STACK_LABEL, ""),
        compose_project=labels.get(COMPOSE_PROJECT_LABEL, ""),
        repo_digests=tuple(name for name in repo_digests if not name.startswith(copies)),
    )

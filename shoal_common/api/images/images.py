"""Node-to-node image transfer protocol, and the image sources that a service can use.

sender -> receiver   ImageOffer, as one line
receiver -> sender   ImageOfferResponse, as one line
sender -> receiver   a `docker save` archive, minus the layers that the receiver already has
"""

import re

import msgspec
from msgspec import Struct

from shoal_common.api.ids import Id

FROM_REGISTRY, FROM_NODES, FROM_NODES_AUTO = "registry", "nodes", "found"
"""Values of `Extensions.image_from`. FROM_NODES_AUTO is chosen automatically when no registry has the image,
and is reevaluated when the image changes.
"""
FROM_REGISTRY_OR_NODES = "either"
"""Value of `AssignedTask.image_from`: pull from the registry, and fall back to other nodes."""

MAX_CONCURRENT_IMAGE_SENDS = 2
"""Per-node limit. Nodes that have received the image can then act as senders."""
DIRECTORY_IMAGE_PREFIX = "shoal-folder/"
"""Name prefix of images that package a single directory for tasks to mount. They are in no registry."""
DIRECTORY_IMAGE_LABEL = "shoal.folder-of"
"""Label on directory images. The value is the project name."""
DIRECTORY_IMAGE_SUBPATH = "files"
"""Path of the packaged directory within such an image."""
RESTORED_IMAGE_PREFIX = "localhost/shoal-restored:"
"""Followed by the original digest of a restored or received image, if this engine gave it another ID."""
SENDER_BUSY_MESSAGE = "too many concurrent image transfers"
IMAGE_INCOMPLETE = "image_incomplete"
"""Error code for an image, or its archive, that lacks layers."""


# -- protocol messages ---------------------------------------------------------------------------------------
class ImageOrigin(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Where a node's image came from, which decides whether a team may use it."""

    project: str = ""
    """The project for which Shoal built the image, or packaged its directory."""
    compose_project: str = ""
    """The project for which Docker Compose built the image. Many public images have one."""
    repo_digests: tuple[str, ...] = ()
    """REPOSITORY@DIGEST for each pull or push. The containerd image store lists one for every name."""
    is_pulled: bool = False
    """True if the node knows that a registry has had the image. `repo_digests` alone is no proof."""
    has_login: bool = False
    """True if the node has pulled from one of the image's repositories with a login."""


class ImageOffer(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """Describes an image that the sender has."""

    id: str
    """The engine's image ID. It differs between image store types for the same image."""
    layers: tuple[str, ...] = ()
    """Layer content digests, base layer first."""
    created: str = ""
    size: int = 0
    os: str = ""
    architecture: str = ""
    upload_name: str = ""
    """The assigned name, if a team member uploaded the image."""
    is_complete: bool = True
    """False if the node can run the image, but cannot send it."""
    origin: ImageOrigin = ImageOrigin()
    """Nodes before feature level 19 don't tell."""


class ImageOfferResponse(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The receiver's response to an `ImageOffer`."""

    skip_layers: int = msgspec.field(default=0, name="without")
    """Number of base layers that the receiver already has."""


class ImageRequest(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A node's request for an image, authorized by one of its tasks or by a manager's request."""

    reference: str
    task_id: Id = ""
    order: Id = ""
    avoid: tuple[Id, ...] = ()
    """Nodes that already failed to send the image."""


class ImageSource(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """The node selected to send the image."""

    node_id: Id
    name: str
    is_from_registry: bool = False
    """True if the transfer replaces a pull by digest, which moves no tag."""


class ImageProgress(Struct, frozen=True, kw_only=True, gc=False, omit_defaults=True):
    """A node's progress on an image transfer that a manager requested."""

    status: str = ""
    current: int = 0
    total: int = 0
    error: str = ""
    done: bool = False


# -- image references ----------------------------------------------------------------------------------------


def directory_image_repository(project: str) -> str:
    return DIRECTORY_IMAGE_PREFIX + re.sub("[^a-z0-9]+", "-", project).strip("-")


def has_build_tag(image: str) -> bool:
    """Return True if the tag is a short image ID, by which services refer to a project's build."""
    return bool(re.fullmatch("[0-9a-f]{12}", image.rpartition(":")[2]))


def identify_build(image: str) -> str:
    """Return what identifies an image under any name: its digest or build tag, or else the whole name."""
    name, _, digest = image.partition("@")
    return digest or (name.rpartition(":")[2] if has_build_tag(name) else name)


def directory_image_tag(reference: str) -> str:
    """Return a directory image's tag, which is a hash of its files; empty for other images."""
    if not reference.startswith(DIRECTORY_IMAGE_PREFIX):
        return ""
    return reference.rpartition(":")[2]

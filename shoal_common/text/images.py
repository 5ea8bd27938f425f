"""Parsing and normalization of image references, such as `alpine` to `alpine:latest`."""

import re
from typing import NamedTuple

from shoal_common.text.registries import HUB, split_domain

# The patterns are compiled on first use. Compiling them at import would slow down every service listing.
_ID = r"[a-f0-9]{64}"
"""Image ID without the algorithm prefix."""
_COMPONENT = r"[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*"
"""One path component."""
_LABEL = r"(?:[a-zA-Z0-9]|[a-zA-Z0-9][a-zA-Z0-9-]*[a-zA-Z0-9])"
_DOMAIN = rf"(?:{_LABEL}(?:\.{_LABEL})*|\[[a-fA-F0-9:]+\])(?::[0-9]+)?"
"""Registry hostname or IP address, with an optional port."""
_TAG = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}"
_DIGEST = r"[A-Za-z][A-Za-z0-9]*(?:[-_+.][A-Za-z][A-Za-z0-9]*)*:[0-9a-fA-F]{32,}"
_REMAINDER = rf"{_COMPONENT}(?:/{_COMPONENT})*(?::{_TAG})?(?:@{_DIGEST})?"
"""Everything after the registry."""
_DIGEST_LENGTHS = {"sha256": 64, "sha384": 96, "sha512": 128}
"""Number of hex digits by algorithm."""
_MAX_REPOSITORY_LENGTH = 255


class Reference(NamedTuple):
    """A parsed image reference."""

    domain: str
    """Registry host; docker.io for Docker Hub."""
    path: str
    """Repository path. Official images are under `library/`."""
    tag: str
    digest: str

    @property
    def familiar(self) -> str:
        """The short form, without the `docker.io` and `library/` prefixes."""
        name = f"{self.domain}/{self.path}"
        if self.domain == HUB:
            is_official = self.path.count("/") == 1
            name = self.path.removeprefix("library/") if is_official else self.path
        if self.tag:
            name += f":{self.tag}"
        if self.digest:
            name += f"@{self.digest}"
        return name


# -- validation and normalization ----------------------------------------------------------------------------
def validate_image(image: str) -> None:
    """Raise ValueError unless `image` is a reference or ID that the engine accepts."""
    if not re.fullmatch(_ID, image) and not _is_digest(image):
        parse(image)


def has_reference_syntax(image: str) -> bool:
    """Return True if `image` matches Docker's grammar. Unlike `parse`, this accepts IDs and any digest."""
    return re.fullmatch(rf"(?:{_DOMAIN}/)?{_REMAINDER}", image) is not None


def has_tag_or_digest(image: str) -> bool:
    # A colon before the last slash belongs to the registry's port.
    return "@" in image or ":" in image.rpartition("/")[2]


def add_default_tag(image: str) -> str:
    """Append `:latest` unless the image has a tag or digest. The name isn't validated or shortened."""
    return image if has_tag_or_digest(image) else f"{image}:latest"


def with_default_tag(image: str) -> str:
    """Return the familiar form, adding `:latest` unless the image is an ID or has a tag or digest.

    alpine              alpine:latest
    library/nginx:1     nginx:1
    """
    if re.fullmatch(_ID, image):
        return image
    return add_default_tag(parse(image).familiar)


def without_digest(image: str) -> str:
    """Strip the digest for display, if the reference also has a tag."""
    reference = split_reference(image)
    if reference.tag and reference.digest:
        return reference._replace(digest="").familiar
    return image


# -- parsing -------------------------------------------------------------------------------------------------
def parse(image: str) -> Reference:
    """Parse an image reference. Raises ValueError.

    alpine              docker.io, library/alpine
    ghcr.io/a/b:1       ghcr.io, a/b, tag 1
    localhost/x         localhost, x
    """
    if re.fullmatch(_ID, image):
        raise ValueError(f"expected an image name, got image ID {image!r}")
    domain, remainder = split_domain(image)
    path = remainder.partition(":")[0]
    # The pattern below also rejects uppercase, but with a less specific error.
    if path != path.lower():
        raise ValueError(f"repository name ({path}) must be lowercase")
    if not re.fullmatch(_DOMAIN, domain) or not re.fullmatch(_REMAINDER, remainder):
        raise ValueError(f"invalid reference format {image!r}: expected registry/name:tag")
    reference = split_reference(image)
    if len(reference.path) > _MAX_REPOSITORY_LENGTH:
        raise ValueError(f"repository name exceeds {_MAX_REPOSITORY_LENGTH} characters")
    if reference.digest and not _is_digest(reference.digest):
        raise ValueError(f"invalid digest {reference.digest!r}")
    return reference


def split_reference(image: str) -> Reference:
    """Split a reference without validating it."""
    domain, remainder = split_domain(image)
    name, _, digest = remainder.partition("@")
    path, _, tag = name.partition(":")
    return Reference(domain, path, tag, digest)


def get_full_repository(image: str) -> str:
    """Return the registry and path, such as `docker.io/library/nginx`. The reference isn't validated."""
    reference = split_reference(image)
    return f"{reference.domain}/{reference.path}"


def strip_digest(reference: str) -> str:
    """Return the reference without its digest, or an empty string for a bare image ID."""
    name = reference.partition("@")[0]
    return "" if name.startswith("sha256:") else name


def image_digest(reference: str) -> str:
    """Return the digest that pins the reference, or an empty string if it has none."""
    if reference.startswith("sha256:"):
        return reference
    return reference.partition("@")[2]


def split_tag(reference: str) -> tuple[str, str]:
    """Split a reference into repository and tag. The tag is empty if there is none."""
    name = strip_digest(reference)
    repository, colon, tag = name.rpartition(":")
    # A colon followed by a slash introduces the registry port, not a tag.
    return (repository, tag) if colon and "/" not in tag else (name, "")


def _is_digest(text: str) -> bool:
    """Return True for a digest with a known algorithm and the correct length."""
    algorithm, _, digits = text.partition(":")
    return len(digits) == _DIGEST_LENGTHS.get(algorithm) and set(digits) <= set("0123456789abcdef")


def is_same_reference(name: str, image: str) -> bool:
    """Return True if an engine's tag or digest `name` is that of `image`, which may have both."""
    try:
        first, second = parse(name), parse(image)
    except ValueError:
        return name == image
    if first._replace(tag="", digest="") != second._replace(tag="", digest=""):
        return False
    if first.digest:
        return first.digest == second.digest
    return (first.tag or "latest") == (second.tag or ("" if second.digest else "latest"))

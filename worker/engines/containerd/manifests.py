"""Parsing of OCI image indexes, manifests and configs.

An index references one manifest per platform, and a manifest references a config and layers.
"""

import hashlib
import platform
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from worker.engines.containerd.messages import Descriptor, Platform
from worker.interfaces import EngineError

_OCI_ARCHITECTURES = {
    "x86_64": ("amd64", ""),
    "aarch64": ("arm64", ""),
    "armv7l": ("arm", "v7"),
    "armv6l": ("arm", "v6"),
    "i686": ("386", ""),
    "loongarch64": ("loong64", ""),
}
"""Maps kernel machine names to OCI (architecture, variant) pairs."""
HOST_PLATFORM = Platform(
    os="linux",
    architecture=_OCI_ARCHITECTURES.get(platform.machine(), (platform.machine(), ""))[0],
    variant=_OCI_ARCHITECTURES.get(platform.machine(), ("", ""))[1],
)


class ImageContent(msgspec.Struct, frozen=True, kw_only=True):
    """An image's config and layers for one platform."""

    id: str
    """Digest of the image's index or manifest."""
    metadata_digests: tuple[str, ...] = ()
    """Digests of the index (if any), the manifest and the config, in that order."""
    config: Mapping[str, Any] = {}
    """Container defaults: Env, Cmd, Entrypoint and so on."""
    layers: tuple[Descriptor, ...] = ()
    diff_ids: tuple[str, ...] = ()
    """Digests of the uncompressed layers, base layer first."""
    created: str = ""
    architecture: str = ""

    @property
    def config_digest(self) -> str:
        return self.metadata_digests[-1]

    @property
    def chain_id(self) -> str:
        """Name of the snapshot that contains all layers."""
        return compute_chain_id(self.diff_ids)

    @property
    def size(self) -> int:
        """Total compressed size of the layers."""
        return sum(layer.size for layer in self.layers)


def compute_chain_id(diff_ids: Sequence[str]) -> str:
    """Return the OCI chain ID of a layer stack, which containerd uses as the snapshot name."""
    chain_id = ""
    for diff_id in diff_ids:
        chain_id = (
            f"sha256:{hashlib.sha256(f'{chain_id} {diff_id}'.encode()).hexdigest()}" if chain_id else diff_id
        )
    return chain_id


# -- parsing -------------------------------------------------------------------------------------------------
def select_manifest(index: Mapping[str, Any], target: Platform = HOST_PLATFORM) -> str:
    """Return the digest of the manifest for a platform, or an empty string if the index has none."""
    fallback = ""
    for manifest in index.get("manifests") or ():
        platform = manifest.get("platform")
        # An entry without a platform matches any platform.
        if platform and (platform.get("os"), platform.get("architecture")) != (
            target.os,
            target.architecture,
        ):
            continue
        if (platform or {}).get("variant", "") == target.variant:
            return str(manifest["digest"])
        # An image for another CPU variant may still run.
        fallback = fallback or str(manifest["digest"])
    return fallback


def parse_blob_descriptors(manifest: Mapping[str, Any]) -> Sequence[Descriptor]:
    """Return the config and layer descriptors, config first. Raises EngineError if there are none."""
    try:
        return [_parse_descriptor(entry) for entry in (manifest["config"], *(manifest.get("layers") or ()))]
    except (LookupError, TypeError, ValueError) as error:
        raise EngineError(
            "unsupported manifest: config or layers missing, possibly because of a legacy image format. "
            "Rebuild and push the image",
            code="unsupported_manifest",
        ) from error


def _parse_descriptor(entry: Mapping[str, Any]) -> Descriptor:
    return Descriptor(
        media_type=str(entry.get("mediaType") or ""),
        digest=str(entry["digest"]),
        size=int(entry.get("size") or 0),
    )


def detect_media_type(document: Mapping[str, Any]) -> str:
    """Return the media type of an index or manifest, inferring it if the field is missing."""
    return str(
        document.get("mediaType")
        or f"application/vnd.oci.image.{'index' if 'manifests' in document else 'manifest'}.v1+json"
    )


def parse_image_content(
    metadata_digests: Sequence[str], manifest: Mapping[str, Any], config: Mapping[str, Any]
) -> ImageContent:
    return ImageContent(
        id=metadata_digests[0],
        metadata_digests=tuple(metadata_digests),
        config=config.get("config") or {},
        layers=tuple(parse_blob_descriptors(manifest)[1:]),
        diff_ids=tuple(str(diff_id) for diff_id in (config.get("rootfs") or {}).get("diff_ids") or ()),
        created=str(config.get("created") or ""),
        architecture=str(config.get("architecture") or ""),
    )

"""Writes small `docker save` archives, including ones that no engine would write."""

import hashlib
import io
import json
import tarfile
from collections.abc import Mapping, Sequence

from worker.engines.containerd.manifests import HOST_PLATFORM


def pack(files: Mapping[str, bytes | str]) -> bytes:
    """Return a tar archive. A string is the target of a symbolic link."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            if isinstance(content, str):
                entry.type, entry.linkname = tarfile.SYMTYPE, content
                tar.addfile(entry)
            else:
                entry.size = len(content)
                tar.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def pack_image(
    layers: Sequence[bytes | str],
    *,
    claims: Sequence[str] = (),
    tags: Sequence[str] = (),
    files: Mapping[str, bytes | str] = {},
    **config: object,
) -> bytes:
    """`claims` replaces the layers' digests in the config, and `files` adds or replaces entries."""
    digests = claims or [digest(layer) for layer in layers if isinstance(layer, bytes)]
    rootfs = {"type": "layers", "diff_ids": digests}
    config = {"architecture": HOST_PLATFORM.architecture, "os": "linux", "rootfs": rootfs, **config}
    entries = {f"{index}/layer.tar": layer for index, layer in enumerate(layers)}
    manifest = [{"Config": "config.json", "RepoTags": tags, "Layers": [*entries]}]
    documents = {"config.json": json.dumps(config).encode(), "manifest.json": json.dumps(manifest).encode()}
    return pack({**entries, **documents, **files})

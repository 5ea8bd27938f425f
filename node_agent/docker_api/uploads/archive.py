"""Reads one image from an untrusted `docker save` archive, and writes a new archive for the engine.

An engine applies the names in an archive, follows its links, and doesn't read a layer that it already has.
It therefore never gets the original. The new archive has the assigned name, a config that is encoded anew,
and layers whose digests were computed here: now, or for an earlier upload that the caller may use. All
functions block.
"""

import gzip
import hashlib
import io
import os
import tarfile
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import datetime
from itertools import accumulate
from typing import IO, Annotated, Any, NamedTuple

import msgspec
from msgspec.structs import replace

from node_agent.docker_api.uploads.layer_size import iter_disk_sizes
from shoal_common.api.errors import InvalidArgument, TooLarge
from shoal_common.api.images.images import DIRECTORY_IMAGE_LABEL
from shoal_common.api.images.uploads import (
    MAX_UPLOAD_BYTES,
    UPLOAD_LAYERS_LABEL,
    UPLOAD_NAME_LABEL,
    compute_upload_tag,
    format_upload_repository,
    select_container_defaults,
)
from shoal_common.api.specs import STACK_LABEL
from shoal_common.formats.image_archives import select_omitted

CHUNK_SIZE = 1 << 20
GZIP_MAGIC = b"\x1f\x8b"
_COMPRESSED = (
    *(GZIP_MAGIC, b"\x28\xb5\x2f\xfd", b"BZh", b"\xfd7zXZ"),
    *(bytes([first]) + b"\x2a\x4d\x18" for first in range(0x50, 0x60)),  # zstd's skippable frames
)
_MAX_ENTRIES, _MAX_JSON_BYTES = 5000, 1 << 20
_MAX_CLOCK_ERROR = 24 * 3600
_PARSE_ERRORS = (
    *(ValueError, EOFError, RecursionError),
    *(msgspec.DecodeError, tarfile.TarError, gzip.BadGzipFile, zlib.error),
)
_MEDIA_TYPE = "application/vnd.docker"
LayerList = Annotated[tuple[str, ...], msgspec.Meta(min_length=1, max_length=256)]


class _Manifest(msgspec.Struct, frozen=True, rename="pascal"):
    config: str
    layers: LayerList


class _RootFs(msgspec.Struct, frozen=True):
    diff_ids: LayerList
    type: str = "layers"


class _Config(msgspec.Struct, frozen=True, omit_defaults=True):
    """Other keys are dropped. Engines ignore their case, so `ROOTFS` would override the verified layers."""

    architecture: str
    os: str
    rootfs: _RootFs
    variant: str = ""
    created: str = ""
    config: dict[str, Any] | None = None
    history: list[dict[str, Any]] | None = None


class _Entry(NamedTuple):
    offset: int
    size: int


class Layer(NamedTuple):
    digest: str
    size: int
    """Uncompressed."""
    disk_size: int
    """Unpacked, and at least `size`."""
    entry: _Entry | None = None
    """None for a layer that the engine has, and the archive omits."""


class VerifiedImage(NamedTuple):
    name: str
    config: bytes
    layers: tuple[Layer, ...]
    sizes: Mapping[str, int]
    """See `UPLOAD_LAYERS_LABEL`."""


def check_size(size: int, limit: int) -> None:
    if size > limit:
        raise TooLarge(
            f"the image exceeds the upload limit of {limit / 10**9:g} GB when it is unpacked. Make it "
            "smaller, or push it to a registry",
            limit=limit,
        )


def invalid_archive(reason: str, **details: bool) -> InvalidArgument:
    return InvalidArgument(f"invalid image archive: {reason}", code="invalid_image_archive", **details)


def missing_layer() -> InvalidArgument:
    """A client that omitted layers sends them all after this error."""
    return invalid_archive(
        "a layer of the image is missing or damaged. Build it again with --no-cache", missing_layer=True
    )


def compute_layer_keys(digests: Sequence[str]) -> list[str]:
    """Return a key for each layer, which also identifies the layers below it."""
    return [hashlib.sha256(chain.encode()).hexdigest()[:24] for chain in accumulate(digests)]


@contextmanager
def _reject_malformed() -> Iterator[None]:
    try:
        yield
    except _PARSE_ERRORS as error:
        raise invalid_archive(f"expected the output of `docker save` for one image: {error}") from error


def read_claimed_layers(file: IO[bytes]) -> tuple[str, ...]:
    """Return the unverified digests in the image's config. Raises InvalidArgument."""
    with _reject_malformed():
        return _read_metadata(file, _list_entries(file))[1].rootfs.diff_ids


def _read_metadata(file: IO[bytes], entries: Mapping[str, _Entry]) -> tuple[_Manifest, _Config]:
    (manifest,) = _read_json(file, entries, "manifest.json", tuple[_Manifest])
    return manifest, _read_json(file, entries, manifest.config, _Config)


def read_image(
    file: IO[bytes], stack: str, now: float, limit: int = MAX_UPLOAD_BYTES, base: Sequence[Layer] = ()
) -> VerifiedImage:
    """Verify the image, and name it for the stack. Raises InvalidArgument or TooLarge.

    The archive may omit `base`, the first layers of a stored image, if its own image starts with them.
    """
    with _reject_malformed():
        entries = _list_entries(file)
        manifest, config = _read_metadata(file, entries)
        defaults = select_container_defaults(config.config)
        labels = msgspec.convert(defaults.get("Labels", {}), dict[str, str])
        # The cleanups spare recent images.
        if config.created and datetime.fromisoformat(config.created).timestamp() > now + _MAX_CLOCK_ERROR:
            raise invalid_archive("the image was built in the future. Correct the builder's clock")
        # A repeated layer can be a link to its first occurrence, so layers are found by their content.
        found, size = {}, 0
        for name in entries.keys() & manifest.layers:
            layer = _hash_layer(file, entries[name], size, limit)
            found[layer.digest], size = layer, size + layer.disk_size
    digests = config.rootfs.diff_ids
    if digests[: len(base)] == tuple(layer.digest for layer in base):
        omitted = select_omitted(digests, len(base))
        found = {layer.digest: layer for layer in base if layer.digest in omitted} | found
    if not found.keys() >= {*digests}:
        raise missing_layer()
    layers = tuple(found[digest] for digest in digests)
    keyed = dict(zip(compute_layer_keys(digests), layers, strict=True))
    sizes = {key: layer.disk_size for key, layer in keyed.items()}
    check_size(sum(sizes.values()), limit)
    tag = compute_upload_tag(digests, defaults, config.architecture, config.created)
    name = f"{format_upload_repository(stack)}:{tag}"
    labels.pop(DIRECTORY_IMAGE_LABEL, None)
    # These also give the image an ID that no other stack's image has.
    defaults["Labels"] = labels | {
        STACK_LABEL: stack,
        UPLOAD_NAME_LABEL: name,
        UPLOAD_LAYERS_LABEL: ",".join(
            f"{key}:{layer.disk_size}:{layer.size}" for key, layer in keyed.items()
        ),
    }
    return VerifiedImage(name, msgspec.json.encode(replace(config, config=defaults)), layers, sizes)


def write_archive(file: IO[bytes], image: VerifiedImage, *, with_index: bool = False) -> Iterator[bytes]:
    """Yield the archive to load. No chunk is empty.

    The containerd image store needs `with_index` to accept omitted layers, and to keep each layer under its
    uncompressed digest, by which later uploads refer to it. Podman would drop HEALTHCHECK from such an image.
    """
    for layer in dict.fromkeys(image.layers):
        if layer.entry is not None:
            yield _format_header(_format_path(layer.digest), layer.size)
            yield from _iter_layer(file, layer.entry)
            if padding := _pad(layer.size):
                yield padding
    config_path = _format_path(_compute_digest(image.config))
    paths = [_format_path(layer.digest) for layer in image.layers]
    manifest = {"Config": config_path, "RepoTags": [image.name], "Layers": paths}
    # These are last, so that an interrupted archive loads nothing.
    files = {config_path: image.config, **(_build_index_files(image) if with_index else {})}
    for path, content in (*files.items(), ("manifest.json", msgspec.json.encode([manifest]))):
        yield _format_header(path, len(content)) + content + _pad(len(content))
    yield bytes(2 * tarfile.BLOCKSIZE)


def _build_index_files(image: VerifiedImage) -> dict[str, bytes]:
    """Return the files of an OCI image layout."""

    def describe(kind: str, digest: str, size: int) -> dict[str, object]:
        return {"mediaType": f"{_MEDIA_TYPE}.{kind}", "digest": digest, "size": size}

    kind = "distribution.manifest.v2+json"
    manifest = msgspec.json.encode(
        {
            "schemaVersion": 2,
            "mediaType": f"{_MEDIA_TYPE}.{kind}",
            "config": describe("container.image.v1+json", _compute_digest(image.config), len(image.config)),
            "layers": [describe("image.rootfs.diff.tar", layer.digest, layer.size) for layer in image.layers],
        }
    )
    entry = describe(kind, _compute_digest(manifest), len(manifest))
    entry["annotations"] = {"io.containerd.image.name": f"docker.io/{image.name}"}
    return {
        _format_path(_compute_digest(manifest)): manifest,
        "index.json": msgspec.json.encode({"schemaVersion": 2, "manifests": [entry]}),
        "oci-layout": b'{"imageLayoutVersion":"1.0.0"}',
    }


def _compute_digest(content: bytes) -> str:
    return f"sha256:{hashlib.sha256(content).hexdigest()}"


def _format_path(digest: str) -> str:
    return f"blobs/{digest.replace(':', '/')}"


def _format_header(path: str, size: int) -> bytes:
    header = tarfile.TarInfo(path)
    header.size = size
    return header.tobuf()


def _pad(size: int) -> bytes:
    return bytes(-size % tarfile.BLOCKSIZE)


def _list_entries(file: IO[bytes]) -> dict[str, _Entry]:
    """Return the regular files. `tarfile.open` would read extended headers of any size into memory."""
    entries: dict[str, _Entry] = {}
    offset, end = 0, os.fstat(file.fileno()).st_size
    for _ in range(_MAX_ENTRIES):
        block = os.pread(file.fileno(), tarfile.BLOCKSIZE, offset)
        if not any(block):
            return entries
        header = tarfile.TarInfo.frombuf(block, "utf-8", "replace")
        offset += tarfile.BLOCKSIZE
        if not 0 <= header.size <= end - offset:
            raise ValueError("the archive is truncated")
        if header.isreg():
            entries[header.name.removeprefix("./")] = _Entry(offset, header.size)
        offset += header.size + len(_pad(header.size))
    raise ValueError("too many files")


def _read_json[T](file: IO[bytes], entries: Mapping[str, _Entry], name: str, into: type[T]) -> T:
    if name not in entries or entries[name].size > _MAX_JSON_BYTES:
        raise ValueError(f"{name[:100]!r} is missing or too large")
    return msgspec.json.decode(_EntryReader(file, entries[name]).read(), type=into)


def _hash_layer(file: IO[bytes], entry: _Entry, used: int, limit: int) -> Layer:
    digest, size, disk_size = hashlib.sha256(), 0, 0

    def read(count: int) -> bytes:
        nonlocal size
        chunk = reader.read(count)
        if not size:
            _check_is_tar(chunk)
        size += len(chunk)
        check_size(used + size, limit)
        digest.update(chunk)
        return chunk

    with _open_layer(file, entry) as reader:
        for disk_size in accumulate(iter_disk_sizes(read)):
            check_size(used + disk_size, limit)
        while read(CHUNK_SIZE):
            pass
    return Layer(f"sha256:{digest.hexdigest()}", size, max(size, disk_size), entry)


def _check_is_tar(block: bytes) -> None:
    """Engines identify a stack of layers by the hash of a short text, which must not pass for a layer."""
    if block.startswith(_COMPRESSED):
        raise invalid_archive(
            "a layer has another compression than gzip, such as zstd. Use another base image, or push the "
            "image to a registry"
        )
    if any(block):
        tarfile.TarInfo.frombuf(block, "utf-8", "replace")


def _open_layer(file: IO[bytes], entry: _Entry) -> gzip.GzipFile | _EntryReader:
    raw = _EntryReader(file, entry)
    is_compressed = _EntryReader(file, entry).read(len(GZIP_MAGIC)) == GZIP_MAGIC
    return gzip.GzipFile(fileobj=raw, mode="rb") if is_compressed else raw


def _iter_layer(file: IO[bytes], entry: _Entry) -> Iterator[bytes]:
    with _open_layer(file, entry) as reader:
        while chunk := reader.read(CHUNK_SIZE):
            yield chunk


class _EntryReader(io.RawIOBase):
    def __init__(self, file: IO[bytes], entry: _Entry) -> None:
        self._file, self._offset, self._end = file, entry.offset, entry.offset + entry.size

    def read(self, size: int = -1) -> bytes:
        left = self._end - self._offset
        data = os.pread(self._file.fileno(), left if size < 0 else min(size, left), self._offset)
        self._offset += len(data)
        return data

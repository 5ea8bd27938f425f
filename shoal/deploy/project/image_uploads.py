"""Uploads a team member's builds from the client's Docker, without the layers that the manager has."""

import io
import json
import tarfile
import tempfile
import time
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from posixpath import normpath
from typing import IO

from shoal.client.builder.local_docker import builds_locally, connect_builder
from shoal.client.connection.client import Json
from shoal.client.context import ClientContext
from shoal.client.errors import ApiError
from shoal.client.util.humanize import format_decimal_size
from shoal.deploy.wait import stack_path
from shoal_common.api.images.images import has_build_tag
from shoal_common.api.images.uploads import compute_upload_tag, format_upload_repository
from shoal_common.formats.image_archives import ArchiveIndex, IncompleteArchive, select_omitted
from shoal_common.formats.tar_filter import TarFilter

_PROGRESS_INTERVAL = 3.0
_CHUNK_SIZE = 1 << 20


def upload_builds(
    session: ClientContext, stack: str, builds: Mapping[str, str], *, is_dry_run: bool = False
) -> dict[str, str]:
    """Return the name that each service's build has in the cluster. A build on a node needs no upload."""
    if not builds or not builds_locally(session):
        return {**builds}
    names: dict[str, str] = {}
    for service, build in builds.items():
        if build in names or not has_build_tag(build):  # a dry run builds nothing
            continue
        builder = connect_builder(session)
        image = builder.client.get(f"/images/{build}/json")
        layers, defaults = image["RootFS"].get("Layers") or (), _fetch_container_defaults(builder, image)
        tag = compute_upload_tag(layers, defaults, image["Architecture"], image.get("Created") or "")
        if is_dry_run:
            names[build] = f"{format_upload_repository(stack)}:{tag}"
        else:
            name, shared = _reuse(session, stack, tag, layers)
            names[build] = name or _upload(session, stack, service, build, layers, shared=shared)
    return {service: names.get(build, build) for service, build in builds.items()}


def _fetch_container_defaults(builder: ClientContext, image: Json) -> Json:
    """Podman's description of an image omits HEALTHCHECK, SHELL and ONBUILD, so read its archive instead."""
    if "libpod-api-version" not in builder.ping_headers:
        return image.get("Config")
    name = f"{image['Id'].removeprefix('sha256:')}.json"
    tar_filter = TarFilter(lambda entry: entry == name)
    with builder.client.stream(f"/images/{image['Id']}/get") as archive:
        entry = b"".join(map(tar_filter.feed, iter(archive.read1, b"")))
    with suppress(tarfile.TarError, KeyError), tarfile.open(fileobj=io.BytesIO(entry)) as tar:
        if (config := tar.extractfile(name)) is not None:
            return json.load(config).get("config")
    return image.get("Config")


def _reuse(session: ClientContext, stack: str, tag: str, layers: Sequence[str]) -> tuple[str, int]:
    """Return the name of an earlier upload, or else the number of base layers that the manager has."""
    try:
        body = {"Layers": layers} if layers else None
        return str(session.client.post(f"{stack_path(stack)}/images/{tag}/reuse", body)["Image"]), 0
    except ApiError as error:
        if error.status != 404:
            raise
        shared = error.details.get("shared_layers")
        return "", shared if isinstance(shared, int) else 0


def _upload(
    session: ClientContext, stack: str, service: str, build: str, layers: Sequence[str], *, shared: int
) -> str:
    """Send the layers after the first `shared`, or all layers if that fails for lack of the others."""
    session.report_progress(f"Uploading the image of {service}")

    def export() -> Iterator[bytes]:
        with connect_builder(session).client.stream(f"/images/{build}/get") as archive:
            yield from iter(archive.read1, b"")

    def send(archive: Iterable[bytes]) -> str:
        body = _compress_with_progress(session, service, archive)
        with session.client.stream(f"{stack_path(stack)}/images", method="POST", body=body) as response:
            return str(json.loads(response.read())["Image"])

    if shared:
        # The temporary file may not fit, whereas a whole archive is streamed.
        with suppress(OSError, IncompleteArchive), tempfile.TemporaryFile() as file:
            try:
                return send(omit_layers(export(), file, layers, shared))
            except ApiError as error:
                if not error.has_code("invalid_image_archive", missing_layer=True):
                    raise
    return send(export())


def omit_layers(
    archive: Iterable[bytes], file: IO[bytes], layers: Sequence[str], count: int
) -> Iterator[bytes]:
    """Return an archive without the first `count` layers, and without the files that a manager ignores.

    The archive is first written to `file`, because only its last entries tell which file is which layer.
    """
    index = ArchiveIndex()
    for chunk in archive:
        index.feed(chunk)
        file.write(chunk)
    manifest, omitted = index.read_manifest(), select_omitted(layers, count)
    new = (path for path, layer in zip(manifest.layers, layers, strict=False) if layer not in omitted)
    needed = {*map(normpath, ("manifest.json", manifest.config, *new))}
    tar_filter = TarFilter(lambda name: normpath(name) in needed)
    file.seek(0)
    return map(tar_filter.feed, iter(partial(file.read, _CHUNK_SIZE), b""))


def _compress_with_progress(
    session: ClientContext, service: str, archive: Iterable[bytes]
) -> Iterator[bytes]:
    """Docker doesn't announce the size of an archive, so the progress has no total."""
    gzip, size, reported_at = zlib.compressobj(level=1, wbits=31), 0, time.monotonic()
    for chunk in archive:
        size += len(chunk)
        yield gzip.compress(chunk)
        if time.monotonic() - reported_at >= _PROGRESS_INTERVAL:
            session.report_progress(f"Uploading the image of {service}: {format_decimal_size(size)}")
            reported_at = time.monotonic()
    yield gzip.flush()
    session.report_progress(f"Sent {format_decimal_size(size)}, waiting for the manager to load it")

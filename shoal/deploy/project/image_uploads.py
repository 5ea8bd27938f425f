"""Uploads a team member's builds from the client's Docker, unless the cluster already has them."""

from __future__ import annotations

import io
import json
import tarfile
import time
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress

from shoal.client.builder.local_docker import builds_locally, connect_builder
from shoal.client.connection.client import Json, StreamingResponse
from shoal.client.context import ClientContext
from shoal.client.errors import ApiError
from shoal.client.util.humanize import format_decimal_size
from shoal.deploy.wait import stack_path
from shoal_common.api.images.images import has_build_tag
from shoal_common.api.images.uploads import compute_upload_tag, format_upload_repository
from shoal_common.formats.tar_filter import TarFilter

_PROGRESS_INTERVAL = 3.0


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
        tag = compute_upload_tag(
            image["RootFS"].get("Layers") or (),
            _fetch_container_defaults(builder, image),
            image["Architecture"],
            image.get("Created") or "",
        )
        if is_dry_run:
            names[build] = f"{format_upload_repository(stack)}:{tag}"
        else:
            names[build] = _reuse(session, stack, tag) or _upload(session, stack, service, build)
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


def _reuse(session: ClientContext, stack: str, tag: str) -> str:
    try:
        return str(session.client.post(f"{stack_path(stack)}/images/{tag}/reuse")["Image"])
    except ApiError as error:
        if error.status != 404:
            raise
    return ""


def _upload(session: ClientContext, stack: str, service: str, build: str) -> str:
    session.report_progress(f"Uploading the image of {service}")
    with connect_builder(session).client.stream(f"/images/{build}/get") as archive:
        body = _compress_with_progress(session, service, archive)
        with session.client.stream(f"{stack_path(stack)}/images", method="POST", body=body) as response:
            return str(json.loads(response.read())["Image"])


def _compress_with_progress(
    session: ClientContext, service: str, archive: StreamingResponse
) -> Iterator[bytes]:
    """Docker doesn't announce the size of an archive, so the progress has no total."""
    gzip, size, reported_at = zlib.compressobj(level=1, wbits=31), 0, time.monotonic()
    while chunk := archive.read1():
        size += len(chunk)
        yield gzip.compress(chunk)
        if time.monotonic() - reported_at >= _PROGRESS_INTERVAL:
            session.report_progress(f"Uploading the image of {service}: {format_decimal_size(size)}")
            reported_at = time.monotonic()
    yield gzip.flush()
    session.report_progress(f"Sent {format_decimal_size(size)}, waiting for the manager to load it")

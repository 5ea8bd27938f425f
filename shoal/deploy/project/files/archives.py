"""Uploads whole directories as images, to fill volumes whose driver keeps the files elsewhere."""

import os
import weakref
from collections.abc import Iterator
from contextlib import suppress
from typing import IO
lazy import hashlib
lazy import tarfile
lazy import tempfile

from shoal.client.connection.client import get_or_none, iter_json_stream
from shoal.client.context import ClientContext
from shoal.client.errors import ApiError, CliError
from shoal.client.images.pull_push import push_to_nodes
from shoal_common.api.images.images import (
    DIRECTORY_IMAGE_LABEL,
    DIRECTORY_IMAGE_SUBPATH,
    directory_image_repository,
)

_CHUNK_SIZE = 1 << 16


class DirectoryArchive:
    """A directory packed into a temporary file, so that the upload matches the hash that was planned."""

    def __init__(self, owner: str, path: str) -> None:
        """`owner` is the project or volume that the image is named after. Raises CliError."""
        self.owner, self.path = owner, path
        self._file = tempfile.TemporaryFile()  # noqa: SIM115 - closed with this object
        weakref.finalize(self, self._file.close)
        self.image = f"{directory_image_repository(owner.lower())}:{archive_directory(path, self._file)}"

    def iter_chunks(self) -> Iterator[bytes]:
        self._file.seek(0)
        return iter(lambda: self._file.read(_CHUNK_SIZE), b"")


def seed_volume(session: ClientContext, project: str, name: str, path: str, node: str) -> None:
    """Create a volume on `node` from a local directory.

    If the directory is missing or empty, the first task creates the volume instead.
    """
    if not os.path.isdir(path) or not os.listdir(path):
        return
    archive = DirectoryArchive(name, path)
    upload_directory(session, archive)
    image = archive.image
    # The node's engine populates the volume from the image.
    push_to_nodes(session, image, [node], None)
    query = {"image": image, "stack": project}
    session.client.post(f"/shoal/nodes/{node}/volumes/{name}/fill", None, query)
    with suppress(ApiError):  # already removed if the target is the connected node
        session.client.delete(f"/images/{image}")


def upload_directory(session: ClientContext, archive: DirectoryArchive) -> None:
    """Import a directory as an image, unless the daemon already has it."""
    if get_or_none(session.client, f"/images/{archive.image}/json") is not None:
        return
    session.report_progress(f"Uploading {archive.path}")
    repository, _, tag = archive.image.rpartition(":")
    # The label lets deployments and `down` garbage-collect the image.
    label = f"LABEL {DIRECTORY_IMAGE_LABEL}={archive.owner}"
    query = {"fromSrc": "-", "repo": repository, "tag": tag, "changes": label}
    with session.client.stream(
        "/images/create", query, method="POST", body=archive.iter_chunks()
    ) as response:
        for message in iter_json_stream(response):
            if "error" in message:
                raise CliError(f"{archive.path}: {message['error']}")


def archive_directory(path: str, archive: IO[bytes]) -> str:
    """Write a directory to a tar archive and return the archive's hash.

    Entries are sorted by name. File mtimes are preserved, because web servers use them for cache validation.
    Sockets are skipped.
    """

    def normalize(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uname = entry.gname = ""
        # Zero directory mtimes, or any temporary file would change the hash.
        entry.mtime = 0 if entry.isdir() else int(entry.mtime)
        return entry

    with tarfile.open(fileobj=archive, mode="w", format=tarfile.PAX_FORMAT) as tar:
        try:
            tar.add(os.path.realpath(path), DIRECTORY_IMAGE_SUBPATH, filter=normalize)
        except OSError as error:
            raise CliError(f"cannot read {error.filename}: {error.strerror}") from error
    archive.seek(0)
    digest = hashlib.sha256()
    while chunk := archive.read(_CHUNK_SIZE):
        digest.update(chunk)
    return digest.hexdigest()[:24]

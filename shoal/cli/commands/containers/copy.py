"""`cp`: copies files and directories between a container and the local host.

The Engine API transfers tar archives. They are streamed, so there is no size limit.

Destination naming follows `cp -r` and Docker. `cp web:/etc/nginx .` creates ./nginx. `cp web:/etc/nginx conf`
creates ./conf, or conf/nginx if conf is an existing directory. If the source ends in `/.`, only the
directory's contents are copied.
"""

from __future__ import annotations

import base64
import io
import json
import os
import posixpath
import tarfile
from collections.abc import Iterator
from typing import Any, NamedTuple

from shoal.cli.containers.mounted_files import find_mounted_files, overwrite_mounted_file
from shoal.cli.containers.resolve_target import inspect_container
from shoal.cli.framework.command import Command, Names
from shoal.cli.session import Session
from shoal.client.archive.tar import extract_tar, stream_tar
from shoal.client.archive.upload import CHUNK_SIZE, iter_chunks
from shoal.client.connection.client import Client, Json
from shoal.client.connection.http import Response
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import SWITCH, Flag, Flags, ParsedArguments
from shoal.client.images.progress import notify_if_slow
from shoal.client.util import humanize
from shoal.client.util.files import open_output_file

MODE_DIR = 1 << 31
"""Directory bit in the API's file modes, which use Go's layout rather than Unix's."""
MAX_SYMLINKS = 40
"""Matches the kernel's limit on symlink chains."""


class CopyLocation(NamedTuple):
    """Source or destination of a copy: a path in a container or on the local host."""

    container: str
    """Empty for the local host."""
    path: str

    @property
    def is_contents(self) -> bool:
        """True for DIR/., which refers to the directory's contents."""
        return self.path.endswith("/.") or self.path == "."


class PathStat(NamedTuple):
    """Stat result for a path in a container. `link_target` is empty unless the path is a symlink."""

    mode: int = 0
    link_target: str = ""

    @property
    def is_directory(self) -> bool:
        return bool(self.mode & MODE_DIR)


def _cp(session: Session, parsed: ParsedArguments) -> None:
    source, target = (parse_copy_location(argument) for argument in parsed.args)
    copy_path(session, source, target, parsed.flags, parsed.args[1])


def copy_path(session: Session, source: CopyLocation, target: CopyLocation, flags: Flags, shown: str) -> None:
    """Copy files to a target that messages call `shown`.

    The size summary is printed only to a terminal, because scripts compare the output.
    """
    destination = "standard output" if shown == "-" else shown
    with notify_if_slow(session, f"Copying to {destination}"):
        size = _copy(session, source, target, flags)
    if not flags.is_enabled("quiet") and session.err.isatty():
        session.warn(f"Successfully copied {humanize.format_decimal_size(size, digits=3)} to {destination}")


def _copy(session: Session, source: CopyLocation, target: CopyLocation, flags: Flags) -> int:
    """Run the copy, and return the byte count.

    Raises CliError unless exactly one side is a container.
    """
    if source.container and target.container:
        raise CliError("copying between containers is not supported")
    if not source.container and not target.container:
        raise CliError("must specify at least one container source")
    if source.container:
        source = source._replace(container=inspect_container(session.client, source.container)["Id"])
        return _copy_from_container(session, source, target.path, flags)
    container = inspect_container(session.client, target.container)
    target = target._replace(container=container["Id"])
    return _copy_to_container(session, source.path, target, container, flags)


def parse_copy_location(argument: str) -> CopyLocation:
    """Parse CONTAINER:PATH or a local path. A local path with a colon must start with / or a dot."""
    container, colon, path = argument.partition(":")
    if argument.startswith(("/", ".")) or not colon or not container:
        return CopyLocation("", argument)
    return CopyLocation(container, path or "/")


# -- from a container ----------------------------------------------------------------------------------------
def _copy_from_container(session: Session, source: CopyLocation, target: str, flags: Flags) -> int:
    """Copy to the local host. A target of "-" writes the raw archive to stdout."""
    response, path_stat = _open_archive(session.client, source, follow_link=flags.is_enabled("follow-link"))
    with response:
        try:
            if target == "-":
                with open_output_file("-") as out:
                    return sum(map(out.write, iter(response.read1, b"")))
            directory, name = _resolve_local_destination(source, path_stat, target)
            return extract_tar(
                io.BufferedReader(_ResponseReader(response), CHUNK_SIZE),
                directory,
                name,
                preserve_owner=flags.is_enabled("archive"),
            )
        except OSError as error:
            raise CliError(f"cannot write {error.filename or target}: {error.strerror or error}") from error


def _open_archive(client: Client, source: CopyLocation, *, follow_link: bool) -> tuple[Response, PathStat]:
    """Open the archive stream for a container path, and return it with the path's stat."""
    response = client.stream(f"/containers/{source.container}/archive", {"path": source.path})
    path_stat = _parse_stat_header(response.headers)
    if follow_link and path_stat.link_target:
        # This archive contains only the symlink.
        response.close()
        return _open_archive(
            client,
            source._replace(path=os.path.join(os.path.dirname(source.path), path_stat.link_target)),
            follow_link=False,
        )
    return response, path_stat


def _parse_stat_header(headers: Any) -> PathStat:
    """Parse the path stat header, which is base64-encoded JSON."""
    # `e30=` decodes to `{}`.
    fields = json.loads(base64.b64decode(headers.get("x-docker-container-path-stat") or "e30="))
    return PathStat(int(fields.get("mode") or 0), str(fields.get("linkTarget") or ""))


def _resolve_local_destination(source: CopyLocation, source_stat: PathStat, target: str) -> tuple[str, str]:
    """Return the directory to extract into and the name for the root entry.

    As with `cp -r`, the copy goes inside an existing directory; otherwise the last path component is its new
    name. Raises CliError for an invalid destination.
    """
    if os.path.isdir(target):
        if source.is_contents and source_stat.is_directory:
            return target, "."
        return target, os.path.basename(source.path.rstrip("/")) or "."
    directory, name = os.path.split(target.rstrip("/"))
    if source_stat.is_directory and os.path.lexists(target):
        raise CliError("cannot copy directory: the destination is a file")
    # A trailing slash denotes a directory, which must exist when copying a single file.
    if target.endswith("/") and not source_stat.is_directory:
        raise CliError("no such directory")
    if not os.path.isdir(directory or "."):
        raise CliError(f'invalid output path: directory "{directory}" does not exist')
    return directory or ".", name


class _ResponseReader(io.RawIOBase):
    """Adapts a response body to a file object for `tarfile`."""

    def __init__(self, response: Response) -> None:
        self._response = response
        self._pending = b""

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        self._pending = self._pending or self._response.read1()
        # The buffer may be smaller than the received chunk.
        chunk, self._pending = self._pending[: len(buffer)], self._pending[len(buffer) :]
        buffer[: len(chunk)] = chunk
        return len(chunk)


# -- to a container ------------------------------------------------------------------------------------------
def _copy_to_container(
    session: Session, source: str, target: CopyLocation, container: Json, flags: Flags
) -> int:
    """Copy from the local host. A source of "-" reads an archive from stdin into a directory."""
    target, target_stat = _resolve_symlinks(session.client, target)
    if source == "-":
        if target_stat is None or not target_stat.is_directory:
            raise CliError(f'destination "{target.container}:{target.path}" must be a directory')
        return _upload_archive(session, target, target.path, iter_chunks(session.stdin), flags)
    if not os.path.lexists(source):
        raise CliError(f"lstat {source}: no such file or directory")
    local_path = os.path.realpath(source) if flags.is_enabled("follow-link") else source
    directory, name = _resolve_container_destination(
        source,
        target,
        target_stat,
        is_directory=os.path.isdir(local_path) and not os.path.islink(local_path.rstrip("/")),
    )
    local_path = local_path.rstrip("/") or "/"
    mounted = [*find_mounted_files(container, local_path, posixpath.join("/", directory, name))]
    for file in mounted:
        if not file.is_writable:
            raise CliError(
                f"cannot overwrite {file.target}: it is mounted read-only. Change the mount's source instead"
            )
    size = 0
    if os.path.isdir(local_path) or not mounted:
        skipped = {file.target for file in mounted}

        def skip_mounted(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
            path = posixpath.normpath(posixpath.join("/", directory, member.name))
            return None if path in skipped else member

        size = _upload_archive(session, target, directory, stream_tar(local_path, name, skip_mounted), flags)
    return size + sum(overwrite_mounted_file(session.client, target.container, file) for file in mounted)


def _resolve_container_destination(
    source: str, target: CopyLocation, target_stat: PathStat | None, *, is_directory: bool
) -> tuple[str, str]:
    """Return the container directory to extract into and the root entry's name. Raises CliError."""
    if target_stat is not None and target_stat.is_directory:
        if CopyLocation("", source).is_contents:
            return target.path, "."
        return target.path, os.path.basename(os.path.abspath(source))
    if target_stat is not None and is_directory:
        raise CliError("cannot copy directory: the destination is a file")
    if target_stat is None and target.path.endswith("/") and not is_directory:
        raise CliError("no such directory")
    directory, name = os.path.split(target.path.rstrip("/"))
    return directory or "/", name


def _resolve_symlinks(client: Client, target: CopyLocation) -> tuple[CopyLocation, PathStat | None]:
    """Follow symlinks in a container. Returns the final location and its stat (None if missing)."""
    for _ in range(MAX_SYMLINKS):
        try:
            path_stat = _parse_stat_header(
                client.head(f"/containers/{target.container}/archive", {"path": target.path})
            )
        except ApiError as error:
            # A missing container and a missing path both return 404.
            is_container_missing = error.has_code("not_found", kind="container")
            if error.status != 404 or is_container_missing or error.has_code("container_on_other_node"):
                raise
            return target, None
        # Podman reports every other path as its own target.
        if path_stat.link_target in ("", target.path):
            return target, path_stat
        # A relative symlink is resolved against its parent directory.
        target = target._replace(path=os.path.join(os.path.dirname(target.path), path_stat.link_target))
    raise CliError(f"{target.container}:{target.path}: too many levels of symbolic links")


def _upload_archive(
    session: Session, target: CopyLocation, directory: str, archive: Iterator[bytes], flags: Flags
) -> int:
    """Upload the archive and return its size. The engine will not replace a directory with a file."""
    sent = 0

    def counted() -> Iterator[bytes]:
        nonlocal sent
        for chunk in archive:
            sent += len(chunk)
            yield chunk

    query = {
        "path": directory,
        "noOverwriteDirNonDir": "true",
        **({"copyUIDGID": "true"} if flags.is_enabled("archive") else {}),
    }
    session.client.stream(
        f"/containers/{target.container}/archive", query, method="PUT", body=counted()
    ).close()
    return sent


cp = Command(
    "cp",
    _cp,
    help="Copy files between a container and the local filesystem",
    arguments="CONTAINER:PATH|PATH|- CONTAINER:PATH|PATH|-",
    flags=(
        Flag("archive", SWITCH, "Preserve file ownership (UID and GID)", short="a"),
        Flag("follow-link", SWITCH, "Follow a symlink in the source path", short="L"),
        Flag("quiet", SWITCH, "Suppress the copy summary", short="q"),
    ),
    complete="container",
    names=Names("container", "resolve", "project cp", has_paths=True),
)

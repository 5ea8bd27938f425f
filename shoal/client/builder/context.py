"""Prepares the build context from a directory, an archive, a standalone Dockerfile or a URL.

The daemon may be remote, so the client uploads a directory as a tar archive, filtered by .dockerignore. URLs
are fetched by the daemon.
"""

from __future__ import annotations

import io
import os
import tarfile
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import BinaryIO, NamedTuple

from shoal.client.archive.tar import EntryFilter, stream_tar
from shoal.client.archive.upload import iter_chunks
from shoal.client.builder.dockerignore import IgnoreMatcher
from shoal.client.errors import CliError
from shoal.client.util.files import read_text_file

EXTERNAL_DOCKERFILE_NAME = ".dockerfile-from-outside"
"""Name in the archive for a Dockerfile from outside the context directory."""
_REMOTE_PREFIXES = ("http://", "https://", "git://", "ssh://", "git@", "github.com/")
MAX_DOCKERFILE_BYTES = 16 << 20
"""BuildKit's limit."""
_COMPRESSION_MAGIC = (b"\x1f\x8b", b"BZh", b"\xfd7zXZ", b"\x28\xb5\x2f\xfd")
"""Magic bytes of gzip, bzip2, xz and zstd."""


class BuildContext(NamedTuple):
    """The build context sent to the builder."""

    dockerfile: str
    """Path of the Dockerfile within the context."""
    archive: Iterator[bytes] | None
    remote: str = ""
    """URL from which the daemon fetches the context."""


def is_remote_context(source: str) -> bool:
    """Return True if the build context is the URL of a Git repository or an archive."""
    return source.startswith(_REMOTE_PREFIXES)


def default_dockerfile(directory: str) -> str:
    """Return the name of a directory's Dockerfile. Docker also accepts it in lowercase."""
    exists = [name for name in ("Dockerfile", "dockerfile") if os.path.lexists(os.path.join(directory, name))]
    return exists[0] if exists else "Dockerfile"


def prepare_build_context(source: str, dockerfile: str, stdin: BinaryIO) -> BuildContext:
    """Prepare the context for a path, a URL or `-`. Raises CliError if it cannot be read.

    The builder sees only the archive, so a Dockerfile outside the directory (`-f ../Dockerfile`) is added to
    it under a reserved name.
    """
    if is_remote_context(source):
        return BuildContext(dockerfile or "Dockerfile", None, source)
    if source == "-":
        return _context_from_stdin(dockerfile, stdin)
    if not os.path.exists(source):
        raise CliError(f"unable to prepare context: path {source!r} not found")
    if not os.path.isdir(source):
        raise CliError(f"unable to prepare context: {source} is not a directory")
    directory = os.path.realpath(source)
    extra: dict[str, bytes] = {}
    path = EXTERNAL_DOCKERFILE_NAME
    if dockerfile == "-":
        # A Dockerfile from stdin is added to the archive as an extra file.
        name, extra[EXTERNAL_DOCKERFILE_NAME] = EXTERNAL_DOCKERFILE_NAME, _read_dockerfile(stdin)
    else:
        # Resolve symlinks to determine whether the file is really inside the directory.
        path = os.path.realpath(dockerfile or os.path.join(directory, default_dockerfile(directory)))
        name = os.path.relpath(path, directory)
        if not os.path.isfile(path):
            raise CliError(
                f"unable to prepare context: unable to evaluate symlinks in Dockerfile path: {path}: no "
                "such file"
            )
        if name.startswith("../"):
            with open(path, "rb") as file:
                name, extra[EXTERNAL_DOCKERFILE_NAME] = EXTERNAL_DOCKERFILE_NAME, _read_dockerfile(file, path)
    return BuildContext(
        name,
        stream_tar(
            directory, ".", _make_entry_filter(read_dockerignore(directory, path), dockerfile=name), extra
        ),
    )


def _read_dockerfile(file: BinaryIO, name: str = "standard input") -> bytes:
    content = file.read(MAX_DOCKERFILE_BYTES + 1)
    if len(content) > MAX_DOCKERFILE_BYTES:
        raise CliError(f"the Dockerfile in {name} exceeds the size limit of {MAX_DOCKERFILE_BYTES >> 20} MiB")
    return content


def find_dockerignore(directory: str, dockerfile: str) -> Path | None:
    """Return the Dockerfile-specific ignore file, falling back to .dockerignore.

    Dockerfiles that share a build context may each need to exclude different paths from it.
    """
    paths = (Path(directory, name) for name in (f"{dockerfile}.dockerignore", ".dockerignore"))
    return next((path for path in paths if path.is_file()), None)


def read_dockerignore(directory: str, dockerfile: str) -> IgnoreMatcher:
    path = find_dockerignore(directory, dockerfile)
    try:
        return IgnoreMatcher(read_text_file(str(path)).splitlines() if path else ())
    except ValueError as error:
        raise CliError(f"{path}: {error}") from error


def _make_entry_filter(ignore_matcher: IgnoreMatcher, *, dockerfile: str) -> EntryFilter:
    """Return a tar filter that excludes ignored files and makes root the owner of the rest.

    The local user does not exist in the image. The Dockerfile is always sent, even if ignored, and so is
    .dockerignore, which the classic builder reads again.
    """

    def change(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        path = os.path.normpath(entry.name)
        # The Dockerfile's parent directories are also required.
        is_required = path in {".", dockerfile, ".dockerignore"} or dockerfile.startswith(f"{path}/")
        # A later rule, such as `!docs/README.md`, can re-include a file in an ignored directory.
        if (
            not is_required
            and ignore_matcher.is_excluded(path)
            and not (entry.isdir() and ignore_matcher.may_include_descendants(path))
        ):
            return None
        entry.uid = entry.gid = 0
        # On extraction, names would take precedence over numeric IDs.
        entry.uname = entry.gname = ""
        return entry

    return change


def _dockerfile_archive(dockerfile: bytes) -> Iterator[bytes]:
    """Yield an archive that contains only the Dockerfile."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as archive:
        member = tarfile.TarInfo("Dockerfile")
        member.size = len(dockerfile)
        archive.addfile(member, io.BytesIO(dockerfile))
    yield out.getvalue()


def _context_from_stdin(dockerfile: str, stdin: BinaryIO) -> BuildContext:
    """Read an archive or a standalone Dockerfile from stdin, detected by its first bytes."""
    # One tar header block.
    head = stdin.read(512)
    # An uncompressed tar archive has its magic at offset 257.
    if head.startswith(_COMPRESSION_MAGIC) or head[257:262] == b"ustar":
        return BuildContext(dockerfile or "Dockerfile", chain([head], iter_chunks(stdin)))
    if not head:
        raise CliError(
            "cannot read the build context: standard input is empty. Pipe in a Dockerfile or an archive"
        )
    if dockerfile:
        raise CliError("cannot use --file with a Dockerfile from standard input. Specify only one Dockerfile")
    return BuildContext("Dockerfile", _dockerfile_archive(head + _read_dockerfile(stdin)))

"""Produces a commit's files as `git clone` would, from the repository in the working directory.

Git itself applies the commit's `.gitattributes`, through a temporary index. It gets none of the manager's
configuration, so every manager produces the same files, and a commit cannot select a filter program to run.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
import zlib
from collections.abc import Iterable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from shoal.client.errors import CliError
from shoal.deploy.confinement import is_within
from shoal_common.api.stacks.local_files import LocalFile

SYMLINK_MODE, SUBMODULE_MODE = "120000", "160000"
_BASE_MTIME = 10**9
"""Base for file modification times. Each file adds an offset derived from its content hash."""
_UMASK, _LEGACY_UMASK = 0o022, 0o002
"""A sync from before 1.3 keeps its umask, because a change would rebuild its images."""
_MAX_PATH_BYTES = 4000
"""`realpath` does not see the symlinks in a path that exceeds the kernel's limit."""


class TreeEntry(NamedTuple):
    mode: str
    object_id: str


def list_tree(commit: str) -> dict[str, TreeEntry]:
    """Return the commit's files, symlinks and submodules by path."""
    listing = subprocess.run(("git", "ls-tree", "-rz", commit), capture_output=True, check=True).stdout
    entries = {}
    for line in os.fsdecode(listing).split("\0")[:-1]:
        metadata, _, path = line.partition("\t")
        mode, _, object_id = metadata.split()
        entries[path] = TreeEntry(mode, object_id)
    return entries


class CommitIndex:
    """A temporary Git index of a commit, with an empty working tree. Its methods raise CliError."""

    def __init__(self, commit: str) -> None:
        self._commit, self._is_loaded = commit, False
        # The daemon removes the working directory even if this process is killed.
        self._directory = tempfile.TemporaryDirectory(dir=os.getcwd())
        os.mkdir(f"{self._directory.name}/tree")

    def close(self) -> None:
        self._directory.cleanup()

    def check_out(self, root: str, umask: int) -> None:
        self._run("checkout-index", "--all", "--force", work_tree=root, umask=umask)

    def read(self, path: str) -> bytes:
        """Return a regular file with the line endings and encoding that it has in a checkout."""
        return self._run("cat-file", "--filters", f":0:{path}")

    def list_filtered(self, paths: Iterable[str]) -> set[str]:
        """Return the paths that have a `filter` attribute."""
        request = os.fsencode("".join(f"{path}\0" for path in paths))
        output = self._run("check-attr", "--cached", "--stdin", "-z", "filter", stdin=request)
        fields = os.fsdecode(output).split("\0")[:-1]
        values = zip(fields[::3], fields[2::3], strict=True)
        return {path for path, value in values if value not in ("unspecified", "unset")}

    def _run(self, *arguments: str, stdin: bytes = b"", work_tree: str = "", umask: int = _UMASK) -> bytes:
        if not self._is_loaded:
            self._is_loaded = True
            self._run("read-tree", self._commit)
        work_tree = work_tree or f"{self._directory.name}/tree"
        environment = {
            "PATH": os.environ.get("PATH", os.defpath),
            "GIT_CONFIG_NOSYSTEM": "1",
            "GIT_ATTR_NOSYSTEM": "1",
            "GIT_DIR": os.path.abspath(".git" if os.path.isdir(".git") else "."),
            "GIT_INDEX_FILE": f"{self._directory.name}/index",
            "GIT_WORK_TREE": work_tree,
        }
        done = subprocess.run(
            ("git", *arguments),
            input=stdin,
            cwd=work_tree,
            env=environment,
            umask=umask,
            capture_output=True,
            check=False,
        )
        if done.returncode:
            raise CliError(f"cannot check out the commit: {done.stderr.decode(errors='replace').strip()}")
        return done.stdout


def extract_commit(
    commit: str, root: str, submodules: Sequence[str] = (), *, is_legacy: bool = False
) -> None:
    """Check out a commit into the new directory `root`. Raises CliError.

    Symlinks can point anywhere, because they may be meant for a container. Use `is_within` before opening
    a path.
    """
    entries, umask = list_tree(commit), _LEGACY_UMASK if is_legacy else _UMASK
    for name in entries:
        if len(os.fsencode(f"{root}/{name}")) > _MAX_PATH_BYTES:
            raise CliError(f"cannot check out the commit: path {name[:80]}... is too long")
    os.mkdir(root)
    os.chmod(root, 0o777 & ~umask)
    # Submodules are checked out again, because the outer repository's attributes do not apply to them.
    for name in ("", *submodules):
        _require_real(os.path.normpath(f"{root}/{name}"))
        with closing(CommitIndex(f"{commit}:{name}")) as index:
            if os.path.isdir(f"{root}/{name}"):
                index.check_out(f"{root}/{name}", umask)
    for directory in {os.path.dirname(f"{root}/{name}") for name in entries}:
        _require_real(directory)
    for name, entry in entries.items():
        if entry.mode != SYMLINK_MODE and os.path.islink(f"{root}/{name}"):
            raise CliError(f"cannot check out the commit: it contains {name} twice")
        # Keep the mtime of unchanged files stable, or every commit would recreate the containers that mount
        # them.
        mtime = _BASE_MTIME + int(entry.object_id[:7], 16)
        os.utime(f"{root}/{name}", (mtime, mtime), follow_symlinks=False)
    for directory, _, _ in os.walk(root):
        os.utime(directory, (_BASE_MTIME, _BASE_MTIME))


def _require_real(directory: str) -> None:
    if os.path.realpath(directory) != directory:
        raise CliError("cannot check out the commit: it has a directory and a symlink with the same name")


def add_local_file(root: str, path: str, file: LocalFile) -> None:
    """Write an uncommitted file into the checkout. Raises CliError."""
    target = Path(path)
    if not is_within(root, str(target.parent)):
        raise CliError(f"{target.parent} is outside the repository")
    try:
        for parent in reversed(target.parents):
            if not parent.is_dir():
                parent.mkdir()
                parent.chmod(0o777 & ~_UMASK)
        target.unlink(missing_ok=True)
        target.write_bytes(file.data)
    except OSError as error:
        raise CliError(f"cannot add {path} to the commit's files: {error.strerror}") from error
    mtime = _BASE_MTIME + (zlib.crc32(file.data) >> 4)
    os.utime(target, (mtime, mtime))
    target.chmod(file.mode & 0o777)
    if not file.mode & 0o004:  # only then does the owner decide who can read it
        with suppress(OSError, OverflowError):
            os.chown(target, file.uid, file.gid)

"""Produces a commit's files as `git clone` would, from the repository in the working directory.

Git itself applies the commit's `.gitattributes`, through a temporary index. It gets none of the manager's
configuration, so every manager produces the same files, and a commit cannot select a filter program to run.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from shoal.client.errors import CliError

SYMLINK_MODE, SUBMODULE_MODE = "120000", "160000"
_BASE_MTIME = 10**9
"""Base for file modification times. Each file adds an offset derived from its content hash."""
_UMASK = 0o002
"""Changing this would rebuild the images of every synced project."""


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

    def check_out(self, root: str) -> None:
        self._run("checkout-index", "--all", work_tree=root)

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

    def _run(self, *arguments: str, stdin: bytes = b"", work_tree: str = "") -> bytes:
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
            umask=_UMASK,
            capture_output=True,
            check=False,
        )
        if done.returncode:
            raise CliError(f"cannot check out the commit: {done.stderr.decode(errors='replace').strip()}")
        return done.stdout


def is_within(root: str, path: str) -> bool:
    """Return True if the path is under `root` after resolving symlinks."""
    return os.path.commonpath((root, os.path.realpath(path))) == root


def extract_commit(commit: str, root: str) -> None:
    """Check out a commit into the new directory `root`. Raises CliError if a symlink points outside it."""
    os.mkdir(root)
    os.chmod(root, 0o777 & ~_UMASK)
    with closing(CommitIndex(commit)) as index:
        index.check_out(root)
    for name, entry in list_tree(commit).items():
        path = Path(root, name)
        if path.is_symlink() and not is_within(root, str(path)):
            raise CliError(f"symlink {name} points outside the repository")
        # Keep the mtime of unchanged files stable, or every commit would recreate the containers that mount
        # them.
        if path.is_file() and not path.is_symlink():
            mtime = _BASE_MTIME + int(entry.object_id[:7], 16)
            os.utime(path, (mtime, mtime))
    for directory, _, _ in os.walk(root):
        os.utime(directory, (_BASE_MTIME, _BASE_MTIME))

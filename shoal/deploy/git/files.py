"""Reads files from a Git commit without a working tree.

A stack file references other files for secrets, configs and environment variables. Its author is untrusted,
and a path such as /etc/shadow would expose a host file to a container. All paths are therefore resolved from
the repository root, and symlinks that escape it are rejected. Files encrypted with age are decrypted; files
encrypted with other tools are rejected.
"""

from __future__ import annotations

import errno
import os
import subprocess
from contextlib import closing
from functools import cached_property
from typing import NamedTuple

lazy import pyrage

from shoal.client.errors import CliError
from shoal.deploy.git.checkout import (
    SUBMODULE_MODE,
    SYMLINK_MODE,
    CommitIndex,
    TreeEntry,
    extract_commit,
    list_tree,
)
from shoal.deploy.git.messages import RenderJob
from shoal_common.api.storage.sticky_paths import is_subpath
from stack_specs.syntax.encrypted_files import AGE_HEADERS, detect_encryption_tool
lazy from shoal_common.formats.age import parse_identities

CHECKOUT_DIRECTORY = "files"
"""Where a Compose project is extracted, relative to the working directory."""
MAX_FILE_SIZE = 16 * 1024 * 1024
"""In bytes. Secrets, configs and stack files are much smaller."""
UNCOMMITTED_REMEDY = (
    "If it must not be committed, deploy with --git and --local-files in a checkout that has it"
)
_POINTER_TOOLS = {b"/annex/objects/": "git-annex", b"#$# git-fat ": "git-fat"}
_LFS_POINTER_PREFIX = b"version https://git-lfs.github.com/spec/"


class SubmoduleUnavailable(CliError):
    """The commit needs a submodule that a later attempt may be able to fetch."""


class Placeholder(NamedTuple):
    problem: str
    remedy: str


def describe_placeholder(data: bytes, *, has_filter: bool) -> Placeholder | None:
    """Return why a file that starts with `data` stands in for content that a checkout filter supplies.

    The attribute alone proves nothing, because filters such as nbstripout store usable files. Neither does
    encryption, because an application may decrypt its own files.
    """
    for prefix, tool in {_LFS_POINTER_PREFIX: "Git LFS", **(_POINTER_TOOLS if has_filter else {})}.items():
        if data.startswith(prefix):
            return Placeholder(f"is stored in {tool}, which is not supported", "commit the file directly")
    if (tool := detect_encryption_tool(data)) and (has_filter or tool == "git-crypt"):
        return Placeholder(
            f"is encrypted with {tool} by a Git filter, which is not supported",
            "use a secret that is encrypted with age",
        )
    return None


def describe_submodule(path: str, error: str) -> Placeholder:
    if error:
        return Placeholder(f"Git submodule {path} cannot be fetched ({error})", "make it available")
    return Placeholder(f"Git submodule {path} is not enabled in .gitmodules", "enable it")


def _start_git() -> subprocess.Popen[bytes]:
    command = ("git", "cat-file", "--batch", "--follow-symlinks")
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


class RepositoryFiles:
    """Reads a commit's files through one `git cat-file --batch` process, to avoid a spawn per file."""

    def __init__(self, job: RenderJob) -> None:
        self._commit, self._job = job.submodules.tree or job.commit, job
        self._git, self._index = _start_git(), CommitIndex(self._commit)
        self.is_submodule_missing = False
        """True once a submodule was needed that could not be fetched."""

    def close(self) -> None:
        self._stop()
        self._index.close()

    def _stop(self) -> None:
        self._git.kill()
        self._git.communicate()

    def _restart(self) -> None:
        self._stop()
        self._git = _start_git()

    @cached_property
    def _entries(self) -> dict[str, TreeEntry]:
        return list_tree(self._commit)

    @cached_property
    def _has_attributes(self) -> bool:
        return any(os.path.basename(path) == ".gitattributes" for path in self._entries)

    @cached_property
    def submodules(self) -> dict[str, str]:
        """The submodules whose files are absent, each with the error of its fetch, if there was one."""
        paths = (path for path, entry in self._entries.items() if entry.mode == SUBMODULE_MODE)
        return {path: self._job.submodules.errors.get(path, "") for path in paths}

    def find_submodule(self, path: str) -> str:
        """Return the absent submodule that a path is in, or an empty string."""
        return next((name for name in self.submodules if is_subpath(path.lstrip("/"), name)), "")

    def extract(self, root: str) -> None:
        extract_commit(self._commit, root, self._job.submodules.paths, is_legacy=not self._job.is_like_clone)

    def check_local_files(self) -> None:
        """Like `git pull`, raise CliError if the commit changes a file that has uncommitted changes."""
        for path, file in self._job.local.files.items():
            if path not in self._entries or self._entries[path].object_id == file.base:
                continue
            if self._index.read(path) != file.data:
                raise CliError(
                    f"the commit changes {path}, of which the sync has an uncommitted version. Pull the "
                    "commit and merge the file, then deploy with --git and --local-files"
                )

    @cached_property
    def regular_files(self) -> list[str]:
        return [
            path for path, entry in self._entries.items() if entry.mode not in (SYMLINK_MODE, SUBMODULE_MODE)
        ]

    @cached_property
    def filtered(self) -> set[str]:
        """The paths of the files that have a checkout filter."""
        return self._index.list_filtered(self.regular_files) if self._has_attributes else set()

    def read(self, path: str) -> bytes:
        """Return a file's contents as in a checkout, decrypted if necessary. Raises OSError."""
        if (local := self._job.local.files.get(path.lstrip("/"))) is not None:
            return local.data
        try:
            data = self._read_blob(path)
        except FileNotFoundError as error:
            if name := self.find_submodule(path):
                self.is_submodule_missing = bool(self.submodules[name])
                problem, remedy = describe_submodule(name, self.submodules[name])
                raise OSError(errno.EINVAL, f"{problem}; {remedy}") from None
            # With this number, the loaders do not advise creating the file.
            raise FileNotFoundError(errno.EINVAL, f"{error.strerror}. {UNCOMMITTED_REMEDY}") from None
        if data.startswith(AGE_HEADERS):
            return decrypt_age(data, self._job.age_key)
        if tool := detect_encryption_tool(data):
            raise OSError(
                errno.EINVAL,
                f"file is encrypted with {tool}, which is not supported. Encrypt it with age instead",
            )
        try:
            path = self._resolve(path)
            if found := describe_placeholder(data, has_filter=path in self.filtered):
                raise OSError(errno.EINVAL, f"file {found.problem}. {found.remedy.capitalize()}")
            for name in reversed(self._job.submodules.paths):
                if self._has_attributes and is_subpath(path, name):
                    with closing(CommitIndex(f"{self._commit}:{name}")) as index:
                        return index.read(path.removeprefix(f"{name}/"))
            return self._index.read(path) if self._has_attributes else data
        except CliError as error:
            raise OSError(errno.EINVAL, error.message) from error

    def _resolve(self, path: str) -> str:
        """Resolve the symlinks in a path that Git has read, and that therefore has no loop."""
        resolved = ""
        for part in filter(None, path.split("/")):
            parent, resolved = resolved, os.path.normpath(os.path.join(resolved, part))
            if (entry := self._entries.get(resolved)) and entry.mode == SYMLINK_MODE:
                command = ("git", "cat-file", "blob", entry.object_id)
                target = subprocess.run(command, capture_output=True, check=True).stdout
                resolved = self._resolve(f"{parent}/{os.fsdecode(target)}")
        return resolved

    def _read_blob(self, path: str) -> bytes:
        """Return a file's raw contents. Raises OSError."""
        assert self._git.stdin is not None
        assert self._git.stdout is not None
        # A newline would inject a second request into the batch.
        if not path.isprintable():
            raise FileNotFoundError(errno.ENOENT, "file not found in the repository")
        self._git.stdin.write(f"{self._commit}:{path.lstrip('/')}\n".encode())
        self._git.stdin.flush()
        # The response is "ID TYPE SIZE" plus the contents, "symlink SIZE" plus the target, or "... missing".
        header = self._git.stdout.readline().split()
        kind, size = header[-2:] if len(header) > 1 and header[-1].isdigit() else (b"", b"")
        if size and int(size) > MAX_FILE_SIZE:
            # Restart, because draining the payload would take as long as reading it.
            self._restart()
            raise OSError(errno.EFBIG, f"file exceeds the size limit of {MAX_FILE_SIZE} bytes")
        if kind in (b"dangling", b"loop", b"notdir", b""):
            if size:
                # Drain the payload so that it is not parsed as the next response.
                self._git.stdout.read(int(size) + 1)
            raise FileNotFoundError(errno.ENOENT, "file not found in the repository")
        # Strip the newline that git appends.
        content = self._git.stdout.read(int(size) + 1)[:-1]
        if kind == b"symlink":
            raise OSError(errno.EXDEV, "symlink points outside the repository")
        if kind != b"blob":
            raise IsADirectoryError(errno.EISDIR, "path is a directory")
        return content


def decrypt_age(data: bytes, age_key: str) -> bytes:
    """Decrypt an age-encrypted file. Raises OSError."""
    if not age_key:
        raise OSError(
            errno.EINVAL,
            "file is encrypted with age. Use --age-key to specify the secret that contains the key",
        )
    try:
        return bytes(pyrage.decrypt(data, parse_identities(age_key)))
    except (pyrage.DecryptError, ValueError) as error:
        raise OSError(errno.EINVAL, f"decryption with the configured age key failed: {error}") from error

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
from functools import cached_property

from shoal_common.api.storage.sticky_paths import is_subpath
from stack_specs.encrypted_files import AGE_HEADERS, detect_encryption_tool

CHECKOUT_DIRECTORY = "files"
"""Where a Compose project is extracted, relative to the working directory."""
MAX_FILE_SIZE = 16 * 1024 * 1024
"""In bytes. Secrets, configs and stack files are much smaller."""
_LFS_POINTER_PREFIX = b"version https://git-lfs.github.com/spec/"
_SUBMODULE_MODE = "160000 "


def _start_git() -> subprocess.Popen[bytes]:
    command = ("git", "cat-file", "--batch", "--follow-symlinks")
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)


class RepositoryFiles:
    """Reads a commit's files through one `git cat-file --batch` process, to avoid a spawn per file."""

    def __init__(self, commit: str, age_key: str) -> None:
        self._commit, self._age_key = commit, age_key
        self._git = _start_git()

    def close(self) -> None:
        self._git.kill()
        self._git.communicate()

    def _restart(self) -> None:
        self.close()
        self._git = _start_git()

    @cached_property
    def submodules(self) -> list[str]:
        """The paths of the commit's submodules, whose files are not fetched."""
        listing = subprocess.run(("git", "ls-tree", "-rz", self._commit), capture_output=True, check=True)
        entries = os.fsdecode(listing.stdout).split("\0")
        return [entry.partition("\t")[2] for entry in entries if entry.startswith(_SUBMODULE_MODE)]

    def read(self, path: str) -> bytes:
        """Return a file's contents, decrypted if necessary. Raises OSError."""
        try:
            data = self._read_blob(path)
        except FileNotFoundError:
            for name in self.submodules:
                if is_subpath(path.lstrip("/"), name):
                    message = (
                        f"file is in Git submodule {name}, which is not fetched. Commit the file directly"
                    )
                    raise OSError(errno.EINVAL, message) from None
            raise
        if data.startswith(_LFS_POINTER_PREFIX):
            raise OSError(
                errno.EINVAL, "file is stored in Git LFS, which is not supported. Commit the file directly"
            )
        if data.startswith(AGE_HEADERS):
            return decrypt_age(data, self._age_key)
        if tool := detect_encryption_tool(data):
            raise OSError(
                errno.EINVAL,
                f"file is encrypted with {tool}, which is not supported. Encrypt it with age instead",
            )
        return data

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
    import pyrage  # noqa: PLC0415 - needed only for encrypted files

    from shoal_common.formats.age import parse_identities  # noqa: PLC0415

    if not age_key:
        raise OSError(
            errno.EINVAL,
            "file is encrypted with age. Use --age-key to specify the secret that contains the key",
        )
    try:
        return bytes(pyrage.decrypt(data, parse_identities(age_key)))
    except (pyrage.DecryptError, ValueError) as error:
        raise OSError(errno.EINVAL, f"decryption with the configured age key failed: {error}") from error

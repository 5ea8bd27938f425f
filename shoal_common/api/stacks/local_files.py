"""What a Git sync needs and Git does not carry: a checkout's uncommitted files, variables and logins.

They are the data of one secret, which `Repository.local_files` names. Clients can change it, but not read it.
"""

import re
from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from shoal_common.api.stacks.variables import StoredValues
from shoal_common.api.values import Value

_ASSIGNMENT = re.compile(r"""(?m)^[^\S\n]*(?:export\s+)?([\w.-]+)[ \t]*[=:][ \t]*["']?(.*)""")

SECRET_INFIX = "_local-files-"
"""Separates the stack from a random suffix in the name of the secret."""


class LocalFile(Value, frozen=True, kw_only=True):
    data: bytes = b""
    mode: int = 0o600
    uid: int = 0
    gid: int = 0
    base: str = ""
    """The object ID of the committed file that this is an edit of. Empty for an untracked file."""

    def list_assignments(self) -> list[tuple[str, str]]:
        """Return the lines that look like variables, whatever the file's format."""
        return [
            (name, re.sub(r"""["']\Z""", "", rest.partition(" #")[0].rstrip()))
            for name, rest in _ASSIGNMENT.findall(self.data.decode(errors="replace"))
        ]

    age: int = 0
    """In an update, the time in ns since the file was edited."""


class LocalFiles(Value, frozen=True, kw_only=True):
    files: Mapping[str, LocalFile] = {}
    """By path, which is absolute or relative to the repository root."""
    variables: Mapping[str, str] = {}
    logins: Mapping[str, str] = {}
    """For the base images of builds, by registry."""
    stored: StoredValues = StoredValues()
    """The project's stored variables, which take precedence. They are added when the secret is read."""

    def __repr__(self) -> str:
        return f"LocalFiles({[*self.files, *self.variables]})"


class LocalFilesUpdate(Value, frozen=True, kw_only=True):
    files: Mapping[str, LocalFile | None] = {}
    """None removes a file. Files that are not listed are kept, because a checkout may lack them."""
    variables: Mapping[str, str] | None = None
    """None keeps the stored ones."""
    logins: Mapping[str, str] = {}
    clear: bool = False
    """True to discard the stored files and variables first."""

    def apply(self, stored: LocalFiles) -> LocalFiles:
        stored = LocalFiles(logins=stored.logins) if self.clear else stored
        return LocalFiles(
            files={
                path: replace(file, age=0) for path, file in {**stored.files, **self.files}.items() if file
            },
            variables=stored.variables if self.variables is None else self.variables,
            logins={**stored.logins, **self.logins},
        )

    def may_lose_values(self, stored: LocalFiles, stored_age: int) -> bool:
        """Return True if this drops a file or variable, or replaces a file with one that predates it."""
        result = self.apply(stored)
        if stored.files.keys() - result.files.keys() or stored.variables.keys() - result.variables.keys():
            return True
        return any(
            file and file.age > stored_age and file.data != stored.files.get(path, file).data
            for path, file in self.files.items()
        )


def is_local_files_secret(name: str, data: bytes) -> bool:
    """Recognize the secret even after its sync was removed or its labels were changed."""
    try:
        return SECRET_INFIX in name and parse_local_files(data) != LocalFiles()
    except ValueError:
        return False


def parse_local_files(data: bytes) -> LocalFiles:
    """Decode the secret. Raises ValueError."""
    try:
        return msgspec.msgpack.decode(data, type=LocalFiles)
    except msgspec.DecodeError:
        raise ValueError("it can only be changed by deploying with --git and --local-files") from None

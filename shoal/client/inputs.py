"""Local file access that can be recorded, so that a later command can tell whether anything has changed.

Code that renders a project reads files through `read_file`, and calls `track` before it examines a path in
any other way. For an input that neither can describe, it calls `mark_untracked`. Outside of `recording`,
nothing is recorded.

Contents are always compared, because an edit can preserve both a file's size and its timestamps.
"""

import os
import stat
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from io import BufferedReader

CONTENT, KIND, ENTRY, TREE = "content", "kind", "entry", "tree"
"""What a command depends on: a file's bytes; a path's type and target; those plus its permissions and, if it
is small, its bytes; or everything below a directory.
"""
MAX_ENTRY_BYTES = 1024 * 1024
"""Larger files are mounted in place instead of being embedded, so their contents are not an input."""
MAX_CONTENT_BYTES = 32 * 1024 * 1024
"""A larger file is not compared. It is left to the command, which rejects it without reading it."""
MAX_TREE_BYTES = 100 * 1024 * 1024
MAX_TREE_ENTRIES = 250_000


class UntrackedInput(Exception):
    """A command depends on something that cannot be compared later."""


class Inputs:
    """The files and variables that a command has used, each as it was at first use."""

    def __init__(self, *, strict: bool = False) -> None:
        """With `strict`, an untracked input raises UntrackedInput instead of clearing `is_complete`."""
        self.files: dict[tuple[str, str], str] = {}
        """Descriptions by (aspect, path)."""
        self.variables: dict[str, str | None] = {}
        self.is_complete = True
        self._strict = strict

    def add_file(self, aspect: str, path: str, description: str) -> None:
        if self.files.setdefault((aspect, path), description) != description:
            self.mark_untracked()  # edited while the command ran

    def mark_untracked(self) -> None:
        self.is_complete = False
        if self._strict:
            raise UntrackedInput


_current: ContextVar[Inputs | None] = ContextVar("inputs", default=None)


@contextmanager
def recording(inputs: Inputs) -> Iterator[None]:
    """Record the current thread's file access in `inputs`."""
    token = _current.set(inputs)
    try:
        yield
    finally:
        _current.reset(token)


def read_file(path: str, read: Callable[[BufferedReader], bytes] = BufferedReader.read) -> bytes:
    """Return a file's contents. `read` may reject the file instead of returning all of it. Raises OSError."""
    inputs = _current.get()
    try:
        with open(path, "rb") as file:
            data, is_regular = read(file), stat.S_ISREG(os.fstat(file.fileno()).st_mode)
    except OSError:
        track(CONTENT, path)
        raise
    # A pipe, as in `-f <(command)`, can be read only once.
    if inputs is not None and not is_regular:
        inputs.mark_untracked()
    elif inputs is not None:
        inputs.add_file(CONTENT, path, _hash(data))
    return data


def track(aspect: str, path: str) -> None:
    """Record an aspect of a path, which need not exist. Call this before examining the path."""
    inputs = _current.get()
    if inputs is None or not inputs.is_complete:
        return
    try:
        description = describe(aspect, path)
    except UntrackedInput:
        inputs.mark_untracked()
    else:
        inputs.add_file(aspect, path, description)


def mark_untracked() -> None:
    """Record that the command depends on something else, such as the answer to a prompt."""
    if (inputs := _current.get()) is not None:
        inputs.mark_untracked()


class TrackedEnvironment(Mapping[str, str]):
    """Records the variables that are looked up, including unset ones."""

    def __init__(self, variables: Mapping[str, str], inputs: Inputs) -> None:
        self._variables, self._inputs = variables, inputs

    def __getitem__(self, name: str) -> str:
        self._inputs.variables[name] = self._variables.get(name)
        return self._variables[name]

    def __iter__(self) -> Iterator[str]:
        self._inputs.mark_untracked()
        return iter(self._variables)

    def __len__(self) -> int:
        self._inputs.mark_untracked()
        return len(self._variables)


# -- descriptions --------------------------------------------------------------------------------------------
def describe(aspect: str, path: str) -> str:
    """Return a text that changes whenever the aspect does. Raises UntrackedInput.

    It can contain the plain hash of a secret, so it must not be stored.
    """
    try:
        status = os.stat(path)
        if aspect == CONTENT:
            if status.st_size > MAX_CONTENT_BYTES:
                raise UntrackedInput
            return _hash_file(path, status)
        kind = f"{stat.S_IFMT(status.st_mode)} {os.path.realpath(path)}"
        if aspect == KIND:
            return kind
        if aspect == TREE:
            return f"{kind} {_hash_tree(os.path.realpath(path))}"
        is_small = stat.S_ISREG(status.st_mode) and status.st_size <= MAX_ENTRY_BYTES
        content = _hash_file(path, status) if is_small else ""
    except OSError as error:
        return f"error {error.errno} {os.path.realpath(path)}"
    return f"{kind} {status.st_mode} {status.st_uid} {status.st_gid} {content}"


def _hash(data: bytes) -> str:
    import hashlib  # noqa: PLC0415 - lazy import for startup time

    return hashlib.sha256(data).hexdigest()


def _hash_file(path: str, status: os.stat_result) -> str:
    # Opening a pipe would block, or consume what the command needs.
    if not stat.S_ISREG(status.st_mode):
        raise UntrackedInput
    with open(path, "rb") as file:
        return _hash(file.read())


def _hash_tree(root: str) -> str:
    """Hash everything that a tar archive of the directory would contain."""
    entries: list[tuple[str, os.stat_result]] = []
    pending, size = [root], 0
    try:
        while pending:
            path = pending.pop()
            status = os.lstat(path)
            entries.append((path, status))
            if stat.S_ISDIR(status.st_mode):
                pending += (os.path.join(path, name) for name in sorted(os.listdir(path)))
            else:
                size += status.st_size
            if size > MAX_TREE_BYTES or len(entries) > MAX_TREE_ENTRIES:
                raise UntrackedInput
        return _hash(repr([_describe_tree_entry(path, status) for path, status in entries]).encode())
    except OSError as error:
        raise UntrackedInput from error


def _describe_tree_entry(path: str, status: os.stat_result) -> tuple[object, ...]:
    entry = (path, status.st_mode, status.st_uid, status.st_gid)
    if stat.S_ISDIR(status.st_mode):
        return entry
    content = _hash_file(path, status) if stat.S_ISREG(status.st_mode) else ""
    # The inode identifies hard links. The change time reveals an edit that was undone during the command.
    identity = (status.st_ino, status.st_rdev, status.st_mtime_ns, status.st_ctime_ns)
    return (*entry, *identity, os.readlink(path) if stat.S_ISLNK(status.st_mode) else content)

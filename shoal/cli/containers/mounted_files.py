"""Overwrites files that are mounted into a container on their own, for `cp`.

The engine extracts an archive by deleting each file and creating a new one, which fails for a mount point.
Such a file must keep its inode, which other containers may share, so a process in the container writes it.
"""

from __future__ import annotations

import os
import posixpath
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import BinaryIO, NamedTuple

from shoal.client.archive.upload import iter_chunks
from shoal.client.connection.client import Client, Json, iter_frames
from shoal.client.errors import CliError

_COMMAND_NOT_RUN = (126, 127)


class MountedFile(NamedTuple):
    """A local file whose destination is a mount point."""

    source: str
    target: str
    is_writable: bool


def find_mounted_files(container: Json, source: str, target: str) -> Iterator[MountedFile]:
    """Yield the regular files at or below `source` that a copy to `target` would put on a mount point."""
    for mount in container.get("Mounts") or ():
        destination = posixpath.normpath(mount["Destination"])
        relative = posixpath.relpath(destination, target)
        if relative.split("/")[0] == "..":
            continue
        path = source if relative == "." else os.path.join(source, relative)
        # The archive contains links, and not the files behind them.
        is_linked = os.path.realpath(path) != os.path.normpath(
            os.path.join(os.path.realpath(source), relative)
        )
        if os.path.isfile(path) and not is_linked and not os.path.islink(source):
            yield MountedFile(path, destination, is_writable=mount.get("RW", True))


def overwrite_mounted_file(client: Client, container_id: str, file: MountedFile) -> int:
    """Replace the file's content, but not its inode, owner or mode. Return its size, or raise CliError."""
    try:
        content = open(file.source, "rb")  # noqa: SIM115 - closed below
    except OSError as error:
        raise CliError(f"cannot read {file.source}: {error.strerror or error}") from error
    output = ""
    with content:
        # In a container without capabilities, root can't write to the files of the container's own user.
        for user in ("0", ""):
            content.seek(0)
            code, output = _run_dd(client, container_id, file.target, content, user=user)
            if code == 0:
                return content.tell()
            if code in _COMMAND_NOT_RUN:
                raise CliError(
                    f"cannot overwrite {file.target}: it is a single-file mount, and the container has no "
                    "`dd` command to write it with. Mount its directory instead, or copy the file through "
                    "another container that mounts it"
                )
    raise CliError(f"cannot overwrite {file.target}: {output or 'the write failed or was interrupted'}")


def _run_dd(
    client: Client, container_id: str, path: str, content: BinaryIO, *, user: str
) -> tuple[int | None, str]:
    """Return the exit code and the first line of the output."""
    request = {
        "Cmd": ["dd", f"of={path}", "bs=65536"],
        "User": user,
        "AttachStdin": True,
        "AttachStdout": True,
        "AttachStderr": True,
    }
    exec_id = client.post(f"/containers/{container_id}/exec", request)["Id"]
    output, is_complete = b"", threading.Event()
    with client.hijack(f"/exec/{exec_id}/start", {"Detach": False, "Tty": False}) as stream:

        def send() -> None:
            with suppress(OSError):
                for chunk in iter_chunks(content):
                    stream.send(chunk)
                is_complete.set()
            with suppress(OSError):
                stream.write_eof()

        # If the process fails, nothing reads its input, and only the end of its output shows that.
        sender = threading.Thread(target=send, daemon=True)
        sender.start()
        with suppress(CliError, OSError):
            for _, text in iter_frames(stream):
                output += text
        stream.shutdown()
        sender.join()
    state = client.get(f"/exec/{exec_id}/json")
    if state.get("Running") or (not is_complete.is_set() and not state["ExitCode"]):
        return None, ""
    return state["ExitCode"], output.decode("utf-8", "replace").strip().partition("\n")[0]

"""The open files of a process."""

import os
from contextlib import suppress


def list_open_sockets(pid: int | str) -> set[str]:
    """Return the process's sockets as `socket:[INODE]`. It has none if it has exited or is not visible."""
    targets = set[str]()
    with suppress(OSError):
        for descriptor in os.listdir(f"/proc/{pid}/fd"):
            with suppress(OSError):  # It was closed meanwhile.
                targets.add(os.readlink(f"/proc/{pid}/fd/{descriptor}"))
    return {target for target in targets if target.startswith("socket:")}

"""The file with the addresses that a task has resolved for the names in its `egress` list.

The DNS server appends to it, and the daemon reads it whenever it loads the task's rules.
"""

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from worker.data_plane.plan.egress import Learned

TASKS_DIRECTORY = "tasks"
"""In the runtime directory. It has a directory for each task."""
FILE = "learned"


def append(directory: Path, learned: Iterable[Learned]) -> None:
    """Raises OSError."""
    # Each record has both delimiters, so that one that a full disk cuts short can't pass for another.
    with (directory / FILE).open("a") as file:
        file.write("".join(f"\n{address} {port};" for address, port in learned))


def read(directory: Path) -> list[Learned]:
    try:
        lines = (directory / FILE).read_text().splitlines()
    except OSError:
        return []
    learned = {}
    for line in lines:
        address, _, port = line.partition(" ")
        with suppress(ValueError):
            if port.endswith(";") and ip_address(address):
                learned[address, int(port[:-1])] = None
    return list(learned)

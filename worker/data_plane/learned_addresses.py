"""The file with the addresses that a task has resolved for the names in its `egress` list.

The DNS server appends to it, and the daemon reads it whenever it loads the task's rules.
"""

import re
from collections.abc import Iterable
from pathlib import Path

from worker.data_plane.plan.egress import Learned

TASKS_DIRECTORY = "tasks"
"""In the runtime directory. It has a directory for each task."""
FILE = "learned"
_RECORD = re.compile(r"\n([0-9a-f.:]+) ([0-9]+);")


def append(directory: Path, learned: Iterable[Learned]) -> None:
    """Raises OSError."""
    # Each record has both delimiters, so that one that a full disk cuts short can't pass for another.
    with (directory / FILE).open("a") as file:
        file.write("".join(f"\n{address} {port};" for address, port in learned))


def read(directory: Path) -> list[Learned]:
    try:
        text = (directory / FILE).read_text()
    except OSError:
        return []
    return [(address, int(port)) for address, port in dict.fromkeys(_RECORD.findall(text))]

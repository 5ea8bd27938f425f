"""Runs `shoald`, and reports how much of its heap is in use whenever it receives SIGUSR1.

Resident memory alone cannot tell a leak from free space that an allocator keeps.
"""

import ctypes
import os
import signal
import sys
import tempfile
from pathlib import Path

_MALLINFO_FIELDS = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"


class _Mallinfo(ctypes.Structure):
    _fields_ = [(name, ctypes.c_size_t) for name in _MALLINFO_FIELDS.split()]


def get_report_path(pid: int) -> Path:
    """Return the file with the bytes that malloc has handed out, and the number of Python's allocations."""
    return Path(tempfile.gettempdir()) / f"heap-{pid}"


def main() -> None:
    from node_agent import main as shoald  # noqa: PLC0415 - the run itself only needs `get_report_path`

    mallinfo, path = ctypes.CDLL(None).mallinfo2, get_report_path(os.getpid())
    mallinfo.restype = _Mallinfo

    def report(*_: object) -> None:
        info, partial = mallinfo(), path.with_suffix(".new")
        partial.write_text(f"{info.uordblks + info.hblkhd} {sys.getallocatedblocks()}")
        partial.replace(path)

    signal.signal(signal.SIGUSR1, report)
    shoald.main()


if __name__ == "__main__":
    main()

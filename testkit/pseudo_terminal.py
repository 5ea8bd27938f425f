r"""Expect-style driver that runs a command in a pseudo-terminal of 33 rows and 111 columns.

Example:

    with Terminal(["sh"]) as terminal:
        terminal.until("$ ").type("exit 3\n")
        assert terminal.exit_code() == 3
"""

import fcntl
import os
import pty
import select
import struct
import subprocess
import termios
import time
from collections.abc import Sequence
from pathlib import Path
from types import TracebackType

TERMINAL_TIMEOUT = 60.0


class Terminal:
    def __init__(self, command: Sequence[str], *, cwd: Path | None = None) -> None:
        self._master_fd, slave_fd = pty.openpty()
        fcntl.ioctl(slave_fd, termios.TIOCSWINSZ, struct.pack("HHHH", 33, 111, 0, 0))
        self._slave_fd = slave_fd
        environment = {**os.environ, "TERM": "xterm"}
        self.process = subprocess.Popen(
            command, stdin=slave_fd, stdout=slave_fd, stderr=slave_fd, cwd=cwd, env=environment, start_new_session=True,
            preexec_fn=_set_controlling_terminal,  # noqa: PLW1509 - a single system call
        )  # fmt: skip
        self.shown = ""
        self._search_offset = 0

    def __enter__(self) -> Terminal:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.process.kill()
        self.process.wait()
        os.close(self._master_fd)
        os.close(self._slave_fd)

    @property
    def echoes(self) -> bool:
        """Whether terminal echo is on. A process in raw mode turns it off."""
        return bool(termios.tcgetattr(self._slave_fd)[3] & termios.ECHO)

    def until(self, text: str) -> Terminal:
        """Wait until `text` appears in the output after the previous match."""
        deadline = time.monotonic() + TERMINAL_TIMEOUT
        while (index := self.shown.find(text, self._search_offset)) < 0:
            ready, _, _ = select.select([self._master_fd], [], [], max(0.0, deadline - time.monotonic()))
            if not ready:
                raise TimeoutError(f"{text!r} is not shown; this is: {self.shown!r}")
            self.shown += os.read(self._master_fd, 65536).decode(errors="replace")
        self._search_offset = index + len(text)
        return self

    def type(self, text: str) -> Terminal:
        os.write(self._master_fd, text.encode())
        return self

    def exit_code(self) -> int:
        """Read output until the command exits, and return its exit code."""
        deadline = time.monotonic() + TERMINAL_TIMEOUT
        while self.process.poll() is None:
            if time.monotonic() > deadline:
                raise TimeoutError(f"it does not end; shown: {self.shown!r}")
            if select.select([self._master_fd], [], [], 0.05)[0]:
                self.shown += os.read(self._master_fd, 65536).decode(errors="replace")
        return self.process.returncode


def _set_controlling_terminal() -> None:
    """Make stdin the controlling terminal, so that Ctrl-C reaches the process."""
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)

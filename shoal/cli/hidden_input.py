"""Reads one line from a terminal without showing it.

`getpass` would keep the first line of a longer paste, and discard the rest without a word.
"""

import os
import select
import termios

from shoal.client.errors import CliError
lazy from shoal.cli.session import Session

_LOCAL_MODES = 3
"""The index of the terminal attribute that has ECHO and ICANON."""
_MAX_LINE_BYTES = 4095
"""A terminal drops what is typed beyond this."""
_PASTE_PAUSE = 0.3
"""Seconds of silence that end a paste, which can arrive in pieces."""


def read_hidden_line(session: Session, prompt: str, remedy: str) -> bytes:
    """Raises CliError with the `remedy` if the input is more than one line, or may have been cut off."""
    fd = session.stdin.fileno()
    saved, hidden = termios.tcgetattr(fd), termios.tcgetattr(fd)
    try:
        hidden[_LOCAL_MODES] &= ~termios.ECHO
        termios.tcsetattr(fd, termios.TCSADRAIN, hidden)
        session.err.write(prompt)
        session.err.flush()
        line = os.read(fd, 2 * _MAX_LINE_BYTES).removesuffix(b"\n")
        # Also take an unfinished last line, which the shell would otherwise show and run.
        hidden[_LOCAL_MODES] &= ~termios.ICANON
        termios.tcsetattr(fd, termios.TCSANOW, hidden)
        has_more = False
        while select.select([fd], [], [], _PASTE_PAUSE)[0] and (more := os.read(fd, _MAX_LINE_BYTES)):
            has_more |= bool(more.strip(b"\r\n\0"))
    finally:
        termios.tcsetattr(fd, termios.TCSAFLUSH, saved)
        session.err.write("\n")
    if has_more or len(line) >= _MAX_LINE_BYTES:
        raise CliError(
            f"the value {'has several lines' if has_more else 'is too long for a terminal'}. {remedy}"
        )
    return line

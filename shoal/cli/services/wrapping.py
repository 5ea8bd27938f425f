"""Sentences for people: wrapped at words on a terminal, and one line each in a file or pipe."""

from shoal.cli.output import get_terminal_width
from shoal.cli.session import Session
from shoal.cli.text_width import wrap_words
from shoal_common.text.escape import escape_control_chars


def print_wrapped(session: Session, text: str, *, indent: int = 2) -> None:
    """Print a line to stdout. On a terminal, it continues on further lines that start at column `indent`."""
    width = get_terminal_width() if session.is_terminal else 0
    for line in wrap_words(escape_control_chars(text), width, indent=min(indent, width // 2)):
        session.print_line(line)
    session.out.flush()


def wrap_message(session: Session, message: str) -> str:
    """Wrap each line of a message for stderr."""
    width = get_terminal_width() if session.is_interactive else 0
    return "\n".join(part for line in message.split("\n") for part in wrap_words(line, width, indent=2))

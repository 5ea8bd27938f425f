"""I/O for user-specified files, with one-line error messages.

Any file can be a disk image or an endless device, so no function here reads more than a limit.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO

from shoal.client.errors import CliError
from shoal_common.system import output_file
from shoal_common.system.output_file import OutputIsTerminal
from shoal_common.text.decoding import NotUtf8, decode_text
lazy from stack_specs.syntax.limits import read_limited

MAX_LINE_BYTES = 64 * 1024
"""For the answer to a prompt."""


def read_path(path: str) -> bytes:
    """Return the contents of a file or pipe. Raises OSError, also at the size limit."""
    with open(path, "rb") as file:
        return read_limited(file)


def read_file(name: str) -> bytes:
    """Like `read_path`, but raises CliError that includes the file name."""
    try:
        return read_path(name)
    except OSError as error:
        raise CliError(f"cannot read {name}: {error.strerror or error}") from error


def read_stdin(stdin: BinaryIO) -> bytes:
    """Like `read_file`, for standard input."""
    try:
        return read_limited(stdin)
    except OSError as error:
        raise CliError(f"cannot read standard input: {error.strerror or error}") from error


def decode_file(name: str, data: bytes) -> str:
    """Return the text of the file with this name. Raises CliError unless it is UTF-8."""
    try:
        return decode_text(data)
    except NotUtf8 as error:
        raise CliError(f"{name}: {error}") from None


def read_text_file(name: str) -> str:
    return decode_file(name, read_file(name))


def read_stdin_value(stdin: BinaryIO) -> str:
    """Return the text on standard input. As in the shell's $(...), the final line break is omitted."""
    return decode_file("standard input", read_stdin(stdin)).removesuffix("\n").removesuffix("\r")


@contextmanager
def open_output_file(name: str) -> Iterator[BinaryIO]:
    """Open a file for writing. An existing file is replaced only if the block succeeds.

    "-" means standard output. Raises CliError if binary data would go to a terminal, or OSError on I/O
    errors.
    """
    try:
        with output_file.open_output(name) as file:
            yield file
    except OutputIsTerminal as error:
        raise CliError(str(error)) from error

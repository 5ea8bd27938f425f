"""I/O for user-specified files, with one-line error messages."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from io import BufferedReader
from pathlib import Path
from typing import BinaryIO

from shoal.client.errors import CliError
from shoal_common.system import output_file
from shoal_common.system.output_file import OutputIsTerminal


def read_file(name: str, read: Callable[[BufferedReader], bytes] = BufferedReader.read) -> bytes:
    """Return a file's contents. Raises CliError that includes the file name."""
    try:
        with Path(name).open("rb") as file:
            return read(file)
    except OSError as error:
        raise CliError(f"cannot read {name}: {error.strerror or error}") from error


def read_option_file(name: str) -> bytes:
    """Like `read_file`, for options such as `--env-file`. Stops reading at the size limit of env files."""
    from stack_specs.limits import read_limited  # noqa: PLC0415 - lazy import for startup time

    return read_file(name, read_limited)


def decode_text_file(data: bytes) -> str:
    """Decode UTF-8 or UTF-16 text, honoring the byte order marks that Notepad and PowerShell write.

    Raises UnicodeDecodeError.
    """
    return data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig")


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

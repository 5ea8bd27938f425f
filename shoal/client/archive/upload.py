"""Streams archives to the daemon from a file or stdin, in chunks to keep memory use constant."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import BinaryIO

from shoal.client.errors import CliError

CHUNK_SIZE = 1 << 20


@contextmanager
def open_archive(
    stdin: BinaryIO, name: str, description: str, *, required: bool = True
) -> Iterator[Iterator[bytes] | None]:
    """Provide the chunks of the named file, or of stdin if `name` is empty.

    Raises CliError if stdin is a terminal; `description` explains the expected contents in that error. If
    `required` is false, provides None.
    """
    if not required:
        yield None
    elif name:
        try:
            file = open(name, "rb")  # noqa: SIM115 - closed below
        except OSError as error:
            raise CliError(f"cannot read {name}: {error.strerror or error}") from error
        with file:
            yield iter_chunks(file)
    elif sys.stdin.isatty():
        # Otherwise the command would hang waiting for terminal input.
        raise CliError(
            f"no input archive: expected {description}. Specify a file or pipe the archive to standard input"
        )
    else:
        yield iter_chunks(stdin)


def iter_chunks(file: BinaryIO) -> Iterator[bytes]:
    while chunk := file.read(CHUNK_SIZE):
        yield chunk

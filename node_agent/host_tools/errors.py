"""Error handling for host commands: print one line to stderr and exit with status 1."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

import click

from shoal_common.api.errors import ShoalError


def fail(message: object) -> NoReturn:
    click.echo(f"shoald: {message}", err=True)
    raise SystemExit(1)


@contextmanager
def exit_on_error() -> Iterator[None]:
    """Turn a ShoalError into an error message and exit status 1, without a traceback."""
    try:
        yield
    except ShoalError as error:
        fail(error)

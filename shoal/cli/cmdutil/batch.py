"""Batch execution for commands that take multiple names.

As in Docker, a failure does not stop the remaining names, and errors are reported at the end. Nothing is
rolled back, because each name is a separate request.
"""

from collections.abc import Callable, Iterable, Sequence

from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import CliError
from shoal.client.util.parallel import start_parallel


class SkipItem(Exception):
    """Raised to skip a name without output or failure, as in `rm --force` of a missing container."""


def run_for_each(session: Session, names: Iterable[str], action: Callable[[str], object]) -> None:
    """Run an action for each name, and print the names that succeeded.

    Raises CliError with one line per failure.
    """
    errors = []
    for name in names:
        try:
            action(name)
        except SkipItem:
            pass
        except CliError as error:
            errors.append(error.message)
        else:
            session.print_line(name)
    if errors:
        raise CliError("\n".join(errors))


def run_for_each_parallel(session: Session, names: Sequence[str], action: Callable[[str], object]) -> None:
    """Like `run_for_each`, but concurrent, for slow actions: `stop` may take ten seconds per container.

    Names are printed in argument order.
    """
    with start_parallel(names, action) as result_of:
        run_for_each(session, names, result_of)


def fetch_parallel[T](session: Session, names: Sequence[str], fetch: Callable[[str], T]) -> dict[str, T]:
    """Fetch all names in parallel and return the results by name.

    Partial failures print a warning and set exit status 1. Raises CliError if all names fail.
    """
    results, errors = dict[str, T](), list[CliError]()
    with start_parallel(names, fetch) as result_of:
        for name in names:
            try:
                results[name] = result_of(name)
            except CliError as error:
                errors.append(error)
    if errors and not results:
        raise errors[0]
    for message in dict.fromkeys(error.message for error in errors):
        session.warn_partial(message)
    return results


def fetch_each(names: Iterable[str], fetch: Callable[[str], Json]) -> tuple[list[Json], list[str]]:
    """Fetch each name in turn. Returns the objects found and the error messages for the rest."""
    objects, errors = [], []
    for name in names:
        try:
            objects.append(fetch(name))
        except CliError as error:
            errors.append(error.message)
    return objects, errors

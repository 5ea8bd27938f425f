"""Shared implementation of the `inspect` commands.

Missing objects are reported at the end, so a script still gets the others if one was removed concurrently.
"""

from collections.abc import Callable

from shoal.cli.cmdutil.batch import fetch_each
from shoal.cli.formatting.render import INSPECT_FORMAT, print_inspect
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import CliError
from shoal.client.flags.parser import SWITCH, Flag, ParsedArguments

PRETTY = Flag("pretty", SWITCH, "Print a human-readable summary")
INSPECT_FLAGS = (INSPECT_FORMAT, PRETTY)


def inspect_each(
    session: Session,
    parsed: ParsedArguments,
    fetch: Callable[[str], Json],
    *,
    kind: str,
    pretty: Callable[[Json], str] | None = None,
) -> None:
    """Fetch and print each named object. Raises CliError if any does not exist.

    `kind` is the objects' API type. `pretty` formats an object for --pretty.
    """
    output_format = parsed.flags.text("format")
    if parsed.flags.is_enabled("pretty") and output_format:
        raise CliError("--format is incompatible with human friendly format")
    use_pretty = is_pretty_requested(parsed)
    objects, errors = fetch_each(parsed.args, fetch)
    if use_pretty and pretty is not None:
        for item in objects:
            session.print_text(pretty(item))
    elif objects or not output_format:
        # JSON output is still a list if there are no objects: [].
        print_inspect(session, objects, output_format, kind)
    if errors:
        raise CliError("\n".join(errors))


def is_pretty_requested(parsed: ParsedArguments) -> bool:
    """Return True for --pretty or the equivalent --format pretty."""
    return parsed.flags.is_enabled("pretty") or parsed.flags.text("format") == "pretty"

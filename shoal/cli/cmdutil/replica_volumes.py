"""Explains that replica 1 of a stateful service uses `data`, to a user who typed `data.1`."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import wraps

from shoal.cli.session import Session
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import ParsedArguments
from shoal_common.text.escape import escape_control_chars

Handler = Callable[[Session, ParsedArguments], None]


def with_first_replica_hint(handler: Handler) -> Handler:
    """Add the hint to the error of a command whose arguments are volume names."""

    @wraps(handler)
    def run(session: Session, parsed: ParsedArguments) -> None:
        try:
            handler(session, parsed)
        except CliError as error:
            hints = [*_iter_hints(session, parsed.args)]
            if not hints:
                raise
            raise CliError("\n".join(filter(None, (error.message, *hints))), code=error.code) from error

    return run


def _iter_hints(session: Session, arguments: Sequence[str]) -> Iterator[str]:
    names = [name for name in arguments if name.endswith(".1")]
    records = {}
    with suppress(ApiError):  # not on a manager
        records = (
            {record["Name"]: record for record in session.client.list("/shoal/volumes")} if names else {}
        )
    for name in names:
        base = name.removesuffix(".1")
        claim = records.get(base, {}).get("Claim") or {}
        if name not in records and claim.get("Slot") == 1:
            yield escape_control_chars(
                f"The volume of replica 1 of {claim['ServiceName']} is named {base}, not {name}"
            )

"""`shoal whoami`: show the authenticated user, their team roles and their resource usage against limits."""

from collections.abc import Callable, Iterator
from functools import partial

from shoal.cli.commands.access.team import format_team_cpus, format_team_memory
from shoal.cli.formatting.json_format import format_compact_json
from shoal.cli.formatting.render import (
    JSON_FORMAT,
    format_fitted_table,
    format_page,
    format_table,
    is_json_format,
)
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.flags.parser import ParsedArguments

ROLE_DESCRIPTIONS = {
    "view": "view the team's stacks and logs",
    "deploy": "view and update the team's stacks, and exec into their containers",
    "lead": "all deploy permissions, plus adding and removing team members",
    "admin": "full access to the cluster",
}


def format_identity(
    identity: Json, tabulate: Callable[[list[list[str]]], str] = format_table
) -> Iterator[str]:
    """Yield the `whoami` response as human-readable lines."""
    credential = identity.get("Proof") or {}
    expiry = ""
    if credential.get("ExpiresAt"):
        expiry = f" (expires {credential['ExpiresAt'][:10]})"
    credential_note = ""
    if credential.get("Kind") in ("certificate", "token"):
        credential_note = f", authenticated by {credential['Kind']}{expiry}"
    yield f"{identity['Name']}{credential_note}"
    if identity["Administrator"]:
        yield "administrator: full access to the cluster"
    # Administrators don't have to belong to a team.
    if not identity["Teams"]:
        return
    rows = [["TEAM", "ROLE", "STACKS", "CPUS USED", "MEMORY USED"]]
    for team in identity["Teams"]:
        role = team["Members"].get(identity["Name"], "")
        rows.append(
            [
                team["Name"],
                role,
                ", ".join(team["Stacks"]),
                *(
                    _format_quota_usage(team, format_amount)
                    for format_amount in (format_team_cpus, format_team_memory)
                ),
            ]
        )
    yield ""
    yield from tabulate(rows).splitlines()
    yield ""
    for role in dict.fromkeys(row[1] for row in rows[1:]):
        yield f"{role}: {ROLE_DESCRIPTIONS.get(role, '')}"


def _format_quota_usage(team: Json, format_amount: Callable[[Json, str], str]) -> str:
    """Format a team's usage against its limit, such as "2 of 4"."""
    used, limit = format_amount(team, "Used"), format_amount(team, "Limit")
    if limit != "any":
        return f"{used} of {limit}"
    return "no limit" if used in ("unlimited", "-") else f"{used}, no limit"


def _whoami(session: Session, parsed: ParsedArguments) -> None:
    use_json = is_json_format(parsed.flags)
    identity = session.client.get("/shoal/whoami")
    lines = format_identity(identity, partial(format_fitted_table, session))
    session.print_text(format_compact_json(identity) if use_json else format_page([*lines]))


whoami = Command(
    "whoami",
    _whoami,
    help="Show your teams, permissions and remaining quota",
    flags=(JSON_FORMAT,),
    scope="cluster",
)

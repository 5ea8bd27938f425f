"""`shoal audit`: shows the swarm's audit log. The managers retain the last 5,000 entries."""

from shoal.cli.formatting.columns import Column, print_objects
from shoal.cli.formatting.render import FORMAT, QUIET
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.flags.key_values import FILTER, group_filters
from shoal.client.flags.parser import SWITCH, TEXT, Flag, ParsedArguments
from shoal.client.flags.timestamps import parse_since
from shoal.client.util import humanize

COLUMNS = (
    Column("At", "AT", lambda entry, context: humanize.format_time_ago(entry["At"], now=context.now)),
    Column("Time", "TIME", lambda entry, _: entry["At"]),
    Column("By", "BY", lambda entry, _: entry["By"]),
    Column("What", "WHAT", lambda entry, _: entry["What"]),
    Column("Details", "DETAILS", lambda entry, _: entry.get("Details") or ""),
    Column("Stack", "STACK", lambda entry, _: entry.get("Stack") or ""),
    Column("Index", "INDEX", lambda entry, _: str(entry["Index"])),
)


def _audit(session: Session, parsed: ParsedArguments) -> None:
    flags = parsed.flags
    entries = session.client.list(
        "/shoal/audit", group_filters(flags.get_list("filter")), **parse_since(flags)
    )
    print_objects(
        session,
        COLUMNS,
        ("Time" if flags.is_enabled("timestamps") else "At", "By", "What", "Details"),
        entries,
        flags,
        key="Index",
    )


audit = Command(
    "audit",
    _audit,
    help="Show the cluster audit log",
    flags=(
        Flag("filter", FILTER, "Filter entries (e.g. user=ann or stack=shop)", short="f"),
        FORMAT,
        QUIET,
        Flag("since", TEXT, "Show entries after a timestamp or relative time (e.g. 1d or yesterday)"),
        Flag("timestamps", SWITCH, "Show exact timestamps", short="t"),
    ),
    scope="cluster",
)

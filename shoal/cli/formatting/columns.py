"""Declarative column definitions for list commands: field name, header and cell formatter.

Table columns and --format fields come from the same definitions, so they always render identically.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from typing import Any, NamedTuple

from shoal.cli.formatting.render import Listing, Row, get_output_format, print_listing, truncate
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.flags.parser import Flags
from shoal.client.util import humanize
from shoal_common.text.humanize import humanize_duration


class CellContext(NamedTuple):
    """Options passed to cell formatters."""

    now: datetime
    no_trunc: bool = False
    """True to disable truncation."""


class Column(NamedTuple):
    """A table column.

    If `header` is None, it is a template-only method such as `{{.Label "name"}}`.
    """

    field: str
    header: str | None
    cell: Callable[[Json, CellContext], Any]


def build_listing(columns: Sequence[Column], default_fields: Iterable[str], *, key: str = "ID") -> Listing:
    """Build a Listing from columns. `key` is the field that --quiet prints."""
    headers = {column.field: column.header for column in columns if column.header is not None}
    return Listing(headers, tuple(default_fields), key=key)


def print_objects(
    session: Session,
    columns: Sequence[Column],
    default_fields: Iterable[str],
    objects: Iterable[Json],
    flags: Flags,
    *,
    key: str = "ID",
) -> None:
    """Print the objects according to --format, --quiet and --no-trunc."""
    context = CellContext(humanize.utc_now(), no_trunc=flags.is_enabled("no-trunc"))
    rows: list[Row] = []
    for item in objects:
        rows.append({column.field: column.cell(item, context) for column in columns})
    print_listing(
        session,
        build_listing(columns, default_fields, key=key),
        rows,
        get_output_format(flags),
        quiet=flags.is_enabled("quiet"),
        no_trunc=context.no_trunc,
    )


def format_labels(item: Json) -> str:
    """Format labels as comma-separated KEY=VALUE pairs, sorted by key."""
    return ",".join(f"{key}={value}" for key, value in sorted((item.get("Labels") or {}).items()))


def make_label_getter(item: Json) -> Callable[[str], str]:
    """Return the function that implements `{{.Label "name"}}`."""
    labels: Mapping[str, str] = item.get("Labels") or {}
    return lambda name: labels.get(name, "")


def format_description(text: str, context: CellContext) -> str:
    """Collapse free-form text to one line and truncate it like the Docker CLI."""
    line = " ".join(text.split())
    return line if context.no_trunc else truncate(line, 45)


def format_unix_time_ago(seconds: float, *, now: datetime) -> str:
    """Format a Unix timestamp as a relative time, such as "3 minutes ago"."""
    return humanize_duration(now - datetime.fromtimestamp(seconds, now.tzinfo)) + " ago"

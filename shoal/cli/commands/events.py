"""`events` and `system events`: stream events from the swarm and this node's engine.

Without --until, the command runs until Ctrl-C or until its output pipe closes.
"""

from contextlib import suppress
from datetime import UTC, datetime

from shoal.cli.formatting.json_format import format_compact_json
from shoal.cli.formatting.render import INSPECT_FORMAT, render_template
from shoal.cli.framework.command import Command, Names
from shoal.cli.session import Session
from shoal.client.connection.client import Json, encode_filters, iter_json_stream
from shoal.client.flags.key_values import FILTER, group_filters
from shoal.client.flags.parser import TEXT, Flag, ParsedArguments
from shoal.client.flags.timestamps import parse_time_range
from shoal_common.text.escape import escape_control_chars


def _events(session: Session, parsed: ParsedArguments) -> None:
    output_format = parsed.flags.text("format")
    query = {
        **parse_time_range(parsed.flags),
        **encode_filters(group_filters(parsed.flags.get_list("filter"))),
    }
    with session.client.stream("/events", query) as response, suppress(KeyboardInterrupt):
        if since := response.headers.get("shoal-complete-since"):
            session.warn(f"This manager's history of cluster events is incomplete before {since}")
        for event in iter_json_stream(response):
            session.out.write(format_event(event, output_format, on_terminal=session.is_terminal) + "\n")
            session.flush()


def format_event(event: Json, output_format: str, *, on_terminal: bool = False) -> str:
    """Format an event as a human-readable line, as JSON or with a template.

    Templates can still use the `id` and `status` fields from older API versions.
    """
    if output_format == "json":
        return format_compact_json(event)
    actor = event.get("Actor") or {}
    if output_format:
        return render_template(
            output_format,
            event,
            "Event",
            on_terminal=on_terminal,
            defaults={"id": actor.get("ID", ""), "status": event.get("Action", "")},
        )
    attributes = ", ".join(f"{key}={value}" for key, value in sorted((actor.get("Attributes") or {}).items()))
    text = (
        f"{format_event_time(event)} {event.get('Type', '')} {event.get('Action', '')} {actor.get('ID', '')}"
    )
    return escape_control_chars(f"{text} ({attributes})" if attributes else text)


def format_event_time(event: Json) -> str:
    """Format the event time with nanosecond precision in the local time zone, as `--since` accepts it."""
    nanoseconds = int(event.get("timeNano") or int(event.get("time") or 0) * 1_000_000_000)
    # datetime has no nanoseconds, so they are formatted separately.
    timestamp = datetime.fromtimestamp(nanoseconds // 1_000_000_000, UTC).astimezone()
    zone = timestamp.strftime("%z")
    # strftime produces +0100, but the API expects +01:00.
    offset = "Z" if zone == "+0000" else f"{zone[:3]}:{zone[3:]}"
    return f"{timestamp:%Y-%m-%dT%H:%M:%S}.{nanoseconds % 1_000_000_000:09d}{offset}"


events = Command(
    "events",
    _events,
    help="Stream events in real time",
    flags=(
        Flag("filter", FILTER, "Filter events (e.g. type=service)", short="f"),
        INSPECT_FORMAT._replace(short=""),
        Flag(
            "since",
            TEXT,
            "Show events after a timestamp (e.g. 2013-01-02T13:23:37Z) or relative time (e.g. 42m)",
        ),
        Flag("until", TEXT, "Stop streaming at a timestamp or relative time"),
    ),
    scope="cluster",
    names=Names("nothing", "resolve", "project events", is_top_level_only=True),
)

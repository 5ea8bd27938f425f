"""`status --since`: prints the managers' timeline, in the user's time zone."""

from collections.abc import Iterator
from datetime import datetime

from shoal.cli.formatting.json_format import format_compact_json
from shoal.cli.formatting.render import format_page, is_json_format
from shoal.cli.output import get_terminal_width
from shoal.cli.session import Session
from shoal.cli.text_width import wrap_words
from shoal.client.connection.client import Json
from shoal.client.flags.parser import Flags
from shoal.client.flags.timestamps import parse_since

_TIME = "%H:%M:%S"
_INDENT = len("00:00:00 ! ")


def print_timeline(session: Session, flags: Flags, *, stack: str = "", service: str = "") -> None:
    use_json = is_json_format(flags)
    timeline = session.client.get(
        "/shoal/timeline", {**parse_since(flags), "stack": stack, "service": service}
    )
    if use_json:
        session.print_line(format_compact_json(timeline))
    else:
        width = get_terminal_width() if session.is_terminal else 0
        session.print_text(format_page([*format_timeline(timeline, width)]))


def format_timeline(timeline: Json, width: int = 0) -> Iterator[str]:
    """Yield the entries under a heading for each day, and then the gaps. A failure is marked with `!`."""
    day = ""
    for entry in timeline["Entries"]:
        at = _parse_time(entry["At"])
        if day != (heading := f"{at:%A, %Y-%m-%d} ({at:%Z})"):
            yield from ("", heading) if day else (heading,)
            day = heading
        text = f"{at:{_TIME}} {'!' if entry['IsFailure'] else ' '} {_describe(entry, at)}"
        yield from wrap_words(text, width, indent=_INDENT)
    if not day:
        yield f"Nothing was recorded since {_format_date(timeline['Since'])}"
    gaps = [
        f"Some {gap['Records']} before {_format_date(gap['Before'])} are missing"
        for gap in timeline["Missing"]
    ]
    if gaps:
        yield ""
    for gap in gaps:
        yield from wrap_words(f"Note: {gap}", width, indent=len("Note: "))


def _describe(entry: Json, at: datetime) -> str:
    facts = [f"by {entry['By']}"] if entry["By"] else []
    if entry["Count"] > 1:
        last = _parse_time(entry["LastAt"])
        facts.append(
            f"{entry['Count']} times until {last:{_TIME if last.date() == at.date() else f'%a {_TIME}'}}"
        )
    if "Seconds" in entry:
        suffix = " so far" if entry["IsOngoing"] else " in all" if entry["Count"] > 1 else ""
        facts.append(f"for {_format_seconds(entry['Seconds'])}{suffix}")
    text = entry["Text"] + (f" [{', '.join(facts)}]" if facts else "")
    return f"{text}: {entry['Reason']}" if entry["Reason"] else str(text)


def _format_seconds(total: int) -> str:
    minutes, seconds = divmod(total, 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}h{minutes:02}m" if hours else f"{minutes}m{seconds:02}s" if minutes else f"{seconds}s"


def _parse_time(text: str) -> datetime:
    return datetime.fromisoformat(text).astimezone()


def _format_date(text: str) -> str:
    return f"{_parse_time(text):%Y-%m-%d {_TIME}}"

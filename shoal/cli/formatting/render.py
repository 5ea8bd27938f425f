"""Output of lists and objects as tables, JSON or Go templates.

A row maps field names (`.Name`) to their text, and serves both tables and templates. Piped tables match the
Docker CLI exactly, because scripts parse them. On a terminal, tables are colored and fitted to the width; see
`shoal.cli.formatting.table`. Names and messages are untrusted, so their control characters are escaped on a
terminal. Piped template output is left unchanged.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from shoal.cli.formatting.json_format import format_compact_json, format_indented_json
from shoal.cli.output import get_terminal_width
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.errors import CliError
from shoal.client.flags.parser import SWITCH, TEXT, Flag, Flags
from shoal_common.text.escape import escape_control_chars
lazy from shoal.cli.formatting import template_types
lazy from shoal.cli.formatting.table import format_terminal_table
lazy from shoal.cli.formatting.template_types import escape_for_terminal
lazy from shoal_common.template.evaluate import GoTemplate, reject_missing_key
lazy from shoal_common.template.functions import DOCKER_FUNCTIONS, GO_FUNCTIONS, Function, to_json
lazy from shoal_common.template.syntax import TemplateError

FORMAT = Flag("format", TEXT, "Output format: 'table' (default), 'table TEMPLATE', 'json' or a Go template")
"""The --format flag for list commands."""


def make_format_flag(config_key: str) -> Flag:
    """Return a --format flag whose default is read from `config_key` in Docker's config.json."""
    return FORMAT._replace(config_key=config_key)


INSPECT_FORMAT = Flag("format", TEXT, "Output format: 'json' or a Go template", short="f")
"""The --format flag for inspect commands, which have no table format."""
QUIET = Flag("quiet", SWITCH, "Print only IDs", short="q")
NO_TRUNC = Flag("no-trunc", SWITCH, "Do not truncate output")
JSON_FORMAT = Flag("format", TEXT, "Output format: 'json' for the raw API response")
"""The --format flag for commands that print prose."""

Row = Mapping[str, Any]


class Listing(NamedTuple):
    """The fields and headers of a list command's output."""

    headers: Mapping[str, str]
    """Header for every field available to templates."""
    default_fields: Sequence[str]
    raw: Mapping[str, str] = {}
    """Maps names to fields for --format raw, which only some Docker commands support."""
    key: str = "ID"
    """The field printed by --quiet."""

    def with_column(self, field: str, header: str, *, after: str) -> Listing:
        """Return the listing with one more default column."""
        fields = list(self.default_fields)
        fields.insert(fields.index(after) + 1, field)
        return self._replace(headers={**self.headers, field: header}, default_fields=fields)


# -- listings ------------------------------------------------------------------------------------------------
def print_listing(
    session: Session,
    listing: Listing,
    rows: Sequence[Row],
    output_format: str,
    *,
    quiet: bool = False,
    no_trunc: bool = False,
) -> None:
    """Print rows according to --format, --quiet and --no-trunc.

    A template is applied to each row. With the `table` prefix, it is also applied to the headers, and tabs
    separate columns. Only values are escaped, so the template itself can contain color codes.
    """
    # A template takes precedence over --quiet, as in the Docker CLI.
    if output_format in {"", "table"} and quiet:
        session.out.writelines(f"{escape_control_chars(str(row[listing.key]))}\n" for row in rows)
    elif output_format in {"", "table"}:
        lines = [[listing.headers[field] for field in listing.default_fields]]
        for row in rows:
            cells = [row[field] for field in listing.default_fields]
            lines.append([cell if isinstance(cell, str) else str(cell) for cell in cells])
        session.out.write(format_fitted_table(session, lines, no_trunc=no_trunc))
    elif output_format == "json":
        session.out.writelines(_format_row_json(row) + "\n" for row in rows)
    elif output_format == "raw" and listing.raw:
        for row in rows:
            for name, field in listing.raw.items():
                session.out.write(f"{name}: {escape_control_chars(str(row[field]))}\n")
            session.out.write("\n")
    elif output_format.startswith("table "):
        template = output_format.removeprefix("table ")
        texts = _render_rows(template, [listing.headers], is_header=True)
        texts += _render_rows(template, [_escape_row(row, escape_control_chars) for row in rows])
        lines = []
        for text in texts:
            lines += [line.split("\t") for line in text.split("\n")]
        session.out.write(format_table(lines))
    else:
        session.out.writelines(
            line + "\n" for line in _render_rows(output_format, _escape_rows_for_terminal(session, rows))
        )


def format_fitted_table(session: Session, lines: Sequence[Sequence[str]], *, no_trunc: bool = False) -> str:
    """Format a table for the session's output. On a terminal, it is colored and fitted to the width."""
    if not session.is_terminal:
        return format_table(lines)
    complete = [[cell.full if isinstance(cell, Abbreviated) else cell for cell in line] for line in lines]
    max_width = 0 if no_trunc else get_terminal_width()
    return format_terminal_table(_escape_cells(complete), max_width=max_width, use_color=session.use_color)


def format_table(lines: Sequence[Sequence[str]], *, min_width: int = 10) -> str:
    """Align cells in columns at least `min_width` wide, including three spaces of padding.

    The last cell of a line is not padded. Matches Go's tabwriter as configured by the Docker CLI.
    """
    lines = _escape_cells(lines)
    columns = max(map(len, lines), default=0)
    widths = [min_width] * (columns - 1)
    for line in lines:
        for column, cell in enumerate(line[:-1]):
            widths[column] = max(widths[column], len(cell) + 3)
    text = ""
    for line in lines:
        for cell, width in zip(line[:-1], widths, strict=False):
            text += f"{cell:<{width}}"
        text += f"{line[-1]}\n"
    return text


def _escape_cells(lines: Sequence[Sequence[str]]) -> list[list[str]]:
    return [[escape_control_chars(cell) for cell in line] for line in lines]


def format_page(lines: Sequence[str]) -> str:
    """Join lines for display, escaping embedded newlines and other control characters except tabs."""
    return "\n".join(escape_control_chars(line, keep="\t") for line in lines)


# -- single objects ------------------------------------------------------------------------------------------
def print_inspect(session: Session, objects: Sequence[Json], output_format: str, kind: str) -> None:
    """Print objects as JSON, or render each with a template.

    JSON output is always an array, as in the Docker CLI. `kind` is the API type name; see `template_types`.
    """
    if output_format == "json":
        session.print_text(format_compact_json(objects))
    elif output_format == "" or (output_format, kind) == ("raw", "Service"):
        session.print_text(format_indented_json(objects))
    else:
        for item in objects:
            print_template(session, output_format, item, kind)


def print_template(session: Session, output_format: str, value: Json, kind: str) -> None:
    """Render an object with a template and print the result."""
    session.out.write(render_template(output_format, value, kind, on_terminal=session.is_terminal) + "\n")


def render_template(
    output_format: str,
    value: Json,
    kind: str,
    *,
    on_terminal: bool = False,
    defaults: Mapping[str, str] | None = None,
) -> str:
    """Render an API object with a Go template. Raises CliError if the template is invalid.

    `defaults` supplies values for missing fields. With `on_terminal`, control characters in the object's
    strings are escaped.
    """
    escape = template_types.escape_for_terminal if on_terminal else str
    dot = template_types.to_template_value(kind, {**(defaults or {}), **value}, escape)
    # {{json .}} prints the original object, without the defaults.
    dot.raw = value
    try:
        return GoTemplate(output_format, functions=DOCKER_FUNCTIONS).render(dot)
    except TemplateError as error:
        raise CliError(f"template parsing error: {error}") from error


def is_json_format(flags: Flags) -> bool:
    """Return True if --format is json. Raises CliError for any other format.

    For commands that use JSON_FORMAT, whose prose output has no template fields.
    """
    output_format = flags.text("format")
    if output_format not in {"", "json"}:
        raise CliError(f'unknown format "{output_format}": only json is supported')
    return output_format == "json"


# -- cell helpers --------------------------------------------------------------------------------------------
class Abbreviated(str):
    """A cell that is short for scripts, as in the Docker CLI. A table on a terminal shows `full` instead."""

    __slots__ = ("full",)
    full: str


def truncate(text: str, max_length: int, *, quote: str = "") -> str:
    """Truncate `text` to `max_length` characters, including a trailing ellipsis, and put it in `quote`."""
    if len(text) <= max_length:
        return f"{quote}{text}{quote}"
    cell = Abbreviated(f"{quote}{text[: max_length - 1]}…{quote}")
    cell.full = f"{quote}{text}{quote}"
    return cell


# -- row templates -------------------------------------------------------------------------------------------
def _escape_rows_for_terminal(session: Session, rows: Sequence[Row]) -> Sequence[Row]:
    """Escape row values if the output is a terminal."""
    if not session.is_terminal:
        return rows
    return [_escape_row(row, escape_for_terminal) for row in rows]


def _escape_row(row: Row, escape: Callable[[str], str]) -> Row:
    """Apply `escape` to the row's strings and to the results of its methods."""

    def escape_value(value: Any) -> Any:
        if isinstance(value, str):
            return escape(value)
        if callable(value):
            return lambda *words: escape(value(*words))
        return value

    return {name: escape_value(value) for name, value in row.items()}


def _render_rows(output_format: str, rows: Sequence[Row], *, is_header: bool = False) -> list[str]:
    """Render each row with the template. Raises CliError for an invalid template or unknown field.

    With `is_header`, the row holds table headers and formatting functions become no-ops, so the header for
    `{{upper .Name}}` is NAME.
    """

    def row_to_json(value: Any) -> str:
        return _format_row_json(value) if isinstance(value, Mapping) else to_json(value)

    def unchanged(text: Any, *_: Any) -> str:
        return text if isinstance(text, str) else ""

    functions = {**DOCKER_FUNCTIONS, "json": Function(row_to_json)}
    if is_header:
        functions |= dict.fromkeys(
            DOCKER_FUNCTIONS.keys() - GO_FUNCTIONS.keys(), Function(unchanged, 1, None)
        )
        # The header for {{.Label "rack"}} is `rack`, as in the Docker CLI.
        rows = [{**row, "Label": str} for row in rows]
    # The shell passes \t and \n as literal two-character sequences.
    source = output_format.replace("\\t", "\t").replace("\\n", "\n")
    try:
        template = GoTemplate(source, functions=functions, on_missing=reject_missing_key)
        return [template.render(row) for row in rows]
    except TemplateError as error:
        raise CliError(f"template parsing error: {error}") from error


def _format_row_json(row: Row) -> str:
    """Serialize a row as JSON, omitting methods such as .Label.

    Docker escapes <, > and & in this output only.
    """
    plain = {name: row[name] for name in sorted(row) if not callable(row[name])}
    return format_compact_json(plain).replace("&", "\\u0026").replace("<", "\\u003c").replace(">", "\\u003e")


def get_output_format(flags: Flags) -> str:
    """Return the --format value, or an empty string if it is unset."""
    return flags.text("format").strip()

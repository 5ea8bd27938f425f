"""A table on a terminal fits it without cutting a cell, and has colors for states."""

import importlib
import io
import pkgutil
import re
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest
from hypothesis import given
from hypothesis import strategies as st

import shoal.cli.commands
import shoal.cli.views
from shoal.cli.formatting.columns import Column
from shoal.cli.formatting.render import Listing, format_table, print_listing
from shoal.cli.formatting.table import (
    GRAY,
    GREEN,
    OPTIONAL_COLUMNS,
    RED,
    YELLOW,
    format_terminal_table,
    get_cell_color,
)
from shoal.cli.session import Session
from shoal.cli.text_width import display_width, truncate_to_width, wrap_words
from shoal.cli.views import task_table

HEADERS = ["CONTAINER ID", "IMAGE", "COMMAND", "STATUS", "PORTS", "NAMES"]
ROW = [
    "0123456789ab",
    "example.com/team/app:1.2.3",
    '"sleep 1000"',
    "Up 3 minutes",
    "0.0.0.0:8080->80/tcp, [::]:8080->80/tcp",
    "web",
]


CAUSE = "no suitable node (scheduling constraints not satisfied on 2 nodes; insufficient memory on 1 node)"
LONG_CELLS = {
    **dict.fromkeys(("NAME", "NAMES", "CONTAINER"), "guestbook_worker.12.j0d6vq1u9pz3w8k5m2x7c4nab"),
    **dict.fromkeys(("NODE", "HOSTNAME"), "ubuntu-4gb-fsn1-2"),
    **dict.fromkeys(("STATUS", "CURRENT STATE"), "Up About a minute (health: starting)"),
    **dict.fromkeys(("ERROR", "REASON", "DESCRIPTION", "MESSAGE", "PROBLEM"), CAUSE),
    **dict.fromkeys(("PORTS", "HOST NAMES"), "guestbook.staging.example.org, www.guestbook.example.org"),
    "ID": "j0d6vq1u9pz3w8k5m2x7c4nab *",
    "IMAGE": "registry.example.org/team/guestbook-web:260c463ec9f7",
}


def find_tables() -> Iterator[tuple[str, list[str]]]:
    """Yield the headers of every table that the CLI declares."""
    for package in (shoal.cli.commands, shoal.cli.views):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            for name, value in vars(importlib.import_module(module.name)).items():
                if isinstance(value, Listing):
                    yield f"{module.name}.{name}", [value.headers[field] for field in value.default_fields]
                elif type(value) is tuple and value and all(isinstance(item, Column) for item in value):
                    yield f"{module.name}.{name}", [column.header for column in value if column.header]


def test_every_table_fits_80_columns_and_loses_only_optional_columns() -> None:
    tables = dict(find_tables())
    for name, headers in tables.items():
        row = [LONG_CELLS.get(header, f"value-of-{index}.") for index, header in enumerate(headers)]
        text = format_terminal_table([headers, row], max_width=80, use_color=False)
        assert max(map(len, text.splitlines())) <= 80, f"{name}\n{text}"
        for header, cell in zip(headers, row, strict=True):
            is_complete = {*cell.split()} <= {*text.split()}
            assert is_complete or header in OPTIONAL_COLUMNS, f"{name}: {header}\n{text}"
    assert OPTIONAL_COLUMNS.keys() <= {header for headers in tables.values() for header in headers}


@pytest.mark.parametrize(
    ("width", "shown"),
    [
        (126, HEADERS),
        (115, ["CONTAINER ID", "IMAGE", "STATUS", "PORTS", "NAMES"]),
        (90, ["IMAGE", "STATUS", "PORTS", "NAMES"]),
        (60, ["STATUS", "PORTS", "NAMES"]),
    ],
)
def test_least_useful_columns_are_hidden_first(width: int, shown: list[str]) -> None:
    header = format_terminal_table([HEADERS, ROW], max_width=width, use_color=False).splitlines()[0]
    assert re.split(" {2,}", header) == shown


def test_id_and_age_stay_if_nothing_else_identifies_the_row() -> None:
    lines = [["ID", "CREATED", "REPOSITORY"], ["0123456789ab", "2 hours ago", "s3:" + "x" * 60]]
    assert format_terminal_table(lines, max_width=80, use_color=False).splitlines() == [
        "ID            CREATED",
        "0123456789ab  2 hours ago",
        f"    Repository: {lines[1][2]}",
    ]


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def print_failed_task(out: io.StringIO, output_format: str = "", *, no_trunc: bool = False) -> str:
    task = {"ID": "a" * 25, "DesiredState": "running", "Status": {"State": "pending", "Err": CAUSE}}
    row = task_table.build_task_row(task, "web.1", "", now=datetime.now(UTC), no_trunc=no_trunc)
    session = Session(host=None, tls=None, env={"NO_COLOR": "1"}, config_dir="", out=out)
    print_listing(session, task_table.LISTING, [row], output_format, no_trunc=no_trunc)
    return out.getvalue()


def test_only_the_default_table_on_a_terminal_is_fitted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert print_failed_task(Terminal()).splitlines() == [
        "NAME   DESIRED STATE  CURRENT STATE  ERROR",
        'web.1  Running        Pending        "no suitable node (scheduling constraints',
        "                                     not satisfied on 2 nodes; insufficient",
        '                                     memory on 1 node)"',
    ]
    assert f'"{CAUSE[:29]}…"' in print_failed_task(io.StringIO())
    for output_format, no_trunc in (("", True), ("table {{.ID}}\t{{.Error}}", False), ("json", False)):
        piped = print_failed_task(io.StringIO(), output_format, no_trunc=no_trunc)
        assert print_failed_task(Terminal(), output_format, no_trunc=no_trunc) == piped


def test_list_without_spaces_wraps_at_its_commas() -> None:
    assert wrap_words("a.example.org->80,b.example.org->80 1,000", 20) == [
        "a.example.org->80,",
        "b.example.org->80",
        "1,000",
    ]


def test_wrapping_keeps_commands_and_long_words_whole() -> None:
    text = "  Run `shoal service why web` or open https://notes.example.org/health now"
    assert wrap_words(text, 20) == [
        "  Run",
        "  `shoal service why web`",
        "  or open",
        "  https://notes.example.org/health",
        "  now",
    ]


def test_with_room_enough_it_is_the_table_that_a_pipe_gets() -> None:
    assert format_terminal_table([HEADERS, ROW], max_width=300, use_color=False) == format_table(
        [HEADERS, ROW]
    )


def test_columns_stand_in_line_below_letters_that_take_two() -> None:
    rows = [
        ["0123456789ab", image, '"sleep"', "Up", "", "web"]
        for image in ("数据库/主服务器:最新版本-很长的名字", "cafe\u0301", "plain")
    ]
    shown = format_terminal_table([HEADERS, *rows], max_width=70, use_color=False).splitlines()
    assert {display_width(line[: line.index("web")]) for line in shown[1:]} == {shown[0].index("NAMES")}
    assert max(map(display_width, shown)) <= 70


@pytest.mark.parametrize(
    ("text", "most", "shown"),
    [("日本語", 6, "日本語"), ("日本語", 5, "日本…"), ("日本語", 4, "日…"), ("abc", 2, "a…")],
)
def test_a_cell_is_cut_between_letters(text: str, most: int, shown: str) -> None:
    assert truncate_to_width(text, most) == shown


@given(
    st.lists(st.lists(st.text("ab c", max_size=40), min_size=6, max_size=6), max_size=4), st.integers(1, 200)
)
def test_no_word_of_a_required_column_is_lost(rows: list[list[str]], room: int) -> None:
    words = format_terminal_table([HEADERS, *rows], max_width=room, use_color=False).split()
    for row in rows:
        for header, cell in zip(HEADERS, row, strict=True):
            assert header in OPTIONAL_COLUMNS or {*cell.split()} <= {*words}


@pytest.mark.parametrize(
    ("header", "cell", "colour"),
    [
        ("STATUS", "Up 3 minutes", GREEN),
        ("STATUS", "Up 3 minutes (not ready)", YELLOW),
        ("STATUS", "Up 3 minutes (unhealthy)", RED),
        ("STATUS", "Up 3 seconds (health: starting)", YELLOW),
        ("STATUS", "Exited (0) 5 minutes ago", GRAY),
        ("STATUS", "Exited (137) 5 minutes ago", RED),
        ("STATUS", "Down", RED),
        ("CURRENT STATE", "Pending 3 seconds ago", YELLOW),
        ("MANAGER STATUS", "Leader", ""),
        ("MANAGER STATUS", "Unreachable", RED),
        ("REPLICAS", "3/3", ""),
        ("REPLICAS", "1/3 (max 2 per node)", YELLOW),
        ("REPLICAS", "0/3", RED),
        ("REPLICAS", "0/0", ""),
        ("ERROR", "no suitable node", RED),
        ("NAMES", "Down", ""),
    ],
)
def test_states_have_the_colours_of_what_they_mean(header: str, cell: str, colour: str) -> None:
    assert get_cell_color(header, cell) == colour
    plain = format_terminal_table([[header, "NAME"], [cell, "x"]], max_width=100, use_color=False)
    assert (
        re.sub(
            r"\x1b\[\d+m",
            "",
            format_terminal_table([[header, "NAME"], [cell, "x"]], max_width=100, use_color=True),
        )
        == plain
    )

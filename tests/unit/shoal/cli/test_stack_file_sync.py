"""Users who change a service at a terminal read in one line what became of its stack's file. Scripts get the
same output as before.
"""

import io
from types import SimpleNamespace
from typing import Any, cast

import pytest

from shoal.cli.stack_file_sync import STACK_NAMESPACE_LABEL, format_sync_result, sync_change_to_stack_file
from shoal.client.connection.client import Json
from shoal.client.errors import ApiError
from shoal.client.flags.parser import Flags
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")
LINE = {"Line": 13, "Before": "  memory: 32M", "After": "  memory: 64M"}
SHOP = {"ID": "s1", "Version": {"Index": 7}, "Spec": {"Labels": {STACK_NAMESPACE_LABEL: "shop"}}}


@pytest.mark.parametrize(
    "answer",
    [
        {},
        {"Stack": "shop", "Lines": []},
        {"Stack": "shop", "Lines": [LINE]},
        {"Stack": "shop", "Lines": [{**LINE, "After": None}]},
        {"Stack": "shop", "Lines": [LINE, {**LINE, "Line": 15}]},
        {"Stack": "shop", "Problem": "environment comes from an alias"},
        {"Stack": "shop", "Lines": [LINE], "Repository": "https://git.example/ops", "Path": "shop.yml"},
    ],
)
def test_one_line_says_it(answer: Json) -> None:
    GOLDEN.check(f"stack file edit: {answer}", format_sync_result(answer))


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


def written(err: io.StringIO, service: Json, flags: Flags | None = None, status: int = 0) -> list[object]:
    """Return the requests, and let `err` have what is said."""
    asked = list[object]()

    def post(path: str, _: object, query: object) -> Json:
        asked.append((path, query))
        if status:
            raise ApiError(status, "no leader")
        return {"Stack": "shop", "Lines": [LINE]}

    client = SimpleNamespace(post=post)
    session = SimpleNamespace(client=client, err=err, warn=err.write)
    sync_change_to_stack_file(cast("Any", session), service, flags)
    return asked


def test_scripts_read_nothing_new() -> None:
    script, terminal = io.StringIO(), Terminal()
    request = ("/shoal/services/s1/file", {"since": 7})
    assert written(script, SHOP) == written(terminal, SHOP) == [request]
    assert (script.getvalue(), terminal.getvalue()) == (
        "",
        format_sync_result({"Stack": "shop", "Lines": [LINE]}),
    )
    assert written(terminal, SHOP, Flags({"write-file": False})) == []
    assert written(terminal, {**SHOP, "Spec": {}}) == []


def test_a_removed_service_is_skipped_and_a_failure_is_reported() -> None:
    older, failing = Terminal(), Terminal()
    written(older, SHOP, status=404)
    written(failing, SHOP, status=503)
    assert older.getvalue() == ""
    assert failing.getvalue().endswith(": no leader")

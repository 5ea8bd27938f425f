"""What the logs of a service lack is said in words that a reader understands."""

from io import BytesIO, StringIO
from types import SimpleNamespace
from typing import Any, cast

import pytest

from shoal.cli.commands.services.service_logs import PrefixFormatter, _print_prefixed_lines, logs_command
from shoal.cli.session import Session
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import parse_args
from shoal_common.formats.docker_logs import format_log_context
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")


class Swarm:
    """It has node w2, and no services."""

    def __init__(self, error: ApiError | None = None) -> None:
        self.error = error

    def get(self, path: str, query: object = None) -> Any:
        if path == "/nodes/n2":
            return {"Description": {"Hostname": "w2"}}
        raise ApiError(404, f"{path} not found")

    def list(self, path: str, filters: object = None) -> list[Any]:
        return []

    def stream(self, path: str, query: object) -> Any:
        raise self.error


def session(swarm: Swarm) -> Session:
    return cast("Session", SimpleNamespace(client=swarm))


def test_a_line_about_a_node_begins_with_its_name() -> None:
    heads = PrefixFormatter(session(Swarm()), parse_args([], logs_command.flags).flags, slot_width=1)
    assert (
        heads.get_prefix(format_log_context(node_id="n2", service_id="", task_id="").encode()) == b"w2    | "
    )


@pytest.mark.parametrize(
    ("case", "message", "details"),
    [
        ("not searched", "x", {"kind": "service", "name": "web"}),
        ("all nodes searched", "x", {"kind": "service", "node_errors": []}),
        ("a node is down", "x", {"kind": "service", "node_errors": ["w2 is down"]}),
        ("unknown message", "no such service", None),
    ],
)
def test_who_finds_nothing_is_told_where_it_may_be(case, message, details):
    swarm = Swarm(ApiError(404, message, "not_found" if details else "", details))
    with GOLDEN.raises(CliError, f"logs of a missing service: {case}"):
        logs_command.handler(session(swarm), parse_args(["web"], logs_command.flags))


def test_who_searches_only_the_last_lines_is_told_so_without_a_match() -> None:
    def said(*words: str) -> str:
        here = cast("Any", SimpleNamespace(client=Swarm(), err=StringIO()))
        _print_prefixed_lines(
            here, parse_args(words, logs_command.flags).flags, cast("Any", BytesIO()), slot_width=1
        )
        return str(here.err.getvalue())

    GOLDEN.check("logs: no match within --tail", said("--grep", "timeout", "--tail", "3", "web"))
    assert not said("--grep", "timeout", "web")
    assert not said("--tail", "3", "web")

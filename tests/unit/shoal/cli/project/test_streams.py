"""The logs of several services arrive in one stream, and one that fails does not hide the others."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, cast

import pytest

from shoal.cli.project.streams import merge_streams
from shoal.cli.session import Session
from shoal.client.connection.client import Client
from shoal.client.errors import CliError


class Connections:
    """The part of a session that streams need."""

    @contextmanager
    def open_client(self) -> Iterator[Any]:
        yield None


SESSION = cast("Session", Connections())


def web(_: Client) -> Iterator[str]:
    yield from ("GET /", "GET /about")


def broken(_: Client) -> Iterator[str]:
    yield "starting"
    raise CliError("the node does not answer")


def test_all_streams_are_read_to_their_end() -> None:
    assert sorted(merge_streams(SESSION, [web, web])) == ["GET /", "GET /", "GET /about", "GET /about"]
    assert [*merge_streams(SESSION, [])] == []


def test_a_failure_is_raised_after_the_others_have_ended() -> None:
    lines: list[str] = []
    with pytest.raises(CliError, match="does not answer"):
        lines.extend(merge_streams(SESSION, [broken, web]))
    assert sorted(lines) == ["GET /", "GET /about", "starting"]

"""The promise: new data goes out under the name that services know, and the command waits for those that use
it, but for no job.
"""

import base64
import io
from collections.abc import Mapping
from typing import Any, cast

import pytest

from shoal.cli.commands.secret_versions import UPDATE_FLAGS, update_secret
from shoal.cli.session import Session
from shoal.client.errors import ApiError, CliError
from shoal.client.flags.parser import parse_args

DATA = base64.b64encode(b"two").decode()
SECRET = {"ID": "x1", "Version": {"Index": 7}, "Spec": {"Name": "key", "Labels": {"a": "b"}}}


class Daemon:
    """Takes new data, and has one service and one job that use it."""

    def __init__(self) -> None:
        self.posted: list[tuple[str, Any, Any]] = []
        self.looked_at: list[str] = []

    def get(self, path: str) -> Any:
        self.looked_at.append(path)
        match path.strip("/").split("/"):
            case ["secrets", _]:
                return {**SECRET, "Shoal": {"DataVersion": 2}} if self.posted else SECRET
            case ["shoal", "secrets", _, "versions"]:
                return [{"Version": 2, "Services": ["job", "web"]}, {"Version": 1, "Services": []}]
            case ["services", "job"]:
                return {"ID": "s0", "Spec": {"Name": "job", "Mode": {"ReplicatedJob": {}}}}
            case _:
                raise ApiError(404, f"{path} is what was waited for")

    def head(self, path: str) -> Mapping[str, str]:
        return {"shoal-feature-level": "7"} if path == "/_ping" else {}

    def post(self, path: str, body: Any, query: Any) -> None:
        self.posted.append((path, body, query))


class Here:
    """All that the command needs of a session."""

    def __init__(self) -> None:
        self.client = Daemon()
        self.stdin = io.BytesIO(b"two")
        self.said: list[str] = []

    def print_line(self, text: str) -> None:
        self.said.append(text)


def asked(*words: str) -> Here:
    here = Here()
    update_secret.handler(cast("Session", here), parse_args(words, UPDATE_FLAGS))
    return here


@pytest.mark.parametrize(
    ("words", "data", "query"),
    [
        (["-d", "key", "-"], {"Data": DATA}, {}),
        (["-d", "--in-place", "key", "-"], {"Data": DATA}, {"inPlace": "true"}),
        (["-d", "--in-place", "--signal", "SIGHUP", "key", "-"], {"Data": DATA}, {"inPlace": "SIGHUP"}),
        (["-d", "--to", "1", "key"], {}, {"rollbackTo": 1}),
    ],
)
def test_the_request_says_that_other_data_is_meant_and_keeps_the_labels(
    words: list[str], data: Any, query: Any
) -> None:
    here = asked(*words)
    assert here.client.posted == [
        ("/secrets/x1/update", {**SECRET["Spec"], **data}, {"version": 7, "renew": "true", **query})
    ]  # type: ignore[dict-item]
    assert here.said == ["key"]


def test_it_waits_for_services_and_not_for_jobs() -> None:
    with pytest.raises(ApiError, match="/services/web is what was waited for"):
        asked("key", "-")


@pytest.mark.parametrize(
    "words",
    [
        ["key"],
        ["--to", "1", "key", "-"],
        ["--to", "0", "key"],
        ["--signal", "SIGHUP", "key", "-"],
        ["--in-place", "--signal", "reload", "key", "-"],
        ["--in-place", "--signal", "1", "key", "-"],
    ],
)
def test_what_makes_no_sense_is_refused_before_anything_is_sent(words: list[str]) -> None:
    with pytest.raises(CliError):
        asked(*words)

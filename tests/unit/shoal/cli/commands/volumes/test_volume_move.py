"""The promise: a move is followed to its end, a daemon that restarts ends nothing, and a volume that stays
has its reason.
"""

import io
from collections.abc import Iterator
from itertools import count
from typing import Any, cast

import pytest

from shoal.cli.commands.volumes import volume
from shoal.cli.commands.volumes.volume_move import (
    MOVE_FLAGS,
    EtaEstimator,
    format_move_progress,
    move,
    wait_for_drain_moves,
)
from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.errors import ApiError, CliError, DaemonUnavailable
from shoal.client.flags.parser import parse_args
from shoal.client.waiting import Waiter
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")


def at(
    done: int, *, phase: str = "copying", passes: int = 0, waits: str = "", size: int = 1_000_000_000
) -> dict[str, Any]:
    volumes = [{"Name": "data", "Size": size, "Done": done, "Passes": passes}]
    return {
        "ID": "m1",
        "Name": "data",
        "Ended": False,
        "From": "w1",
        "To": "w3",
        "Phase": phase,
        "WaitsFor": waits,
        "Volumes": volumes,
    }


MOVED = {"ID": "m1", "Name": "data", "Ended": True, "Error": "", "Starting": []}
STAYS = {**MOVED, "Error": "node w3: no room"}


class Here:
    """A session whose daemon gives these answers, one after the other, and then repeats the last."""

    is_terminal = assume_yes = False
    wait_limit = None

    def close(self) -> None:
        """There is no connection."""

    def __init__(self, *answers: Any) -> None:
        self.client = self
        self.out = io.StringIO()
        self.said: list[str] = []
        self.asked: list[tuple[str, Any]] = []
        self._answers: Iterator[Any] = iter(answers)
        self._last: Any = None

    def print_line(self, text: str) -> None:
        self.said.append(text)

    warn = print_line

    def report_warnings(self, _: Any) -> None: ...

    def post(self, path: str, body: Any) -> Any:
        self.asked.append((path, body))
        return {"ID": "m1", "Name": "data"}

    def delete(self, path: str) -> None:
        self.asked.append((path, None))

    def list(self, _: str) -> Any:
        return []

    def get(self, path: str, _query: object = None) -> Any:
        if path == "/shoal/volumes":
            return self.list(path)
        self._last = next(self._answers, self._last)
        if isinstance(self._last, Exception):
            raise self._last
        return self._last


def typed(here: Here, *words: str) -> list[str]:
    move.handler(cast("Session", here), parse_args(words, MOVE_FLAGS))
    return here.said


def test_who_creates_a_volume_with_a_label_of_shoal_hears_where_it_counts() -> None:
    """Its tasks would start on any node, with an empty volume."""
    here, create = Here(), volume.group.entries["create"]
    assert isinstance(create, Command)
    words = ("--label", "io.shoal.sticky=true", "--label", "a=b", "data")
    create.handler(cast("Session", here), parse_args(words, create.flags))
    name, warning = here.said
    assert name == "data"
    assert warning.count("volume-label=io.shoal.sticky=true") == 1


@pytest.mark.slow
def test_each_phase_is_a_line_and_a_daemon_may_restart() -> None:
    here = Here(
        at(0, size=0),
        at(1),
        at(500_000_000),
        DaemonUnavailable("away"),
        ApiError(503, "no leader"),
        at(0, passes=1),
        at(0, phase="switching"),
        MOVED,
    )
    GOLDEN.check("volume move: progress", typed(here, "data", "w3"))
    assert here.asked == [("/shoal/volumes/data/move", {"Node": "w3"})]


def test_a_volume_that_stays_has_its_reason() -> None:
    with GOLDEN.raises(CliError, "volume move: failure"):
        typed(Here(at(1), STAYS), "data", "w3")
    here = Here()
    assert typed(here, "--detach", "data", "w3") == ["data"]
    assert typed(here, "--stop", "data") == ["data", "data"]
    assert here.asked[1] == ("/shoal/volumes/data/move", None)
    for words in (("data",), ("--stop", "data", "w3")):
        with pytest.raises(CliError):
            typed(here, *words)


def test_the_time_left_follows_from_what_was_copied() -> None:
    rate = EtaEstimator()
    assert rate.estimate_remaining(at(0), 10.0) is None
    assert rate.estimate_remaining(at(250_000_000), 20.0) == 30.0
    assert format_move_progress(at(250_000_000), 30.0) == "w1 -> w3: copied 250MB of 1GB, 30 seconds left"
    assert format_move_progress(at(0, waits="node w3 is down"), None) == "w1 -> w3: waiting: node w3 is down"
    assert rate.estimate_remaining(at(0, passes=1), 40.0) is None


def test_a_drain_follows_every_volume_and_says_which_stay() -> None:
    here = Here([at(1)], at(1), STAYS, [at(1)], MOVED, [])
    wait_for_drain_moves(cast("Session", here), Waiter(here, sleep=lambda _: None), "n1")
    with GOLDEN.raises(CliError, "volume move: failure with tasks"):
        here = Here([STAYS])
        wait_for_drain_moves(here, Waiter(here, sleep=lambda _: None), "n1", clock=count().__next__)

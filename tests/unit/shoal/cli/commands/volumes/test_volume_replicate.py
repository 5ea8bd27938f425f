"""The first copy of a volume is followed to its end, and `volume ls` says how old the last one is."""

from datetime import UTC, datetime
from typing import Any, cast

import pytest

from shoal.cli.commands.volumes import volume
from shoal.cli.commands.volumes.volume_replicate import replicate
from shoal.cli.formatting.columns import CellContext
from shoal.cli.session import Session
from shoal.client.errors import CliError
from shoal.client.flags.parser import parse_args
from testkit.assertions import GoldenTable
from tests.unit.shoal.cli.commands.volumes.test_volume_move import Here

GOLDEN = GoldenTable("cli_messages")
PATH = "/shoal/volumes/data/copy"
BEGUN = {"ID": "m1", "Ended": False, "Node": "", "At": "", "Size": 0, "Done": 0, "Error": ""}
COPYING = {**BEGUN, "Node": "w3", "Size": 2_000_000_000}
MADE = {**COPYING, "Ended": True, "At": "2026-01-01T12:00:00Z", "Interval": 300 * 10**9, "StoodStill": 0.314}
NOW = CellContext(datetime(2026, 1, 1, 12, 3, tzinfo=UTC))


def typed(here: Here, *words: str) -> list[str]:
    replicate.handler(cast("Session", here), parse_args(words, replicate.flags))
    return here.said


def test_the_first_copy_is_waited_for() -> None:
    here = Here(BEGUN, COPYING, MADE)
    GOLDEN.check("volume copy: progress", typed(here, "--every", "5m", "--failover-after", "1d", "data"))
    assert here.asked == [(PATH, {"Every": 300 * 10**9, "TakeOver": 86_400 * 10**9})]
    with pytest.raises(CliError, match=r"volume data: node w3: no room"):
        typed(Here({**MADE, "Error": "node w3: no room"}), "data")


@pytest.mark.parametrize("words", [("--rm",), ("--every", "0")])
def test_copies_are_ended(words: tuple[str, ...]) -> None:
    here = Here()
    assert typed(here, *words, "data") == ["data"]
    assert here.asked == [(PATH, None)]


def test_a_list_tells_a_second_copy_from_an_old_one_and_has_its_age() -> None:
    def place(node: str) -> dict[str, Any]:
        return {"NodeID": node, "Node": node, "State": "ready"}

    record = {"Name": "data", "Note": "", "Tasks": [{"Name": "db.1"}], "Home": place("w1")}
    record |= {"OldCopies": [place("w4")], "Copy": {**MADE, **place("w3")}}
    shown = {
        node: volume._build_cluster_fields({"Name": "data", "Node": node}, record)
        for node in ("w1", "w3", "w4")
    }
    cells = {column.field: column.cell for column in volume.LONG_COLUMNS}
    GOLDEN.check("volume ls: replica column", cells["Copy"](shown["w1"], NOW))
    GOLDEN.check("volume ls: primary column of a replica", cells["Home"](shown["w3"], NOW))
    GOLDEN.check("volume ls: primary column of a stale copy", cells["Home"](shown["w4"], NOW))

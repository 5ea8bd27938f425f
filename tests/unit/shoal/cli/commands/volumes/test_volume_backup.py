"""The promise: backups and restores are followed to their end, and nothing is replaced without a question."""

import io
from typing import Any, cast

import pytest

from shoal.cli.commands.volumes import volume_backup
from shoal.cli.session import Session
from shoal.client.errors import CliError
from shoal.client.flags.parser import parse_args
from testkit.assertions import GoldenTable
from tests.unit.shoal.cli.commands.volumes.test_volume_move import Here

GOLDEN = GoldenTable("cli_messages")
MADE = {
    "ID": "1a2b3c4d5e6f",
    "At": "2026-01-02T03:00:00Z",
    "Size": 2_000_000,
    "Added": 1000,
    "Node": "w1",
    "IsDump": False,
}
SAVED = {"ID": "m1", "Ended": True, "Error": "", "Backup": MADE}
HOME = {"Name": "data", "HasData": True, "Home": {"Node": "w1", "State": "ready"}}
RESTORED = {"ID": "m1", "Ended": True, "Error": "", "Starting": []}


class Asked(Here):
    """The daemon knows volume data, and accepts all requests."""

    def __init__(self, *answers: Any, volumes: tuple[Any, ...] = (HOME,), typed: bytes = b"") -> None:
        super().__init__(*answers)
        self.stdin = io.BytesIO(typed)
        self._volumes = volumes

    def list(self, _: str) -> list[Any]:
        return [*self._volumes]

    def post(self, path: str, body: Any = None, query: Any = None) -> Any:
        self.asked.append((path, body))
        self.query = query
        return {"ID": "m1", "Backups": [{"Volume": "data", **MADE}]}


def typed(here: Here, command: Any, *words: str) -> list[str]:
    command.handler(cast("Session", here), parse_args(words, command.flags))
    return here.said


def test_a_backup_ends_with_its_id_and_what_was_saved() -> None:
    running = {"ID": "m1", "Ended": False, "Done": 5, "Size": 10, "WaitsFor": ""}
    here = Asked(running, {**running, "Done": 7}, {**running, "WaitsFor": "another node frees space"}, SAVED)
    GOLDEN.check("volume backup: progress", typed(here, volume_backup.backup, "data"))


def test_warning_about_files_is_not_attributed_to_a_command() -> None:
    lines = typed(Asked({**SAVED, "Said": "a link is altered"}), volume_backup.backup, "data")
    assert "WARNING: volume data: a link is altered" in lines


def test_a_failed_backup_has_its_reason() -> None:
    with pytest.raises(CliError, match=r"volume data: node w1: wrong password"):
        typed(Asked({**SAVED, "Error": "node w1: wrong password"}), volume_backup.backup, "data")


def test_present_data_is_only_replaced_after_a_question() -> None:
    tasks = tuple({"Name": name} for name in ("report.2", "report.1", "bank_db.1"))
    here = Asked(RESTORED, typed=b"n\n", volumes=({**HOME, "Tasks": tasks},))
    with pytest.raises(CliError, match="volume restore has been cancelled"):
        typed(here, volume_backup.restore, "data")
    assert here.asked == []
    GOLDEN.check("volume restore: confirmation", here.out.getvalue())


def test_an_old_copy_is_only_replaced_after_a_question() -> None:
    """It may have what was written until a restore on another node, which no backup has."""
    copies = [{"Node": "w2", "NodeID": "n2222"}, {"Node": "w3", "NodeID": "n3333"}]
    volumes = ({**HOME, "Home": {"Node": "w1", "State": "down"}, "OldCopies": copies},)
    for node in ("w3", "n333"):
        here = Asked(RESTORED, typed=b"n\n", volumes=volumes)
        with pytest.raises(CliError, match="volume restore has been cancelled"):
            typed(here, volume_backup.restore, "--node", node, "data")
        GOLDEN.check(f"volume restore: stale copy on {node}", here.out.getvalue())
        assert "w2" not in here.out.getvalue()
        here = Asked(RESTORED, typed=b"y\n", volumes=volumes)
        typed(here, volume_backup.restore, "--node", node, "data")
        assert here.query == {"force": True}
    assert (
        typed(Asked(RESTORED, volumes=volumes), volume_backup.restore, "--node", "w4", "data")[-2] == "data"
    )


@pytest.mark.parametrize("volumes", [(), ({**HOME, "Home": {"Node": "w1", "State": "down"}},)])
def test_lost_data_needs_no_question(volumes: tuple[Any, ...]) -> None:
    here = Asked(RESTORED, volumes=volumes)
    assert typed(here, volume_backup.restore, "--node", "w3", "data")[-2] == "data"
    assert here.asked == [("/shoal/volumes/data/restore", {"Backup": "", "Node": "w3"})]
    assert here.query is None


def test_prompt_names_the_volume_of_a_foreign_backup() -> None:
    session = Asked([{**MADE, "Volume": "uploads"}], volumes=({**HOME, "Tasks": ()},), typed=b"n\n")
    with pytest.raises(CliError):
        typed(session, volume_backup.restore, "--backup", "1a2b", "data")
    assert "uploads" in session.out.getvalue()

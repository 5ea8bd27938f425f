"""`shoal team` and `shoal user` change what was meant: single stacks, whole teams, the files of one
certificate.
"""

import http.server
import json
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from shoal.cli.commands.access.team import apply_stack_changes
from shoal.cli.main import run_and_report
from shoal.client.errors import CliError
from tests.unit.shoal.cli.hostile_daemon import Listening

Run = Callable[..., int]


def test_single_stacks_come_and_go() -> None:
    has = ("shop", "shop-*")
    assert apply_stack_changes("shop", has, added=["new", "shop"], removed=[]) == ["shop", "shop-*", "new"]
    assert apply_stack_changes("shop", has, added=["new"], removed=["shop-*"]) == ["shop", "new"]
    with pytest.raises(CliError, match=r"stack Shop .*team shop.*\(shop, shop-\*\)"):
        apply_stack_changes("shop", has, added=[], removed=["Shop"])


class Swarm(http.server.BaseHTTPRequestHandler):
    """It has the teams `shop` and `bank`, and gives everybody a new certificate."""

    protocol_version = "HTTP/1.1"
    asked: list[str]
    """The changes that were asked for."""

    def do_GET(self) -> None:
        self._answer([{"Name": "shop"}, {"Name": "bank"}])

    def do_POST(self) -> None:
        self.asked.append(self.path)
        self._answer({"CA": "new", "Certificate": "new", "Key": "new"})

    def do_DELETE(self) -> None:
        self.asked.append(self.path)
        self._answer({"Warnings": ["a consequence"]})

    def _answer(self, found: object) -> None:
        body = json.dumps(found).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def address_string(self) -> str:
        return ""

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def asked() -> list[str]:
    return []


@pytest.fixture
def run(asked: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    """Run a command in an empty folder."""
    monkeypatch.chdir(tmp_path)
    with Listening(str(tmp_path / "s"), type("Asked", (Swarm,), {"asked": asked})) as server:
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02}).start()
        yield lambda *words: run_and_report(["-H", f"unix://{tmp_path}/s", *words])
        server.shutdown()


def test_a_team_stays_when_a_member_was_meant(
    run: Run, asked: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert run("team", "rm", "shop", "ann") == 1
    assert asked == []
    assert "shoal team remove shop ann" in capsys.readouterr().err
    assert run("team", "rm", "shop", "bank") == 0
    assert "a consequence" in capsys.readouterr().err
    assert [path.rpartition("/")[2] for path in asked] == ["shop", "bank"]


def test_a_certificate_that_ends_leaves_its_folder_to_the_next_one(
    run: Run, asked: list[str], tmp_path: Path
) -> None:
    key = tmp_path / "ann" / "key.pem"
    key.parent.mkdir()
    key.write_text("old")
    assert run("user", "cert", "ann") == run("user", "cert", "--replace", "--output", "ann", "ann") == 1
    assert (asked, key.read_text()) == ([], "old")
    assert run("user", "cert", "--replace", "ann") == 0
    assert key.read_text() == "new"

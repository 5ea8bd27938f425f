"""A list that lacks the part of a node is shown, and the exit status says that it is not whole."""

import http.server
import json
import threading
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

import pytest

from shoal.cli.cmdutil.batch import fetch_parallel
from shoal.cli.main import run_and_report
from shoal.client.errors import CliError
from shoal_common.api.states import NODE_LEFT_MESSAGE
from tests.unit.shoal.cli.hostile_daemon import Listening

NODES = [{"ID": name, "Description": {"Hostname": name}} for name in ("m1", "w1")]
FORMER = {
    "ID": "gone",
    "Description": {"Hostname": "w1"},
    "Status": {"State": "down", "Message": NODE_LEFT_MESSAGE},
}
LISTS = ("ps", "images", "volume ls", "system df")


class Swarm(http.server.BaseHTTPRequestHandler):
    lost = ""
    """The node that does not answer."""

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        node = path.split("/")[3] if path.startswith("/shoal/nodes/") else ""
        assert node != "gone", "a node that has left the swarm has no part of a list"
        found: object = (
            [*NODES, FORMER] if path == "/nodes" else {} if path.endswith(("/volumes", "/df")) else []
        )
        body = json.dumps(
            {"message": f"{node} did not answer"} if node and node == self.lost else found
        ).encode()
        self.send_response(503 if node and node == self.lost else 200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def address_string(self) -> str:
        return ""

    def log_message(self, *_: object) -> None:
        pass


@pytest.mark.parametrize("lost", ["", "w1"])
@pytest.mark.parametrize("command", LISTS)
def test_a_part_is_not_taken_for_the_whole(
    command: str, lost: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = str(tmp_path / "s")
    with Listening(path, type("Lossy", (Swarm,), {"lost": lost})) as server:
        threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.02}).start()
        code = run_and_report(["-H", f"unix://{path}", *command.split(), "--all-nodes"])
        server.shutdown()
    assert (code, "w1 did not answer" in capsys.readouterr().err) == ((1, True) if lost else (0, False))


def test_what_one_container_does_not_say_is_no_reason_to_hide_the_others() -> None:
    def ask(name: str) -> str:
        if name != "a":
            raise CliError("node w1 is down")
        return name.upper()

    session: Any = MagicMock()
    assert fetch_parallel(session, ["a", "b", "c"], ask) == {"a": "A"}
    session.warn_partial.assert_called_once_with("node w1 is down")
    with pytest.raises(CliError, match="node w1 is down"):
        fetch_parallel(session, ["b"], ask)


def test_nothing_has_to_be_done_for_no_names() -> None:
    """A swarm of one node has no other nodes to ask."""
    session: Any = MagicMock()
    assert fetch_parallel(session, [], str.upper) == {}

"""An interrupted move starts over as long as the old swarm runs; after that, it continues where it was."""

import json
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from node_agent.config import Config
from node_agent.host_tools.adoption.hosts import Host, HostStepError, StepRunner
from node_agent.host_tools.adoption.journal import MigrationJournal, MigrationPhase, MigrationState
from node_agent.host_tools.adoption.migration import cut_over_hosts, has_any_engine_left, wait_for_convergence
from shoal_common.api.errors import Unavailable


class Answering(StepRunner):
    """By host: whether its engine has left, or why it cannot say."""

    def __init__(self, answers: Mapping[str, object]) -> None:
        super().__init__([Host(node_id=name, name=name, address=name) for name in answers])
        self._answers = answers
        self.steps: list[str] = []

    def run(self, host: Host, step: str, payload: Mapping[str, Any] | None = None) -> Any:
        self.steps.append(step)
        answer = self._answers[host.name]
        if isinstance(answer, Exception):
            raise answer
        return answer


def test_one_engine_that_has_left_binds_all() -> None:
    assert not has_any_engine_left(Answering({"a": False, "b": False}))
    assert has_any_engine_left(Answering({"a": False, "b": True}))


def test_a_host_that_cannot_say_is_named() -> None:
    with pytest.raises(Unavailable, match="b: no route"):
        has_any_engine_left(Answering({"a": False, "b": HostStepError("b: no route")}))


@contextmanager
def answering(answers: Mapping[str, object]) -> Iterator[str]:
    """A daemon that knows these paths; its address."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(200 if self.path in answers else 404)
            self.end_headers()
            self.wfile.write(json.dumps(answers.get(self.path, {"message": "not found"})).encode())

        def log_message(self, *_: object) -> None:
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield f"tcp://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def test_what_ended_or_was_taken_away_meanwhile_is_not_waited_for() -> None:
    """A move that waits for it could never be finished."""
    why = {
        "job": {"Name": "backup", "RunningTasks": 0, "DesiredTasks": 1, "CompletedTasks": 1},
        "fewer": {"Name": "web", "RunningTasks": 1, "DesiredTasks": 1},
        "same": {"Name": "api", "RunningTasks": 2, "DesiredTasks": 3},
    }
    answers = {
        "/services": [{"ID": one} for one in why],
        **{f"/shoal/services/{one}/why": said for one, said in why.items()},
    }
    running = {"removed": ["t1"], "job": ["t2"], "fewer": ["t3", "t4"], "same": ["t5", "t6"]}
    move = MigrationState(
        phase=MigrationPhase.PLACED, cluster_id="c", engine="", remote_shell="", hosts=(), running=running
    )
    said: list[str] = []
    with answering(answers) as socket:
        wait_for_convergence(move, socket=socket, report=said.append)
    assert sorted(said) == ["api is ready", "backup is ready", "web is ready"]


def test_no_engine_leaves_before_all_of_them_can(tmp_path: Path) -> None:
    """An engine that manages the old swarm answers late, or not at all, once the others have left."""
    hosts = Answering({"a": None, "b": HostStepError("b: dockerd would not start again")})
    move = MigrationState(
        phase=MigrationPhase.PLACED,
        cluster_id="c1",
        engine="unix:///e",
        remote_shell="ssh",
        hosts=hosts.hosts,
    )
    with pytest.raises(Unavailable, match="b: dockerd would not start again"):
        cut_over_hosts(
            move,
            hosts,
            MigrationJournal(Config(data_root=str(tmp_path))),
            socket="",
            drain_timeout=0,
            report=lambda _: None,
        )
    assert hosts.steps == ["engine-ready", "engine-ready"]

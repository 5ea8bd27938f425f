"""Leaders come and go: what was asked is done once, and what nodes said to one leader the next one knows."""

import http.client
import threading
from types import TracebackType

import pytest

from integration.faults.rig import managers_but, reachable
from testkit.api_client import ClientResponse, filtered, send_request
from testkit.cluster_rig import Cluster, Daemon
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]


class Editor:
    """Creates, changes and removes one service after the other through one manager, as a client that trusts
    every answer.
    """

    def __init__(self, daemon: Daemon, prefix: str) -> None:
        self._daemon = daemon
        self._prefix = prefix
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._work, name=f"editor of {daemon.name}", daemon=True)
        self.kept: dict[str, str] = {}
        """name -> id as answered, of the services that it left there."""
        self.done = 0
        self.surprises: list[str] = []

    def __enter__(self) -> Editor:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._over.set()
        self._thread.join(30)

    def _work(self) -> None:
        number = 0
        while not self._over.is_set() and not self.surprises:
            number += 1
            try:
                self._edit(f"{self._prefix}-{number}", keep=number % 2 == 0)
            except (AssertionError, OSError, http.client.HTTPException) as surprise:
                self.surprises.append(f"{self._daemon.name}: {surprise}")
            self.done = number

    def _edit(self, name: str, *, keep: bool) -> None:
        spec = {
            "Name": name,
            "TaskTemplate": {"ContainerSpec": {"Image": "none", "Args": ["true"]}},
            "Mode": {"Replicated": {"Replicas": 0}},
        }
        made = self._ask("POST", "/services/create", spec).body["ID"]
        before = self._ask("GET", f"/services/{name}").body
        assert before["ID"] == made, f"{name} was answered with {made} and is {before['ID']}"
        self._ask(
            "POST",
            f"/services/{made}/update?version={before['Version']['Index']}",
            {**spec, "Labels": {"edited": "1"}},
        )
        if keep:
            self.kept[name] = made
        else:
            self._ask("DELETE", f"/services/{made}")

    def _ask(self, verb: str, path: str, body: object = None) -> ClientResponse:
        answer = send_request(self._daemon, verb, path, body)
        assert answer.status in (200, 201), f"{verb} {path} was answered {answer.status} {answer.message}"
        return answer


def test_what_is_asked_while_a_leader_dies_is_done_once_and_answered_as_done(cluster: Cluster) -> None:
    for number in range(2):
        leader = cluster.leader()
        survivors = managers_but(cluster, leader)
        with Editor(survivors[0], f"a{number}") as one, Editor(survivors[1], f"b{number}") as two:
            _wait_edits(one, two, more=5)
            leader.kill()
            _wait_edits(one, two, more=5)
        assert one.surprises + two.surprises == []
        leader.start()
        wait_until(
            lambda leader=leader: leader.get("/nodes") and len(reachable(leader)) == 3,
            what="it is a manager again",
        )
        for daemon in (leader, *survivors):
            rows = daemon.get(filtered("/services", name=(f"a{number}-", f"b{number}-")))
            assert {row["Spec"]["Name"]: row["ID"] for row in rows} == one.kept | two.kept
            assert len(rows) == len(one.kept) + len(two.kept), "no name is there twice"
            assert {row["Spec"]["Labels"].get("edited") for row in rows} == {"1"}


def _wait_edits(*editors: Editor, more: int) -> None:
    goals = [(editor, editor.done + more) for editor in editors]
    wait_until(
        lambda: all(editor.done >= goal or editor.surprises for editor, goal in goals),
        what=f"{more} edits each",
    )

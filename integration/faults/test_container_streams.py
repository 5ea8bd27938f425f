"""Conversations with a container through a manager, while nodes stand still and die: they end with either
end, and say so.
"""

import subprocess

import pytest

from integration.faults.rig import IMAGE
from testkit.assertions import fails_with
from testkit.cluster_rig import Cluster, Daemon
from testkit.waits import WAIT_TIMEOUT, wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]


def a_container_on_w1(manager: Daemon) -> str:
    quick = (
        "--detach",
        "--no-resolve-image",
        "--stop-grace-period",
        "0s",
        "--constraint",
        "node.hostname==w1",
    )
    manager.docker("service", "create", *quick, "--name", "talk", IMAGE, "sleep", "100000")
    (task,) = manager.wait_running("talk", 1)
    return str(task["Status"]["ContainerStatus"]["ContainerID"])


class Conversation:
    """`cat` in a container, by the stock client: what is said comes back."""

    def __init__(self, manager: Daemon, container: str) -> None:
        command = ("docker", "-H", manager.url, "exec", "-i", container, "cat")
        self.process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
        )

    def answers(self, line: bytes) -> bool:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(line)
        self.process.stdin.flush()
        return self.process.stdout.readline() == line

    def end(self) -> tuple[int, str]:
        """Its exit code and what it said of it, after its input ended."""
        _, said = self.process.communicate(timeout=WAIT_TIMEOUT)
        return self.process.returncode, said.decode()


def test_a_node_that_stands_still_ends_what_was_begun_there(cluster: Cluster, down_after) -> None:
    manager, worker = cluster.daemons["m1"], cluster.daemons["w1"]
    talk = Conversation(manager, a_container_on_w1(manager))
    assert talk.answers(b"before\n")
    down_after("3s")
    worker.pause()
    try:
        code, said = talk.end()
        assert code == 1
        assert "node w1" in said, said
    finally:
        worker.resume()


@pytest.mark.usefixtures("down_after")
def test_a_conversation_outlives_the_leader_but_neither_of_its_ends(cluster: Cluster) -> None:
    leader = wait_until(cluster.leader, what="somebody leads")
    one, other = (
        daemon for name, daemon in cluster.daemons.items() if name.startswith("m") and daemon is not leader
    )
    worker = cluster.daemons["w1"]
    container = a_container_on_w1(one)
    through_one, through_other = Conversation(one, container), Conversation(other, container)
    assert through_one.answers(b"before\n")
    assert through_other.answers(b"before\n")

    leader.kill()
    assert through_one.answers(b"nobody leads\n")
    wait_until(lambda: one.get("/nodes"), what="another leads")
    assert through_one.answers(b"another leads\n")
    wait_until(
        lambda: one.docker("exec", container, "echo", "new") == "new",
        what="a new one is begun under the new leader",
    )

    other.kill()
    code, said = through_other.end()
    assert code != 0, "its manager is gone, and it says so"
    other.start()
    wait_until(lambda: one.get("/nodes"), what="there is a quorum again")
    assert through_one.answers(b"still there\n")

    one.set_down_after("3s")
    worker.kill()
    code, said = through_one.end()
    assert code == 1
    assert "w1" in said, said
    wait_until(
        lambda: one.docker("node", "inspect", "w1", "--format", "{{.Status.State}}") == "down",
        what="the node is down",
    )
    for command in (
        ("exec", container, "true"),
        ("logs", container),
        ("inspect", "--type", "container", container),
    ):
        with fails_with("w1", "down"):
            one.docker(*command)
    for daemon in (leader, worker):
        daemon.start()
    wait_until(lambda: leader.get("/nodes"), what="the manager is back")

"""A manager that is cut off from the other nodes, but not from its clients."""

from contextlib import ExitStack, closing, suppress
from http.client import IncompleteRead

import pytest

from integration.faults.rig import managers_but, state_of
from testkit.api_client import Connection, send_request
from testkit.cluster_rig import Cluster, Daemon
from testkit.forked_cli import shoal
from testkit.waits import wait_until

pytestmark = [pytest.mark.root, pytest.mark.engine]


def run_for_warnings(daemon: Daemon, *words: str) -> str:
    result = shoal("-H", daemon.url, *words)
    assert result.returncode == 0, result.stderr
    return result.stderr.decode()


def test_a_cut_off_leader_refuses_tokens_and_is_named_by_a_revocation(cluster: Cluster) -> None:
    leader = cluster.leader()
    other, third = managers_but(cluster, leader)
    leader.shoal("team", "create", "ops", "--stack", "ops")
    boss, kim = (
        {"Authorization": f"Bearer {leader.shoal('user', 'token', name, '--team', 'ops', '--role', role)}"}
        for name, role in (("boss", "admin"), ("kim", "view"))
    )
    with ExitStack() as stack:
        stale, kept = (
            stack.enter_context(closing(Connection(daemon.socket))).begin("GET", "/events", headers=headers)
            for daemon, headers in ((leader, boss), (other, kim))
        )
        assert (stale.status, kept.status) == (200, 200)
        cluster.lab.unplug(leader.name)
        wait_until(lambda: cluster.leader([other]) is not leader, what="another manager leads")
        assert leader.name in run_for_warnings(other, "user", "rm", "boss")

        assert send_request(leader, "GET", "/containers/json", headers=boss).status == 503
        assert send_request(leader, "GET", "/containers/json").status == 200
        with suppress(IncompleteRead, ConnectionError):
            stale.read()  # times out if the stream stays open

        # The stream that was open during the election still delivers.
        other.shoal(
            "config", "create", "--label", "com.docker.stack.namespace=ops", "ops_late", "-", stdin=b"x"
        )
        while b"ops_late" not in (line := kept.readline()):
            assert line

    cluster.lab.plug(leader.name)
    wait_until(lambda: state_of(other, leader.name) == "ready", what="the node is back")
    wait_until(
        lambda: send_request(leader, "GET", "/containers/json", headers=boss).status == 401,
        what="it knows of the revocation",
    )
    other.shoal("config", "rm", "ops_late")

    # The leader hasn't noticed this partition yet, and a member doesn't see that a node is silent.
    cluster.lab.unplug("w2")
    follower = next(daemon for daemon in (other, third) if daemon is not cluster.leader([other]))
    nodes = send_request(follower, "GET", "/shoal/unreachable-nodes", headers=kim).body
    assert "w2" in [node["Name"] for node in nodes]
    cluster.lab.plug("w2")
    wait_until(
        lambda: not run_for_warnings(other, "team", "add", "ops", "kim"), what="no node is named any more"
    )
    other.shoal("user", "rm", "kim")
    other.shoal("team", "rm", "ops")

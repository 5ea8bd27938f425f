"""What an operator reads of a node that looks for its manager."""

from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.errors import NodeRemoved, NoLeader, Unauthorized, Unavailable
from testkit.assertions import GoldenTable
from worker.session import SessionLog

GOLDEN = GoldenTable("session_log")

M1, M2 = ManagerAddr(node_id="id1", addr="10.0.0.1:2377"), ManagerAddr(node_id="id2", addr="10.0.0.2:2377")
SILENT = Unavailable("manager 10.0.0.1:2377 cannot be reached: connection refused")
MISSING = NoLeader("2 of 3 managers are needed and nothing is heard of m1 (10.0.0.1:2377)")


def follower() -> NoLeader:
    """One that says where the leader is."""
    refusal = NoLeader("this manager does not lead")
    refusal.leader_addr = M2.addr
    return refusal


def test_the_manager_is_named_by_what_it_says_of_itself() -> None:
    log = SessionLog(now=0.0)
    GOLDEN.check("known manager", log.record_opened(ManagerAddr(node_id="", addr=M1.addr), (M1, M2), now=1.0))
    GOLDEN.check(
        "unknown manager", log.record_opened(ManagerAddr(node_id="", addr="10.0.0.9:2377"), (M1, M2), now=1.0)
    )


def test_a_restart_and_an_election_are_worth_no_more_than_the_new_session() -> None:
    log = SessionLog(now=0.0)
    assert [
        log.record_failure(error, now=2.9)
        for error in (follower(), SILENT, NoLeader("this manager does not lead"))
    ] == ["", "", ""]
    assert log.record_failure(follower(), now=100.0) == "", (
        "who points to the leader is no trouble, however long it took"
    )
    GOLDEN.check("new leader", log.record_opened(M2, (M1, M2), now=100.1))


def test_a_day_without_a_leader_is_one_line_with_the_reason_and_its_end_another() -> None:
    log = SessionLog(now=0.0)
    log.record_opened(M1, (M1, M2), now=1.0)
    log.record_lost(now=10.0)
    lines = [
        line
        for second in range(10, 86_400)
        for error in (MISSING, SILENT)
        if (line := log.record_failure(error, now=float(second)))
    ]
    GOLDEN.check("no leader", lines)
    GOLDEN.check("no leader, new reason", log.record_failure(NoLeader("its disk is full"), now=86_401.0))
    GOLDEN.check("reconnected", log.record_opened(M1, (M1, M2), now=86_410.0))


def test_an_election_is_logged_only_if_it_takes_long() -> None:
    log, error = SessionLog(now=0.0), NoLeader("no votes", electing=True)
    assert not log.record_failure(error, now=14.0)
    assert log.record_failure(error, now=16.0)
    assert SessionLog(now=0.0).record_failure(NoLeader("no quorum", electing=False), now=4.0)


def test_managers_that_are_all_silent_are_named_once() -> None:
    log = SessionLog(now=0.0)
    lines = [line for second in range(1_000) if (line := log.record_failure(SILENT, now=float(second)))]
    GOLDEN.check("no response", lines)


def test_a_refusal_is_told_at_once_and_once() -> None:
    log = SessionLog(now=0.0)
    refused = Unauthorized("the certificate is of another cluster (x)")
    GOLDEN.check("rejected", log.record_failure(refused, now=0.1))
    assert log.record_failure(refused, now=9.0) == ""
    assert log.record_failure(NodeRemoved("id3"), now=0.2) == "", "the daemon says that by itself"

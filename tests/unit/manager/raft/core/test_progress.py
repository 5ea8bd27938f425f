"""The leader's replication progress for each peer: probing, pipelined replication and snapshot transfer."""

from manager.raft.core.progress import Probe, Progress, Replicate, SendingSnapshot

LIMITS = {"max_inflight": 3, "max_bytes": 1000}


def following() -> Progress:
    progress = Progress(last_index=10)
    assert progress.record_ack(10)
    return progress


def test_new_peer_gets_one_probe_at_a_time() -> None:
    progress = Progress(last_index=10)
    assert progress.next == 11
    progress.record_sent(count=1, size=10, commit=0)
    assert progress.is_paused(**LIMITS)
    progress.record_heartbeat_reply(round_=1)
    assert not progress.is_paused(**LIMITS)


def test_appends_are_pipelined_up_to_the_inflight_limit() -> None:
    progress = following()
    for _ in range(3):
        assert not progress.is_paused(**LIMITS)
        progress.record_sent(count=2, size=10, commit=0)
    assert progress.next == 17
    assert progress.is_paused(**LIMITS)
    progress.record_ack(12)
    assert not progress.is_paused(**LIMITS)


def test_inflight_bytes_are_limited() -> None:
    progress = following()
    progress.record_sent(count=1, size=1000, commit=0)
    assert progress.is_paused(**LIMITS)


def test_rejection_during_replication_probes_from_the_match_index() -> None:
    progress = following()
    progress.record_sent(count=5, size=10, commit=0)
    progress.record_rejection(15, 12)
    assert isinstance(progress.mode, Probe)
    assert progress.next == 11


def test_rejected_probe_skips_to_the_hint() -> None:
    progress = Progress(last_index=100)
    progress.record_rejection(100, 40)
    assert progress.next == 41


def test_stale_rejection_is_ignored() -> None:
    progress = following()
    progress.record_rejection(7, 3)
    assert isinstance(progress.mode, Replicate)
    asking = Progress(last_index=100)
    asking.record_rejection(90, 40)
    assert asking.next == 101


def test_replication_pauses_during_a_snapshot_and_probes_from_its_index() -> None:
    progress = following()
    progress.start_snapshot(50)
    assert progress.is_paused(**LIMITS)
    progress.finish_snapshot(50, delivered=True)
    assert progress.next == 51
    assert progress.is_paused(**LIMITS)  # until it is heard of again


def test_failed_snapshot_resumes_from_the_match_index() -> None:
    progress = following()
    progress.start_snapshot(50)
    progress.finish_snapshot(50, delivered=False)
    assert progress.next == 11


def test_end_of_a_superseded_snapshot_transfer_resumes_probing() -> None:
    progress = following()
    progress.start_snapshot(50)
    progress.record_ack(50)
    progress.start_snapshot(90)  # the log was cut meanwhile
    progress.finish_snapshot(50, delivered=True)
    assert progress.is_paused(**LIMITS)
    progress.record_heartbeat_reply(round_=1)
    assert not progress.is_paused(**LIMITS)
    assert progress.next == 51


def test_acknowledging_the_snapshot_index_resumes_replication() -> None:
    progress = following()
    progress.start_snapshot(50)
    progress.record_ack(49)
    assert isinstance(progress.mode, SendingSnapshot)
    progress.record_ack(50)
    assert isinstance(progress.mode, Replicate)


def test_unreachable_peer_returns_to_probing() -> None:
    progress = following()
    progress.record_sent(count=5, size=10, commit=0)
    progress.record_unreachable()
    assert (progress.next, isinstance(progress.mode, Probe)) == (11, True)


def test_a_learner_has_caught_up_when_a_round_takes_less_than_an_election_timeout() -> None:
    slow = Progress(last_index=100)
    slow.record_ack(100)
    slow.update_catch_up(now=50, last_index=300, max_ticks=10)
    assert not slow.caught_up
    slow.record_ack(300)
    slow.update_catch_up(now=55, last_index=310, max_ticks=10)
    assert slow.caught_up


def test_learner_with_the_whole_log_has_caught_up_regardless_of_duration() -> None:
    slow = Progress(last_index=100)
    slow.record_ack(100)
    slow.update_catch_up(now=5000, last_index=100, max_ticks=10)
    assert slow.caught_up


def test_peer_is_reachable_if_it_replied_in_the_last_two_periods() -> None:
    progress = following()
    progress.record_heartbeat_reply(round_=1)
    progress.start_check_period(0)
    assert progress.is_reachable
    progress.start_check_period(0)
    assert not progress.is_reachable


def test_lagging_peer_without_progress_is_stalled_unless_it_is_receiving_a_snapshot() -> None:
    """Its disk is full.

    One that has had no time to keep what is new does not, nor one that gets a snapshot.
    """
    progress = Progress(last_index=5)
    progress.record_ack(5)
    progress.start_check_period(5)
    assert not progress.stalled
    progress.start_check_period(8)
    assert not progress.stalled, "three entries came since"
    progress.start_check_period(8)
    assert progress.stalled
    progress.record_ack(6)
    progress.start_check_period(9)
    assert not progress.stalled, "it moves again"
    progress.start_snapshot(9)
    progress.start_check_period(9)
    progress.start_check_period(9)
    assert not progress.stalled

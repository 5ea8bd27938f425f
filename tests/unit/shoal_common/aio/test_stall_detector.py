"""A round that hangs is found, also if other rounds of the same loop come and go beside it."""

from shoal_common.aio.stall_detector import StallDetector


def test_the_oldest_open_round_counts() -> None:
    rounds = StallDetector("dispatcher")
    assert rounds.poll() == 0
    with rounds.track_pass():
        assert rounds.poll() == 1
        for _ in range(3):
            with rounds.track_pass():
                rounds.poll()
        assert rounds.poll() == 5
    assert (rounds.poll(), rounds.passes_started) == (0, 4)

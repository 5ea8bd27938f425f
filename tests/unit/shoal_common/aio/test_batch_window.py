"""How many a batch waits for."""

from shoal_common.aio.batch_window import MAX_IDLE_POLLS, BatchWindow


def test_at_first_nobody_is_open() -> None:
    window = BatchWindow()
    assert not window.is_open
    assert window.is_full(1)


def test_those_who_were_answered_together_are_expected_with_those_who_came_meanwhile() -> None:
    window = BatchWindow()
    window.record_batch(3, pending=2)
    assert window.is_open
    assert not window.is_full(4)
    assert window.is_full(5)


def test_nobody_waits_for_one_alone() -> None:
    window = BatchWindow()
    window.record_batch(1, pending=7)
    assert not window.is_open
    assert window.is_full(7)


def test_as_long_as_they_come_the_rest_is_waited_for() -> None:
    window = BatchWindow()
    window.record_batch(9, pending=0)
    for waiting in (0, 1, 1, 2, 2, 3):
        window.record_poll(waiting)
        assert not window.is_full(waiting)


def test_once_none_came_for_some_moments_none_is_open() -> None:
    window = BatchWindow()
    window.record_batch(9, pending=0)
    window.record_poll(4)
    for _ in range(MAX_IDLE_POLLS):
        assert window.is_open
        window.record_poll(4)
    assert not window.is_open
    assert window.is_full(1)

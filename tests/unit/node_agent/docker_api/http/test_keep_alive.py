"""A connection is kept exactly if both the client and the server know where the next request begins."""

import pytest

from node_agent.docker_api.http.keep_alive import (
    CLOSE_RULES,
    MAX_DISCARD_BYTES,
    KeepAliveState,
    find_close_reason,
)


def test_a_request_that_was_read_whole_may_be_followed_by_another() -> None:
    assert find_close_reason(KeepAliveState()) == ""
    assert find_close_reason(KeepAliveState(body_remaining=MAX_DISCARD_BYTES)) == "", (
        "what is left is read past"
    )


@pytest.mark.parametrize(
    "now",
    [
        KeepAliveState(is_requested=False),
        KeepAliveState(is_well_formed=False),
        KeepAliveState(awaits_continue=True),
        KeepAliveState(body_remaining=MAX_DISCARD_BYTES + 1),
        KeepAliveState(is_forwarded_raw=True),
        KeepAliveState(is_close_delimited=True),
        KeepAliveState(is_hijacked=True),
    ],
)
def test_each_row_of_the_table_ends_the_connection(now: KeepAliveState) -> None:
    assert find_close_reason(now)


def test_every_row_has_its_test() -> None:
    assert len(CLOSE_RULES) == len(KeepAliveState._fields)

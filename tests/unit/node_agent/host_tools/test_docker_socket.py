"""Who could use the engine's socket can use ours, or it is not taken."""

import os

import pytest

from node_agent.host_tools.docker_socket import find_excluded_group


def socket(*, gid: int, mode: int = 0o140660) -> os.stat_result:
    return os.stat_result((mode, 0, 0, 1, 0, gid, 0, 0, 0, 0))


@pytest.mark.parametrize(
    ("theirs", "ours", "shut_out"),
    [
        (socket(gid=54321), socket(gid=7), "54321"),
        (socket(gid=7), socket(gid=7), ""),
        (socket(gid=0), socket(gid=7), ""),
        (socket(gid=54321, mode=0o140600), socket(gid=7), ""),
    ],
    ids=["another group", "the same", "root alone", "no group"],
)
def test_a_group_that_would_lose_its_daemon_is_named(
    theirs: os.stat_result, ours: os.stat_result, shut_out: str
) -> None:
    assert find_excluded_group(theirs, ours) == shut_out

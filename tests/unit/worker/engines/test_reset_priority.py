"""What a program has that was started plainly."""

import os
import resource
import subprocess
import sys

import pytest

from worker.engines.reset_priority import cap_nofile_limit


@pytest.mark.parametrize(
    ("ours", "its"), [(resource.RLIM_INFINITY, 65_536), (1_048_576, 65_536), (1024, 1024)]
)
def test_it_may_open_no_more_files_than_a_program_can_close_quickly(ours: int, its: int) -> None:
    assert cap_nofile_limit(ours) == its


def test_it_is_the_same_process_and_systemd_hears_nothing_of_it() -> None:
    plain = [
        sys.executable,
        "-P",
        "-m",
        "worker.engines.reset_priority",
        "/bin/sh",
        "-c",
        'echo "$$ ${NOTIFY_SOCKET-none} $1"',
        "sh",
        "a b",
    ]
    with subprocess.Popen(
        plain, stdout=subprocess.PIPE, text=True, env={**os.environ, "NOTIFY_SOCKET": "/x"}
    ) as process:
        assert process.communicate()[0] == f"{process.pid} none a b\n"

"""The ctypes system calls behave like the standard library's, including their errors."""

import errno
import os
import select
import signal
import subprocess

import pytest

from shoal_common.kernel.syscalls import memfd_create, pidfd_open, pidfd_send_signal


def test_a_pidfd_signals_its_process_and_reports_the_exit():
    with subprocess.Popen(("sleep", "60")) as process:
        pidfd = pidfd_open(process.pid)
        assert not os.get_inheritable(pidfd)
        assert select.select([pidfd], [], [], 0)[0] == []
        pidfd_send_signal(pidfd, signal.SIGTERM)
        assert select.select([pidfd], [], [], 60)[0] == [pidfd]
    assert process.returncode == -signal.SIGTERM
    with pytest.raises(ProcessLookupError):
        pidfd_send_signal(pidfd, signal.SIGTERM)
    os.close(pidfd)


def test_an_invalid_pid_sets_errno():
    with pytest.raises(OSError) as raised:
        pidfd_open(-1)
    assert raised.value.errno == errno.EINVAL


def test_a_memfd_stores_data_and_is_not_inherited():
    with open(memfd_create("test"), "w+b", buffering=0) as file:
        file.write(b"data")
        assert os.pread(file.fileno(), 4, 0) == b"data"
        assert not os.get_inheritable(file.fileno())

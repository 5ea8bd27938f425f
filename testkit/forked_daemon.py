"""Runs `shoald` through a fork server with its modules preloaded.

A test run starts hundreds of daemons, and imports take more than half of the startup time. A forked daemon
has the same command line, environment and network namespace as a freshly started one. If a test has modified
the environment, the child execs a new interpreter.

Benchmarks and tests of startup itself do not use the fork server.
"""

import atexit
import ctypes
import gc
import importlib
import json
import os
import runpy
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import NamedTuple, NoReturn

from shoal_common.kernel.netns import enter_netns
from shoal_common.kernel.syscalls import pidfd_open
from shoal_common.rpc.environment import configure_grpc_environment
from testkit.waits import is_listening, wait_until

ROOT = Path(__file__).resolve().parents[1]
DAEMON = "node_agent.main"
_LAZY_IMPORTS = ("shoal_common.rpc.loop",)
"""Modules that the daemon imports during startup."""
_INITIAL_ENV = dict(os.environ)
_SERVER_LOCK = threading.Lock()
_ARGV_PADDING = 1500
"""Bytes reserved in the fork server's argv for a daemon's command line."""


class SpawnRequest(NamedTuple):
    """Parameters for starting a daemon process."""

    args: Sequence[str]
    namespace: str | None
    env: Mapping[str, str]
    cwd: str
    out: str
    """Path of the file that stdout is appended to."""
    err: str


class Forked:
    """Handle for a child of the fork server, with the subset of `subprocess.Popen` that tests use."""

    def __init__(self, args: Sequence[str], *, namespace: Path | None, out: Path, err: Path) -> None:
        self.args = args
        self.returncode: int | None = None
        request = SpawnRequest(
            tuple(args),
            str(namespace) if namespace else None,
            _environment(),
            str(Path.cwd()),
            str(out),
            str(err),
        )
        self._connection = socket.socket(socket.AF_UNIX)
        self._connection.connect(_ensure_fork_server())
        self._stream = self._connection.makefile("rw")
        self._stream.write(json.dumps(request) + "\n")
        self._stream.flush()
        self.pid = int(self._stream.readline())

    def poll(self) -> int | None:
        return self._wait_exit_code(0)

    def wait(self, timeout: float | None = None) -> int:
        code = self._wait_exit_code(timeout)
        if code is None:
            raise subprocess.TimeoutExpired(self.args, timeout or 0)
        return code

    def _wait_exit_code(self, timeout: float | None) -> int | None:
        if self.returncode is None:
            poller = select.poll()
            poller.register(self._connection, select.POLLIN)
            if poller.poll(None if timeout is None else timeout * 1000):
                self.returncode = int(self._stream.readline() or -signal.SIGKILL)
                self._stream.close()
                self._connection.close()
        return self.returncode

    def send_signal(self, signum: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, signum)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)


def run_forked(
    args: Sequence[str], *, namespace: Path | None, timeout: float = 300
) -> subprocess.CompletedProcess[bytes]:
    """Run a `shoald` command to completion."""
    with tempfile.TemporaryDirectory(prefix="shoald-") as directory:
        out, err = Path(directory) / "out", Path(directory) / "err"
        process = Forked(args, namespace=namespace, out=out, err=err)
        try:
            code = process.wait(timeout)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()
            raise
        return subprocess.CompletedProcess(("shoald", *args), code, out.read_bytes(), err.read_bytes())


def _environment() -> dict[str, str]:
    """Return the current environment without PYTEST_CURRENT_TEST and with PYTHONPATH set."""
    return {
        **{name: value for name, value in os.environ.items() if name != "PYTEST_CURRENT_TEST"},
        "PYTHONPATH": str(ROOT),
    }


def _ensure_fork_server() -> str:
    """Return the fork server's socket path. Each test process starts one server, which exits with it."""
    with _SERVER_LOCK:  # clusters start daemons from multiple threads
        return _start_fork_server()


@cache
def _start_fork_server() -> str:
    directory = Path(tempfile.mkdtemp(prefix="shoal-daemons-"))
    address = str(directory / "socket")
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(
            (sys.executable, "-P", "-m", "testkit.forked_daemon", address, str(os.getpid()), "-" * _ARGV_PADDING),
            env=_environment(), stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
        )  # fmt: skip
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    atexit.register(process.wait)
    atexit.register(process.terminate)  # atexit handlers run in reverse order
    wait_until(lambda: is_listening(address), what=f"the modules are read ({directory / 'log'})")
    return address


def _serve(address: str, parent_pid: int) -> SpawnRequest | None:
    """Fork a child for each request until the parent process exits.

    Returns the request in each child, and None in the server when it shuts down.
    """
    children: dict[int, tuple[int, socket.socket]] = {}
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(address)
        listener.listen(64)
        while os.getppid() == parent_pid:
            for ready in select.select([listener.fileno(), *children], [], [], 1)[0]:
                if ready in children:
                    pid, connection = children.pop(ready)
                    os.close(ready)
                    with connection:
                        _send_int(connection, os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
                    continue
                connection, _ = listener.accept()
                with connection.makefile("r") as stream:
                    request_line = stream.readline()
                if not request_line:  # readiness probe
                    connection.close()
                elif pid := os.fork():
                    children[pidfd_open(pid)] = (pid, connection)
                    _send_int(connection, pid)
                else:
                    for pidfd, (_, other) in children.items():
                        os.close(pidfd)
                        other.close()
                    connection.close()
                    return SpawnRequest(*json.loads(request_line))
    return None


def _send_int(connection: socket.socket, number: int) -> None:
    try:
        connection.sendall(b"%d\n" % number)
    except OSError:  # the client has disconnected
        return


def _run_daemon(request: SpawnRequest) -> NoReturn:
    """Run the daemon in the current (forked) process."""
    os.setsid()
    os.chdir(request.cwd)
    for target_fd, name in enumerate((os.devnull, request.out, request.err)):
        fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_APPEND if target_fd else os.O_RDONLY, 0o644)
        os.dup2(fd, target_fd)
        os.close(fd)
    argv = (sys.executable, "-P", "-m", DAEMON, *request.args)
    with enter_netns(request.namespace):
        # PATH may differ: tests use it to select an engine, and nothing has read it yet.
        server_env = {**_INITIAL_ENV, "PATH": request.env["PATH"]}
        if request.env != server_env or not _set_command_line(argv):
            # `shoald doctor` also reads the environment from /proc
            os.execve(sys.executable, argv, request.env)
        os.environ["PATH"] = request.env["PATH"]
        sys.argv, sys.orig_argv = [DAEMON, *request.args], list(argv)
        runpy.run_module(DAEMON, run_name="__main__", alter_sys=True)
    sys.exit()


def _set_command_line(args: Sequence[str]) -> bool:
    """Overwrite /proc/self/cmdline, which `shoald doctor` and the tests use to find daemons.

    The length must match the fork server's command line, so the executable path is padded with leading
    slashes. Returns False if the arguments do not fit.
    """
    arg_start, arg_end = map(int, Path("/proc/self/stat").read_text().rpartition(")")[2].split()[45:47])
    line = b"\0".join(map(os.fsencode, args)) + b"\0"
    padded = line.rjust(arg_end - arg_start, b"/")
    if len(padded) == arg_end - arg_start:
        ctypes.memmove(arg_start, padded, len(padded))
    return len(padded) == arg_end - arg_start


def main() -> None:
    grpc_logs = importlib.import_module("node_agent.process.grpc_logs")
    configure_grpc_environment(verbosity=grpc_logs.VERBOSITY, trace=grpc_logs.TRACE)
    gc.disable()
    for module in (DAEMON, "node_agent.daemon", "node_agent.manager_role", *_LAZY_IMPORTS):
        importlib.import_module(module)
    del sys.modules[DAEMON]  # each child runs it as __main__
    gc.freeze()  # avoid copy-on-write of the preloaded objects
    gc.enable()
    if request := _serve(sys.argv[1], int(sys.argv[2])):
        _run_daemon(request)


if __name__ == "__main__":
    main()

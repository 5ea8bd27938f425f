"""Runs `shoal` through a fork server with its modules preloaded.

Python startup takes five times as long as a typical command. Tests of startup itself need a fresh process;
see integration/clients/test_cli_startup.py.
"""

import atexit
import gc
import importlib
import json
import os
import pkgutil
import shutil
import signal
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from functools import cache
from pathlib import Path

import shoal_common.template
import stack_specs
from shoal import cli, client, deploy
from shoal.cli.main import main
from shoal_common.kernel.netns import enter_netns
from testkit.waits import is_listening, wait_until

ROOT = Path(__file__).resolve().parents[1]
_SERVER_LOCK = threading.Lock()


def shoal(
    *arguments: str,
    stdin: bytes = b"",
    timeout: float = 300,
    env: Mapping[str, str] | None = None,
    cwd: Path | None = None,
    namespace: Path | None = None,
) -> subprocess.CompletedProcess[bytes]:
    """Run a `shoal` command to completion. `namespace` is the network namespace of a lab host."""
    with (
        tempfile.TemporaryDirectory(prefix="shoal-cli-") as directory,
        socket.socket(socket.AF_UNIX) as connection,
    ):
        stdin_path, out, err = stdio_paths = [Path(directory) / name for name in ("in", "out", "err")]
        stdin_path.write_bytes(stdin)
        connection.settimeout(timeout)
        connection.connect(_ensure_fork_server())
        with connection.makefile("rw") as stream:
            request = {
                "arguments": arguments,
                "env": dict(env or os.environ),
                "folder": str(cwd or Path.cwd()),
                "ends": list(map(str, stdio_paths)),
                "namespace": str(namespace or ""),
            }
            stream.write(json.dumps(request) + "\n")
            stream.flush()
            pid = int(stream.readline())
            try:
                code = int(stream.readline() or -signal.SIGKILL)
            except TimeoutError:
                os.kill(pid, signal.SIGKILL)
                raise subprocess.TimeoutExpired(("shoal", *arguments), timeout) from None
        return subprocess.CompletedProcess(("shoal", *arguments), code, out.read_bytes(), err.read_bytes())


def _ensure_fork_server() -> str:
    """Return the fork server's socket path. Each test process starts one server, which exits with it."""
    with _SERVER_LOCK:
        return _start_fork_server()


@cache
def _start_fork_server() -> str:
    directory = Path(tempfile.mkdtemp(prefix="shoal-forks-"))
    address = str(directory / "socket")
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(
            (sys.executable, "-X", "utf8", "-m", "testkit.forked_cli", address, str(os.getpid())),
            cwd=ROOT, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
        )  # fmt: skip
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    atexit.register(process.wait)
    atexit.register(process.terminate)  # atexit handlers run in reverse order
    wait_until(lambda: is_listening(address), what=f"the modules are read ({directory / 'log'})")
    return address


class _CommandHandler(socketserver.StreamRequestHandler):
    """Runs one command in a forked child.

    Reads the request, then sends the PID and, on completion, the exit code.
    """

    def handle(self) -> None:
        if request := self.rfile.readline():
            self.wfile.write(b"%d\n" % os.getpid())
            self.wfile.write(b"%d\n" % _run(**json.loads(request)))


def _run(
    arguments: Sequence[str], env: Mapping[str, str], folder: str, ends: Sequence[str], namespace: str
) -> int:
    for fd, path in enumerate(ends):
        os.dup2(os.open(path, os.O_WRONLY | os.O_CREAT if fd else os.O_RDONLY), fd)
    os.environ.clear()
    os.environ.update(env)
    os.chdir(folder)
    sys.argv = ["shoal", *arguments]
    try:
        with enter_netns(Path(namespace)) if namespace else nullcontext():
            main()
    except SystemExit as error:
        return int(error.code or 0)
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
    return 0


class _Server(socketserver.ForkingMixIn, socketserver.UnixStreamServer):
    timeout = 1
    request_queue_size = 64


def _serve(address: str, parent_pid: int) -> None:
    for package in (cli, client, deploy, shoal_common.template, stack_specs):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)
    gc.freeze()  # a collection in a child would copy the pages of all preloaded objects
    with _Server(address, _CommandHandler) as server:
        while os.getppid() == parent_pid:
            server.handle_request()


if __name__ == "__main__":
    _serve(sys.argv[1], int(sys.argv[2]))

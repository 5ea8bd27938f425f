"""One SSH login to one host, shared by all connections of a command and by the commands that follow it.

The system's `ssh` logs in, so the user's keys, agent and configuration apply. It stays in the background as a
control master. A connection takes one of three paths:

1. The daemon's socket, which the master forwards to a private directory. It needs no session, but carries
   only requests: a forwarded stream that its client has abandoned stays open, and so would the login.
2. One session per command that runs `shoal.client.connection.ssh_relay`, for streams or if forwarding is
   forbidden.
3. One session per connection that runs `shoal system dial-stdio`, for a login restricted to that command.

`ssh` has no terminal here. Setting up a host may need a prompt, so `shoal.client.provision.remote_host` has
its own master.
"""

import fcntl
import hashlib
import json
import os
import select
import shlex
import socket
import stat
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
lazy import tempfile

from shoal.client.connection.endpoint import DEFAULT_HOST, Endpoint
from shoal.client.connection.http import Connection, HttpError, connect_unix
from shoal.client.errors import CliError, DaemonUnavailable, SshFailed
from shoal_common.text.escape import escape_control_chars
lazy from shoal.client.connection import ssh_relay

_DEFAULTS = {"controlpersist": "60", "serveraliveinterval": "10", "connecttimeout": "30"}
"""Seconds, unless the user's configuration has a value. `ssh` exits after three unanswered keepalives."""
_SESSION_OPTIONS = ("-T", "-oRemoteCommand=none", "-oClearAllForwardings=yes")
_STALE_TIMEOUT = 5.0
"""Seconds in which an existing login must respond. It is dead if the laptop has changed networks."""
_LOGIN_INTERVAL = 8.0
"""Seconds between a command's failed logins. `ufw limit` blocks a client that makes six in 30 seconds."""
_PROMPT_DELAY = 2.0
"""Seconds after which a pending login's messages are shown, because it may be waiting for the user."""
_SSH_FAILED = 255
_PROBE = b"GET /_ping HTTP/1.1\r\nHost: docker\r\nConnection: close\r\n\r\n"
"""Precedes the relay's source, so that a forced `dial-stdio` responds too."""


class Login:
    """The path to one host's daemon. `open` finds it, and `connect` uses it."""

    def __init__(self, endpoint: Endpoint, *, timeout: int | None = None) -> None:
        """`timeout` limits the wait for the host and for its daemon, in seconds."""
        self.endpoint, self._timeout = endpoint, timeout
        self.is_new = False
        """True if `open` could not reuse an earlier login."""
        self._connect: Callable[[], socket.socket] = self._connect_session
        self._port = ("-p", str(endpoint.port)) if endpoint.port else ()
        settings = self._run_ssh("-G")
        config = {key: value for key, _, value in (line.partition(" ") for line in settings.splitlines())}
        defaults = {**_DEFAULTS, "connecttimeout": str(timeout)} if timeout else _DEFAULTS
        self._options = [
            f"-o{key}={value}"
            for key, value in defaults.items()
            if config.get(key, "0") in ("0", "no", "none")
        ]
        # A login is never reused after an alias was pointed at another host, or with other keys.
        identity = json.dumps((endpoint.address, settings, os.environ.get("SSH_AUTH_SOCK")))
        directory = _prepare_directory()
        self._base = directory and f"{directory}/{hashlib.sha256(identity.encode()).hexdigest()[:20]}"
        self._control, self._users_control = self._base, config.get("controlpath", "")
        self._master: socket.socket | None = None
        self._relay: _Relay | None = None
        self._failure: tuple[float, SshFailed] | None = None

    def open(self, *, is_stream: bool = False) -> tuple[socket.socket, str]:
        """Log in if necessary. Return a connection on which the daemon has responded, and its swarm status.

        Raises DaemonUnavailable.
        """
        if self._failure and time.monotonic() - self._failure[0] < _LOGIN_INTERVAL:
            raise self._failure[1]
        try:
            return self._reuse(is_stream) or self._open_relay(is_stream)
        except SshFailed as error:
            self._failure = time.monotonic(), error
            raise
        except (OSError, HttpError) as error:
            reason = "timed out" if isinstance(error, TimeoutError) else ""
            raise DaemonUnavailable(self.endpoint.address, reason) from error

    def connect(self, *, is_stream: bool) -> socket.socket:
        """Return another connection. Raises OSError or CliError if `open` is needed again."""
        if is_stream and self._connect == self._connect_forwarded:
            if not self._hold_master():
                raise ConnectionResetError
            return self._open_relay(is_stream)[0]
        return self._connect()

    def read_failure(self, *, since: float) -> str:
        """Return why the latest login of any command failed, if it did so after the given time."""
        if self._base:
            with suppress(OSError), open(f"{self._base}.lock", encoding="utf-8") as file:
                return file.read() if os.fstat(file.fileno()).st_mtime > since else ""
        return ""

    def log_out(self) -> None:
        """Make the next command log in again. Open connections continue."""
        if self._base and self._control == self._base:
            self._run_ssh("-S", self._base, "-O", "stop")
        self._users_control, self._relay = "", None

    def _reuse(self, is_stream: bool) -> tuple[socket.socket, str] | None:
        self.is_new = not self._hold_master()
        try:
            if self._relay is not None:
                return self._ping(self._relay.connect, _STALE_TIMEOUT)
            if not self.is_new:
                sock, status = self._ping(self._connect_forwarded, _STALE_TIMEOUT)
                if not is_stream:
                    return sock, status
                sock.close()
        except TimeoutError:
            self.log_out()
        except OSError, HttpError:
            if self._relay is not None and self._relay.is_running:
                raise
        return None

    def _open_relay(self, is_stream: bool) -> tuple[socket.socket, str]:
        relay = None
        with self._lock():
            if not self._hold_master():
                relay, self.is_new = self._start_relay(), True
            elif self.is_new and not is_stream:  # another command has logged in meanwhile
                with suppress(OSError, HttpError):
                    return self._ping(self._connect_forwarded, _STALE_TIMEOUT)
        relay = self._relay = relay or self._start_relay()
        if relay.is_denied:
            relay.close()
            self.log_out()  # only a new login has the user's current groups
            user = self.endpoint.host.rpartition("@")[0] or "the user"
            raise SshFailed(
                self.endpoint.address,
                f"permission denied for {relay.path}. On the host, add {user} to the group docker, or "
                "configure team-hosts for a team member",
            )
        if relay.is_running:
            return self._ping(relay.connect, self._timeout)
        self._relay = None
        return self._ping(self._connect_session, self._timeout)

    def _start_relay(self) -> _Relay:
        """Start the relay, and make the master forward the socket that it reports for later commands."""
        local = f"{self._base}.api"
        if self._base and self._master is None:
            with suppress(FileNotFoundError):
                os.remove(local)
        relay = _Relay(self.endpoint, self._build_command)
        if self._hold_master() and relay.path and not relay.is_denied and not os.path.exists(local):
            # Without a configuration, which may add or clear forwardings.
            self._run_ssh(
                "-F", os.devnull, "-S", self._control, "-O", "forward", "-L", f"{local}:{relay.path}"
            )
        return relay

    def _ping(self, connect: Callable[[], socket.socket], timeout: float | None) -> tuple[socket.socket, str]:
        sock = connect()
        try:
            sock.settimeout(timeout)
            response = Connection(sock).request("GET", "/_ping", {}, None)
            response.read()
        except BaseException:
            sock.close()
            raise
        self._connect = connect
        if not response.reusable:
            sock.close()
            sock = connect()
        return sock, response.headers.get("swarm", "")

    def _hold_master(self) -> bool:
        """Connect to the control master, which keeps it from expiring. Return False if none is running.

        The user's own master comes first, because logging in again may need a password or a second factor.
        """
        if self._master is not None:
            self._master.close()
        self._master, self._control = None, self._base
        for path in filter(None, (self._users_control, self._base) if self._base else ()):
            with suppress(OSError):
                self._master, self._control = connect_unix(path, None), path
                return True
        return False

    @contextmanager
    def _lock(self) -> Iterator[None]:
        """Make simultaneous commands share one login, or its failure."""
        if not self._base:
            yield
            return
        started_at = time.time()
        with open(f"{self._base}.lock", "a", encoding="utf-8") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            if reason := self.read_failure(since=started_at):
                raise SshFailed(self.endpoint.address, reason)
            file.truncate(0)
            try:
                yield
            except SshFailed as error:
                file.write(error.reason)
                raise

    def _connect_forwarded(self) -> socket.socket:
        return connect_unix(f"{self._base}.api", None)

    def _connect_session(self) -> socket.socket:
        host = ("-H", shlex.quote(f"unix://{self.endpoint.path}")) if self.endpoint.path else ()
        sock, _ = _spawn(self._build_command("shoal", *host, "system", "dial-stdio"), None)
        return sock

    def _build_command(self, *remote: str) -> list[str]:
        sharing = ("-oControlMaster=auto", "-S", self._control) if self._control else ()
        options = (*_SESSION_OPTIONS, *self._options, *sharing, *self._port)
        return ["ssh", *options, "--", self.endpoint.host, *remote]

    def _run_ssh(self, *options: str) -> str:
        """Run an `ssh` command that does not use the network, and return its output."""
        command = ("ssh", *options, *self._port, "--", self.endpoint.host)
        try:
            result = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)
        except OSError as error:
            raise CliError(f"cannot run ssh for {self.endpoint.address}: {error.strerror}") from error
        return result.stdout.decode(errors="replace")


class _Relay:
    """A session that runs `ssh_relay`, unless the login is restricted. Raises SshFailed."""

    def __init__(self, endpoint: Endpoint, build_command: Callable[[str], list[str]]) -> None:
        with open(ssh_relay.__file__, "rb") as file:
            call = f"serve({endpoint.path!a}, {DEFAULT_HOST.removeprefix('unix://')!a})"
            request = _PROBE + file.read() + call.encode()
        loader = f"import sys; exec(sys.stdin.buffer.read({len(request)})[{len(_PROBE)}:])"
        self.path, self.is_denied, self.is_running = "", False, False
        # Not a pipe, which the master would hold open.
        with tempfile.TemporaryFile() as errors:
            self._sock, process = _spawn(build_command(f"python3 -ISc '{loader}'"), errors.fileno())
            try:
                line = self._greet(request, (ssh_relay.GREETING, b"HTTP/1."), errors.fileno())
            except BaseException:
                process.terminate()
                raise
            if not line.startswith(ssh_relay.GREETING):
                self._sock.close()
                if not line and process.wait() == _SSH_FAILED:
                    raise SshFailed(endpoint.address, _explain(endpoint, _read_text(errors.fileno())))
                return
        self.path, self.is_denied = json.loads(line.removeprefix(ssh_relay.GREETING))
        self._multiplexer = ssh_relay.Multiplexer(self._sock.makefile("rb"), self._sock.sendall)
        self.is_running = True
        threading.Thread(target=self._run, daemon=True).start()

    def _greet(self, request: bytes, prefixes: tuple[bytes, ...], errors: int) -> bytes:
        """Return the first line with one of the prefixes, skipping the output of login scripts."""
        shown = 0
        with suppress(ConnectionError), self._sock.makefile("rb", 0) as output:
            # The default buffer of macOS is smaller than the request.
            self._sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 18)
            self._sock.sendall(request)
            while not select.select([self._sock], [], [], _PROMPT_DELAY)[0]:
                text = _read_text(errors)
                sys.stderr.write(text[shown:])
                sys.stderr.flush()
                shown = len(text)
            return next((line for line in output if line.startswith(prefixes)), b"")
        return b""

    def _run(self) -> None:
        with self._sock:
            self._multiplexer.run()
        self.is_running = False

    def connect(self) -> socket.socket:
        if self._multiplexer.is_closed:
            raise ConnectionResetError
        return self._multiplexer.open()

    def close(self) -> None:
        with suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)


def _spawn(command: Sequence[str], stderr: int | None) -> tuple[socket.socket, subprocess.Popen[bytes]]:
    """Start `ssh`, and return a socket that is connected to its standard input and output."""
    sock, other = socket.socketpair()
    with other:
        # Use a new session so that Ctrl+C reaches this process but not `ssh`.
        process = subprocess.Popen(
            command, stdin=other.fileno(), stdout=other.fileno(), stderr=stderr, start_new_session=True
        )
    threading.Thread(target=process.wait, daemon=True).start()  # reap the child
    return sock, process


def _read_text(fd: int) -> str:
    return escape_control_chars(os.pread(fd, 65536, 0).decode(errors="replace").replace("\r", ""), keep="\n")


def _explain(endpoint: Endpoint, message: str) -> str:
    login = shlex.join(("ssh", *(("-p", str(endpoint.port)) if endpoint.port else ()), endpoint.host))
    cause = message.strip().removesuffix(".") or "the SSH connection was closed"
    return f"{cause}. Make sure that `{login}` logs in without a prompt"


def _prepare_directory() -> str:
    """Return the user's private directory for sockets, or an empty string if there is none."""
    # The temporary directory of macOS leaves too little room for a socket path.
    directory = f"/tmp/shoal-ssh-{os.geteuid()}"
    with suppress(OSError):
        os.makedirs(directory, mode=0o700, exist_ok=True)
        status = os.lstat(directory)
        if status.st_uid == os.geteuid() and status.st_mode & ~stat.S_ISGID == stat.S_IFDIR | 0o700:
            return directory
    return ""

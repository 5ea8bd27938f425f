"""One SSH connection to a host, for running commands as root and for reaching its daemon.

The system's `ssh` makes the connection, so the user's configuration, keys and host key checks apply. It runs
as a control master that all later commands share, and therefore prompts at most once.

`shoal.client.connection.ssh_login` runs a master too, but can't serve here. It detaches `ssh` from the
terminal, so it can't ask about a new host's key or for a password, and it leaves the master to later
commands. This master ends with the setup, whose login predates the user's membership of the group docker.

Every argument is quoted for the remote shell. Requests to the daemon, including the join token, travel on
standard input and never appear in a command line.
"""

import shlex
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from shoal.client.connection.client import Client
from shoal.client.connection.endpoint import DEFAULT_HOST, Endpoint, parse_endpoint
from shoal.client.errors import CliError
from shoal.client.provision.wheel import read_host_file

_SSH_FAILED = 255
"""The exit status of `ssh` for its own errors, as opposed to those of the remote command."""
_OPTIONS = ("ConnectTimeout=30", "ServerAliveInterval=15", "RemoteCommand=none", "ClearAllForwardings=yes")
_UPLOAD = (
    'rm -rf "$0" && mkdir -p "$0" && cat >"$0/installer.tar"',
    "/var/cache/shoal-install",  # STAGE in provision.sh
)
_REQUEST_TIMEOUT = 180.0
"""systemd accepts connections for a daemon that is still waiting for its engine."""
_LOCK = "/run/shoal-install.lock"


class ConnectionLost(CliError):
    """`ssh` failed, so the remote command may or may not have run."""


def parse_destination(text: str) -> Endpoint:
    """Parse [ssh://][USER@]HOST[:PORT]."""
    user, at, host = text.removeprefix("ssh://").rpartition("@")
    if host.count(":") > 1 and "[" not in host:
        host = f"[{host}]"
    try:
        endpoint = parse_endpoint(f"ssh://{user}{at}{host}")
    except CliError:
        endpoint = None
    if (
        endpoint is None
        or endpoint.path
        or endpoint.port > 65535
        or not host
        or (at and not user)
        or any(character.isspace() or not character.isprintable() for character in text)
    ):
        raise CliError(f"invalid host {text!r}: expected [USER@]HOST[:PORT], such as root@203.0.113.1")
    return endpoint


@contextmanager
def connect(endpoint: Endpoint) -> Iterator[RemoteHost]:
    """Log in to the host. Raises CliError with the error of `ssh`."""
    # The default temporary directory of macOS leaves little room for a socket path.
    with tempfile.TemporaryDirectory(prefix="shoal-", dir="/tmp") as directory:
        host = RemoteHost(endpoint, Path(directory) / "ssh")
        try:
            host.log_in()
            with closing(host.client):
                yield host
        finally:
            host.log_out()


class RemoteHost:
    """A host that is being set up. See `connect`."""

    def __init__(self, endpoint: Endpoint, control_path: Path) -> None:
        self.endpoint = endpoint
        self.name = endpoint.host.rpartition("@")[2]
        self.user = ""
        self.groups: Sequence[str] = ()
        self.server_address = ""
        """The address at which the host received the connection."""
        self.client_address = ""
        self._server_port = ""
        self.client: Client = _SharedConnectionClient(self)
        self._control_path = control_path
        self._sudo: tuple[str, ...] = ()

    def log_in(self) -> None:
        script = 'echo; echo "$(id -u):$(id -un):$(id -Gn):$SSH_CONNECTION"'
        # The master exits by itself if this process is killed.
        options = ("ControlMaster=yes", "ControlPersist=300", f"ControlPath={self._control_path}")
        output = _run(self._build_ssh_command(options, ("sh", "-c", script)))
        # Login scripts may print lines before it.
        fields = output.rstrip("\n").rpartition("\n")[2].split(":", 3)
        if len(fields) != 4:
            raise CliError(f"the login does not run commands. It answered: {output.strip()}")
        uid, self.user, groups, connection = fields
        self.groups = groups.split()
        self.server_address = "".join(connection.split()[2:3])
        self.client_address = "".join(connection.split()[:1])
        self._server_port = "".join(connection.split()[3:4])
        self._sudo = () if uid == "0" else ("sudo", "-n", "--")

    def log_out(self) -> None:
        if self._control_path.exists():
            command = ("ssh", "-S", str(self._control_path), "-O", "exit", "--", self.endpoint.host)
            subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, check=False)

    def check_root(self) -> None:
        """Raise CliError unless commands can run as root without a password."""
        if self._sudo:
            _run(self.build_command("true"))

    def run_step(self, step: str, *args: str) -> dict[str, list[str]]:
        """Run a step of packaging/provision.sh, and return the facts that it reports."""
        command = self.build_command("sh", "-s", "--", step, *args)
        facts: dict[str, list[str]] = {}
        for line in _run(command, read_host_file("packaging/provision.sh")).splitlines():
            if line.startswith("shoal-fact "):
                key, _, value = line.removeprefix("shoal-fact ").partition(" ")
                facts.setdefault(key, []).append(value)
        return facts

    def upload(self, installer: bytes) -> None:
        """Upload the installer archive, after any installation that an interrupted run left behind."""
        _run(self.build_command("flock", _LOCK, "sh", "-c", *_UPLOAD), installer)

    def resolve_address(self) -> str:
        """Return the IPv4 address that `ssh` connects to, or an empty string if it uses a proxy."""
        try:
            config = self._read_ssh_config()
            if config.keys() & {"proxyjump", "proxycommand"}:
                return ""
            return socket.gethostbyname(config.get("hostname", self.name))
        except CliError, OSError:
            return ""

    def is_port_translated(self) -> bool:
        """Return True if the host received the connection on another port than `ssh` dialed."""
        return self._read_ssh_config().get("port") != self._server_port

    def _read_ssh_config(self) -> dict[str, str]:
        lines = _run(self._build_ssh_command((), (), flag="-G")).splitlines()
        return {key: value for key, _, value in (line.partition(" ") for line in lines)}

    def build_command(self, *command: str) -> list[str]:
        """Return the command line that runs `command` as root over the shared connection."""
        options = ("ControlMaster=no", "BatchMode=yes", f"ControlPath={self._control_path}")
        return self._build_ssh_command(options, (*self._sudo, *command))

    def _build_ssh_command(
        self, options: Sequence[str], command: Sequence[str], *, flag: str = "-T"
    ) -> list[str]:
        port = ("-p", str(self.endpoint.port)) if self.endpoint.port else ()
        settings = (f"-o{option}" for option in (*options, *_OPTIONS))
        remote = (shlex.join(command),) if command else ()
        return ["ssh", flag, *settings, *port, "--", self.endpoint.host, *remote]


class _SharedConnectionClient(Client):
    """API client for the host's daemon that connects as root, over the shared connection."""

    def __init__(self, host: RemoteHost) -> None:
        super().__init__(host.endpoint, timeout=_REQUEST_TIMEOUT)
        self._host = host

    def dial(self, *, timeout: float | None = None, is_stream: bool = True) -> socket.socket:  # noqa: ARG002
        # The PATH of sudo may lack /usr/local/bin.
        script = 'PATH=/usr/local/bin:$PATH exec shoal -H "$0" system dial-stdio'
        client_socket, ssh_socket = socket.socketpair()
        client_socket.settimeout(timeout)
        with ssh_socket:
            process = subprocess.Popen(
                self._host.build_command("sh", "-c", script, DEFAULT_HOST),
                stdin=ssh_socket.fileno(),
                stdout=ssh_socket.fileno(),
                stderr=subprocess.DEVNULL,
            )
        threading.Thread(target=process.wait, daemon=True).start()  # reap the child
        return client_socket


def _run(command: Sequence[str], stdin: bytes = b"") -> str:
    """Run `ssh` and return its output. Raises CliError with its error output."""
    # Not a pipe, which a control master in the background would hold open. Prompts use the terminal.
    with tempfile.TemporaryFile() as errors:
        try:
            result = subprocess.run(command, input=stdin, stdout=subprocess.PIPE, stderr=errors, check=False)
        except OSError as error:
            raise CliError(f"cannot run ssh: {error.strerror}") from error
        errors.seek(0)
        message = errors.read().decode(errors="replace").replace("\r\n", "\n").strip()
    output = result.stdout.decode(errors="replace")
    if result.returncode == _SSH_FAILED:
        raise ConnectionLost(message or "the SSH connection was closed")
    if result.returncode:
        # A key's forced command explains itself on standard output, as cloud-init's does for root.
        lines = [line for line in output.splitlines() if line.strip() and not line.startswith("shoal-fact ")]
        raise CliError("\n".join((*lines[-5:], message)).strip() or f"exit status {result.returncode}")
    return output

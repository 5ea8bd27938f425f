"""A minimal BuildKit session, for machines without buildx: registry credentials, secrets and SSH agents.

BuildKit calls its client back during a build, even before it fetches an anonymous registry token. The client
upgrades a `POST /session` request to HTTP/2 and then acts as the gRPC *server* on that connection. grpcio can
only serve addresses, so it listens on a private Unix socket, and a thread relays between the two connections.

The session does not offer to fetch tokens, so the engine does that itself. Only the node needs to reach and
trust the registry. Field numbers are those of BuildKit's `auth.proto`, `secrets.proto` and `ssh.proto`.
"""

import csv
import os
import select
import socket
import ssl
import stat
import subprocess
import tempfile
import threading
import uuid
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

lazy import grpc

from shoal.client.connection.client import Client
from shoal.client.errors import CliError
from shoal.client.images import registry_auth
from shoal.client.util.files import read_path
from shoal_common.formats.protobuf import get_nested_field, pack_message

_HEALTH = "/grpc.health.v1.Health/Check"
_CREDENTIALS = "/moby.filesync.v1.Auth/Credentials"
_SECRET = "/moby.buildkit.secrets.v1.Secrets/GetSecret"
_CHECK_AGENT = "/moby.sshforward.v1.SSH/CheckAgent"
_FORWARD_AGENT = "/moby.sshforward.v1.SSH/ForwardAgent"
_SERVING = pack_message([(1, 1)])
_ALLOWED_AGENT_REQUESTS = (b"\x0b", b"\x0d")
"""List keys, and sign. A build must not add or remove keys, or lock the user's agent."""
_AGENT_FAILURE = b"\0\0\0\x01\x05"
_MAX_WORKERS = 256
"""Each open agent connection occupies a thread, and health checks must still get one."""


class SessionServices:
    """The gRPC methods of a session."""

    def __init__(
        self,
        credentials: Mapping[str, Mapping[str, str]],
        secrets: Mapping[str, bytes],
        agents: Mapping[str, str],
    ) -> None:
        """`credentials` is keyed by registry. `secrets` and `agents` (socket paths) are keyed by ID."""
        self._credentials = credentials
        self._secrets, self._agents = secrets, agents

    def service(self, call: Any) -> Any:
        """Return the handler of a call, or None if it is not implemented. grpcio defines this interface."""
        if call.method == _FORWARD_AGENT:
            return grpc.stream_stream_rpc_method_handler(self._forward_agent)
        methods: dict[str, Callable[[str], bytes | None]] = {
            _HEALTH: lambda _: _SERVING,
            _CREDENTIALS: self.credentials,
            _SECRET: self.secret,
            _CHECK_AGENT: lambda name: b"" if (name or "default") in self._agents else None,
        }
        method = methods.get(call.method)
        if method is None:
            return None

        def respond(request: bytes, context: Any) -> bytes | None:
            name = _first_field(request).decode()
            response = method(name)
            if response is None:
                context.abort(grpc.StatusCode.NOT_FOUND, f"{name or 'default'} was not passed to the build")
            return response

        return grpc.unary_unary_rpc_method_handler(respond)

    def credentials(self, host: str) -> bytes:
        """Return the credentials for a registry. Empty credentials mean anonymous access."""
        login = registry_auth.find_login(self._credentials, registry_auth.normalize_server(host))
        if token := login.get("identitytoken"):
            return pack_message([(2, token.encode())])
        return pack_message(
            [(1, login.get("username", "").encode()), (2, login.get("password", "").encode())]
        )

    def secret(self, name: str) -> bytes | None:
        return pack_message([(1, self._secrets[name])]) if name in self._secrets else None

    def _forward_agent(self, messages: Iterable[bytes], context: Any) -> Iterator[bytes]:
        name = dict(context.invocation_metadata()).get("buildkit.ssh.id") or "default"
        for response in query_agent(self._agents[name], map(_first_field, messages)):
            yield pack_message([(1, response)])


def _first_field(message: bytes) -> bytes:
    value = get_nested_field(message, 1)
    return value if isinstance(value, bytes) else b""


def query_agent(path: str, chunks: Iterable[bytes]) -> Iterator[bytes]:
    """Yield an SSH agent's response to each request in a stream. Messages start with a 4-byte length."""
    with socket.socket(socket.AF_UNIX) as agent, agent.makefile("rb") as responses:
        agent.connect(path)
        pending = b""
        for chunk in chunks:
            pending += chunk
            while len(pending) >= (end := 4 + int.from_bytes(pending[:4])):
                request, pending = pending[:end], pending[end:]
                if request[4:5] in _ALLOWED_AGENT_REQUESTS:
                    agent.sendall(request)
                    length = responses.read(4)
                    yield length + responses.read(int.from_bytes(length))
                else:
                    yield _AGENT_FAILURE


# -- secret and --ssh parsing --------------------------------------------------------------------------------
def read_secret(spec: str, env: Mapping[str, str]) -> tuple[str, bytes]:
    """Return the ID and content of `id=NAME[,src=FILE|,env=VARIABLE]`. Raises CliError."""
    fields = {}
    for field in next(csv.reader([spec]), []):
        key, _, value = field.partition("=")
        fields[key.lower()] = value
    name, kind = fields.pop("id", ""), fields.pop("type", "")
    path, variable = fields.pop("src", "") or fields.pop("source", ""), fields.pop("env", "")
    if not name or fields or kind not in ("", "file", "env"):
        raise CliError(
            f"invalid value {spec!r} for --secret: expected id=NAME,src=FILE or id=NAME,env=VARIABLE"
        )
    if variable or kind == "env" or (not kind and not path and name in env):
        variable = variable or path or name
        if variable not in env:
            raise CliError(f"cannot read build secret {name}: variable {variable} is not set")
        return name, os.fsencode(env[variable])
    try:
        return name, read_path(path or name)
    except OSError as error:
        raise CliError(f"cannot read build secret {name}: {path or name}: {error.strerror}") from error


@contextmanager
def open_agent(spec: str, env: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Provide the ID and agent socket of `ID[=SOCKET|KEY[,KEY]]`. Key files get a temporary agent."""
    name, _, path_list = spec.partition("=")
    paths = path_list.split(",") if path_list else [env.get("SSH_AUTH_SOCK", "")]
    if not paths[0]:
        raise CliError(
            f"cannot forward SSH agent {name}: SSH_AUTH_SOCK is not set. "
            f"Start ssh-agent, or use {name}=KEY_FILE"
        )
    if stat.S_ISSOCK(os.stat(paths[0]).st_mode):
        yield name, paths[0]
        return
    with tempfile.TemporaryDirectory(prefix="shoal-") as directory:
        path = os.path.join(directory, "agent")
        # The agent lives as long as `cat`, which exits when this process closes the pipe or dies.
        command = ("ssh-agent", "-a", path, "sh", "-c", 'ssh-add -q -- "$@" && echo && exec cat', "-", *paths)
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env) as agent:
            assert agent.stdout is not None
            if not agent.stdout.readline():
                raise CliError(f"cannot load SSH key {path_list}: ssh-add failed")
            yield name, path


# -- session transport ---------------------------------------------------------------------------------------
def supports_sessions(client: Client) -> bool:
    """Probe whether the daemon supports BuildKit sessions. Podman and plain containerd do not."""
    with client.open_socket() as connection:
        return _upgrade(client, connection, uuid.uuid4().hex)


@contextmanager
def serve_session(
    client: Client,
    credentials: Mapping[str, Mapping[str, str]],
    env: Mapping[str, str],
    *,
    secrets: Sequence[str] = (),
    ssh: Sequence[str] = (),
) -> Iterator[str]:
    """Serve a session for the duration of the block. Yields its ID, or "" if sessions are unsupported."""
    with ExitStack() as stack:
        services = SessionServices(
            credentials,
            dict(read_secret(spec, env) for spec in secrets),
            dict(stack.enter_context(open_agent(spec, env)) for spec in ssh),
        )
        session_id = uuid.uuid4().hex
        daemon = stack.enter_context(client.open_socket())
        if not _upgrade(client, daemon, session_id):
            yield ""
            return
        path = os.path.join(stack.enter_context(tempfile.TemporaryDirectory(prefix="shoal-")), "session")
        server = grpc.server(ThreadPoolExecutor(_MAX_WORKERS), handlers=[services])
        server.add_insecure_port(f"unix:{path}")
        server.start()
        stack.callback(lambda: server.stop(None).wait())
        local = stack.enter_context(socket.socket(socket.AF_UNIX))
        local.connect(path)
        relay = threading.Thread(target=_relay, args=(daemon, local), daemon=True)
        relay.start()
        try:
            yield session_id
        finally:
            with suppress(OSError):
                local.shutdown(socket.SHUT_RDWR)
            relay.join(1)


def _upgrade(client: Client, connection: socket.socket, session_id: str) -> bool:
    """Request a session on a new connection. Returns False if the daemon declines."""
    methods = (_HEALTH, _CREDENTIALS, _SECRET, _CHECK_AGENT, _FORWARD_AGENT)
    lines = [
        "POST /session HTTP/1.1",
        f"Host: {client.endpoint.host_header}",
        "Connection: Upgrade",
        "Upgrade: h2c",
        "Content-Length: 0",
        f"X-Docker-Expose-Session-Uuid: {session_id}",
        *(f"X-Docker-Expose-Session-Grpc-Method: {method}" for method in methods),
        *(f"{name}: {value}" for name, value in client.endpoint.headers),
    ]
    head = b""
    try:
        connection.sendall("\r\n".join([*lines, "", ""]).encode("latin-1"))
        # Unbuffered, because the first HTTP/2 frames follow immediately.
        while not head.endswith(b"\r\n\r\n") and (byte := connection.recv(1)):
            head += byte
    except OSError as error:
        raise client.connection_error(error) from error
    return head.startswith(b"HTTP/1.1 101")


def _relay(daemon: socket.socket, local: socket.socket) -> None:
    """Copy in both directions until one side closes. Uses one thread, as TLS sockets are not thread-safe."""
    with suppress(OSError, ValueError):
        while True:
            has_buffered = isinstance(daemon, ssl.SSLSocket) and daemon.pending()
            for source in [daemon] if has_buffered else select.select([daemon, local], [], [])[0]:
                if not (data := source.recv(65536)):
                    return
                (local if source is daemon else daemon).sendall(data)

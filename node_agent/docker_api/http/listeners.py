"""API listeners: Unix sockets restricted to root and a group, and TCP with optional mutual TLS.

API access amounts to root on the host. TCP without client certificates must therefore be enabled explicitly,
and every connection has a `Peer` that identifies it in the log.
"""

import contextlib
import grp
import os
import socket
import ssl
import stat
import struct
from collections.abc import Callable, Mapping, MutableMapping
from pathlib import Path
from typing import NamedTuple

from node_agent.docker_api.http.messages import Peer
from shoal_common.api.errors import InvalidArgument
from shoal_common.http.connection import AsyncConnection

BACKLOG = 4096
"""Large because all clients reconnect simultaneously after a restart."""
_LISTEN_FDS_START = 3
"""First file descriptor passed by systemd (SD_LISTEN_FDS_START)."""


class ApiListener(NamedTuple):
    """A listening socket and its TLS context, which may require client certificates."""

    sock: socket.socket
    tls: ssl.SSLContext | None = None
    refresh_tls: Callable[[], None] | None = None
    """Called before each handshake, to update the context's certificates."""


# -- sockets -------------------------------------------------------------------------------------------------
def take_activated_sockets(environ: MutableMapping[str, str], pid: int) -> Mapping[str, socket.socket]:
    """Return the Unix sockets from systemd socket activation, keyed by path. See sd_listen_fds(3).

    Consumes the environment variables, so it works only once. Child processes do not inherit the sockets.
    """
    count, listen_pid = environ.pop("LISTEN_FDS", "0"), environ.pop("LISTEN_PID", "")
    environ.pop("LISTEN_FDNAMES", None)
    # The variables may have been inherited from a parent process.
    if listen_pid != str(pid) or not count.isdigit():
        return {}
    sockets: dict[str, socket.socket] = {}
    for descriptor in range(_LISTEN_FDS_START, _LISTEN_FDS_START + int(count)):
        os.set_inheritable(descriptor, False)
        sock = socket.socket(fileno=descriptor)
        if sock.family != socket.AF_UNIX or not sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            raise InvalidArgument(
                f"file descriptor {descriptor} from systemd is not a listening Unix socket. Check "
                "shoald.socket",
                code="invalid_socket_activation",
                descriptor=descriptor,
            )
        sockets[str(sock.getsockname())] = sock
    return sockets


def bind_unix(path: str, *, group: str | None = "docker", mode: int = 0o660) -> ApiListener:
    """Bind a Unix socket that is accessible to root and, if it exists, `group`.

    If `group` is None, `mode` alone controls access. A stale socket is replaced, but never one that is in
    use.
    """
    if len(os.fsencode(path)) > 107:
        raise InvalidArgument(
            f"cannot listen on {path}: Unix socket paths are limited to 107 bytes. Use a shorter path",
            code="socket_path_too_long",
            path=str(path),
        )
    _remove_stale_socket(path)
    sock = socket.socket(socket.AF_UNIX)
    try:
        # Restrict the socket to its owner until the group is set.
        previous_umask = os.umask(0o777 & ~(mode & 0o600))
        try:
            sock.bind(path)
        finally:
            os.umask(previous_umask)
        try:
            if group is not None:
                os.chown(path, -1, grp.getgrnam(group).gr_gid)
        except KeyError, PermissionError:
            # The group does not exist or chown is not permitted: fall back to owner-only access.
            mode &= 0o700
        os.chmod(path, mode)
        # Listen last, so that no client can connect before the permissions are set.
        sock.listen(BACKLOG)
    except OSError as error:
        sock.close()
        raise InvalidArgument(
            f"cannot listen on {path}: {error.strerror}", code="listen_failed", address=str(path)
        ) from error
    return ApiListener(sock)


def _remove_stale_socket(path: str) -> None:
    """Remove a socket file left by a previous daemon. Raises InvalidArgument if the path is in use."""
    try:
        if not stat.S_ISSOCK(os.stat(path).st_mode):
            raise InvalidArgument(
                f"cannot listen on {path}: the file exists and is not a socket",
                code="not_a_socket",
                path=str(path),
            )
    except FileNotFoundError:
        return
    if has_listener(path):
        raise InvalidArgument(
            f"cannot listen on {path}: the socket is in use by another daemon. Stop that daemon, or choose "
            "another address with -H",
            code="address_in_use",
            address=str(path),
        )
    os.unlink(path)


def has_listener(path: str) -> bool:
    """Return True if a process is listening on the Unix socket at `path`."""
    with socket.socket(socket.AF_UNIX) as probe:
        # A socket file outlives its listener, so the only test is to connect.
        probe.setblocking(False)
        try:
            probe.connect(path)
        except ConnectionRefusedError, FileNotFoundError:
            return False
        except BlockingIOError:  # the accept queue is full
            return True
    return True


def bind_tcp(host: str, port: int, *, tls: ssl.SSLContext | None = None) -> ApiListener:
    try:
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        sock = socket.create_server((host, port), family=family, backlog=BACKLOG)
        # Accepted connections inherit this option, which detects dead peers.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    except OSError as error:
        raise InvalidArgument(
            f"cannot listen on tcp://{host}:{port}: {error.strerror}",
            code="listen_failed",
            address=f"{host}:{port}",
        ) from error
    return ApiListener(sock, tls)


# -- clients -------------------------------------------------------------------------------------------------
def identify_peer(connection: AsyncConnection) -> Peer:
    """Return the peer's credentials or address, valid for the lifetime of the connection.

    Returns an empty `Peer` if the client has already disconnected.
    """
    with contextlib.suppress(OSError):
        if connection.is_unix:
            # struct ucred, three 32-bit integers: see unix(7).
            credentials = connection.sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12)
            pid, uid, gid = struct.unpack("3i", credentials)
            return Peer(uid=uid, gid=gid, pid=pid)
        return Peer(address=connection.sock.getpeername()[0])
    return Peer()


def format_peer_name(peer: Peer) -> str:
    """Return a client's name as shown to other users: its Unix user or its address."""
    if peer.uid < 0:
        return peer.address or "an unknown client"
    if peer.uid == 0:
        return "root"
    return f"user {peer.uid}"


def describe_peer(peer: Peer) -> str:
    """Describe a client for the log, including its process name, so that operators can trace it."""
    if peer.pid < 0:
        return peer.address or "an unknown client"
    process_name = ""
    with contextlib.suppress(OSError):  # the process exited or is in another PID namespace
        process_name = Path(f"/proc/{peer.pid}/comm").read_text(encoding="utf-8", errors="replace").strip()
    return f"{process_name or 'unknown'} (PID {peer.pid}, UID {peer.uid})"

"""SSH transport to a remote daemon, via `ssh HOST shoal system dial-stdio` as in the Docker CLI.

The remote command proxies its stdio to the daemon socket, so the API needs no TCP port, only a login with
access to the socket. Running the `ssh` binary means that the user's keys, agent and config apply.
"""

from __future__ import annotations

import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from client.connection.endpoint import Endpoint
from client.errors import CliError


def dial(endpoint: Endpoint, *, quiet: bool = False) -> socket.socket:
    """Return a socket connected to the remote daemon through an `ssh` process.

    The process holds the other end of a socket pair, so the connection closes when it exits. SSH errors go
    directly to stderr, unless `quiet` is set.
    """
    client_socket, ssh_socket = socket.socketpair()
    try:
        _spawn_ssh(endpoint, ssh_socket, quiet=quiet)
    except CliError:
        client_socket.close()
        raise
    return client_socket


@contextmanager
def forward_local_socket(endpoint: Endpoint) -> Iterator[Endpoint]:
    """Forward a private Unix socket to the remote daemon, for use by Docker CLI plugins.

    Given the ssh:// address, a plugin would run `docker` on the remote host and bypass Shoal.
    """
    with tempfile.TemporaryDirectory(prefix="shoal-") as directory, socket.socket(socket.AF_UNIX) as listener:
        path = f"{directory}/shoal.sock"
        listener.bind(path)
        listener.listen()

        def accept() -> None:
            with suppress(OSError):
                while True:
                    connection, _ = listener.accept()
                    # The plugin reports the closed connection.
                    with suppress(CliError):
                        _spawn_ssh(endpoint, connection)

        threading.Thread(target=accept, daemon=True).start()
        try:
            yield Endpoint(address=f"unix://{path}", path=path)
        finally:
            with suppress(OSError):
                listener.shutdown(socket.SHUT_RDWR)


def _spawn_ssh(endpoint: Endpoint, sock: socket.socket, *, quiet: bool = False) -> None:
    """Start an `ssh` process that proxies `sock` to the daemon. Takes ownership of the socket."""
    host_args = ("-H", f"unix://{endpoint.path}") if endpoint.path else ()
    port_args = ("-p", str(endpoint.port)) if endpoint.port else ()
    command = (
        "ssh",
        # A remote TTY would corrupt the byte stream.
        "-T",
        "-o",
        # The system default is several minutes.
        "ConnectTimeout=30",
        *port_args,
        # Prevent a host that starts with a dash from being parsed as an option.
        "--",
        endpoint.host,
        "shoal",
        *host_args,
        "system",
        "dial-stdio",
    )
    with sock:
        try:
            # Use a new session so that Ctrl-C reaches this process but not `ssh`.
            process = subprocess.Popen(
                command,
                stdin=sock.fileno(),
                stdout=sock.fileno(),
                stderr=subprocess.DEVNULL if quiet else None,
                start_new_session=True,
            )
        except OSError as error:
            raise CliError(f"cannot run ssh for {endpoint.address}: {error.strerror}") from error
    threading.Thread(target=process.wait, daemon=True).start()  # reap the child

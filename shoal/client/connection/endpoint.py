"""Daemon endpoint selection: -H, then $SHOAL_HOST, then the local socket.

Address syntax and default ports match the Docker CLI: 2375 without TLS, 2376 with TLS. `Session.context`
layers contexts on top of these rules.
"""

from collections.abc import Mapping
from typing import NamedTuple
lazy import socket
lazy from ipaddress import ip_address

from shoal.client.errors import CliError
from shoal_common.text.bearer import parse_bearer_token

DEFAULT_HOST = "unix:///run/shoal/shoal.sock"


class TlsConfig(NamedTuple):
    """TLS file paths, and whether to verify the daemon's certificate.

    `cert` is empty if there is no client certificate.
    """

    ca: str
    cert: str
    key: str
    verify: bool


class Endpoint(NamedTuple):
    """A daemon address: a Unix socket path, or a host and port.

    `address` is the URL used in messages and passed to subprocesses. For SSH, `host` is the `ssh` destination
    and `path` is a socket on the remote host. A `port` of 0 defers to the user's SSH config.
    """

    address: str
    path: str = ""
    host: str = ""
    port: int = 0
    tls: TlsConfig | None = None
    headers: tuple[tuple[str, str], ...] = ()
    """Extra request headers from the user's Docker config, such as an auth token."""
    context: str = ""
    """For SSH, the name of the context that the address is from."""
    managers_file: str = ""
    """Where that context lists the cluster's managers. See `shoal.client.connection.managers`."""
    is_pinned: bool = False
    """True if no other manager may stand in, because the command acts on this node."""

    @property
    def host_header(self) -> str:
        """The `Host` of requests. Over plain TCP, the daemon checks it to prevent DNS rebinding."""
        if self.path or self.address.startswith("ssh://"):
            return "docker"
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @property
    def token(self) -> str:
        """The bearer token that requests carry, or an empty string."""
        values = (value for name, value in reversed(self.headers) if name.lower() == "authorization")
        return parse_bearer_token(next(values, ""))

    @property
    def has_plaintext_token(self) -> bool:
        return bool(self.token) and self.address.startswith("tcp://") and self.tls is None

    @property
    def is_usable_by_plugins(self) -> bool:
        """False if plugins must connect through `shoal.client.connection.plugin_socket`."""
        return not self.token and not self.address.startswith("ssh://")


ENABLE_TLS_HINT = (
    "To enable TLS, set SHOAL_TLS_VERIFY=1 and point SHOAL_CERT_PATH at the directory of the cluster's "
    "ca.pem, or add ca=ca.pem to the context"
)


def check_token_transport(endpoint: Endpoint) -> None:
    """Raise CliError if a token would leave this host unencrypted. May resolve the hostname."""
    if endpoint.has_plaintext_token and not _is_loopback(endpoint.host):
        raise CliError(
            f"refusing to send a token to {endpoint.address} without TLS. {ENABLE_TLS_HINT}. If this daemon "
            "needs no token, unset SHOAL_TOKEN or remove the Authorization header"
        )


def _is_loopback(host: str) -> bool:
    try:
        return all(ip_address(info[4][0]).is_loopback for info in socket.getaddrinfo(host, None))
    except OSError, ValueError:
        return False


def resolve_endpoint(
    host_flag: str | None, env: Mapping[str, str], *, tls: TlsConfig | None = None
) -> Endpoint:
    """Resolve the endpoint from the -H flag and the environment.

    DOCKER_HOST is deliberately ignored. It points to a Docker daemon, where `shoal rm` must not remove
    containers by accident.
    """
    return parse_endpoint(host_flag or env.get("SHOAL_HOST") or DEFAULT_HOST, tls=tls)


def parse_endpoint(text: str, *, tls: TlsConfig | None = None) -> Endpoint:
    """Parse unix:///path, a bare path, tcp://host[:port], host:port or ssh://[user@]host[:port][/path]."""
    scheme, sep, rest = text.partition("://")
    if not sep:
        is_path = text.startswith(("/", "./", "../", "~"))
        # Like the Docker CLI, treat a bare name as a host.
        scheme, rest = "unix" if is_path else "tcp", text
    if scheme == "unix":
        if not rest:
            raise CliError(f"invalid host {text!r}: expected a socket path, such as {DEFAULT_HOST}")
        return Endpoint(address=f"unix://{rest}", path=rest)
    if scheme == "https" and tls is None:
        raise CliError(
            f"invalid host {text!r}: TLS is not enabled. Use tcp://HOST:PORT with --tlsverify, or a context "
            "with TLS certificates"
        )
    if scheme in {"tcp", "http", "https"}:
        return _parse_tcp(text, rest.rstrip("/"), tls=tls)
    if scheme == "ssh":
        return _parse_ssh(text, rest)
    raise CliError(f"invalid host {text!r}: expected unix:///PATH, tcp://HOST:PORT or ssh://HOST")


def format_sibling_address(endpoint: Endpoint, host: str) -> str:
    """Return another node's SSH address. Nodes are usually configured alike, so only the host differs."""
    # Bracket IPv6 addresses, because a port may follow.
    host = f"[{host}]" if ":" in host else host
    if not endpoint.address.startswith("ssh://"):
        return f"ssh://{host}"
    user, at, _ = endpoint.host.rpartition("@")
    return f"ssh://{user}{at}{host}{f':{endpoint.port}' if endpoint.port else ''}{endpoint.path}"


def _parse_tcp(text: str, rest: str, *, tls: TlsConfig | None) -> Endpoint:
    """Parse HOST[:PORT], where HOST can be a bracketed IPv6 address."""
    host, colon, port = rest.rpartition(":")
    if not colon or rest.endswith("]"):
        host, port = rest, "2376" if tls else "2375"
    if not host or not port.isdecimal() or not 0 < int(port) < 65536:
        raise CliError(f"invalid host {text!r}: expected unix:///PATH or tcp://HOST:PORT")
    return Endpoint(address=f"tcp://{rest}", host=host.strip("[]"), port=int(port), tls=tls)


def _parse_ssh(text: str, rest: str) -> Endpoint:
    """Parse an SSH address.

    Rejects a host that starts with a dash, which `ssh` would interpret as an option.
    """
    authority, slash, path = rest.partition("/")
    host, colon, port = authority.rpartition(":")
    if not colon or authority.endswith("]"):
        host, port = authority, "0"
    if not host or host.startswith("-") or not port.isdecimal():
        raise CliError(f"invalid host {text!r}: expected ssh://[USER@]HOST[:PORT]")
    host = host.replace("[", "").replace("]", "")  # ssh expects unbracketed IPv6 addresses
    return Endpoint(address=text, path=slash + path if path else "", host=host, port=int(port))

"""Engine addresses: a Unix socket, or a TCP endpoint with optional TLS.

The syntax and TLS configuration match the Docker CLI's.
"""

import os
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from shoal_common.http.trust import apply_docker_verify_flags
from worker.interfaces import EngineError

DEFAULT_PORT, DEFAULT_TLS_PORT = 2375, 2376


class EngineAddress(NamedTuple):
    """A parsed engine address. Either `path`, or `host` and `port`, is set."""

    text: str
    """The original string, for error messages and subprocesses."""
    path: str = ""
    """Unix socket path; empty for TCP."""
    host: str = ""
    port: int = 0
    tls: ssl.SSLContext | None = None

    @property
    def socket(self) -> str:
        """The engine's current Unix socket path. `shoald docker-socket` may relocate or restore it at any
        time.
        """
        relocated = relocated_socket_path(self.path)
        if os.path.islink(self.path) and os.path.lexists(relocated):
            return relocated
        return self.path

    @property
    def url(self) -> str:
        """The normalized URL, with an explicit port for TCP."""
        if self.path:
            return f"unix://{self.socket}"
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"tcp://{host}:{self.port}"


def relocated_socket_path(path: str) -> str:
    """Return the path of an engine's socket while a symlink to Shoal's socket replaces it.

    `docker.sock` becomes `docker-engine.sock`.
    """
    name, suffix = os.path.splitext(path)
    return f"{name}-engine{suffix}"


def parse_engine_address(text: str, environ: Mapping[str, str] = {}) -> EngineAddress:
    """Parse `unix:///path` or `tcp://host:port`. Raises EngineError.

    TLS is configured by DOCKER_TLS_VERIFY and DOCKER_CERT_PATH in `environ`.
    """
    parts = urlsplit(text)
    if parts.scheme == "unix" and parts.path:
        return EngineAddress(text, path=parts.path)
    try:
        host, port = parts.hostname, parts.port
    except ValueError as error:
        raise EngineError(
            f"invalid engine address {text!r}: {error}", code="invalid_engine_address", address=text
        ) from error
    if parts.scheme not in ("tcp", "http", "https") or not host:
        raise EngineError(
            f"invalid engine address {text!r}: expected unix:///path/to/docker.sock or tcp://host:port",
            code="invalid_engine_address",
            address=text,
        )
    if parts.scheme == "https" or environ.get("DOCKER_TLS_VERIFY"):
        return EngineAddress(
            text, host=host, port=port or DEFAULT_TLS_PORT, tls=_load_tls_context(text, environ)
        )
    return EngineAddress(text, host=host, port=port or DEFAULT_PORT)


def _load_tls_context(text: str, environ: Mapping[str, str]) -> ssl.SSLContext:
    """Load ca.pem and, if present, the client certificate in cert.pem and key.pem."""
    cert_dir = Path(environ.get("DOCKER_CERT_PATH") or Path(environ.get("HOME") or "/root") / ".docker")
    try:
        context = ssl.create_default_context(cafile=str(cert_dir / "ca.pem"))
        apply_docker_verify_flags(context)
        if (cert_dir / "cert.pem").exists():
            context.load_cert_chain(cert_dir / "cert.pem", cert_dir / "key.pem")
    except OSError as error:  # includes ssl.SSLError
        raise EngineError(
            f"cannot set up TLS for the engine at {text}: failed to load ca.pem, cert.pem or key.pem from "
            f"{cert_dir}: {error.strerror or error}. Set DOCKER_CERT_PATH to the certificate directory",
            code="invalid_engine_tls",
            address=text,
            directory=str(cert_dir),
        ) from error
    return context

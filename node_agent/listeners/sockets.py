"""Binding of the daemon's listening sockets.

All sockets are bound before any is served, so the daemon fails fast if an address is in use.
"""

import logging
import socket
import ssl
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from node_agent.config import Config, parse_host
from node_agent.docker_api.http.listeners import ApiListener, bind_tcp, bind_unix, has_listener
from node_agent.listeners.team_listener import TeamSockets
from shoal_common.api.errors import InvalidArgument
from shoal_common.http.trust import apply_docker_verify_flags

log = logging.getLogger(__name__)


class DaemonSockets(NamedTuple):
    """The daemon's bound sockets, not yet being served."""

    api: Sequence[ApiListener]
    metrics: Sequence[ApiListener]
    """Serve only /metrics."""
    webhooks: Sequence[ApiListener]
    """Serve only webhooks."""
    teams: TeamSockets
    console: Sequence[ApiListener]
    """Serve API requests proxied by the local console server."""


def open_sockets(config: Config, inherited: Mapping[str, socket.socket]) -> DaemonSockets:
    """Bind all sockets. Raises ShoalError if an address is in use.

    `inherited` holds the sockets passed by systemd socket activation, keyed by path.
    """
    return DaemonSockets(
        _bind_api(config, inherited),
        _bind_plaintext(config.metrics_addr),
        _bind_plaintext(config.webhook_addr),
        TeamSockets(config.team_hosts),
        _bind_console(config),
    )


def _bind_api(config: Config, inherited: Mapping[str, socket.socket]) -> list[ApiListener]:
    """Bind the API addresses that systemd has not bound. Raises ShoalError if one is in use.

    A bind mount of the socket pins its inode. A systemd socket outlives the daemon, so such mounts keep
    working across restarts.
    """
    bound = []
    if unexpected := sorted(inherited.keys() - {parse_host(host).path for host in config.hosts}):
        raise InvalidArgument(
            f"unexpected socket {unexpected[0]} from systemd: it does not match any -H address. Change "
            "ListenStream= in shoald.socket, or change -H",
            code="unexpected_systemd_socket",
            address=str(unexpected[0]),
        )
    for host in config.hosts:
        address = parse_host(host)
        if address.path in inherited:
            bound.append(ApiListener(inherited[address.path]))
            if not has_listener(address.path):
                log.warning("systemd-activated socket %s was removed, recreating it", address.path)
                # Also keep serving systemd's socket, which containers may have mounted.
                bound.append(bind_unix(address.path, group=config.group))
        elif address.scheme == "unix":
            Path(address.path).parent.mkdir(parents=True, exist_ok=True)
            bound.append(bind_unix(address.path, group=config.group))
        else:
            bound.append(bind_tcp(address.host, address.port, tls=load_api_tls_context(config)))
    return bound


def _bind_console(config: Config) -> list[ApiListener]:
    """Bind the console's API socket. It is accessible only to root until handed to the console server."""
    try:
        return [bind_unix(str(config.console_socket), group=None, mode=0o600)]
    except InvalidArgument as error:
        # For example, the socket path is too long. Only the console is affected.
        log.warning("console sign-in is unavailable on this node: %s", error)
        return []


def _bind_plaintext(address: str) -> list[ApiListener]:
    """Bind an optional address without TLS. Metrics contain no secrets, and webhooks are signed."""
    if not address:
        return []
    host = parse_host(f"tcp://{address}")
    return [bind_tcp(host.host, host.port)]


def load_api_tls_context(config: Config) -> ssl.SSLContext | None:
    """Load the TLS context for TCP listeners, or return None if TLS is off. Raises InvalidArgument."""
    if not (config.tls or config.tlsverify):
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    try:
        context.load_cert_chain(config.tlscert, config.tlskey)
        if config.tlsverify:
            context.load_verify_locations(config.tlscacert)
            apply_docker_verify_flags(context)
            context.verify_mode = ssl.CERT_REQUIRED
    except OSError as error:
        raise InvalidArgument(
            f"cannot load the TLS files: {error}. Check that --tlscert, --tlskey and --tlscacert are "
            "readable files",
            code="tls_files_unreadable",
        ) from error
    return context

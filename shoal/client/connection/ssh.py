"""SSH transport: selects a manager, and connects to it through a shared login (`ssh_login`).

A manager is selected before a request is sent, and only after its daemon has responded. A request that fails
is never sent again from here. It only makes the next connection select again.
"""

import json
import os
import shlex
import socket
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from shoal.client.connection.endpoint import Endpoint, parse_endpoint
from shoal.client.connection.http import Connection, HttpError
from shoal.client.connection.managers import KnownManagers, read_managers, record_managers
from shoal.client.connection.ssh_login import Login
from shoal.client.errors import CliError, DaemonUnavailable, SshFailed
from shoal_common.text.escape import escape_control_chars

_MANAGER = "active/manager"
_FAILOVER_TIMEOUT = 10
"""Seconds to wait for a manager if there are others."""
_FAILURE_MEMORY = 60.0
"""Seconds for which later commands try a host last after a failed login."""
_REFRESH_INTERVAL = 60.0
"""Maximum age in seconds of the list of managers when a command starts."""


class _Route:
    """The manager that this process uses for an endpoint."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._lock = threading.Lock()
        self._logins: dict[str, Login] = {}
        self._current: Login | None = None
        self.is_suspect = False
        self.status = ""
        """The swarm status of the context's own host, if it has responded."""

    @property
    def selected(self) -> Endpoint:
        return self._endpoint if self._current is None else self._current.endpoint

    def dial(self, *, is_stream: bool) -> socket.socket:
        with self._lock:
            if self._current is not None and not self.is_suspect:
                with suppress(OSError, CliError):
                    return self._current.connect(is_stream=is_stream)
            sock = self._select(is_stream)
            self.is_suspect = False
            return sock

    def refresh(self, logins: Mapping[str, str], promoted: Mapping[str, str]) -> None:
        with self.dial(is_stream=False) as sock:
            assert self._current is not None
            self._record(self._current, _fetch_swarm(self._current, sock), logins, promoted)

    def _select(self, is_stream: bool) -> socket.socket:
        endpoint = self._endpoint
        managers = read_managers(endpoint.managers_file, endpoint.address).managers
        others = [address for address in managers.values() if address != endpoint.address]
        candidates = [] if endpoint.is_pinned else others
        errors: dict[str, CliError] = {}
        is_responding = False
        for login in self._iter_logins(candidates, errors):
            address = login.endpoint.address
            try:
                sock, status = login.open(is_stream=is_stream)
                if address == endpoint.address:
                    self._note_status(status)
                if address == endpoint.address and candidates and status not in ("", _MANAGER):
                    is_responding = True
                    sock.close()
                    raise SshFailed(address, f"the node is not a working manager ({status})")
                if address != endpoint.address:
                    self._verify_substitute(login, sock, managers)
                elif status == _MANAGER and endpoint.context and (login.is_new or not _is_recent(endpoint)):
                    try:
                        self._record(login, _fetch_swarm(login, sock))
                    except DaemonUnavailable:  # a stuck engine must not block commands that do not need it
                        sock, _ = login.open(is_stream=is_stream)
            except DaemonUnavailable as error:
                errors[address] = error
                continue
            if address != endpoint.address and login is not self._current:
                _warn_about_failover(endpoint, address, errors[endpoint.address])
            self._current = login
            return sock
        if is_responding:  # its own errors explain what to do, such as unlocking it
            self._current = self._logins[endpoint.address]
            return self._current.open(is_stream=is_stream)[0]
        raise _combine_errors(endpoint, errors, others)

    def _note_status(self, status: str) -> None:
        """Warn a command that acts on one node, because it would succeed on a host that has left."""
        previous, self.status = self.status, status
        is_news = self._endpoint.is_pinned and status == "inactive" != previous
        if is_news and (text := explain_former_manager(self._endpoint)):
            sys.stderr.write(f"WARNING: {text}\n")

    def _iter_logins(self, others: list[str], errors: dict[str, CliError]) -> Iterator[Login]:
        """Yield the current manager, the context's own and the others. Those that just failed come last."""
        current = [self._current.endpoint.address] if self._current else []
        postponed = []
        for address in dict.fromkeys((*current, self._endpoint.address, *others)):
            if address not in self._logins:
                timeout = _FAILOVER_TIMEOUT if others else None
                self._logins[address] = Login(parse_endpoint(address), timeout=timeout)
            login = self._logins[address]
            if reason := login.read_failure(since=time.time() - _FAILURE_MEMORY):
                errors[address] = SshFailed(address, reason)
                postponed.append(login)
            else:
                yield login
        yield from postponed

    def _verify_substitute(self, login: Login, sock: socket.socket, managers: Mapping[str, str]) -> None:
        """Reject a host that has left the cluster, or an address that now belongs to another host."""
        swarm = _fetch_swarm(login, sock)
        if swarm.get("NodeID") not in managers or not swarm.get("ControlAvailable"):
            sock.close()
            raise SshFailed(login.endpoint.address, "the host is not a working manager of this cluster")
        self._record(login, swarm)

    def _record(
        self, login: Login, swarm: Any, logins: Mapping[str, str] = {}, promoted: Mapping[str, str] = {}
    ) -> None:
        if swarm.get("ControlAvailable"):
            logins = {**logins, swarm["NodeID"]: login.endpoint.address}
            record_managers(self._endpoint, swarm, promoted, logins)


_routes: dict[Endpoint, _Route] = {}
"""Shared by all clients and threads of the process."""


def _get_route(endpoint: Endpoint) -> _Route:
    return _routes.setdefault(endpoint._replace(headers=()), _Route(endpoint))


def dial(endpoint: Endpoint, *, is_stream: bool = True) -> socket.socket:
    """Return a socket connected to the remote daemon. Raises DaemonUnavailable."""
    return _get_route(endpoint).dial(is_stream=is_stream)


def report_failure(endpoint: Endpoint) -> None:
    """Make the next `dial` check its manager, because a connection has failed."""
    _get_route(endpoint).is_suspect = True


def refresh_managers(
    endpoint: Endpoint, *, logins: Mapping[str, str] = {}, promoted: Mapping[str, str] = {}
) -> None:
    """Update an SSH context after a change of nodes.

    By node ID, `logins` has ssh:// addresses, and `promoted` the hosts of nodes that become managers.
    """
    if endpoint.context:
        with suppress(DaemonUnavailable):
            _get_route(endpoint).refresh(logins, promoted)


def check_login(endpoint: Endpoint) -> None:
    """Reach the daemon as a context does, over a new login that later commands reuse. Raises CliError."""
    Login(endpoint).log_out()
    Login(endpoint).open()[0].close()


def describe_context(endpoint: Endpoint) -> str:
    """Return the context's name, with the host in use if the name could suggest another."""
    name, selected = endpoint.context, _get_route(endpoint).selected
    host = selected.host.rpartition("@")[2]
    # `cluster create` names a context after its first host.
    former = (parse_endpoint(login).host for login in _read_known(endpoint).logins.values())
    if name.replace(".", "").isdecimal() or name in (login.rpartition("@")[2] for login in former):
        return name if name == host else f"{host} (context {name})"
    return name if selected.address == endpoint.address else f"{name} ({host})"


def explain_former_manager(endpoint: Endpoint) -> str:
    """Return what to do if the context's own host has stopped being a manager, or else an empty string."""
    if _get_route(endpoint).status not in ("inactive", "active/worker") or not _read_known(endpoint).managers:
        return ""
    return escape_control_chars(
        f"{endpoint.address} is no longer a manager of its cluster. {_format_replacement_hint(endpoint)}"
    )


def _read_known(endpoint: Endpoint) -> KnownManagers:
    return read_managers(endpoint.managers_file, endpoint.address)


def _format_replacement_hint(endpoint: Endpoint) -> str:
    others = (address for address in _read_known(endpoint).managers.values() if address != endpoint.address)
    return f"If the server was replaced, run `{_format_update(endpoint, next(others, 'ssh://USER@HOST'))}`"


def _format_update(endpoint: Endpoint, address: str) -> str:
    return f"shoal context update {shlex.quote(endpoint.context)} --docker host={shlex.quote(address)}"


def _is_recent(endpoint: Endpoint) -> bool:
    with suppress(OSError):
        return time.time() - os.path.getmtime(endpoint.managers_file) < _REFRESH_INTERVAL
    return False


def _fetch_swarm(login: Login, sock: socket.socket) -> Any:
    try:
        sock.settimeout(_FAILOVER_TIMEOUT)
        body = Connection(sock).request("GET", "/info", {}, None).read()
    except (OSError, HttpError) as error:
        sock.close()
        raise DaemonUnavailable(login.endpoint.address) from error
    with suppress(ValueError, AttributeError):
        return json.loads(body).get("Swarm") or {}
    return {}


def _warn_about_failover(endpoint: Endpoint, address: str, cause: CliError) -> None:
    update = _format_update(endpoint, address)
    warning = f"WARNING: {cause.message}\nUsing the manager at {address}. To always use it, run `{update}`\n"
    sys.stderr.write(escape_control_chars(warning, keep="\n"))
    sys.stderr.flush()


def _combine_errors(endpoint: Endpoint, errors: Mapping[str, CliError], others: list[str]) -> CliError:
    if not others:
        error = errors[endpoint.address]
        if isinstance(error, SshFailed) and _read_known(endpoint).managers:
            error = SshFailed(error.address, error.reason)  # the login keeps the original
            error.message += f"\n{_format_replacement_hint(endpoint)}"
        return error
    lines = [error.message for error in errors.values()]
    if endpoint.is_pinned:
        lines.append(
            "This command acts on one node, so it does not fail over. To run it on another manager, add "
            + " or ".join(f"-H {shlex.quote(address)}" for address in others)
        )
    else:
        lines.append("If a manager has another SSH address, select it with -H ssh://USER@HOST")
    return DaemonUnavailable(endpoint.address, message="\n".join(lines))

"""Detection of mismatches between a service's exposed TCP ports and the ports its task listens on."""

from collections.abc import Iterable

from cluster.api.values import Value

_MAX_PORTS = 8
"""Limits each list, because a mismatch is stored with every task."""


class Listeners(Value, frozen=True, kw_only=True):
    """The listening TCP sockets in a task's network namespace."""

    ports: frozenset[int] = frozenset()
    """Ports that accept remote connections."""
    ipv6: frozenset[int] = frozenset()
    """The subset with an IPv6 socket."""
    loopback: frozenset[int] = frozenset()
    """Ports with a socket on 127.0.0.1 or ::1."""


class PortHistory(Value, frozen=True, kw_only=True):
    """The exposed ports that a service's tasks had opened when a new task was created."""

    served: tuple[int, ...] = ()
    """Ports on which the new task takes over traffic."""
    same_version: tuple[int, ...] = ()
    """Ports that earlier tasks of the new task's own version listened on."""


class PortMismatch(Value, frozen=True, kw_only=True):
    closed: tuple[int, ...] = ()
    """Exposed ports on which connections are refused."""
    loopback: tuple[int, ...] = ()
    """Closed ports on which the task listens on loopback only."""
    listening: tuple[int, ...] = ()
    """Ports on which the task listens but that are not exposed."""
    all_closed: bool = False
    ipv4_only: tuple[int, ...] = ()
    """Exposed ports that refuse IPv6 connections, although the task has an IPv6 address."""

    @property
    def is_misconfigured(self) -> bool:
        """True if the process is listening, but on the wrong port or address."""
        return bool(self.loopback or (self.all_closed and self.listening))

    @property
    def message(self) -> str:
        """Explanation of the closed ports; empty if there are none."""
        if self.loopback:
            return (
                f"connections to {format_port_list(self.loopback)} are refused: the task is listening only "
                "on localhost"
            )
        if not self.closed:
            return ""
        cause = (
            f"the task is listening on {format_port_list(self.listening)}"
            if self.listening
            else "no process is listening"
        )
        return f"connections to {format_port_list(self.closed)} are refused: {cause}"


def find_port_mismatch(
    exposed: Iterable[int], listeners: Listeners, *, has_ipv6: bool
) -> PortMismatch | None:
    """Compare the exposed ports with the task's sockets. Return None if all of them accept connections."""
    expected = frozenset(exposed)
    closed = expected - listeners.ports
    ipv4_only = expected - closed - listeners.ipv6 if has_ipv6 else frozenset()
    if not closed and not ipv4_only:
        return None
    return PortMismatch(
        closed=_lowest_ports(closed),
        loopback=_lowest_ports(closed & listeners.loopback),
        listening=_lowest_ports(listeners.ports - expected) if closed else (),
        all_closed=closed == expected,
        ipv4_only=_lowest_ports(ipv4_only),
    )


def list_open_ports(exposed: Iterable[int], listeners: Listeners) -> tuple[int, ...]:
    return _lowest_ports(listeners.ports.intersection(exposed))


def format_port_list(ports: tuple[int, ...]) -> str:
    return f"port{'s' if len(ports) > 1 else ''} {', '.join(map(str, ports))}"


def _lowest_ports(ports: frozenset[int]) -> tuple[int, ...]:
    return tuple(sorted(ports)[:_MAX_PORTS])

"""Detection of mismatches between a service's exposed TCP ports and the ports its task listens on."""

import re
from collections.abc import Iterable, Mapping

from shoal_common.api.values import Value

_MAX_PORTS = 8
"""Limits each list, because a mismatch is stored with every task."""
FIRST_PORT_TIMEOUT = 120.0
"""Seconds that a task has to open one of its published ports, or the internal ports of its predecessor."""
EXPOSE_LABEL = "shoal.expose"
"""Service label with the entries of Compose's `expose`, separated by commas."""
_MAX_DECLARED_ENTRIES = 32
_TCP_PORTS = re.compile(r"([0-9]{1,5})(?:-([0-9]{1,5}))?(?:/tcp)?", re.IGNORECASE)
_MAX_RANGE_LENGTH = 100
"""A longer range is a pool, whose ports open and close for each client."""
_LISTEN_ADVICE = "Configure the application to listen on 0.0.0.0, for example with HOSTNAME=0.0.0.0"


class Listeners(Value, frozen=True, kw_only=True):
    """The listening TCP sockets in a task's network namespace."""

    ports: frozenset[int] = frozenset()
    """Ports that accept connections on the address that gets the task's traffic."""
    address: str = ""
    """That address. If it is unknown, any address but loopback counts."""
    ipv6: frozenset[int] = frozenset()
    """The subset with an IPv6 socket."""
    loopback: frozenset[int] = frozenset()
    """Ports with a socket on 127.0.0.1 or ::1."""
    elsewhere: Mapping[int, str] = {}
    """Ports that are open only on another address of the task, with that address."""
    one_network: frozenset[int] = frozenset()
    """The subset of `ports` that is closed on another network of the task."""


class PortHistory(Value, frozen=True, kw_only=True):
    """The exposed ports that a service's tasks had opened when a new task was created."""

    served: tuple[int, ...] = ()
    """Ports on which the new task takes over traffic."""
    same_version: tuple[int, ...] = ()
    """Ports that earlier tasks of the new task's own version listened on."""
    internal: tuple[int, ...] = ()
    """Unpublished ports on which the new task takes over traffic from other services."""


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
    elsewhere: tuple[int, ...] = ()
    """Closed ports on which the task listens on `bound_address`, while traffic goes to `address`."""
    bound_address: str = ""
    address: str = ""
    one_network: tuple[int, ...] = ()
    """Open ports that refuse clients on another network of the task."""
    never_opened: bool = False
    """True if the task is ready, but has yet to open an exposed port or to show otherwise that it works."""
    is_overdue: bool = False
    """True if `never_opened` has lasted for `FIRST_PORT_TIMEOUT`."""

    @property
    def is_misconfigured(self) -> bool:
        """True if the process is listening, but on the wrong port or address."""
        return bool(self.loopback or self.elsewhere or (self.all_closed and self.listening))

    @property
    def message(self) -> str:
        """Explanation of the closed ports; empty if there are none."""
        if self.loopback:
            return (
                f"connections to {format_port_list(self.loopback)} are refused: the task is listening only "
                "on localhost"
            )
        if self.elsewhere:
            return (
                f"connections to {format_port_list(self.elsewhere)} are refused: the task is listening only "
                f"on {self.bound_address}, but its traffic goes to {self.address}. {_LISTEN_ADVICE}"
            )
        if not self.closed:
            return ""
        cause = (
            f"the task is listening on {format_port_list(self.listening)}"
            if self.listening
            else "no process is listening"
        )
        return f"connections to {format_port_list(self.closed)} are refused: {cause}"

    @property
    def network_note(self) -> str:
        """Explanation of the ports that are open on only one network; empty if there are none."""
        if not self.one_network:
            return ""
        return (
            f"clients on the task's other networks are refused on {format_port_list(self.one_network)}: "
            f"the task is listening only on {self.address}. {_LISTEN_ADVICE}"
        )


def find_port_mismatch(
    exposed: Iterable[int], listeners: Listeners, *, has_ipv6: bool
) -> PortMismatch | None:
    """Compare the exposed ports with the task's sockets. Return None if all of them accept connections."""
    expected = frozenset(exposed)
    closed = expected - listeners.ports
    ipv4_only = expected - closed - listeners.ipv6 if has_ipv6 else frozenset()
    one_network = expected & listeners.one_network
    if not closed and not ipv4_only and not one_network:
        return None
    elsewhere = _lowest_ports(closed.intersection(listeners.elsewhere))
    return PortMismatch(
        closed=_lowest_ports(closed),
        loopback=_lowest_ports(closed & listeners.loopback),
        listening=_lowest_ports(listeners.ports - expected) if closed else (),
        all_closed=closed == expected,
        ipv4_only=_lowest_ports(ipv4_only),
        elsewhere=elsewhere,
        bound_address=listeners.elsewhere[elsewhere[0]] if elsewhere else "",
        address=listeners.address if elsewhere or one_network else "",
        one_network=_lowest_ports(one_network),
    )


def list_open_ports(ports: Iterable[int], route_ports: Iterable[int]) -> tuple[int, ...]:
    """Return the open ports to store with a task. If there are too many, those of routes come first."""
    routed = frozenset(route_ports)
    return tuple(sorted(sorted(ports, key=lambda port: (port not in routed, port))[:_MAX_PORTS]))


def parse_tcp_ports(entries: Iterable[str]) -> frozenset[int]:
    """Return the fixed TCP ports among exposed entries, such as `80`, `80/tcp` and `8000-8002`."""
    matches = filter(None, map(_TCP_PORTS.fullmatch, entries))
    ranges = (range(int(match[1]), min(int(match[2] or match[1]), 65535) + 1) for match in matches)
    return frozenset(port for ports in ranges if len(ports) <= _MAX_RANGE_LENGTH for port in ports)


def list_declared_ports(service_labels: Mapping[str, str]) -> tuple[int, ...]:
    label = service_labels.get(EXPOSE_LABEL)
    return tuple(sorted(parse_tcp_ports(label.split(",")[:_MAX_DECLARED_ENTRIES]))) if label else ()


def format_port_list(ports: tuple[int, ...]) -> str:
    return f"port{'s' if len(ports) > 1 else ''} {', '.join(map(str, ports))}"


def _lowest_ports(ports: frozenset[int]) -> tuple[int, ...]:
    return tuple(sorted(ports)[:_MAX_PORTS])

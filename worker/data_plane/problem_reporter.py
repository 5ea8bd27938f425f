"""Deduplicated reporting of host networking problems to the log and, through the node, to the cluster."""

import logging
from collections.abc import Iterable, Sequence
from typing import Protocol

from shoal_common.api.reports import IPV6_CLOSED_PREFIX, LOST_ADDRESS_PREFIX, PORT_CONFLICT
from worker.data_plane.plan.host_firewall import RestrictedPorts, find_restriction
from worker.data_plane.plan.published_ports import PortConflicts
from worker.data_plane.plan.service_state import ServiceState

log = logging.getLogger(__name__)
_MAX_LISTED_PORTS = 10


def describe_port_conflicts(services: ServiceState, conflicts: PortConflicts) -> tuple[str, ...]:
    """Return a message, naming the service, for each published port that another process has bound."""
    if not conflicts.in_use:
        return ()
    messages = []
    for port, process_name in sorted(conflicts.in_use.items()):
        if not process_name:
            continue
        protocol, _, number = port
        service = "?"
        for owner, ports in services.ports.get((protocol, number), {}).items():
            if any(published.key == port for published in ports):
                service = services.entries[owner].service
        messages.append(
            PORT_CONFLICT.format(port=f"{number}/{protocol}", service=service, program=process_name)
        )
    return tuple(messages)


def describe_restricted_ports(ports: Iterable[int], restricted: Sequence[RestrictedPorts]) -> tuple[str, ...]:
    """Return a note on the ports that some IPv4 clients can reach, but no IPv6 client."""
    found = ((port, find_restriction(restricted, port)) for port in sorted(ports))
    causes = {
        str(port): restriction.cause for port, restriction in found if restriction and restriction.cause
    }
    if not causes:
        return ()
    first, *others = causes
    listed = ", ".join([*causes][:_MAX_LISTED_PORTS]) + (
        " and more" if len(causes) > _MAX_LISTED_PORTS else ""
    )
    subject = f"ports {listed}" if others else f"port {first}"
    return (f"{IPV6_CLOSED_PREFIX}{subject}, because they would bypass an IPv4 rule ({causes[first]})",)


def describe_lost_address(address: str) -> str:
    """Return the message for a host that no longer has its advertised address."""
    return (
        f"{LOST_ADDRESS_PREFIX}{address}. Restore the address, or stop the daemon and set a new one with "
        "`shoald rejoin --advertise-addr ADDRESS`"
    )


class ProblemCallback(Protocol):
    """Called when the host's problems change."""

    def __call__(self, problems: tuple[str, ...], *, firewalled: bool) -> None:
        """For `firewalled`, see `ReconcileResult`."""


def ignore_problems(problems: tuple[str, ...], *, firewalled: bool) -> None:
    """No-op `ProblemCallback`."""


class ProblemReporter:
    """Reports problems only when they have changed since the previous reconcile pass."""

    def __init__(self, on_problems: ProblemCallback) -> None:
        self._on_problems = on_problems
        self._reported: tuple[tuple[str, ...], bool] = ((), False)
        self._logged: set[str] = set()

    def log_new(self, problems: set[str]) -> None:
        """Log the problems that are new since the previous call."""
        for problem in sorted(problems - self._logged):
            log.warning("data plane: %s", problem)
        self._logged = problems

    def report(self, problems: tuple[str, ...], *, firewalled: bool = False) -> None:
        """Report problems to the cluster if they changed, and log the new ones."""
        if (problems, firewalled) == self._reported:
            return
        previous, _ = self._reported
        for problem in sorted(set(problems) - set(previous)):
            log.warning("data plane: %s", problem)
        self._reported = problems, firewalled
        self._on_problems(problems, firewalled=firewalled)

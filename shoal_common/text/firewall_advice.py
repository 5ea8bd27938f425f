"""Advice for a blocked port on another host, whose firewall is unknown."""

from collections.abc import Iterable


def format_firewall_commands(ports: Iterable[int]) -> str:
    """Return the commands that open the TCP ports in ufw and in firewalld, as alternatives."""
    names = [f"{port}/tcp" for port in sorted(set(ports))]
    ufw = " && ".join(f"ufw prepend allow {name}" for name in names)
    options = " ".join(f"--add-port={name}" for name in names)
    return f"`{ufw}` or `firewall-cmd --permanent {options} && firewall-cmd {options}`"

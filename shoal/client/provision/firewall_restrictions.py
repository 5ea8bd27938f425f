"""Finds the ufw or firewalld rule with which an administrator has restricted a port. Pure.

Opening such a port would admit every client. As for the daemon, a rule counts only if it names the port, and
a ban of some clients is no restriction, because it still applies afterward.
"""

import re
import shlex
from collections.abc import Iterable, Sequence
from itertools import pairwise
from typing import NamedTuple

from shoal.client.provision.plan import HostFacts

_ANYWHERE = ("any", "0.0.0.0/0", "::/0")
_PORTS = re.compile(r"[\d,:-]+(/\w+)?")


class _Rule(NamedTuple):
    ports: Sequence[str] = ()
    """Such as `80,443/tcp` or `8000:8100`."""
    is_for_everyone: bool = True
    allows: bool = True
    """False if it denies or limits connections."""


def find_restriction(facts: HostFacts, port: str, address: str, zone: str) -> str:
    """Return the rule that restricts a port such as `443/tcp`, or "".

    Shoal would open the port on `address`, which is empty for all, and with firewalld's option `zone`.
    """
    rules = {}
    for text in facts.firewall_rules:
        if text.startswith("ufw "):
            rule = _parse_ufw_rule(text, facts, address)
        elif text.startswith("iptables "):
            rule = _parse_iptables_rule(text)
        else:
            rule = _parse_firewalld_rule(text, facts, zone)
        if _contains(rule.ports, port):
            rules[text] = rule
    # An allowlist allows some clients, and a closed port denies all of them.
    return next((text for text, rule in rules.items() if rule.allows != rule.is_for_everyone), "")


def _contains(entries: Iterable[str], port: str) -> bool:
    number, _, protocol = port.partition("/")
    for entry in filter(_PORTS.fullmatch, entries):
        ranges, _, only = entry.partition("/")
        for item in ranges.split(",") if only in ("", "any", protocol) else ():
            bounds = re.findall(r"\d+", item)
            if bounds and int(bounds[0]) <= int(number) <= int(bounds[-1]):
                return True
    return False


def _parse_ufw_rule(text: str, facts: HostFacts, address: str) -> _Rule:
    """Parse a line of `ufw show added`, such as `ufw allow from 10.0.0.0/8 to any port 80,443 proto tcp`."""
    _, action, *words = shlex.split(text)
    if action == "route" or words[0] == "out":
        return _Rule()
    is_for_everyone = "on" not in words
    if "to" in words:
        target = dict(pairwise(words[words.index("to") :]))
        ports = [f"{target.get('port')}/{target.get('proto', 'any')}"]
        ports += facts.firewall_services.get(target.get("app", ""), ())
        is_for_everyone &= target["to"] in (*_ANYWHERE, address)
    else:  # The short form, or a rule for all ports
        ports = [] if "from" in words else [words[-1], *facts.firewall_services.get(words[-1], ())]
    is_for_everyone &= dict(pairwise(words)).get("from", "any") in _ANYWHERE
    return _Rule(
        ports, is_for_everyone, allows=action == "allow" or (action == "limit" and not is_for_everyone)
    )


def _parse_iptables_rule(text: str) -> _Rule:
    options = dict(pairwise(text.split()))
    if options.get("-j") != "ACCEPT":
        return _Rule()
    ports = f"{options.get('--dport') or options.get('--dports')}/{options.get('-p')}"
    return _Rule([ports], options.keys().isdisjoint(("-s", "-d", "-i", "--src-range", "--match-set")))


def _parse_firewalld_rule(text: str, facts: HostFacts, public_zone: str) -> _Rule:
    """Parse a zone's port, service or rich rule. Other zones serve only their own sources and interfaces."""
    command, _, setting = text.partition(" --add-")
    zone, (kind, _, value) = command.split()[-1], setting.partition("=")
    is_public = zone == public_zone
    bindings = (f"{zone} --add-source=", f"{zone} --add-interface=")
    if not is_public and not any(binding in rule for rule in facts.firewall_rules for binding in bindings):
        return _Rule()
    if kind != "rich-rule":
        return _Rule(facts.firewall_services.get(value, ()) if kind == "service" else [value], is_public)
    ports = [*map("/".join, re.findall(r' port port="(\S+)" protocol="(\w+)"', value))]
    for service in re.findall(r' service name="(\S+)"', value):
        ports += facts.firewall_services.get(service, ())
    if "accept" not in value.split():  # A rich rule's denial precedes the zone's ports.
        return _Rule()
    return _Rule(ports, is_public and not re.search(r" (source|destination) ", value))

"""Parsers for short flag values such as labels, addresses, hosts and ulimits.

Each raises ValueError on invalid input. Accepted syntax and error messages match the Docker CLI. The
corresponding `FlagType` constants are at the end of the module.
"""

import os
import re
from collections.abc import Callable, Iterable
from typing import Any
lazy import ipaddress

from shoal.client.flags.parser import SWITCH, Flag, FlagType
from shoal.client.util.environment import Environment
from shoal_common.system.ulimits import ULIMITS

# Left uncompiled so that only commands that use these patterns pay the cost.
_DOMAIN_LABEL = r"(?:[a-zA-Z0-9]|[a-zA-Z0-9][-_a-zA-Z0-9]*[a-zA-Z0-9])"
_DOMAIN = rf"{_DOMAIN_LABEL}(?:\.{_DOMAIN_LABEL})*"


# -- variables, labels and filters ---------------------------------------------------------------------------
def parse_env(text: str) -> str:
    """Parse KEY=VALUE.

    A bare KEY takes its value from the client's environment. If it is unset there, it is passed as is, which
    makes the engine unset the image's variable.
    """
    key, equals, _ = text.partition("=")
    if not key:
        raise ValueError(f"invalid environment variable: {text}")
    # The wrapper rejects values that are not valid UTF-8.
    environment = Environment(os.environ)
    if not equals and key in environment:
        return f"{key}={environment[key]}"
    return text


def parse_label(text: str) -> str:
    if not text.partition("=")[0]:
        raise ValueError(f"invalid label '{text}': empty name")
    return text


def parse_filter(text: str) -> tuple[str, str]:
    """Parse a --filter value, NAME=VALUE. NAME is case-insensitive."""
    if not text:
        raise ValueError("invalid filter ''")
    key, equals, value = text.partition("=")
    if not equals:
        raise ValueError("bad format of filter (expected name=value)")
    return key.strip().lower(), value.strip()


def group_filters(entries: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    """Group filter values by name."""
    values: dict[str, list[str]] = {}
    for name, value in entries:
        values.setdefault(name, []).append(value)
    return values


# -- addresses and names -------------------------------------------------------------------------------------
def parse_ip_address(text: str) -> str:
    """Parse and normalize an IP address, for example 0:0:0:0:0:0:0:1 to ::1."""
    try:
        return str(ipaddress.ip_address(text.strip()))
    except ValueError:
        raise ValueError(f"IP address is not correctly formatted: {text}") from None


def parse_dns_search(text: str) -> str:
    """Parse a DNS search domain. "." disables all search domains, including the host's."""
    domain = text.strip()
    if domain == ".":
        return domain
    has_letter = re.search("[a-zA-Z]", domain)
    if not has_letter or len(domain) > 255 or not re.fullmatch(_DOMAIN, domain.removesuffix(".")):
        raise ValueError(f"{domain} is not a valid domain")
    return domain


def parse_extra_host(text: str) -> str:
    """Parse HOST:IP, or HOST=IP (clearer with IPv6), and return HOST:IP.

    The engine replaces the special value `host-gateway` with the host's address.
    """
    host, separator, ip = text.partition("=") if "=" in text else text.partition(":")
    if not separator or not host:
        raise ValueError(f'bad format for add-host: "{text}"')
    ip = ip[1:-1] if ip.startswith("[") and ip.endswith("]") else ip
    if ip != "host-gateway":
        try:
            parse_ip_address(ip)
        except ValueError:
            raise ValueError(f'invalid IP address in add-host: "{ip}"') from None
    return f"{host}:{ip}"


# -- limits and placement ------------------------------------------------------------------------------------
def parse_ulimit(text: str) -> dict[str, Any]:
    """Parse NAME=SOFT[:HARD]. HARD defaults to SOFT, and -1 means unlimited."""
    name, equals, limits = text.partition("=")
    if not equals:
        raise ValueError(f"invalid ulimit argument: {text}")
    if name not in ULIMITS:
        raise ValueError(f"invalid ulimit type: {name}")
    soft_text, colon, hard_text = limits.partition(":")
    try:
        soft = int(soft_text)
        hard = int(hard_text) if colon else soft
    except ValueError:
        raise ValueError(f"invalid ulimit argument: {text}") from None
    if hard != -1 and (soft == -1 or soft > hard):
        soft_display = "-1 (unlimited)" if soft == -1 else str(soft)
        raise ValueError(
            f"ulimit soft limit must be less than or equal to hard limit: {soft_display} > {hard}"
        )
    return {"Name": name, "Hard": hard, "Soft": soft}


def parse_generic_resource(text: str) -> str:
    if not text.partition("=")[1]:
        raise ValueError(f"invalid generic-resource expression: {text}")
    return text


def parse_placement_preference(text: str) -> str:
    """Parse spread=LABEL and return the label. Spread is the only strategy that Docker supports."""
    parts = text.split("=")
    if len(parts) != 2:
        raise ValueError('placement preference must be of the format "<strategy>=<arg>"')
    if parts[0] != "spread":
        raise ValueError(f"unsupported placement preference {parts[0]} (only spread is supported)")
    return parts[1]


def parse_credential_spec(text: str) -> dict[str, str]:
    """Parse the location of a Windows managed service account's credential spec into an API object."""
    for prefix, field in (("config://", "Config"), ("file://", "File"), ("registry://", "Registry")):
        if text.startswith(prefix):
            return {field: text.removeprefix(prefix)}
    raise ValueError(
        'invalid credential spec: value must be prefixed with "config://", "file://", or "registry://"'
    )


# -- flag types ----------------------------------------------------------------------------------------------
def _repeatable_type(metavar: str, parse: Callable[[str], Any]) -> FlagType:
    return FlagType(metavar, parse, repeatable=True)


ENV = _repeatable_type("list", parse_env)
LABELS = _repeatable_type("list", parse_label)
DISABLE_CONTENT_TRUST = Flag(
    "disable-content-trust", SWITCH, "Accepted for compatibility (no effect)", hidden=True
)
FILTER = _repeatable_type("filter", parse_filter)
ADDRESSES = _repeatable_type("list", parse_ip_address)
DNS_SEARCH = _repeatable_type("list", parse_dns_search)
EXTRA_HOSTS = _repeatable_type("list", parse_extra_host)
ULIMIT = _repeatable_type("ulimit", parse_ulimit)
GENERIC_RESOURCES = _repeatable_type("list", parse_generic_resource)
PREFERENCES = _repeatable_type("pref", parse_placement_preference)
CREDENTIAL_SPEC = FlagType("credential-spec", parse_credential_spec)

"""Conservative analysis of the hostnames and objects that Traefik labels could claim. Pure.

Shoal itself serves only a subset of these routes (`manager.web.traefik.labels`). This module includes every
name that a rule could match if Traefik runs, now or later.
"""

import re
from collections.abc import Iterator, Mapping
from functools import lru_cache
from urllib.parse import urlsplit

from manager.web.traefik.rules import parse_rule
from shoal_common.text.hostnames import normalize_hostname

ANY_HOST = "**"
"""Wildcard for all hostnames. `**.example.org` matches subdomains at any depth."""
_PREFIX = "traefik."
_RULE = re.compile(r"traefik\.(?:http|tcp)\.routers\.[^.]+\.rule", re.IGNORECASE)
_V1_RULE = re.compile(r"traefik\.(?:[^.]+\.)?frontend\.rule", re.IGNORECASE)
"""Traefik v1 rule label, with a value such as `Host:a.example.org;PathPrefix:/api`."""
_UDP_ROUTER = re.compile(r"traefik\.udp\.routers\.", re.IGNORECASE)
"""UDP routers have no hostname and claim an entire port."""
_DEFINITION = re.compile(
    r"(traefik\.(?:http|tcp|udp)\.(?:routers|services|middlewares)\.[^.]+)\.", re.IGNORECASE
)
_SERVICE_REFERENCE = re.compile(
    r"traefik\.(http|tcp|udp)\.(?:routers\.[^.]+|middlewares\.[^.]+\.errors)\.service", re.IGNORECASE
)
_UPSTREAM_URL = re.compile(
    r"traefik\.http\.(?:middlewares\.[^.]+\.forwardauth\.address"
    r"|services\.[^.]+\.loadbalancer\.server\.url)",
    re.IGNORECASE,
)


def find_claimed_hosts(labels: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield (hostname or wildcard, label) for each host that the labels could match."""
    for label, rule in labels.items():
        if not label.lower().startswith(_PREFIX):
            continue
        if _RULE.fullmatch(label):
            hosts = _parse_rule_hosts(rule)
        elif _V1_RULE.fullmatch(label):
            parts = [part.partition(":") for part in rule.split(";")]
            # A rule without a host matches all hosts.
            names = next(
                (names for matcher, _, names in parts if matcher.strip().lower() == "host"), ANY_HOST
            )
            hosts = frozenset(map(_normalize_host, names.split(",")))
        elif _UDP_ROUTER.match(label):
            hosts = frozenset((ANY_HOST,))
        else:
            continue
        yield from ((host, f"{label}={rule}") for host in hosts)


def find_traefik_definitions(service: str, labels: Mapping[str, str]) -> frozenset[str]:
    """Return the routers, services and middlewares defined by a service's labels.

    These names share one cluster-wide namespace. Traefik's default name is the service name.
    """
    defined = {match[1].lower() for match in map(_DEFINITION.match, labels) if match}
    if defined:
        # Normalize the name as Traefik does.
        default_name = re.sub(r"[^a-z0-9]+", "-", service.lower())
        defined |= {f"{_PREFIX}{kind}.services.{default_name}" for kind in ("http", "tcp", "udp")}
    return frozenset(defined)


def find_referenced_services(labels: Mapping[str, str]) -> frozenset[str]:
    """Return the Traefik services that routers and error pages explicitly reference.

    Names have the same format as in `find_traefik_definitions`.
    """
    referenced = set()
    for label, name in labels.items():
        match = _SERVICE_REFERENCE.fullmatch(label)
        # `noop@internal` is a placeholder for redirect-only routers.
        if match and name != "noop@internal":
            service = name.removesuffix("@docker").removesuffix("@swarm")
            referenced.add(f"{_PREFIX}{match[1]}.services.{service}".lower())
    return frozenset(referenced)


def find_upstream_services(labels: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yield (service name, label) for each backend or forward auth server referenced by URL.

    Names are DNS names: `auth_web`, or `web` within the same stack.
    """
    for label, address in labels.items():
        if not _UPSTREAM_URL.fullmatch(label):
            continue
        try:
            host = urlsplit(address.strip()).hostname or ""
        except ValueError:  # Traefik cannot parse it either
            continue
        name = host.removeprefix("tasks.")
        # Any other name with a dot is an external host.
        if name and "." not in name:
            yield name, label


def _normalize_host(name: str) -> str:
    try:
        return normalize_hostname(name.strip())
    except ValueError:
        # Fail closed: Traefik may accept a name that Shoal cannot parse.
        return ANY_HOST


@lru_cache(maxsize=4096)
def _parse_rule_hosts(rule: str) -> frozenset[str]:
    """Return the hosts that a rule could match, including HostSNI matchers of TCP routers."""
    hosts = set()
    for match_scope in parse_rule(rule.replace("HostSNI", "Host")).scopes:
        # Traefik patterns can match at any depth, unlike `*.example.org` elsewhere.
        hosts.add(f"*{match_scope.host}" if match_scope.host.startswith("*") else match_scope.host)
    return frozenset(hosts)

"""Builds HAProxy's certificate list, which decides the hostnames that get HTTP/2. No I/O.

Before 3.0, HAProxy ends an HTTP/2 stream normally when a task cuts off its response, so the client takes a
part for the whole. Such a proxy offers HTTP/2 only for hostnames that need it or ask for it. The frontend
offers both protocols, and an entry of the list withdraws HTTP/2, so a certificate can have two entries.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from shoal_common.api.ingress.web import WebSite
from shoal_common.text.hostnames import H2C

REPORTS_CUTS_OVER_HTTP2 = (3, 0)
"""The first version of HAProxy that does."""
_HTTP1_OPTION = "[alpn http/1.1]"


class ListEntry(NamedTuple):
    file: str
    names: tuple[str, ...]
    has_http2: bool = True

    def __str__(self) -> str:
        return " ".join((self.file, *(() if self.has_http2 else (_HTTP1_OPTION,)), *self.names))


def map_http2_hosts(sites: Iterable[WebSite]) -> dict[str, bool]:
    """Return whether each hostname has a gRPC route, or a service that asks for HTTP/2."""
    hosts = dict[str, bool]()
    for site in sites:
        for route in site.routes:
            hosts[route.host] = hosts.get(route.host, False) or site.http2 or route.protocol == H2C
    return hosts


def build_entries(
    certificates: Mapping[str, Sequence[str]], http2_hosts: Mapping[str, bool] | None
) -> list[ListEntry]:
    """Return the entries for the hostnames of each file. Without `http2_hosts`, all of them get HTTP/2."""
    if http2_hosts is None:
        return [ListEntry(file, tuple(names)) for file, names in certificates.items()]
    named = {name for names in certificates.values() for name in names}
    # HAProxy prefers an exact name, so a hostname that differs from its wildcard gets one.
    exceptions = dict[str, list[str]]()
    for host in sorted(http2_hosts.keys() - named):
        if http2_hosts[host] != http2_hosts.get(to_wildcard(host), False):
            exceptions.setdefault(to_wildcard(host), []).append(host)
    entries = []
    for file, names in certificates.items():
        groups = dict[bool, list[str]]()
        for name in (*names, *(host for key in names for host in exceptions.get(key, ()))):
            has_http2 = http2_hosts.get(name, http2_hosts.get(to_wildcard(name), False))
            groups.setdefault(has_http2, []).append(name)
        entries += [ListEntry(file, tuple(group), has_http2) for has_http2, group in groups.items()]
    return entries


def parse_entries(output: str) -> dict[str, ListEntry]:
    """Parse the output of `show ssl crt-list -n`. The keys, `FILE:LINE`, identify an entry in commands."""
    entries = {}
    for line in output.splitlines():
        if line and not line.startswith("#"):
            key, *names = line.replace(_HTTP1_OPTION, "").split()
            entries[key] = ListEntry(key.partition(":")[0], tuple(names), _HTTP1_OPTION not in line)
    return entries


def to_wildcard(host: str) -> str:
    """Replace the first label of `host` with `*`."""
    return f"*.{host.partition('.')[2]}"

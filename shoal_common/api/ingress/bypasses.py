"""Finds the published ports that bypass the access rules of a service's routes. Pure.

A port on a chosen host address is not a bypass, because the user has said who may reach it.
"""

from collections.abc import Iterable
from typing import NamedTuple

from shoal_common.api.ingress.web import Web, WebRoute, WebRules
from shoal_common.api.specs import PortConfig


class Bypass(NamedTuple):
    """A TCP port that is published on all addresses, and leads to a protected route's container port."""

    port: PortConfig
    address: str
    """The protected hostname or, if no hostname is protected as a whole, one of the protected routes."""
    is_whole: bool
    """True if every request for the hostname is subject to a rule, so that no visitor needs the port."""

    @property
    def label(self) -> str:
        number = self.port.published_port
        return f"port {number}" if number else f"the published port for {self.port.target_port}"


def find_bypasses(web: Web | None, ports: Iterable[PortConfig]) -> list[Bypass]:
    exposed = [port for port in ports if port.protocol in ("", "tcp") and not port.host_ip]
    if web is None or not exposed:
        return []
    served = [route for route in web.routes if route.port]
    whole_hosts = {route.host for route in served if route.path == "/" and route.matches != "exact"}
    whole_hosts -= {route.host for route in served if not _guards_every_request(web, route)}
    guarded: dict[int, WebRoute] = {}
    for route in sorted(served, key=lambda route: route.host not in whole_hosts):
        if web.has_access_control or (route.rules and route.rules.has_access_control):
            guarded.setdefault(route.port, route)
    return [
        Bypass(port, own.host if own.host in whole_hosts else own.address, own.host in whole_hosts)
        for port in exposed
        if (own := guarded.get(port.target_port)) is not None
    ]


def _guards_every_request(web: Web, route: WebRoute) -> bool:
    rules = route.rules or WebRules()
    login = web.login or rules.login
    return bool(web.auth or web.allow or rules.users or rules.allow or (login and not login.free))

"""Hostnames and ingress ports that one deployment passes from one service to another. Pure.

A deployment's parts are admitted one at a time, but take effect together. No order of the parts could avoid a
conflict: two services may exchange their claims, and a service keeps its allocation until the allocator runs.
Each part is therefore admitted against a state in which the other services have released what they give up.
"""

from collections.abc import Callable, Mapping, Sequence, Set
from typing import NamedTuple

from msgspec.structs import replace

from manager.allocator.ports import filter_ingress_ports, get_port_key
from manager.controlapi.admission import Admission
from manager.store.apply import apply_change_set
from manager.store.indexes import PortKey, get_published_ports
from manager.store.snapshot import Snapshot
from manager.web.routes import INGRESS_PORTS, RouteKey, iter_claimed_routes, route_key
from manager.web.traefik.labels import has_traefik_routers
from shoal_common.api.changes import Change, ChangeSet, ExpectPorts, Put
from shoal_common.api.commands import AsUser, Command, CreateService, UpdateService
from shoal_common.api.ids import Id
from shoal_common.api.ingress.web import WebRoute
from shoal_common.api.objects import Service
from shoal_common.api.specs import PortConfig


class Claims(NamedTuple):
    routes: Set[RouteKey]
    ports: Set[PortKey]
    proxy: bool = False
    """The use of HTTP ingress for any hostname, which keeps services from publishing its ports."""

    def intersect(self, other: Claims) -> Claims:
        return Claims(self.routes & other.routes, self.ports & other.ports, self.proxy and other.proxy)


_PROXY_PORTS = frozenset(("tcp", port) for port in INGRESS_PORTS)
Handovers = Mapping[Id, Claims]
"""By service, the claims that it gives up and that another service of the deployment takes."""
NO_HANDOVERS: Handovers = {}


def find_handovers(snapshot: Snapshot, parts: Sequence[Command]) -> Handovers:
    requests = [part for part in parts if isinstance(part, CreateService | UpdateService)]
    wanted = [_get_needed_claims(request) for request in requests]
    routes = {key for claims in wanted for key in claims.routes}
    ports = {key for claims in wanted for key in claims.ports}
    needed = Claims(routes, ports, any(claims.proxy for claims in wanted))
    handovers = {}
    for request in requests:
        if isinstance(request, UpdateService) and request.id in snapshot.services:
            released = _find_released_claims(snapshot.services[request.id], request)
            if any(taken := released.intersect(needed)):
                handovers[request.id] = taken
    return handovers


def admit_with_handovers(
    snapshot: Snapshot,
    command: Command,
    handovers: Handovers,
    admit: Callable[[Snapshot, Command], Admission],
) -> Admission:
    """Admit a part as if the other services had already released what it takes from them."""
    part = command.command if isinstance(command, AsUser) else command
    if not handovers or not isinstance(part, CreateService | UpdateService):
        return admit(snapshot, command)
    wanted = _get_needed_claims(part)
    givers = [
        (snapshot.services[service_id], claims)
        for service_id, claims in handovers.items()
        if service_id != part.id and service_id in snapshot.services and any(claims.intersect(wanted))
    ]
    puts = tuple(Put(object=_release(service, claims), base=service.version) for service, claims in givers)
    released, _ = apply_change_set(snapshot, snapshot.version + 1, ChangeSet(at=0, changes=puts))
    admission = admit(replace(released, version=snapshot.version), command)
    # No other service can take these ports meanwhile: their holders are updated in the same change set.
    ports = {key for _, claims in givers for key in claims.ports}

    def exempt(change: Change) -> Change:
        if isinstance(change, ExpectPorts):
            return replace(change, ports=_omit_ports(change.ports, ports))
        return change

    return replace(admission, changes=tuple(map(exempt, admission.changes)))


def _get_requested_claims(request: CreateService | UpdateService) -> Claims:
    web = None if request.extensions is None else request.extensions.web
    return Claims(
        set() if web is None else set(map(route_key, web.routes)),
        set(map(get_port_key, get_published_ports(request.spec))),
    )


def _get_needed_claims(request: CreateService | UpdateService) -> Claims:
    """Return what other services must not hold, which for a hostname includes the proxy's ports."""
    routes, ports, _ = _get_requested_claims(request)
    return Claims(routes, ports | _PROXY_PORTS if routes else ports, bool(ports & _PROXY_PORTS))


def _find_released_claims(service: Service, request: UpdateService) -> Claims:
    """Return the claims that the update is certain to give up."""
    if request.rollback and not request.restore:
        return Claims(set(), set())  # the request's spec is ignored
    kept, routes = _get_requested_claims(request), set[RouteKey]()
    if request.extensions is not None and (
        request.extensions.web is not None or not has_traefik_routers(request.spec.labels)
    ):
        routes = set(map(route_key, iter_claimed_routes(service))) - kept.routes
    # A request for any port may keep the current one.
    dynamic = {port.target_port for port in get_published_ports(request.spec) if not port.published_port}
    ports = {
        get_port_key(port)
        for port in filter_ingress_ports(get_published_ports(service.spec))
        if port.published_port and port.target_port not in dynamic
    }
    # These are in the proxy's way in host mode too.
    in_host_mode = (port for port in get_published_ports(service.spec) if port.publish_mode == "host")
    ports |= _PROXY_PORTS.intersection(map(get_port_key, in_host_mode))
    return Claims(routes, ports - kept.ports, bool(routes) and not kept.routes)


def _release(service: Service, claims: Claims) -> Service:
    """Return the service without these claims, whether requested or allocated."""

    def omit_routes(routes: Sequence[WebRoute]) -> tuple[WebRoute, ...]:
        return tuple(route for route in routes if not claims.proxy and route_key(route) not in claims.routes)

    spec, extensions, endpoint = service.spec, service.extensions, service.endpoint
    if spec.endpoint_spec is not None:
        ports = _omit_ports(spec.endpoint_spec.ports, claims.ports)
        spec = replace(spec, endpoint_spec=replace(spec.endpoint_spec, ports=ports))
    if extensions.web is not None:
        web = replace(extensions.web, routes=omit_routes(extensions.web.routes))
        extensions = replace(extensions, web=None if claims.proxy else web)
    if endpoint is not None:
        site = endpoint.web and replace(endpoint.web, routes=omit_routes(endpoint.web.routes))
        endpoint = replace(endpoint, ports=_omit_ports(endpoint.ports, claims.ports), web=site)
    return replace(service, spec=spec, extensions=extensions, endpoint=endpoint, history=())


def _omit_ports(ports: Sequence[PortConfig], keys: Set[PortKey]) -> tuple[PortConfig, ...]:
    return tuple(port for port in ports if get_port_key(port) not in keys)

"""What the upgrade from 2.0.0 changes for a cluster's services. Pure.

The daemons still run 2.0.0 when `cluster upgrade` asks, so each step is derived from their `GET /services`.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec

from shoal_common.api.ingress.bypasses import Bypass, find_bypasses
from shoal_common.api.ingress.web import Web, WebRoute
from shoal_common.api.specs import PortConfig


class UpgradeStep(NamedTuple):
    """One change, and the services that it affects."""

    heading: str
    lines: tuple[str, ...]
    closed_services: tuple[str, ...] = ()
    """The IDs of the services whose ports the step closes, unless they get `web_open_port`."""


def list_upgrade_steps(services: Sequence[Mapping[str, Any]]) -> list[UpgradeStep]:
    """Return the steps that apply to these services."""
    ordered = sorted(services, key=lambda service: service["Spec"]["Name"])
    return [step for step in _iter_port_steps(ordered) if step.lines]


def _iter_port_steps(services: Sequence[Mapping[str, Any]]) -> Iterator[UpgradeStep]:
    closed, reported, closed_services = [], [], dict[str, None]()
    for service in services:
        options = service.get("Shoal") or {}
        ports = msgspec.convert(_list_ports(service), list[PortConfig])
        is_native = bool(options.get("Web"))
        web = msgspec.convert(options["Web"], Web) if is_native else _guess_traefik_routes(service)
        for bypass in find_bypasses(web, ports):
            if is_native and not bypass.is_whole:
                reported.append(_describe(service, bypass))
                continue
            condition = "" if is_native else ", if its Traefik middlewares protect the whole hostname"
            closed.append(_describe(service, bypass) + condition)
            closed_services[service["ID"]] = None
    yield UpgradeStep(
        "These ports bypass a hostname's access rules. The upgrade closes them to other hosts and to "
        "containers, unless their services get web_open_port:",
        tuple(closed),
        tuple(closed_services),
    )
    yield UpgradeStep(
        "These ports bypass the access rules of some paths. They stay open, and are reported as a problem "
        "until you unpublish them or set web_open_port:",
        tuple(reported),
    )


def _list_ports(service: Mapping[str, Any]) -> Any:
    """Prefer the allocated ports, which have the numbers that the cluster chose."""
    requested = (service["Spec"].get("EndpointSpec") or {}).get("Ports")
    return (service.get("Endpoint") or {}).get("Ports") or requested or []


def _guess_traefik_routes(service: Mapping[str, Any]) -> Web | None:
    """Only managers can interpret Traefik's middlewares, so assume that they protect the routes."""
    labels = service["Spec"].get("Labels") or {}
    if not any(
        name.lower().startswith("traefik.") and name.lower().endswith(".middlewares") for name in labels
    ):
        return None
    targets = (service.get("Shoal") or {}).get("HostNames") or {}
    routes = (WebRoute(host=address, port=port) for address, port in targets.items() if isinstance(port, int))
    return Web(routes=tuple(routes), auth="traefik")


def _describe(service: Mapping[str, Any], bypass: Bypass) -> str:
    return f"{service['Spec']['Name']}: {bypass.label} ({bypass.address})"

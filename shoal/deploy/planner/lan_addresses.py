"""Applies the keys `ipv4_address` and `mac_address` on macvlan networks. No I/O.

A file doesn't tell the driver of an external network, so its conversion leaves these keys to the planner.
"""

from collections.abc import Collection, Iterator

from msgspec.structs import replace

from stack_specs.conversion.requests import ServiceRequest


def with_lan_addresses(request: ServiceRequest, lans: Collection[str]) -> ServiceRequest:
    """Turn the keys into options, unless `x-shoal` sets those. `lans` has the names of macvlan networks."""
    attached = (network["Target"] for network in request.body["TaskTemplate"].get("Networks") or ())
    own = tuple(name for name in attached if name in lans)
    if not own:
        return replace(request, lans=())
    options = dict(request.extensions)
    declared = {key.replace("-", "_") for key in options}
    addresses = {name: request.lan_ips[name] for name in own if name in request.lan_ips}
    if addresses and "network_ip" not in declared:
        options["network_ip"] = addresses
    mac = next(filter(None, map(request.lan_macs.get, own)), "")
    if mac and "mac_address" not in declared:
        options["mac_address"] = mac
    return replace(request, extensions=options, lans=own)


def warn_ignored_addresses(request: ServiceRequest) -> Iterator[str]:
    for name in sorted(request.lan_ips.keys() - request.lans):
        yield f"service {request.stack_name}: ipv4_address on {name} is ignored: it needs a macvlan network"
    if request.lan_macs and request.lan_macs.keys().isdisjoint(request.lans):
        yield f"service {request.stack_name}: mac_address is ignored: it needs a macvlan network"

"""Admission rules for services on macvlan networks. Pure."""

from collections.abc import Iterator
from ipaddress import IPv4Network

from msgspec.structs import replace

from manager.allocator.addresses import get_gateway, get_ipam_config, get_static_address
from manager.controlapi.specs.validate_extensions import check_bridge_mac_address
from manager.queries.services.lan import list_lan_networks, list_node_addresses
from manager.store.indexes import get_published_ports
from manager.store.snapshot import Snapshot
from shoal_common.api.errors import (
    ConflictingFields,
    InvalidArgument,
)
from shoal_common.api.objects import Network, Service
from shoal_common.api.services.canaries import is_canary_enabled
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.sidecars import is_one_off
from shoal_common.api.specs import Mode, ServiceSpec, replica_count, service_mode


def check_lan_service(snapshot: Snapshot, spec: ServiceSpec, extensions: Extensions) -> None:
    """Reject the settings that would need two tasks with one address, or a port on the node's bridge."""
    networks = list_lan_networks(snapshot, spec.task_template)
    if not networks:
        check_bridge_mac_address(spec, extensions)
        return
    subject = f"service {spec.name} is on macvlan network {networks[0].spec.name}"
    has_host_ports = any(port.publish_mode == "host" for port in get_published_ports(spec))
    overlap = "a task's replacement needs its address"
    for setting, field, is_set, reason in (
        ("update-canary", "UpdateCanary", is_canary_enabled(extensions.update_canary), overlap),
        ("update-reserve", "UpdateReserve", extensions.update_reserve, overlap),
        ("rebalance", "Rebalance", extensions.rebalance, overlap),
        ("host-mode ports", "EndpointSpec.Ports", has_host_ports, "clients can use the task's own address"),
    ):
        if is_set:
            raise ConflictingFields(
                f"{subject}, so it cannot use {setting}: {reason}. Remove that setting",
                ["TaskTemplate.Networks", field],
            )
    # A one-off container inherits the MAC address of its service, but doesn't get it.
    has_mac = extensions.run is not None and bool(extensions.run.mac_address) and not is_one_off(spec)
    if has_mac and len(networks) > 1:
        raise ConflictingFields(
            f"mac-address: service {spec.name} is on several macvlan networks. Remove the address, or keep "
            "only one of them",
            ["Run.MacAddress", "TaskTemplate.Networks"],
        )
    addresses = [(each, address) for each in networks if (address := get_static_address(extensions, each))]
    is_single = service_mode(spec) is Mode.REPLICATED and replica_count(spec) <= 1
    if (addresses or has_mac) and (not is_single or extensions.autoscale is not None):
        raise ConflictingFields(
            f"{subject}, where only one task can have a fixed {'IP' if addresses else 'MAC'} address. Use a "
            "replicated service with one replica, or remove the address",
            ["NetworkIP" if addresses else "Run.MacAddress", "Mode"],
        )
    for network, address in addresses:
        _check_not_reserved(snapshot, network, address)


def _check_not_reserved(snapshot: Snapshot, network: Network, address: str) -> None:
    config = get_ipam_config(network)
    subnet = IPv4Network(config.subnet, strict=False)
    owners = {
        **{each: f"node {name}" for each, name in list_node_addresses(snapshot).items()},
        **{each: f"auxiliary address {name}" for name, each in config.auxiliary_addresses.items()},
        **dict.fromkeys((str(subnet[0]), str(subnet[-1])), "the subnet itself"),
        get_gateway(network, subnet): "the gateway",
    }
    if address in owners:
        raise InvalidArgument(
            f"network-ip {network.spec.name}={address}: the address belongs to {owners[address]}. Choose a "
            "free address on the LAN",
            code="address_in_use",
            address=address,
        )


def warn_dhcp_conflicts(snapshot: Snapshot, service: Service, before: Service | None = None) -> Iterator[str]:
    """Warn when a service begins to take addresses from a whole subnet."""
    known = () if before is None else _list_unbounded_networks(snapshot, before)
    for name in _list_unbounded_networks(snapshot, service):
        if name not in known:
            yield (
                f"network {name} has no IP range, so tasks of {service.spec.name} may get addresses that "
                "your DHCP server assigns too. Give the service a fixed address, or the network an IP range"
            )


def _list_unbounded_networks(snapshot: Snapshot, service: Service) -> list[str]:
    return [
        network.spec.name
        for network in list_lan_networks(snapshot, service.spec.task_template)
        if not get_ipam_config(network).ip_range and not get_static_address(service.extensions, network)
    ]


def force_readdressing(
    snapshot: Snapshot, before: Service, spec: ServiceSpec, extensions: Extensions
) -> ServiceSpec:
    """Make a changed address a forced update. On an overlay it is a VIP, which needs no new task."""
    template, previous = spec.task_template, before.spec.task_template
    is_changed = any(
        get_static_address(extensions, network) not in ("", get_static_address(before.extensions, network))
        for network in list_lan_networks(snapshot, template)
    )
    if not is_changed or template.force_update != previous.force_update:
        return spec
    return replace(spec, task_template=replace(template, force_update=template.force_update + 1))

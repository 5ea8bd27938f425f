"""Network configuration of a task's container: its engine networks and its resolv.conf. No I/O."""

from collections.abc import Mapping

from msgspec.structs import replace

from shoal_common.api.assignment import AssignedTask
from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import derive_ipv6
from shoal_common.api.network.endpoint import OverlayNetwork
from shoal_common.api.specs import PREDEFINED_NETWORKS, DNSConfig
from shoal_common.formats.resolv_conf import format_resolv_conf, merge_dns_configs
from worker.data_plane.plan.object_names import GATEWAY_BRIDGE, derive_mac, engine_network_name_for
from worker.interfaces import EngineNetwork


def find_predefined_network(task: AssignedTask) -> str:
    """Return the predefined engine network that the task requests, or "".

    The data plane does not manage such tasks. It cannot forward ports to the engine's `bridge`, so a task
    that publishes any gets the gateway bridge instead. So does one with an egress list.
    """
    attached = {attachment.network_id for attachment in task.attachments}
    for network in task.spec.networks:
        if network.target == "bridge" and (task.has_ingress_ports or task.egress is not None):
            continue
        if network.target in PREDEFINED_NETWORKS and network.target not in attached:
            return network.target
    return ""


def build_engine_networks(
    addresses: Mapping[Id, str],
    *,
    uses_gateway: bool,
    networks: Mapping[Id, OverlayNetwork],
    gateway_mac: str = "",
) -> tuple[EngineNetwork, ...]:
    """Return the engine networks to connect the container to.

    The first provides the default route: the gateway bridge if it is used, otherwise a non-internal network.
    """
    overlays = sorted(addresses.items(), key=lambda item: networks[item[0]].internal)
    overlay_networks = tuple(
        EngineNetwork(
            name=engine_network_name_for(key),
            address=address,
            ipv6=derive_ipv6(networks[key].ipv6_subnet, address),
            mac=derive_mac(address),
        )
        for key, address in overlays
    )
    gateway = (EngineNetwork(name=GATEWAY_BRIDGE, mac=gateway_mac),) if uses_gateway else ()
    return gateway + overlay_networks


def build_lan_networks(addresses: Mapping[Id, str]) -> tuple[EngineNetwork, ...]:
    """They come first. A MAC address that moves with the IP address keeps ARP caches valid."""
    return tuple(
        EngineNetwork(
            name=engine_network_name_for(key), address=address, mac=derive_mac(address), is_lan=True
        )
        for key, address in addresses.items()
    )


def render_resolv_conf(task: AssignedTask, nameserver: str, inherited: DNSConfig) -> str:
    """Render a task's resolv.conf, pointing at `nameserver`.

    As in Docker, `ndots` defaults to 0, so names are tried as written before the search domains. `inherited`
    provides the search domains and options if the task sets none.
    """
    spec = task.spec.container_spec
    task_dns = None if spec is None else spec.dns_config
    dns = merge_dns_configs(DNSConfig(nameservers=(nameserver,)), task_dns or DNSConfig(), inherited)
    if not any(option.startswith("ndots:") for option in dns.options):
        dns = replace(dns, options=(*dns.options, "ndots:0"))
    return format_resolv_conf(dns)

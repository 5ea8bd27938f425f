"""Which services have addresses on a LAN, and which nodes can run them. Pure."""

from manager.store.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.network.lan import find_parent, is_lan
from shoal_common.api.objects import Network, Service
from shoal_common.api.specs import IPAM, NetworkSpec, TaskSpec
from shoal_common.api.states import Kind


def list_lan_networks(snapshot: Snapshot, spec: TaskSpec) -> list[Network]:
    networks = (
        snapshot.networks.get(attachment.target) or snapshot.get_by_name(Kind.NETWORK, attachment.target)
        for attachment in spec.networks
    )
    return [network for network in networks if isinstance(network, Network) and is_lan(network.spec)]


def has_lan_address(snapshot: Snapshot, service: Service) -> bool:
    """Return True if a task or its sidecar must give up an address before its replacement can start."""
    sidecars = find_sidecars(snapshot, service.id).values()
    specs = (service.spec.task_template, *(sidecar.spec for sidecar in sidecars))
    return any(list_lan_networks(snapshot, spec) for spec in specs)


def find_lan_nodes(snapshot: Snapshot, spec: NetworkSpec) -> frozenset[Id]:
    """Return the nodes that have an interface on the LAN.

    A host at another site may have an `eth0` too. So if any parent has an address in the subnet, those that
    only have other addresses don't count, unless their node's config-only network names them.
    """
    subnet = (spec.ipam or IPAM()).ipv4.subnet
    confirmed, plausible, elsewhere = set[Id](), set[Id](), set[Id]()
    for node in snapshot.nodes.values():
        links = node.description.lan
        if links is None or not (parent := find_parent(links, spec, subnet)):
            continue
        if links.is_in_subnet(parent, subnet):
            confirmed.add(node.id)
        elif not links.addresses.get(parent) or links.configs.get(spec.config_from.network) == parent:
            plausible.add(node.id)
        else:
            elsewhere.add(node.id)
    return frozenset(plausible | (confirmed or elsewhere))


def list_node_addresses(snapshot: Snapshot) -> dict[str, str]:
    """Return the nodes' own addresses on their Ethernet interfaces, each with its node's name."""
    return {
        address.partition("/")[0]: node.called
        for node in snapshot.nodes.values()
        if node.description.lan is not None and not node.has_left
        for addresses in node.description.lan.addresses.values()
        for address in addresses
    }

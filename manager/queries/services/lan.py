"""Which services have addresses on a LAN. Pure."""

from manager.queries.services.sidecars import find_sidecars
from manager.store.snapshot import Snapshot
from shoal_common.api.network.lan import is_lan
from shoal_common.api.objects import Network, Service
from shoal_common.api.specs import TaskSpec


def list_lan_networks(snapshot: Snapshot, spec: TaskSpec) -> list[Network]:
    networks = (snapshot.networks.get(attachment.target) for attachment in spec.networks)
    return [network for network in networks if network is not None and is_lan(network.spec)]


def has_lan_address(snapshot: Snapshot, service: Service) -> bool:
    """Return True if a task or its sidecar must give up an address before its replacement can start."""
    sidecars = find_sidecars(snapshot, service.id).values()
    specs = (service.spec.task_template, *(sidecar.spec for sidecar in sidecars))
    return any(list_lan_networks(snapshot, spec) for spec in specs)

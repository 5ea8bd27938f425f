"""Address exhaustion warnings for networks and services. Pure."""

from collections.abc import Iterator

from manager.allocator.addresses import AddressPool, create_address_pool
from manager.allocator.context import list_swarm_attachments
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.network.lan import is_lan
from shoal_common.api.objects import Network, Service
from shoal_common.api.specs import Mode, ServiceSpec, replica_count, service_mode
from shoal_common.api.states import Kind

NEARLY_FULL_THRESHOLD = 0.8
"""Address utilization at which a network triggers a warning."""


def get_address_usage(snapshot: Snapshot, network: Network) -> tuple[int, int] | None:
    """Return (used, total) address counts, or None if the network has no subnet."""
    pool = create_address_pool(network, snapshot.addresses(network.id))
    return None if pool is None else (pool.used, pool.usable)


def is_nearly_full(pool: AddressPool) -> bool:
    """A LAN's range is often exactly as large as needed, because replacements reuse their addresses."""
    return not is_lan(pool.network.spec) and pool.used >= NEARLY_FULL_THRESHOLD * pool.usable


def iter_utilization_warnings(snapshot: Snapshot) -> Iterator[str]:
    """Yield a warning for each network that is nearly out of addresses."""
    for network in sorted(snapshot.networks.values(), key=lambda network: network.spec.name):
        pool = create_address_pool(network, snapshot.addresses(network.id))
        if pool is not None and is_nearly_full(pool):
            yield (
                f"network {network.spec.name} ({network.subnet}) has {pool.used} of {pool.usable} addresses "
                "in use. New tasks cannot start once it is full. Move services to another network, or "
                "remove unused ones"
            )


def iter_shortage_warnings(snapshot: Snapshot, spec: ServiceSpec) -> Iterator[str]:
    """Yield a warning for each network with too few free addresses for a new or updated spec."""
    for attachment in list_swarm_attachments(spec.task_template, spec.networks):
        network = snapshot.networks.get(attachment.target) or snapshot.get_by_name(
            Kind.NETWORK, attachment.target
        )
        if not isinstance(network, Network):
            continue
        pool = create_address_pool(network, snapshot.addresses(network.id))
        # A service on a LAN may have a static address, and has no VIP. Its waiting tasks report a shortage.
        if pool is None or is_lan(network.spec):
            continue
        available = max(0, pool.usable - pool.used)
        needed = _count_additional_addresses(snapshot, spec, network.id)
        if needed > available:
            yield (
                f"network {network.spec.name} ({pool.subnet}) has {available} of {pool.usable} addresses "
                f"free, but service {spec.name} needs {needed} more. Some of its tasks will wait for an "
                "address"
            )


def _count_additional_addresses(snapshot: Snapshot, spec: ServiceSpec, network_id: Id) -> int:
    """Return the number of additional addresses needed for a service's tasks and VIP."""
    tasks = len(snapshot.nodes)
    if service_mode(spec) is Mode.REPLICATED:
        tasks = replica_count(spec)
    service = snapshot.get_by_name(Kind.SERVICE, spec.name)
    if not isinstance(service, Service):
        # A new service also needs a VIP.
        return tasks + 1
    # Replicas of a stateful service hold their addresses even without a task.
    if service.endpoint is not None and network_id in service.endpoint.replica_addresses:
        return tasks - len(service.endpoint.replica_addresses[network_id])
    return tasks - sum(
        count for task, count in snapshot.sample_tasks(service.id) if not task.state.is_terminal
    )

"""Allocation of the addresses that a stateful service's replicas keep across tasks. Pure.

Each slot owns one address per network, stored in the service's endpoint, and all of its tasks use it. The
address index counts the slot and each live task as an owner, so an address is not reused until the slot has
released it and its last task has terminated.
"""

from collections.abc import Mapping

from manager.allocator.addresses import AddressPool
from manager.allocator.context import AllocationContext, list_swarm_attachments
from manager.store.snapshot import Snapshot
from shoal_common.api.ids import Id
from shoal_common.api.objects import Endpoint, Service
from shoal_common.api.specs import replica_count


def allocate_replica_addresses(service: Service, context: AllocationContext) -> dict[Id, Mapping[int, str]]:
    """Return the address of each slot by network, keeping the existing ones.

    If a network is full, the slots without an address are omitted. Only their tasks wait, so that scaling too
    far cannot prevent an existing replica from restarting.
    """
    if not service.extensions.stateful:
        return {}
    current = (service.endpoint or Endpoint()).replica_addresses
    addresses = {}
    for network in list_swarm_attachments(service.spec.task_template, service.spec.networks):
        pool = context.get_pool(network.target)
        if pool is not None:
            addresses[network.target] = _allocate_slots(
                context.now, service, pool, current.get(network.target, {})
            )
    return addresses


def _allocate_slots(
    snapshot: Snapshot, service: Service, pool: AddressPool, current: Mapping[int, str]
) -> Mapping[int, str]:
    count = replica_count(service.spec)
    # `shoal stop` scales to zero, and applications such as Redis store their peers' addresses.
    if not count:
        return current
    known = {**_find_task_addresses(snapshot, service.id, pool.network.id), **current}
    addresses = {slot: address for slot, address in known.items() if 1 <= slot <= count}
    for slot in range(1, count + 1):
        address = addresses.get(slot) or pool.allocate()
        if address is None:
            break
        addresses[slot] = address
    return dict(sorted(addresses.items()))


def _find_task_addresses(snapshot: Snapshot, service_id: Id, network_id: Id) -> dict[int, str]:
    """Return the address of each slot's newest live task.

    A slot without an address takes this one, so that its name resolves to the running task as soon as the
    service becomes stateful.
    """
    live = [task for task in snapshot.tasks_of(service_id).values() if not task.state.is_terminal]
    return {
        task.slot: attachment.address
        for task in sorted(live, key=lambda task: (task.is_desired, task.created_at, task.id))
        for attachment in task.attachments
        if attachment.network_id == network_id and attachment.address
    }


def get_replica_address(service: Service, network_id: Id, slot: int) -> str | None:
    """Return the address that a task in this slot must use.

    Returns an empty string if the task gets its own address, or None if the slot is still waiting for one.
    """
    by_slot = (service.endpoint or Endpoint()).replica_addresses.get(network_id)
    if by_slot is None or slot > replica_count(service.spec):
        return ""
    return by_slot.get(slot)

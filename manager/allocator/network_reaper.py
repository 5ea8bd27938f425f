"""Deferred deletion of removed networks after their last task terminates. Pure."""

from collections.abc import Sequence

from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Change, Remove
from shoal_common.api.states import Kind


def plan(snapshot: Snapshot) -> Sequence[Change]:
    """Delete the networks marked for removal that have no addresses in use except the gateway."""
    changes = []
    for network in sorted(snapshot.networks.values(), key=lambda network: network.id):
        # Nodes need the network until its last tasks have closed their connections.
        if network.pending_delete and len(snapshot.addresses(network.id)) <= bool(network.gateway):
            changes.append(Remove(kind=Kind.NETWORK, id=network.id, base=network.version))
    return tuple(changes)

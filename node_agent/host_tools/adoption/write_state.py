"""The `place` step: writes the node state that the daemon uses to join the new cluster on its next start."""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec import Struct

from node_agent.config import Config
from node_agent.membership.init_cluster import write_initial_log
from node_agent.state.directory import NodeMetadata, StateDirectory
from shoal_common.api.errors import FailedPrecondition
from shoal_common.rpc.identity import Identity


class InitialNodeState(Struct, frozen=True, kw_only=True):
    """Initial on-disk state of a node in the new cluster."""

    metadata: NodeMetadata = msgspec.field(name="facts")
    identity: Identity
    entries: Sequence[bytes] = ()
    """Raft log entries for the first manager. Empty for all other nodes."""


def place(config: Config, request: Mapping[str, Any]) -> None:
    """Write the initial node state. Safe to repeat until the daemon has started with it."""
    initial = msgspec.convert(request, InitialNodeState)
    state = StateDirectory(config.data)
    try:
        existing = state.load_metadata()
        if existing is not None and existing.cluster_id != initial.metadata.cluster_id:
            raise FailedPrecondition(
                f"this host is already a member of Shoal cluster {existing.cluster_id}. Run `shoal swarm "
                "leave` first"
            )
        # An earlier attempt may have written a different identity.
        state.remove_swarm_state()
        if initial.entries:
            write_initial_log(state, initial.metadata, initial.entries)
        state.save_identity(initial.identity)
        # Save the metadata last, because it marks the host as a cluster member.
        state.save_metadata(initial.metadata)
    finally:
        state.close()

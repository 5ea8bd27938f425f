"""Authorization of node RPCs on a manager. See shoal_common.rpc.server.

The certificate authenticates the caller. The store determines whether the caller is still in the cluster, and
whether it is still a manager. Managers excluded by `--force-new-cluster` are *fenced* and must rejoin.
"""

from collections.abc import Sequence

from manager.leader.leader_watch import LeaderWatch
from manager.raft.core.configuration import MemberId
from manager.raft.driver import Raft
from manager.recovery.recovery import is_fenced, should_fence, was_promoted_elsewhere
from manager.store.store import Store
from shoal_common.aio.clock import Clock
from shoal_common.api.contracts import Caller
from shoal_common.api.errors import Fenced, NodeRemoved, NoLeader, Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.states import Role
from shoal_common.rpc.authorization import parse_peer_address

_UNKNOWN_NODE_TTL = 60.0
"""Seconds for which an unknown node is reported. A node without a session retries every few seconds."""


class NodeAuthorizer:
    """RPC authorization checks. Each raises an error, or returns a role override (None if there is none)."""

    def __init__(self, raft: Raft, store: Store, leader_watch: LeaderWatch, clock: Clock) -> None:
        self._raft = raft
        self._store = store
        self._leader_watch = leader_watch
        self._clock = clock
        self._unknown_nodes: dict[Id, tuple[str, float]] = {}
        """Address and expiry time of each unknown node that has contacted the cluster since a recovery."""

    @property
    def unknown_node_addresses(self) -> Sequence[str]:
        """Addresses of recent callers that are missing from the recovered cluster's state."""
        now, nodes = self._clock.monotonic(), self._store.snapshot.nodes
        self._unknown_nodes = {
            node_id: (address, expires_at)
            for node_id, (address, expires_at) in self._unknown_nodes.items()
            if now < expires_at and node_id not in nodes
        }
        return sorted({address for address, _ in self._unknown_nodes.values()})

    def authorize(self, caller: Caller) -> Role | None:
        """Allow nodes that are in the store.

        Only the leader may report a node as removed, because a follower's store may be stale.
        """
        snapshot = self._store.snapshot
        node = snapshot.nodes.get(caller.node_id)
        if node is not None and (caller.role is Role.WORKER or node.certified_role is Role.MANAGER):
            return None
        if self._leader_watch.get_leader_state() is None:
            error = NoLeader(f"this manager does not recognize node {caller.node_id} as a {caller.role}")
            error.leader_addr = self._leader_watch.leader_addr()
            raise error
        if node is not None:
            # A demoted manager still presents its old certificate, so treat it as a worker.
            return Role.WORKER
        if snapshot.recovered_at:
            expires_at = self._clock.monotonic() + _UNKNOWN_NODE_TTL
            self._unknown_nodes[caller.node_id] = (parse_peer_address(caller.peer), expires_at)
        raise NodeRemoved(caller.node_id, recovery=snapshot.recovered_at)

    def authorize_allowing_fenced(self, caller: Caller) -> Role | None:
        """Like `authorize`, but let every fenced manager ask whether it must step down."""
        snapshot = self._store.snapshot
        # This RPC is its only means of learning that the cluster was recovered without it.
        if caller.node_id not in snapshot.nodes and is_fenced(snapshot, caller.node_id):
            return None
        role = self.authorize(caller)
        return None if was_promoted_elsewhere(snapshot, caller.node_id) else role

    def authorize_rejecting_fenced(self, caller: Caller) -> Role | None:
        """Like `authorize`, but deny fenced managers, which may only request a certificate and rejoin."""
        if caller.role is Role.MANAGER and self._is_caller_fenced(caller):
            raise Fenced(caller.node_id)
        role = self.authorize(caller)
        if role is Role.WORKER and was_promoted_elsewhere(self._store.snapshot, caller.node_id):
            raise Fenced(caller.node_id)
        return role

    def authorize_peer(self, caller: Caller) -> Role | None:
        """Authorize the sender of a Raft stream."""
        if self._is_caller_fenced(caller):
            raise Fenced(caller.node_id)
        snapshot, sender = self._store.snapshot, MemberId(caller.node_id)
        configuration, leader = self._raft.configuration.value, self._raft.leadership.value.leader
        is_member = configuration.find(self._raft.me) is not None
        if configuration.find(sender) is not None:
            return None
        if is_fenced(snapshot, caller.node_id) or (is_member and snapshot.cluster is None):
            raise Unavailable(
                "cannot authorize Raft peer: this manager is still loading its state",
                code="manager_starting",
            )
        # A new or long-disconnected manager may not know any current member. It must accept any sender to
        # learn the configuration.
        if not is_member or leader in (None, sender):
            return None
        return self.authorize_rejecting_fenced(caller)

    def _is_caller_fenced(self, caller: Caller) -> bool:
        """Return True if a forced recovery excluded the calling manager."""
        configuration = self._raft.configuration.value
        return should_fence(self._store.snapshot, configuration, caller.node_id, local_id=self._raft.me)

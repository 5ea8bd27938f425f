"""Registry of node sessions, which routes store changes to the affected ones. Performs no I/O.

Sessions are indexed by the networks, secrets and configs they subscribe to, and by whether they are behind.
Only affected sessions are woken, so the cost of a change does not depend on the number of other nodes.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain

from manager.dispatcher.affected_sessions import AffectedObjects, find_affected_objects
from manager.dispatcher.endpoint_cache import EndpointCache, UpdateScope
from manager.dispatcher.session import NodeSession, PendingChanges, SessionContext
from manager.store.snapshot import Snapshot
from shoal_common.api.assignment import ToNode
from shoal_common.api.errors import NodeRemoved, ShoalError, Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node
from shoal_common.api.states import NodeState, Role


class SessionRegistry:
    def __init__(self, snapshot: Snapshot) -> None:
        self.cache = EndpointCache(snapshot)
        self._open: dict[Id, NodeSession] = {}
        """The current session of each node. Any older one has been failed."""
        self._disconnected: dict[Id, NodeSession] = {}
        """Closed sessions, retained until the node reconnects or is marked down. They continue to accumulate
        changes, so that the next session can resume.
        """
        # Dicts serve as sets with a deterministic order.
        self._subscribers: dict[Id, dict[Id, None]] = {}
        """Subscribed nodes, by network, secret or config ID."""
        self._subscriptions: dict[Id, frozenset[Id]] = {}
        """Inverse of `_subscribers`."""
        self._behind: dict[Id, NodeSession] = {}
        """Superset of the sessions with unsent or unacknowledged changes."""
        self._awaiting: dict[Id, NodeSession] = {}
        """Superset of the sessions with tasks that are waiting for an endpoint version."""
        self._deferred: dict[Id, NodeSession] = {}
        """Sessions to be woken by `wake_deferred`, unless another change wakes them first."""
        self._ready = _ready_nodes(snapshot)
        self._ready_without_session = set(self._ready)

    # -- Session lifecycle -----------------------------------------------------------------------------------
    def get(self, node_id: Id) -> NodeSession | None:
        """Return the node's open session, or None."""
        return self._open.get(node_id)

    def list_open(self) -> list[NodeSession]:
        return [*self._open.values()]

    def open(self, session: NodeSession) -> None:
        """Register a session, replacing the node's previous one and resuming from it if possible."""
        node_id = session.node_id
        previous = self._open.get(node_id)
        if previous is not None:
            previous.fail(
                Unavailable("session replaced by a newer session from the same node", code="session_replaced")
            )
        # The node may reconnect before the leader detects that the old connection is dead.
        previous = previous or self._disconnected.pop(node_id, None)
        if previous is not None:
            session.resume(previous)
        self._open[node_id] = session
        self._ready_without_session.discard(node_id)
        self._behind[node_id] = self._awaiting[node_id] = session

    def close(self, session: NodeSession) -> None:
        """Retain a closed session for resumption, unless a newer one has replaced it."""
        node_id = session.node_id
        if self._open.get(node_id) is not session:
            return
        self._disconnected[node_id] = self._open.pop(node_id)
        self._update_node_state(node_id, self.cache.snapshot.nodes.get(node_id))

    def fail_all(self, error: ShoalError) -> None:
        for session in self._open.values():
            session.fail(error)

    def wake_all(self) -> None:
        for session in self._open.values():
            session.wake()

    # -- Change propagation ----------------------------------------------------------------------------------
    def advance(self, snapshot: Snapshot) -> None:
        """Advance to a later snapshot and notify the affected sessions."""
        previous = self.cache.snapshot
        if snapshot is previous:
            return
        changes = snapshot.changes_since(previous)
        # The change history is unavailable, so resync every node.
        if changes is None:
            self.cache = EndpointCache(snapshot)
            self._ready = _ready_nodes(snapshot)
            self._ready_without_session = self._ready - self._open.keys()
            self._disconnected.clear()
            for node_id, session in self._open.items():
                session.force_resync(previous.version)
                self._behind[node_id] = session
            return
        affected = find_affected_objects(previous, snapshot, changes)
        for node_id in changes.nodes:
            self._update_node_state(node_id, snapshot.nodes.get(node_id))
        self._record_changes(affected, self.cache.advance(snapshot, affected), since_version=previous.version)
        for node_id in affected.removed_nodes:
            self._evict(node_id)

    def _record_changes(self, affected: AffectedObjects, scope: UpdateScope, *, since_version: int) -> None:
        """Record the changes in the affected sessions.

        Changes to a node or its own tasks wake its session immediately. Other changes are deferred for
        batching.
        """
        immediate: dict[Id, NodeSession] = {}
        for node_id, tasks in affected.tasks.items():
            for changes in self._mark_stale((node_id,), since_version, immediate):
                changes.tasks.update(tasks)
        for changes in self._mark_stale(
            self._find_subscribers(affected.dependencies), since_version, immediate
        ):
            changes.dependencies = True
        for changes in self._mark_stale(affected.nodes, since_version, immediate):
            changes.networks = True
        for changes in self._mark_stale(
            self._find_subscribers(affected.networks), since_version, self._deferred
        ):
            changes.networks = True
        for service_id, networks in scope.services.items():
            nodes = self._all_node_ids() if networks is None else self._find_subscribers(networks)
            for changes in self._mark_stale(nodes, since_version, self._deferred):
                changes.services.add(service_id)
        if scope.all_nodes:
            # Marking the sessions stale is enough: each one diffs its sent state against the cache.
            for _ in self._mark_stale(self._all_node_ids(), since_version, self._deferred):
                pass
        self._wake(immediate)

    def _mark_stale(
        self, node_ids: Iterable[Id], since_version: int, to_wake: dict[Id, NodeSession]
    ) -> Iterator[PendingChanges]:
        """Mark the nodes' sessions stale, add them to `to_wake`, and yield their pending changes."""
        for node_id in node_ids:
            session = self._open.get(node_id) or self._disconnected.get(node_id)
            if session is not None:
                to_wake[node_id] = self._behind[node_id] = session
                yield session.mark_stale(since_version=since_version)

    @property
    def deferred_count(self) -> int:
        """The number of sessions with deferred updates."""
        return len(self._deferred)

    def wake_deferred(self) -> None:
        """Wake the sessions with deferred data plane updates."""
        deferred, self._deferred = self._deferred, {}
        self._wake(deferred)

    def _wake(self, sessions: Mapping[Id, NodeSession]) -> None:
        # Sort to keep simulations deterministic.
        for node_id in sorted(sessions):
            self._deferred.pop(node_id, None)
            # The session may already have been woken and synced.
            if sessions[node_id].sync_state.is_stale:
                sessions[node_id].wake()

    def _all_node_ids(self) -> Iterator[Id]:
        return chain(self._open, self._disconnected)

    def _find_subscribers(self, object_ids: Iterable[Id]) -> dict[Id, None]:
        """Return the nodes subscribed to any of the objects."""
        nodes: dict[Id, None] = {}
        for object_id in object_ids:
            nodes.update(self._subscribers.get(object_id, {}))
        return nodes

    def _update_node_state(self, node_id: Id, node: Node | None) -> None:
        """Update the sets of ready nodes after a change to a node or its session."""
        if node is not None and node.is_responsive:
            self._ready.add(node_id)
            if node_id not in self._open:
                self._ready_without_session.add(node_id)
            return
        self._ready.discard(node_id)
        self._ready_without_session.discard(node_id)
        # A down node gets a full update when it reconnects.
        is_down = node is None or node.status.state is NodeState.DOWN
        if is_down and self._disconnected.pop(node_id, None) is not None:
            self._set_subscriptions(node_id, frozenset())

    def _evict(self, node_id: Id) -> None:
        """Terminate the session of a removed node."""
        session = self._open.get(node_id)
        if session is not None:
            session.fail(NodeRemoved(node_id))

    def take_messages(self, session: NodeSession, context: SessionContext, role: Role) -> list[ToNode]:
        """Return a session's pending messages, mark them as sent, and update the indexes."""
        messages = session.take_messages(context, role)
        if self._open.get(session.node_id) is session:
            self._set_subscriptions(session.node_id, session.subscriptions)
            if session.awaited_version is not None:
                self._awaiting[session.node_id] = session
        return messages

    def _set_subscriptions(self, node_id: Id, subscriptions: frozenset[Id]) -> None:
        previous = self._subscriptions.get(node_id, frozenset())
        if subscriptions == previous:
            return
        for object_id in previous - subscriptions:
            subscribers = self._subscribers[object_id]
            del subscribers[node_id]
            if not subscribers:
                del self._subscribers[object_id]
        for object_id in subscriptions - previous:
            self._subscribers.setdefault(object_id, {})[node_id] = None
        if subscriptions:
            self._subscriptions[node_id] = subscriptions
        else:
            del self._subscriptions[node_id]

    # -- Sync status -----------------------------------------------------------------------------------------
    @property
    def has_stale_sessions(self) -> bool:
        """True if any session may have unsent changes."""
        return any(session.sync_state.is_stale for session in self._behind.values())

    @property
    def has_awaiting_sessions(self) -> bool:
        """True if any stopping task may be waiting for an endpoint version."""
        return bool(self._awaiting)

    def compute_settled_version(self) -> int:
        """Return the highest endpoint version that all ready nodes have applied in the kernel."""
        settled_version = self.cache.snapshot.version
        for node_id, session in tuple(self._behind.items()):
            if not session.is_behind or self._open.get(node_id) is not session:
                del self._behind[node_id]
            elif node_id in self._ready:
                settled_version = min(settled_version, session.applied_version(self.cache.snapshot.version))
        # A ready node without a session may still route connections to a stopping task.
        return 0 if self._ready_without_session else settled_version

    def wake_awaiting(self, settled_version: int) -> None:
        """Wake the sessions with tasks that are waiting for this endpoint version or an earlier one."""
        for node_id, session in tuple(self._awaiting.items()):
            awaited = session.awaited_version
            if awaited is None or self._open.get(node_id) is not session:
                del self._awaiting[node_id]
            elif awaited <= settled_version:
                session.wake()


def _ready_nodes(snapshot: Snapshot) -> set[Id]:
    return {node.id for node in snapshot.nodes.values() if node.is_responsive}

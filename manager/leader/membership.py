"""Reconciles the Raft membership with the nodes' desired roles. Runs on the leader.

A manager is added on request. It is removed when it asks to leave, or when its node is demoted or removed.
Raft allows only one configuration change at a time.
"""

import logging
from collections.abc import Callable, Sequence

from msgspec import Struct
from msgspec.structs import replace

from manager.loops.commit import commit_with_retry
from manager.loops.leader_loop import Proposal
from manager.raft.core.configuration import MemberId
from manager.raft.driver import Raft
from manager.raft.errors import MembershipChangeRejected
from manager.recovery.recovery import is_fenced, plan_unfence, was_promoted_elsewhere
from manager.recovery.split_brain import should_claimant_continue
from manager.store.proposer import Proposer
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from shoal_common.aio.clock import Clock
from shoal_common.aio.log_throttle import LogThrottle, format_repeat_suffix
from shoal_common.aio.stall_detector import StallDetector
from shoal_common.aio.watched_value import wait_any_change
from shoal_common.api.changes import Put
from shoal_common.api.contracts import (
    Ack,
    Caller,
    MemberRequest,
    MemberResponse,
    SplitBrainClaim,
    SplitBrainVerdict,
)
from shoal_common.api.errors import (
    FailedPrecondition,
    Fenced,
    Forbidden,
    InvalidValue,
    NodeRemoved,
    ShoalError,
    Unavailable,
)
from shoal_common.api.features import format_level_mismatch
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, NodeStatus, RaftMember
from shoal_common.api.states import NODE_LEFT_MESSAGE, NodeState, Role

log = logging.getLogger(__name__)

_RECONCILE_INTERVAL = 1.0
"""Seconds between reconcile passes."""
_REMOVAL_RETRIES, _REMOVAL_RETRY_DELAY = 10, 0.25
"""A new leader rejects removals until it knows which members are reachable."""


# -- planning ------------------------------------------------------------------------------------------------
class MembershipPlan(Struct, frozen=True, kw_only=True):
    """Changes needed to make the Raft membership and the store agree."""

    remove: tuple[Id, ...] = ()
    clear: tuple[Id, ...] = ()
    """Nodes that have left Raft but still have `member` set in the store."""


def plan_membership(snapshot: Snapshot, members: Sequence[Id], *, leader_id: Id) -> MembershipPlan:
    """Return the members to remove and the stale member entries to clear.

    The leader is removed last, because it must transfer leadership first.
    """
    to_remove = [member for member in members if not _should_be_member(snapshot.nodes.get(member))]
    stale = [
        node.id
        for node in snapshot.nodes.values()
        if node.member is not None and node.id not in members and not _should_be_member(node)
    ]
    # Sort so that retries start with the same member.
    others = tuple(member for member in sorted(to_remove) if member != leader_id)
    return MembershipPlan(remove=others or tuple(to_remove), clear=tuple(sorted(stale)))


def _should_be_member(node: Node | None) -> bool:
    return node is not None and node.spec.role is Role.MANAGER and node.member is not None


def mark_node_left(node: Node) -> Node:
    """Return the node as a down worker, so that `node rm` can remove it after it has left."""
    status = NodeStatus(state=NodeState.DOWN, message=NODE_LEFT_MESSAGE, addr=node.status.addr)
    return replace(node, member=None, spec=replace(node.spec, role=Role.WORKER), status=status)


# -- controller ----------------------------------------------------------------------------------------------
class MembershipController:
    """Implements the Membership RPCs on the leader, and applies `plan_membership` in a loop."""

    def __init__(
        self,
        *,
        node_id: Id,
        raft: Raft,
        store: Store,
        proposer: Proposer,
        clock: Clock,
    ) -> None:
        self.stall_detector = StallDetector("membership controller")
        self._node_id = node_id
        self._raft = raft
        self._store = store
        self._proposer = proposer
        self._clock = clock
        self._log_throttle = LogThrottle()

    async def join(self, caller: Caller, request: MemberRequest) -> MemberResponse:
        """Add the calling manager to Raft, as a learner until it has caught up. Idempotent.

        A manager that has lost its log is removed instead, and is not a member on return (Raft thesis,
        section 3.8).
        """
        host, _, port = request.addr.rpartition(":")
        if not host or not port.isdecimal():
            raise InvalidValue(
                f"invalid member address {request.addr!r}: expected host:port", "addr", request.addr
            )
        if request.log_lost:
            return await self._remove_after_log_loss(caller.node_id)
        node = self._store.snapshot.nodes.get(caller.node_id)
        if node is None:
            raise NodeRemoved(caller.node_id, recovery=self._store.snapshot.recovered_at)
        # A fenced manager's log belongs to the old cluster, so it must rejoin with an empty log. This comes
        # before the role, because a manager that learns of its demotion deletes its log.
        if was_promoted_elsewhere(self._store.snapshot, node.id) or (
            request.last_index and is_fenced(self._store.snapshot, node.id)
        ):
            raise Fenced(caller.node_id)
        if node.spec.role is not Role.MANAGER:
            raise Forbidden(
                f"node {caller.node_id} does not have the manager role",
                code="not_a_manager",
                node=caller.node_id,
            )
        self._check_feature_level(caller, request)
        # Once this is committed, the cluster's feature level cannot rise above this manager's.
        await self._update_node(
            caller.node_id, lambda node: replace(node, member=RaftMember(addr=request.addr))
        )
        # Check again, because the level may have been raised before that commit.
        self._check_feature_level(caller, request)
        await self._unfence(caller.node_id)
        if self._build_member_response().members.get(caller.node_id) != request.addr:
            await self._raft.add_member(MemberId(caller.node_id), request.addr, learner=False)
        return self._build_member_response()

    async def _remove_after_log_loss(self, node_id: Id) -> MemberResponse:
        """Remove a manager that has lost its log.

        The node update follows the removal in the log. Once the update is committed, so is the removal, even
        if an earlier attempt proposed it.
        """
        if node_id in self._build_member_response().members:
            await self._remove_member(MemberId(node_id))
        await self._update_node(node_id, lambda node: replace(node, member=None))
        if node_id not in self._store.snapshot.nodes:
            raise NodeRemoved(node_id, recovery=self._store.snapshot.recovered_at)
        return self._build_member_response()

    # The contract requires the unused `caller` parameter.
    async def settle(self, caller: Caller, request: SplitBrainClaim) -> SplitBrainVerdict:  # noqa: ARG002
        """Tell a manager that a forced recovery excluded whether it must step down."""
        snapshot = self._store.snapshot
        # Early builds before 1.0 didn't record recoveries.
        return SplitBrainVerdict(
            should_continue=bool(snapshot.recoveries) and should_claimant_continue(request, snapshot)
        )

    def _build_member_response(self) -> MemberResponse:
        cluster = self._store.snapshot.cluster
        members = {str(member.id): member.address for member in self._raft.status().members}
        return MemberResponse(cluster_id=cluster.id if cluster else "", members=members)

    def _check_feature_level(self, caller: Caller, request: MemberRequest) -> None:
        """Reject a manager whose feature level is too low to apply the log."""
        cluster_level = self._store.snapshot.feature_level
        if request.feature_level < cluster_level:
            raise FailedPrecondition(
                format_level_mismatch(f"node {caller.node_id}", request.feature_level, cluster_level),
                code="node_too_old",
                node=caller.node_id,
                level=request.feature_level,
                required_level=cluster_level,
            )

    async def leave(self, caller: Caller, request: Ack) -> Ack:
        """Remove the calling node from Raft and mark it down. It stays listed until `node rm`."""
        if caller.node_id not in self._store.snapshot.nodes:
            raise NodeRemoved(caller.node_id)
        members = [str(member.id) for member in self._raft.status().members]
        if caller.node_id in members:
            if len(members) == 1:
                raise FailedPrecondition(
                    "the last manager cannot leave: this would destroy the swarm", code="last_manager"
                )
            # The removal must be committed by a leader that remains in the cluster.
            if caller.node_id == self._node_id:
                await self._raft.transfer_leadership()
                raise Unavailable(
                    "leadership transfer in progress. Retry on the new leader",
                    code="leadership_transfer_in_progress",
                )
            await self._remove_member(MemberId(caller.node_id))
        await self._update_node(caller.node_id, mark_node_left)
        name = self._store.snapshot.hostname_of(caller.node_id)
        log.info("node %s (%s) left the swarm", name or "unnamed", caller.node_id)
        return request

    async def _remove_member(self, member: MemberId) -> None:
        for _ in range(_REMOVAL_RETRIES):
            try:
                await self._raft.remove(member)
                return
            except MembershipChangeRejected as error:
                log.debug("retrying Raft member removal: %s", error)
                await self._clock.sleep(_REMOVAL_RETRY_DELAY)
        await self._raft.remove(member)

    async def run(self) -> None:
        inputs = (self._store.latest, self._raft.configuration)
        while True:
            revisions = [(watched, watched.revision) for watched in inputs]
            try:
                with self.stall_detector.track_pass():
                    has_changed = await self._apply_next_change()
            except ShoalError as error:
                # Only logged, so that the leader does not step down over too few reachable members.
                if count := self._log_throttle.record(str(error), self._clock.monotonic()):
                    log.warning(
                        "cannot reconcile Raft membership with node roles yet: %s%s",
                        error,
                        format_repeat_suffix(count),
                    )
                await self._clock.sleep(_RECONCILE_INTERVAL)
                continue
            if not has_changed:
                await self._clock.sleep(_RECONCILE_INTERVAL)  # a pass scans all nodes
                await wait_any_change(*revisions)

    async def _apply_next_change(self) -> bool:
        """Apply one membership change, the most that Raft allows at a time. Return False if there is none."""
        members = [str(member.id) for member in self._raft.status().members]
        plan = plan_membership(self._store.snapshot, members, leader_id=self._node_id)
        # A leader cannot remove itself, so its successor does.
        if plan.remove and plan.remove[0] == self._node_id:
            await self._raft.transfer_leadership()
        elif plan.remove:
            await self._raft.remove(MemberId(plan.remove[0]))
        elif plan.clear:
            await self._update_node(plan.clear[0], lambda node: replace(node, member=None))
        else:
            return False
        return True

    async def _unfence(self, node_id: Id) -> None:
        """Unfence a node that is rejoining with this cluster's log."""

        def lift() -> Proposal:
            change = plan_unfence(self._store.snapshot, node_id)
            return Proposal([] if change is None else [change])

        await commit_with_retry(
            lift,
            self._proposer,
            conflict_message="too many concurrent updates to the swarm settings. Try again",
        )

    async def _update_node(self, node_id: Id, transform: Callable[[Node], Node]) -> None:
        """Apply `transform` to the node and commit the result. Does nothing if the node does not exist."""

        def edit() -> Proposal:
            node = self._store.snapshot.nodes.get(node_id)
            if node is None:
                return Proposal([])
            edited = transform(node)
            return Proposal([] if edited == node else [Put(object=edited, base=node.version)])

        await commit_with_retry(
            edit, self._proposer, conflict_message=f"too many concurrent updates to node {node_id}. Try again"
        )

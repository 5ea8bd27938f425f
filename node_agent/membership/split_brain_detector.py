"""Detects two clusters with the same ID: a recovered one, and the original whose managers came back.

When a cluster is restored at a new address, its excluded managers cannot find it. If their hosts restart,
they resume the original cluster and every service runs twice. The recovered leader therefore probes their
last known addresses and sends them its own. It authenticates with their node IDs, because they do not know
any newer nodes. `manager.recovery.split_brain` decides which side the report recommends. The report is the
same if the two sides meet directly and both continue.

If the recovered cluster has a new CA, neither side trusts the other, but the server certificate still reveals
the cluster ID.

Both sides report the problem, but neither steps down automatically, because the recovery may be a drill on a
copy of the data.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import Protocol

from manager.queries.availability.unconfirmed_tasks import AWAITING_RECONNECT_MESSAGE
from manager.recovery.recovery import is_fenced
from manager.recovery.split_brain import should_recommend_claimant
from manager.store.snapshot import Snapshot
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.api.contracts import ManagerReport, ManagerReportRequest, RivalCluster
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node
from shoal_common.api.specs import SECOND
from shoal_common.api.states import NodeState

POLL_INTERVAL = 10.0
"""Seconds between polls."""
REMOVED_MANAGER_PROBE_PERIOD = 30 * 24 * 3600 * SECOND
"""Nanoseconds after a recovery during which managers that have since been removed are still probed."""


class LocalManager(Protocol):
    """The parts of the local manager that the detector uses."""

    @property
    def is_leader(self) -> bool: ...

    @property
    def successor(self) -> ManagerReportRequest:
        """Latest announcement from the leader of a cluster recovered without this manager. Empty if none."""
        ...

    def local_snapshot(self) -> Snapshot: ...


QueryManager = Callable[[Id, str, ManagerReportRequest], Awaitable[ManagerReport | ShoalError]]
"""Queries the manager with the given node ID and address for its view of the cluster.

Returns the error on failure: `CAMismatchError` if the manager has the same cluster ID but a different CA.
"""


class CAMismatchError(ShoalError):
    """A manager has the same cluster ID but a different CA, so neither side trusts the other."""

    code = "untrusted_certificate"


# -- probe targets -------------------------------------------------------------------------------------------
def find_fenced_managers(snapshot: Snapshot, local_addr: str, *, at: int) -> Mapping[Id, str]:
    """Return the addresses of the managers that a recovery excluded and that have not rejoined.

    `local_addr` is host:port, and `at` is the wall-clock time in nanoseconds. Removing a node does not stop
    its daemon, so removed managers are included, but only for a limited time because their addresses may be
    reused.
    """
    addresses: dict[Id, str] = {}
    for recovery in snapshot.recoveries:
        if at - recovery.at >= REMOVED_MANAGER_PROBE_PERIOD:
            continue
        for node_id, address in recovery.excluded_managers.items():
            if node_id not in snapshot.nodes and is_fenced(snapshot, node_id):
                addresses[node_id] = address

    # The store records only the host for these nodes. Assume that all managers use the same port.
    port = local_addr.rpartition(":")[2]
    for node in snapshot.nodes.values():
        if node.status.addr and is_fenced(snapshot, node.id) and _is_unavailable(node):
            if ":" in node.status.addr:
                host = f"[{node.status.addr}]"
            else:
                host = node.status.addr
            addresses[node.id] = f"{host}:{port}"
    # This manager may have taken over a lost manager's address.
    return {node_id: address for node_id, address in addresses.items() if address != local_addr}


def _is_unavailable(node: Node) -> bool:
    return node.status.state is NodeState.DOWN or node.status.message == AWAITING_RECONNECT_MESSAGE


def find_down_managers(snapshot: Snapshot) -> Mapping[Id, str]:
    """Return the addresses of the managers that are down.

    One of them may have been force-recovered with a new CA.
    """
    down = [node for node in snapshot.nodes.values() if node.status.state is NodeState.DOWN]
    return {node.id: node.member.addr for node in down if node.member is not None}


# -- operator messages ---------------------------------------------------------------------------------------
def format_rejoin_command(rival: RivalCluster, local_addr: str) -> str:
    """Return the `shoald` arguments to run on the losing side's managers, with their daemons stopped.

    `local_addr` is this manager's host:port.
    """
    address = (local_addr if rival.should_step_down else rival.addr).removesuffix(":2377")
    if rival.has_other_ca:
        return f"rejoin --token TOKEN {address}"
    return f"rejoin {address}"


def format_split_brain_warning(rival: RivalCluster, local_addr: str) -> str:
    """Return the split-brain warning for this side, including the command that resolves it."""
    local, remote = "this partition", "the other partition"
    losing_side, winning_side = (remote, local) if rival.should_step_down else (local, remote)
    token = ""
    if rival.has_other_ca:
        token = f". Get TOKEN by running `shoal swarm join-token -q worker` in {winning_side}"
    return (
        f"split-brain detected: this swarm is also running at {rival.addr} because one partition was "
        f"recovered without the other, so services may be running twice. On each manager in {losing_side}, "
        f"stop the daemon and run `shoald {format_rejoin_command(rival, local_addr)}`{token}"
    )


# -- detection -----------------------------------------------------------------------------------------------
class SplitBrainDetector:
    """Polls for a rival cluster on a manager. Calls `report` with the rival, or None if there is none."""

    def __init__(
        self,
        manager: LocalManager,
        *,
        local_addr: str,
        query: QueryManager,
        report: Callable[[RivalCluster | None], None],
        clock: Clock,
    ) -> None:
        self._manager = manager
        self._local_addr = local_addr
        self._query = query
        self._report = report
        self._clock = clock
        self._previous_rivals: Mapping[str, bool] = {}
        """Addresses that responded in the previous poll, and whether each should step down.

        A rival is only reported on its second poll, because a manager that can find this cluster rejoins
        within seconds.
        """

    async def run(self) -> None:
        try:
            while True:
                await self.poll()
                await self._clock.sleep(align_interval(self._clock.monotonic(), POLL_INTERVAL))
        finally:
            self._report(None)

    async def poll(self) -> None:
        """Run one detection pass."""
        successor = self._manager.successor
        if successor.successor:
            self._report(RivalCluster(addr=successor.successor, should_step_down=successor.should_step_down))
            return
        snapshot = self._manager.local_snapshot()
        addresses: Mapping[Id, str] = {}
        if self._manager.is_leader:
            addresses = {
                **find_down_managers(snapshot),
                **find_fenced_managers(snapshot, self._local_addr, at=self._clock.wall()),
            }
        results = await asyncio.gather(
            *(self._probe_manager(snapshot, *target) for target in addresses.items())
        )
        rivals = [result for result in results if result is not None]
        self._report(
            next(
                (rival for rival, is_leader in rivals if is_leader and rival.addr in self._previous_rivals),
                None,
            )
        )
        self._previous_rivals = {rival.addr: rival.should_step_down for rival, _ in rivals}

    async def _probe_manager(
        self, snapshot: Snapshot, node_id: Id, address: str, *, is_redirect: bool = False
    ) -> tuple[RivalCluster, bool] | None:
        """Return the rival cluster at `address` and whether that manager leads it, or None.

        A manager without a leader is only sent this cluster's address.
        """
        fenced = is_fenced(snapshot, node_id)
        request = ManagerReportRequest()
        if fenced and address in self._previous_rivals:  # the losing side is only known after the first poll
            request = ManagerReportRequest(self._local_addr, not self._previous_rivals[address])
        response = await self._query(node_id, address, request)
        if isinstance(response, CAMismatchError):
            return RivalCluster(addr=address, should_step_down=fenced, has_other_ca=True), True
        if not fenced or not isinstance(response, ManagerReport):
            return None
        if not response.leader:
            return RivalCluster(addr=address, should_step_down=True), False
        if response.claim is None or not response.claim.has_quorum:
            # Its leader may have become a manager after the split, and is then no probe target.
            if is_redirect or response.leader not in response.managers:
                return None
            return await self._probe_manager(
                snapshot, node_id, response.managers[response.leader], is_redirect=True
            )
        rival_wins = should_recommend_claimant(response.claim, snapshot)
        return RivalCluster(addr=address, should_step_down=not rival_wins), True

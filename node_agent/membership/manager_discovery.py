"""Rediscovery of managers whose addresses all changed at the same time.

The operator supplies seed addresses with `shoald rejoin ADDRESS...`. Discovery only changes where Raft
messages are sent. The configuration, quorum and persisted votes are untouched, so it is as safe as a normal
restart. Once a leader is elected, each member registers its new address (see `raft_member`).
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence

from manager.diagnostics.problem import format_name_list
from manager.manager import Manager
from manager.raft.core.configuration import MemberId
from manager.raft.driver import Raft
from manager.recovery.split_brain import find_unshared_recoveries
from node_agent.manager_client import call_leader
from node_agent.membership.rejoin_hints import format_untrusted_ca_hint
from shoal_common.aio.clock import Clock
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.contracts import CommandBatch, ControlAPI, ManagerReport, ManagerReportRequest, Recovery
from shoal_common.api.errors import Fenced, NodeRemoved, ShoalError
from shoal_common.rpc.client import RpcClient, RpcError, unreachable_reason
from shoal_common.rpc.identity import Identity
from shoal_common.rpc.pool import ConnectionPool

log = logging.getLogger(__name__)

RETRY_INTERVAL = 1.0
CONNECT_TIMEOUT = 1.0
"""Seconds to wait for a connection."""


# -- address discovery ---------------------------------------------------------------------------------------
def iter_candidate_addresses(
    members: Mapping[MemberId, str], seeds: Sequence[ManagerAddr], *, local_id: MemberId
) -> Iterator[tuple[MemberId, str]]:
    """Yield the (member, address) pairs to probe.

    A seed with a node ID is tried for that member only: a leader may have announced the address before it
    reached the log. Any other seed is tried for every peer not already recorded at that address. This
    includes addresses recorded for other members, because hosts may have swapped them.
    """
    for manager in seeds:
        member = MemberId(manager.node_id)
        if member and member != local_id and members.get(member, manager.addr) != manager.addr:
            yield member, manager.addr

    peers = sorted(members.keys() - {local_id})
    for address in sorted({manager.addr for manager in seeds if not manager.node_id}):
        for member in peers:
            if members[member] != address:
                yield member, address


class ManagerDiscovery:
    """Probes the seed addresses while there is no leader.

    `probe` checks whether a specific member is listening at an address.
    """

    def __init__(
        self,
        raft: Raft,
        *,
        seeds: Callable[[], Sequence[ManagerAddr]],
        probe: Callable[[MemberId, str], Awaitable[bool]],
        clock: Clock,
    ) -> None:
        self._raft = raft
        self._seeds = seeds
        self._probe = probe
        self._clock = clock

    async def run(self) -> None:
        while True:
            await self._raft.leadership.wait_until(lambda leadership: leadership.leader is None)
            await self._discover()
            await self._clock.sleep(RETRY_INTERVAL)

    async def _discover(self) -> None:
        members = {
            # Prefer an address that was discovered earlier to the stale one in the log.
            member.id: self._raft.address_of(member.id) or member.address
            for member in self._raft.configuration.value.members
        }
        matched: set[MemberId | str] = set()
        for member, address in iter_candidate_addresses(members, self._seeds(), local_id=self._raft.me):
            # Members and addresses map one-to-one.
            if not matched & {member, address} and await self._probe(member, address):
                log.warning("discovered manager %s at %s", member, address)
                self._raft.set_discovered_address(member, address)
                matched |= {member, address}


# -- fencing checks ------------------------------------------------------------------------------------------
async def check_seeds_for_fencing(
    seeds: set[str],
    check: Callable[[str], Awaitable[object]],
    *,
    on_fenced: Callable[[str], None],
    report_ca_mismatch: Callable[[str], None],
    clock: Clock,
) -> None:
    """Query each seed until it responds, to detect that the cluster was recovered without this manager.

    A manager that leads its own cluster only has a session with itself, so it would not find out otherwise.
    Seeds that do not fence this manager are removed from `seeds`.

    A seed with a different CA just closes the connection. `report_ca_mismatch` is then called with a
    remediation hint, and with "" once the mismatch clears.
    """
    pending = sorted(seeds)
    while pending:
        for address in tuple(pending):
            try:
                await check(address)
            except RpcError as rpc_error:
                report_ca_mismatch(
                    format_untrusted_ca_hint(address)
                    if unreachable_reason(rpc_error) == "untrusted_certificate"
                    else ""
                )
                continue
            except Fenced, NodeRemoved:
                on_fenced(address)
            except ShoalError as error:
                log.debug("manager %s did not fence this node: %s", address, error)
                seeds.discard(address)
            else:
                seeds.discard(address)
            pending.remove(address)
            report_ca_mismatch("")
        await clock.sleep(RETRY_INTERVAL)
    # Background tasks must not return.
    await asyncio.Event().wait()


def format_unknown_nodes_hint(addresses: Sequence[str], leader_addr: str) -> str:
    """Return the leader's remediation hint for nodes that are missing from the recovered state."""
    if not addresses:
        return ""
    noun, pronoun = ("nodes", "them") if len(addresses) > 1 else ("node", "it")
    rejoin = f"shoald rejoin --token TOKEN {leader_addr.removesuffix(':2377')}"
    return (
        f"the recovered swarm has no record of the {noun} at {format_name_list(addresses)}. Containers "
        f"there have been preserved. To rejoin {pronoun} with the containers intact, stop the daemon on "
        f"each affected host and run `{rejoin}`. Get TOKEN by running `shoal swarm join-token -q worker` "
        "on this manager"
    )


def make_fencing_check(
    pool: ConnectionPool, manager: Manager, step_down: Callable[[str], None]
) -> Callable[[str], Awaitable[None]]:
    """Return a function that sends an empty command to a manager to check whether this node is fenced.

    If the command is accepted, this manager may be the one that was force-recovered, in which case it steps
    down. Only the leader's claim is trusted: a follower may still be replaying its log and be unaware of a
    recovery.
    """

    async def fetch_report(address: str) -> ManagerReport:
        return await pool.get_client(address).unary(Recovery.standing, ManagerReportRequest(), timeout=5)

    async def check(address: str) -> None:
        seeds = [ManagerAddr(node_id="", addr=address)]
        await call_leader(pool, seeds, ControlAPI.execute, CommandBatch(encoded=()), timeout=5)
        report = await fetch_report(address)
        # Redirect from a follower to the leader.
        if report.claim is None and report.leader in report.managers:
            report = await fetch_report(report.managers[report.leader])
        cluster = manager.local_snapshot().cluster
        if cluster is None:
            raise RpcError("this manager is still replaying its Raft log", code="manager_starting")
        if (
            report.claim is not None
            and report.claim.has_quorum
            and find_unshared_recoveries(cluster.recoveries, report.claim.recoveries)
        ):
            step_down(address)

    return check


def make_member_probe(identity: Callable[[], Identity]) -> Callable[[MemberId, str], Awaitable[bool]]:
    """Return a function that checks the node ID in the TLS certificate served at an address."""

    async def probe(member: MemberId, address: str) -> bool:
        async with RpcClient(address, identity(), server_name=member) as remote:
            try:
                await remote.wait_connected(timeout=CONNECT_TIMEOUT)
            except RpcError:
                return False
            return True

    return probe

"""Membership operations built from the core's single-server changes.

Operations are retried while another change is in progress.
"""

import asyncio
from typing import Protocol

from manager.raft.config import RaftConfig
from manager.raft.core.configuration import (
    Add,
    Change,
    Configuration,
    Demote,
    MemberId,
    Promote,
    Remove,
    Suffrage,
    UpdateAddress,
)
from manager.raft.errors import MembershipChangeRejected, NotLeader
from manager.raft.proposals import RetryableMembershipError
from manager.raft.status import Leadership
from shoal_common.aio.watched_value import WatchedValue


class Driver(Protocol):
    """The subset of the Raft driver that membership operations use."""

    me: MemberId
    config: RaftConfig
    leadership: WatchedValue[Leadership]
    configuration: WatchedValue[Configuration]

    async def change_configuration(self, change: Change) -> None: ...

    async def transfer_leadership(self, to: MemberId | None = None) -> bool: ...


async def add_member(driver: Driver, change: Add) -> None:
    member = driver.configuration.value.find(change.id)
    if member is None:
        await _change_with_retry(driver, change)
    elif member.address != change.address:
        await _change_with_retry(driver, UpdateAddress(id=change.id, address=change.address))
    if member is not None and member.suffrage is Suffrage.LEARNER and change.promote:
        await _change_with_retry(driver, Promote(id=change.id))


async def demote_or_remove(driver: Driver, change: Demote | Remove) -> None:
    if (
        change.id == driver.me
        and driver.leadership.value.is_me
        and len(driver.configuration.value.voters) > 1
    ):
        if not await driver.transfer_leadership():
            raise MembershipChangeRejected(
                "leadership could not be transferred to another manager. Try again when a majority of "
                "managers is reachable",
                reason="leadership_transfer_failed",
            )
        raise NotLeader(driver.leadership.value.leader)
    await _change_with_retry(driver, change)


async def _change_with_retry(driver: Driver, change: Change) -> None:
    """Propose a change, retrying for about two election timeouts while the leader is new or busy."""
    max_attempts = 2 * driver.config.core.election_ticks
    for attempt in range(max_attempts):
        try:
            await driver.change_configuration(change)
            return
        except RetryableMembershipError:
            if attempt == max_attempts - 1:
                raise
            await asyncio.sleep(driver.config.tick_seconds)

"""Keeps a manager registered as a Raft member at its current address.

Registration is an idempotent request to the leader.
"""

import logging
from collections.abc import Awaitable, Callable
from functools import partial

from manager.raft.driver import Raft
from shoal_common.aio.clock import Clock
from shoal_common.aio.log_throttle import LogThrottle, format_repeat_suffix
from shoal_common.aio.supervise import wait_first
from shoal_common.api.contracts import MemberRequest
from shoal_common.api.errors import ShoalError, Unavailable

log = logging.getLogger(__name__)

_RETRY_INTERVAL = 1.0
LEADERLESS_TIMEOUT = 4.0
"""Seconds without a leader after which the local Raft configuration is considered stale."""


class RaftRegistration:
    """Registers with the leader while the local configuration lacks this member or has an outdated address.

    Also registers when there is no leader contact. Raft messages only go to members, so a manager that was
    removed while offline would never find out, and would wait forever if it had since been promoted again.
    """

    def __init__(
        self,
        raft: Raft,
        *,
        address: str,
        register: Callable[[MemberRequest], Awaitable[object]],
        clock: Clock,
        feature_level: int = 1,
    ) -> None:
        self._raft = raft
        self._address = address
        self._register = register
        self._clock = clock
        self._feature_level = feature_level
        self._log_throttle = LogThrottle()

    async def run(self) -> None:
        while True:
            await self._wait_until_registration_needed()
            request = MemberRequest(
                addr=self._address,
                last_index=self._raft.status().last_index,
                feature_level=self._feature_level,
            )
            try:
                await self._register(request)
            except Unavailable as unavailable_error:  # the session already logs this error
                log.debug("cannot register as a Raft member yet: %s", unavailable_error)
            except ShoalError as error:
                if count := self._log_throttle.record(str(error), self._clock.monotonic()):
                    log.warning(
                        "the leader rejected this manager's Raft join request: %s%s",
                        error,
                        format_repeat_suffix(count),
                    )
            await self._clock.sleep(_RETRY_INTERVAL)

    async def _wait_until_registration_needed(self) -> None:
        membership, leadership = self._raft.configuration, self._raft.leadership
        leader_seen_at = self._clock.monotonic()
        while True:
            # Read the revisions before the values, so that no change is missed.
            changes = (
                partial(membership.wait_change, membership.revision),
                partial(leadership.wait_change, leadership.revision),
            )
            member = membership.value.find(self._raft.me)
            if leadership.value.leader is not None:
                leader_seen_at = self._clock.monotonic()
            remaining = leader_seen_at + LEADERLESS_TIMEOUT - self._clock.monotonic()
            if member is None or member.address != self._address or remaining <= 0:
                return
            await wait_first(*changes, partial(self._clock.sleep, remaining))

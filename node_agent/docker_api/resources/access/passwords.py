"""Password hashing and verification.

A hash costs about 0.3 s of CPU time. Hashing is limited to two threads so that a flood of attempts cannot
exhaust a manager's CPU and memory. One thread is reserved for users on networks they have signed in from
before, so brute-force attempts do not delay them.
"""

import asyncio
import logging
import math
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import chain

from msgspec import Struct

from manager.access.accounts.passwords import (
    DEFAULT_SCRYPT_COST,
    ScryptCost,
    check_password_strength,
    hash_password,
    verify_password,
)
from manager.access.accounts.rate_limit import LoginRateLimiter, normalize_client_address
from node_agent.docker_api.resources.access.failed_logins import FailedLoginRecorder
from node_agent.docker_api.resources.interfaces import AdminSwarm
from shoal_common.aio.clock import Clock
from shoal_common.api.access.accounts import Password
from shoal_common.api.access.teams import Teams
from shoal_common.api.errors import TooManyRequests, Unauthorized, Unavailable

log = logging.getLogger("shoal.accounts")

MAX_PENDING_HASHES = 10
"""Queue limit per thread, about four seconds of work. Further attempts are rejected."""
MAX_USERNAME_LENGTH = 63


class RedactedBody(Struct, frozen=True, kw_only=True, rename="pascal"):
    """Base class for request bodies that contain a password. The repr omits all fields."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}()"


class _HashWorker:
    """Single-threaded executor with a bounded queue."""

    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="passwords")
        self._pending = 0

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` on the worker thread. Raises Unavailable if the queue is full."""
        if self._pending >= MAX_PENDING_HASHES:
            raise Unavailable(
                "too many concurrent sign-in requests. Try again in a few seconds", code="sign_in_overloaded"
            )
        self._pending += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._executor, work)
        finally:
            self._pending -= 1


class PasswordVerifier:
    """Rate-limited password verification. All handlers share one instance, and thus its attempt counters."""

    def __init__(
        self,
        swarm: AdminSwarm,
        clock: Clock,
        generate_secret: Callable[[], str],
        cost: ScryptCost = DEFAULT_SCRYPT_COST,
    ) -> None:
        self._swarm, self._clock, self._generate_secret, self._cost = swarm, clock, generate_secret, cost
        self._attempts = LoginRateLimiter()
        self.failed_sign_ins = FailedLoginRecorder(swarm, clock)
        self._trusted_worker, self._untrusted_worker = _HashWorker(), _HashWorker()

    async def create(self, user: str, password: str) -> Password:
        """Hash a new password into a storable record. Raises InvalidArgument if the password is weak."""
        check_password_strength(password, (user,))
        salt = self._generate_secret().encode()
        return Password(
            id=self._swarm.generate_id(),
            user=user,
            # A user who sets a password is already authenticated, so use the trusted worker.
            hash=await self._trusted_worker.run(partial(hash_password, password, salt, self._cost)),
            created_at=self._clock.wall(),
        )

    async def verify(self, teams: Teams, name: str, password: str, address: str) -> Password:
        """Verify a user's password and return the stored record.

        Raises Unauthorized, or TooManyRequests when rate-limited. Neither the error nor its timing reveals
        whether the user exists.
        """
        users = set(chain(*(team.members for team in teams.teams)))
        user = _normalize_username(users, name)
        # Don't record unknown names: one may be a password typed into the wrong field.
        logged_name = user if user in users else ""
        stored = teams.accounts.find_password(user)
        is_known_network = stored is not None and normalize_client_address(address) in stored.places
        retry_after = self._attempts.record_attempt(
            user, address, self._clock.monotonic(), is_known_address=is_known_network
        )
        if retry_after > 0:
            self.failed_sign_ins.record(logged_name, address)
            raise TooManyRequests(
                f"too many sign-in attempts. Try again in {math.ceil(retry_after)} seconds",
                code="too_many_attempts",
                retry_after=math.ceil(retry_after),
            )
        worker = self._trusted_worker if is_known_network else self._untrusted_worker
        is_valid = await worker.run(
            partial(verify_password, password, stored.hash if stored else "", self._cost)
        )
        if stored is None or not is_valid:
            log.info(
                "password authentication failed for %s from %s",
                logged_name or "an unknown user",
                address or "an unknown address",
            )
            self.failed_sign_ins.record(logged_name, address)
            raise Unauthorized(
                "incorrect username or password. If you forgot your password, ask an administrator for a "
                "new invitation link",
                code="invalid_credentials",
            )
        self._attempts.record_success(
            user, address, self._clock.monotonic(), is_known_address=is_known_network
        )
        return stored


def _normalize_username(users: Collection[str], name: str) -> str:
    """Resolve a typed username case-insensitively, since mobile keyboards capitalize the first letter."""
    name = name.strip()[:MAX_USERNAME_LENGTH]
    if name in users:
        return name
    matches = [user for user in users if user.casefold() == name.casefold()]
    # Casefold unknown names so that all spellings share one rate limit.
    return matches[0] if len(matches) == 1 else name.casefold()

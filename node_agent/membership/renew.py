"""Node certificate renewal, both before and after expiry.

- In the second half of the validity period, the node requests a certificate from the leader at a random time.
- After a role change or CA rotation, the node requests one immediately.
- After expiry, a manager issues its own, using the CA key in its log.
- After expiry, any other node calls `POST /renew` on the leader and authenticates with its old key.

RPCs reject expired certificates, so a host that was offline past expiry cannot reach the cluster until it
renews. This needs no operator action, and `docker info` shows the reason in the meantime. See
docs/design/membership.md#node-identity for the leader's checks.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from random import Random

from msgspec.structs import replace

from node_agent.manager_client import call_leader, follow_leader_redirects
from node_agent.state.directory import StateDirectory
from shoal_common.aio.backoff import Backoff
from shoal_common.aio.clock import Clock, align_interval
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.contracts import CertificateRequest, IssuedCertificate, NodeCA
from shoal_common.api.errors import NodeRemoved, ShoalError, Unavailable
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Role
from shoal_common.rpc import bootstrap_client, cert_validity
from shoal_common.rpc.bootstrap_client import fetch_roots
from shoal_common.rpc.cert_validity import AUTO_RENEWAL_HINT
from shoal_common.rpc.expired_renewal import sign_renewal_request
from shoal_common.rpc.identity import (
    CertificateInfo,
    Identity,
    create_csr,
    find_issuer,
    generate_private_key,
    parse_certificate,
    parse_issuer,
)
from shoal_common.rpc.pool import ConnectionPool
from shoal_common.rpc.tokens import JoinToken
lazy from manager.manager import Manager

log = logging.getLogger(__name__)

INVALID_CERT_MAX_BACKOFF = 3.0
"""Maximum seconds between attempts while the current certificate is invalid.

A worker cannot renew until the managers notice that it is disconnected.
"""
CLOCK_POLL_INTERVAL = 5.0
"""Seconds between wall-clock checks, because the clock may be adjusted during the wait.

A node that was disconnected by clock skew must reconnect before its tasks are rescheduled.
"""


def compute_renewal_time(certificate: CertificateInfo, jitter: float) -> float:
    """Return the renewal time in Unix seconds.

    `jitter` (0..1) selects a point in the renewal window, to spread out nodes that joined at the same time.
    """
    earliest, latest = certificate.renewal_window()
    return earliest + (latest - earliest) * jitter


# -- renewal methods -----------------------------------------------------------------------------------------
async def renew_via_leader(pool: ConnectionPool, managers: Sequence[ManagerAddr]) -> Identity:
    """Generate a new key and request a certificate for it from the leader."""
    key = generate_private_key()
    issued = await call_leader(
        pool, managers, NodeCA.renew, CertificateRequest(csr=create_csr(key)), timeout=10
    )
    return Identity(key=key, certificate=issued.certificate, roots=issued.roots)


async def renew_via_bootstrap_port(identity: Identity, managers: Sequence[ManagerAddr]) -> Identity:
    """Replace an expired certificate through the bootstrap port, because RPCs reject it."""
    key = generate_private_key()
    request = sign_renewal_request(identity, create_csr(key))
    issued = await follow_leader_redirects(
        managers,
        lambda address: bootstrap_client.renew_expired_certificate(
            address, identity.roots, request, timeout=10
        ),
    )
    return Identity(key=key, certificate=issued.certificate, roots=issued.roots)


async def renew_with_token(identity: Identity, managers: Sequence[ManagerAddr], token: JoinToken) -> Identity:
    """Request a certificate from the cluster's new CA, which the join token pins.

    Raises NodeRemoved, or Conflict if the node is still connected.
    """
    key = generate_private_key()
    request = replace(sign_renewal_request(identity, create_csr(key)), secret=token.secret)

    async def request_from(address: str) -> IssuedCertificate:
        return await bootstrap_client.renew_expired_certificate(
            address, await fetch_roots(address, token, timeout=10), request, timeout=10
        )

    issued = await follow_leader_redirects(managers, request_from)
    return Identity(key=key, certificate=issued.certificate, roots=issued.roots)


async def renew_locally(manager: Manager) -> Identity:
    """Request a certificate from the local manager, since the other managers' certificates may also have
    expired.
    """
    key = generate_private_key()
    issued = await manager.renew_locally(create_csr(key))
    return Identity(key=key, certificate=issued.certificate, roots=issued.roots)


async def renew_expired_certificate(
    identity: Identity, peers: Sequence[ManagerAddr], manager: Manager | None
) -> Identity:
    """Replace an expired certificate through the local `manager`, falling back to `peers`.

    Raises NodeRemoved, or an error that combines the failures of both methods.
    """
    local_error = ""
    if manager is not None:
        try:
            return await renew_locally(manager)
        except ShoalError as error:  # still replaying its log, or the CA is external
            if not peers:
                raise
            local_error = f"{error}; "
    try:
        return await renew_via_bootstrap_port(identity, peers)
    except NodeRemoved:
        raise
    except ShoalError as error:
        raise Unavailable(f"{local_error}{error}", code="certificate_renewal_failed") from error


# -- renewal loop --------------------------------------------------------------------------------------------
def describe_validity_error(certificate: str, *, now: int) -> str:
    """Return a message if the certificate is not valid at `now` (nanoseconds), or "" if it is.

    The message notes that renewal is automatic.
    """
    info = parse_certificate(certificate)
    message = cert_validity.describe_validity_error(
        "this node's certificate", info.not_before, info.not_after, now=now / SECOND
    )
    return f"{message}: {AUTO_RENEWAL_HINT}" if message else ""


class CertificateRenewer:
    """Keeps `identity` up to date, in memory and in the state directory.

    `renew` requests a new certificate, and raises ShoalError on failure.
    """

    def __init__(
        self,
        *,
        identity: WatchedValue[Identity],
        renew: Callable[[], Awaitable[Identity]],
        clock: Clock,
        rng: Random,
        state: StateDirectory,
    ) -> None:
        self._identity = identity
        self._request_certificate = renew
        self._clock = clock
        self._rng = rng
        self._state = state
        self._renew_requested = asyncio.Event()
        self.last_error = ""
        """Error from the last renewal attempt."""

    @property
    def validity_error(self) -> str:
        """Reason why the certificate is invalid, with the last renewal error. Empty while it is valid."""
        message = describe_validity_error(self._identity.value.certificate, now=self._clock.wall())
        if message and self.last_error:
            return f"{message}. Last renewal error: {self.last_error}"
        return message

    def request_renewal(self) -> None:
        """Trigger an immediate renewal."""
        self._renew_requested.set()

    def update_role_and_roots(self, *, role: Role, roots: str) -> None:
        """Apply the role and trusted CAs reported by a manager, and renew if either has changed.

        `roots` is empty if the manager's version does not send it.
        """
        identity = self._identity.value
        if roots and roots != identity.roots:  # update the trust bundle without waiting for a renewal
            identity = replace(identity, roots=roots)
            try:
                self._state.save_identity(identity)
            except OSError as error:
                log.error("failed to save the swarm's CA certificates: %s", error)
            self._identity.set(identity)
        # Certificates from the previous CA become invalid when the rotation completes.
        has_other_issuer = bool(roots) and find_issuer(identity) != parse_issuer(roots)
        if has_other_issuer or role is not parse_certificate(identity.certificate).role:
            self.request_renewal()

    async def run(self) -> None:
        """Renew on schedule and retry failures, with a shorter backoff if the certificate is invalid."""
        backoff = Backoff(first=0.2, cap=60.0, rng=self._rng)
        while True:
            await wait_first(self._wait_until_due, self._renew_requested.wait)
            self._renew_requested.clear()
            try:
                await self.renew()
            except (ShoalError, OSError) as error:
                # Not fatal: if the disk is full, for example, the current certificate works until it expires.
                level = logging.DEBUG if self.last_error else logging.WARNING
                log.log(level, "failed to renew the node certificate: %s", error)
                self.last_error = str(error)
                delay = backoff.next()
                if self.is_outside_validity:
                    delay = min(delay, INVALID_CERT_MAX_BACKOFF)
                await self._clock.sleep(delay)
                # Retry without waiting for the next scheduled renewal.
                self._renew_requested.set()
            else:
                self.last_error = ""
                backoff.reset()

    async def _wait_until_due(self) -> None:
        """Wait until renewal is due, polling the wall clock in case it is adjusted."""
        due = compute_renewal_time(parse_certificate(self._identity.value.certificate), self._rng.random())
        while (remaining := due - self._clock.wall() / SECOND) > 0 and not self.is_outside_validity:
            await self._clock.sleep(
                min(remaining, align_interval(self._clock.monotonic(), CLOCK_POLL_INTERVAL))
            )

    @property
    def is_outside_validity(self) -> bool:
        return bool(describe_validity_error(self._identity.value.certificate, now=self._clock.wall()))

    async def renew(self) -> None:
        """Make one renewal attempt. Raises ShoalError, or OSError if the disk is full."""
        identity = await self._request_certificate()
        info = parse_certificate(identity.certificate)
        message = cert_validity.describe_validity_error(
            "the newly issued certificate",
            info.not_before,
            info.not_after,
            now=self._clock.wall() / SECOND,
        )
        if message:  # keep the current certificate, which may still be valid
            raise Unavailable(
                f"{message}. Check the clocks on this host and on the managers", code="clock_skew"
            )
        # Persist first, so that a restart never reverts to the old certificate.
        self._state.save_identity(identity)
        self._identity.set(identity)
        log.info("renewed the node certificate with role %s", info.role)

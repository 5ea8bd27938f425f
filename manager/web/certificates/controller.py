"""Leader-side controller that obtains and renews ACME certificates.

An order and its private key are committed before any challenge is accepted, so a new leader resumes the order
instead of creating another. Errors never cost the leadership. They are stored with the next retry time, which
every leader honors.
"""

import asyncio
import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import partial
from random import Random
from typing import Protocol

from msgspec.structs import replace

from manager.loops.commit import commit_with_retry
from manager.loops.leader_loop import Proposal
from manager.queries.services.sites import get_allocated_routes
from manager.secrets.secret_consumers import get_usable_secret_data
from manager.store.proposer import Proposer
from manager.store.service_keys import ServiceKey
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from manager.web.certificates.acme import (
    DNS_01,
    HTTP_01,
    AcmeClient,
    AcmeClientFactory,
    AcmeError,
    CaServerError,
    CaUnavailable,
    ChallengeAlreadyStarted,
    OrderState,
    OrderStatus,
    UnknownAccountError,
    build_csr,
    compute_thumbprint,
    generate_key,
)
from manager.web.certificates.challenge_records import ChallengeRecords, IsServed
from manager.web.certificates.dns_lookups import challenge_record_name, is_record_served
from manager.web.certificates.dns_updates import ChallengeZone, DnsProvider, DnsUpdateDenied
from manager.web.certificates.messages import explain_failure
from manager.web.certificates.pauses import PauseWatcher
from manager.web.certificates.plan import (
    BACKOFF_SCHEDULES,
    MAX_CONCURRENT_ORDERS,
    find_managed_names,
    find_unused_certificates,
    get_acme_settings,
    get_attempt,
    list_due_names,
    reschedule_renewal,
    with_failure,
    with_issued_chain,
)
from manager.web.certificates.preflight import PreflightCheck, ValidationBlocked
from shoal_common.aio.clock import Clock
from shoal_common.aio.stall_detector import StallDetector
from shoal_common.api.changes import Put, Remove
from shoal_common.api.errors import ShoalError
from shoal_common.api.ingress.certificates import (
    AcmeAccount,
    AcmeFailureKind,
    AcmeOrder,
    AcmeSettings,
    IssuanceAttempt,
    hash_acme_settings,
)
from shoal_common.api.ingress.dns_providers import DnsCredentials, parse_dns_credentials
from shoal_common.api.ingress.eab_key import EabKey, parse_eab_key
from shoal_common.api.objects import Certificate
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Kind

log = logging.getLogger(__name__)

MIN_RECONCILE_INTERVAL = 0.1
"""Seconds between reconcile passes when the store changes constantly."""
MAX_RECONCILE_INTERVAL = 3600.0
"""Seconds between reconcile passes when the store is idle."""
RETRY_DELAY = 5.0
"""Seconds before retrying a failed commit, and between passes while orders are in progress."""
PROPAGATION_TIMEOUT = 5.0
"""Seconds to wait for nodes to receive a new hostname."""
ORDER_TIMEOUT = 180.0
"""Seconds allowed for the CA to validate a name and issue the certificate."""
DNS_ORDER_TIMEOUT = 1200.0
"""Also covers the provider's queue and the propagation of the challenge record."""
INITIAL_POLL_DELAY, MAX_POLL_DELAY = 0.1, 3.0
"""Backoff bounds, in seconds, for polling an order."""
ARI_POLL_INTERVAL, ARI_RETRY_DELAY = 6 * 3600.0, 900.0
"""Seconds between renewal information (ARI) polls, and before retrying if the CA is unreachable."""
MAX_UNANSWERED_REQUESTS = 3
"""Consecutive unanswered requests after which the CA is considered down."""


class WaitPropagated(Protocol):
    async def __call__(self, version: int) -> None:
        """Wait until all ready nodes have applied the endpoints of this store version."""
        ...


class CertificateController:
    """Leader controller for certificate issuance and renewal."""

    def __init__(
        self,
        *,
        store: Store,
        proposer: Proposer,
        clock: Clock,
        rng: Random,
        open_client: AcmeClientFactory,
        preflight: PreflightCheck,
        wait_propagated: WaitPropagated,
        make_dns_provider: Callable[[DnsCredentials], DnsProvider],
        is_record_served: IsServed = is_record_served,
    ) -> None:
        self.stall_detector = StallDetector("certificate controller")
        self._store, self._proposer, self._clock, self._rng = store, proposer, clock, rng
        self._open_client, self._preflight, self._wait_propagated, self._make_dns_provider = (
            open_client,
            preflight,
            wait_propagated,
            make_dns_provider,
        )
        self._records = ChallengeRecords(store, proposer, clock, is_record_served)
        self._pauses = PauseWatcher(store, proposer, clock, preflight)
        self._in_progress: set[str] = set()
        """Names with an order or a deletion of challenge records in progress."""
        self._cached_client: tuple[AcmeSettings, AcmeClient] | None = None
        self._client_lock, self._account_lock = asyncio.Lock(), asyncio.Lock()
        self._account_version = 0
        """Store version at which this leader created the account, or 0."""
        self._backoff: tuple[AcmeSettings | None, int] = None, 0
        """(settings, time): after a failure to open the client, no order with these settings starts earlier.
        """
        self._open_failure: tuple[AcmeSettings, Exception] | None = None
        """The last error from opening the client, reused for other names during the backoff."""

    async def run(self) -> None:
        self._in_progress.clear()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._run_ari_loop())
            await self._run_order_loop(group)

    async def _run_order_loop(self, group: asyncio.TaskGroup) -> None:
        previous, next_due = None, 0
        while True:
            revision, snapshot = self._store.latest.revision, self._store.snapshot
            if (
                previous is None
                or _has_relevant_changes(previous, snapshot)
                or self._clock.wall() >= next_due
            ):
                with self.stall_detector.track_pass():
                    names = find_managed_names(snapshot)
                    await self._remove_unused(snapshot, names)
                    # Orders come first, because one that is resumed still needs its record.
                    next_due = self._start_orders(snapshot, names, group)
                    next_due = min((next_due, *self._start_deletions(group)))
                    self._pauses.watch(names, group)
            previous = snapshot
            seconds_left = (next_due - self._clock.wall()) / SECOND
            limit = self._clock.timeout(
                max(MIN_RECONCILE_INTERVAL, min(MAX_RECONCILE_INTERVAL, seconds_left))
            )
            await self._store.latest.wait_change_within(limit, revision)
            # Debounce: a large deployment changes the store many times per second.
            await self._clock.sleep(MIN_RECONCILE_INTERVAL)

    async def _remove_unused(self, snapshot: Snapshot, names: Collection[str]) -> None:
        """Remove certificates that have been unused for longer than the retention period."""
        unused = find_unused_certificates(snapshot, names, self._clock.wall())
        changes = [
            Remove(kind=Kind.CERTIFICATE, id=certificate.id, base=certificate.version)
            for certificate in unused
            if certificate.id not in self._in_progress
        ]
        if changes:
            with suppress(ShoalError):  # retried in the next pass
                await self._proposer.propose(changes)

    def _start_orders(self, snapshot: Snapshot, names: Collection[str], group: asyncio.TaskGroup) -> int:
        """Start the orders that are due, and return the time of the next scheduled pass."""
        at, not_before = self._clock.wall(), self._get_backoff_deadline(get_acme_settings(snapshot))
        for name, due_at in list_due_names(snapshot, names):
            if name in self._in_progress:
                continue
            start_at = max(due_at, not_before)
            if start_at > at:
                return start_at
            if len(self._in_progress) >= MAX_CONCURRENT_ORDERS:
                break
            self._in_progress.add(name)
            group.create_task(self._advance_order(name), name=f"certificate of {name}")
        return at + int((RETRY_DELAY if self._in_progress else MAX_RECONCILE_INTERVAL) * SECOND)

    def _start_deletions(self, group: asyncio.TaskGroup) -> list[int]:
        """Start deleting the challenge records that are due, and return when to look at each name again."""
        at, due_times = self._clock.wall(), self._records.map_due_times()
        for name, due_at in due_times.items():
            if due_at <= at and name not in self._in_progress:
                self._in_progress.add(name)
                group.create_task(self._delete_records(name), name=f"challenge records of {name}")
        return [due_at if due_at > at else at + int(RETRY_DELAY * SECOND) for due_at in due_times.values()]

    async def _delete_records(self, name: str) -> None:
        try:
            await self._records.delete(name, lambda: self._get_dns_provider(self._store.snapshot))
        except ShoalError as error:
            log.info("cannot commit certificate state for %s, will retry: %s", name, error)
            await self._clock.sleep(RETRY_DELAY)
        except Exception:
            log.exception("cannot delete the challenge records of %s, will retry", name)
            await self._clock.sleep(RETRY_DELAY)
        finally:
            self._in_progress.discard(name)

    async def _advance_order(self, name: str) -> None:
        """Advance a name's order as far as possible, containing errors so that other names are unaffected."""
        settings = get_acme_settings(self._store.snapshot)
        try:
            if settings is not None:
                await self._obtain_with_account(name, settings)
        except ShoalError as error:
            log.info("cannot commit certificate state for %s, will retry: %s", name, error)
            await self._clock.sleep(RETRY_DELAY)
        except Exception as failure:  # noqa: BLE001 - every failure is reported to users
            assert settings is not None
            await self._record_failure(name, settings, failure)
        finally:
            self._in_progress.discard(name)

    async def _obtain_with_account(self, name: str, settings: AcmeSettings) -> None:
        """Obtain a certificate, registering again if the CA no longer recognizes the account."""
        try:
            await self._obtain(name, settings)
        except UnknownAccountError:
            # Keep the key, so that the thumbprint on the nodes stays valid.
            await self._reset_registration(settings)
            await self._obtain(name, settings)

    # -- orders ----------------------------------------------------------------------------------------------
    async def _obtain(self, name: str, settings: AcmeSettings) -> None:
        """Create or resume an order, complete its challenges, and store the certificate."""
        snapshot, is_wildcard = self._store.snapshot, name.startswith("*.")
        certificate = snapshot.certificates.get(name) or Certificate(id=name)
        attempt = get_attempt(certificate, settings.server) or IssuanceAttempt(server=settings.server)
        zone, zone_error = None, None
        try:
            zone = await self._find_dns_zone(snapshot, name, settings)
        except ValidationBlocked as error:
            if is_wildcard:
                raise
            zone_error = error  # HTTP-01 needs neither the DNS server nor a new record
        account = await self._ensure_account(settings)
        # CAs rate-limit failed validations, so self-check first. An existing order has already passed.
        if zone is None and (attempt.order is None or zone_error is not None):
            try:
                await self._run_preflight(snapshot, name, account)
            except ValidationBlocked as error:
                raise zone_error or error from None
        client = await self._ensure_client(settings)
        order, state = attempt.order, None
        if order is not None:
            state = await _fetch_existing_order(client, order)
        if order is None or state is None:
            previous_pem = certificate.pem if certificate.server == settings.server else b""
            state = await client.create_order(name, replaces=previous_pem)
            order = AcmeOrder(url=state.url, key=generate_key())
            # Commit the order before validation starts, so that the next leader can resume it.
            await self._put_certificate(replace(certificate, attempt=replace(attempt, order=order)))
        timeout = ORDER_TIMEOUT if zone is None else DNS_ORDER_TIMEOUT
        try:
            async with self._clock.timeout(timeout):
                try:
                    chain = await self._issue(client, name, order.key, state, zone)
                except DnsUpdateDenied as denial:
                    if is_wildcard:
                        raise
                    # The key may only cover wildcard records. Fall back to HTTP-01.
                    await self._run_fallback_preflight(snapshot, name, account, denial)
                    chain = await self._issue(client, name, order.key, state, None)
        except TimeoutError:
            raise CaUnavailable(f"the ACME order did not complete within {timeout:g} s") from None
        certificate = self._store.snapshot.certificates.get(name) or Certificate(id=name)
        await self._put_certificate(with_issued_chain(certificate, settings.server, chain, order.key))
        self._pauses.forget(name)
        log.info("obtained a new certificate for %s", name)

    async def _run_preflight(self, snapshot: Snapshot, name: str, account: AcmeAccount) -> None:
        """Verify over HTTP that the name reaches this cluster, as the CA will. Raises ValidationBlocked."""
        versions = [self._account_version]
        for service in snapshot.find_services(ServiceKey.HOSTNAME, name):
            if any(route.host == name for route in get_allocated_routes(service)):
                versions.append(service.version)
        # Every node's proxy needs the hostname and the account thumbprint before validation.
        await self._wait_for_nodes(max(versions))
        self._pauses.record_order(name, await self._preflight(snapshot, name, account.thumbprint))

    async def _run_fallback_preflight(
        self, snapshot: Snapshot, name: str, account: AcmeAccount, denial: DnsUpdateDenied
    ) -> None:
        """Report both causes, because a private name can only be validated through DNS."""
        try:
            await self._run_preflight(snapshot, name, account)
        except ValidationBlocked as error:
            reason = f"{error.reason}; DNS-01 also failed: {denial.reason}"
            raise ValidationBlocked(reason, error.remediation, error.command) from None

    async def _issue(
        self, client: AcmeClient, name: str, key: bytes, state: OrderState, zone: ChallengeZone | None
    ) -> str:
        """Complete the order's challenges, finalize it, and return the certificate chain."""
        kind = HTTP_01 if zone is None else DNS_01
        challenges = [challenge for challenge in state.challenges if challenge.kind == kind]
        if state.challenges and not challenges:
            raise AcmeError("", f"the CA does not offer the {kind} challenge")
        for challenge in challenges:
            if zone is not None:
                await self._records.publish(name, zone, challenge.key_authorization)
            with suppress(ChallengeAlreadyStarted):  # accepted by a previous leader
                await client.accept_challenge(challenge)
        # Multi-perspective validation takes several seconds.
        delay = INITIAL_POLL_DELAY
        while state.status is not OrderStatus.VALID:
            if state.status is OrderStatus.INVALID:
                error = state.error or AcmeError("", "the ACME order was marked invalid without a reason")
                # With DNS-01, these errors concern the TXT record rather than the name's addresses.
                if zone is not None and error.kind in ("unauthorized", "incorrectResponse"):
                    raise AcmeError("dns", error.detail)
                raise error
            if state.status is OrderStatus.READY:
                await client.finalize(state, build_csr(name, key))
            await self._clock.sleep(delay)
            delay = min(2 * delay, MAX_POLL_DELAY)
            state = await client.fetch_order(state.url)
        return await client.fetch_chain(state)

    async def _find_dns_zone(
        self, snapshot: Snapshot, name: str, settings: AcmeSettings
    ) -> ChallengeZone | None:
        """Return the DNS zone for the DNS-01 record, or None to use HTTP-01."""
        is_wildcard = name.startswith("*.")
        if (provider := self._get_dns_provider(snapshot)) is None:
            if is_wildcard:
                raise ValidationBlocked(
                    "a wildcard certificate requires access to the domain's DNS records",
                    "Create a secret with your DNS provider's credentials, then select both",
                    "shoal swarm update --acme-dns PROVIDER=SECRET",
                )
            return None
        zone = await provider.find_zone(name)
        if zone is None and is_wildcard:
            alias = challenge_record_name(name).removesuffix(".")
            raise ValidationBlocked(
                f"the DNS server in secret {settings.dns_secret} is not authoritative for {name}",
                f"Specify the authoritative server, or create a CNAME record from {alias} to a name in one "
                "of this server's zones",
            )
        return zone

    def _get_dns_provider(self, snapshot: Snapshot) -> DnsProvider | None:
        settings = get_acme_settings(snapshot)
        if settings is None or not settings.dns_secret:
            return None
        parse = partial(parse_dns_credentials, settings.dns_provider)
        return self._make_dns_provider(_parse_secret(snapshot, settings.dns_secret, parse))

    async def _wait_for_nodes(self, version: int) -> None:
        """Wait, best effort, for nodes to receive a new hostname or account.

        A node that does not acknowledge in time may still serve the challenge.
        """
        with suppress(TimeoutError):
            async with self._clock.timeout(PROPAGATION_TIMEOUT):
                await self._wait_propagated(version)

    # -- account ---------------------------------------------------------------------------------------------
    async def _ensure_account(self, settings: AcmeSettings) -> AcmeAccount:
        """Return the account, creating it if needed. It may be unregistered; the CA identifies it by key."""
        eab = self._get_eab_key(settings)
        kid = "" if eab is None else eab.kid
        # Concurrent orders must not each create an account.
        async with self._account_lock:
            cluster = self._store.snapshot.cluster
            account = None if cluster is None else cluster.acme_account
            if account is None or (account.server, account.kid) != (settings.server, kid):
                key = generate_key()
                account = AcmeAccount(
                    server=settings.server, key=key, thumbprint=compute_thumbprint(key), kid=kid
                )
                await self._put_account(account)
                self._account_version = self._store.snapshot.version
            return account

    async def _ensure_client(self, settings: AcmeSettings) -> AcmeClient:
        async with self._client_lock:
            # Share one client, so that the ACME directory is fetched only once.
            if self._cached_client is not None and self._cached_client[0] == settings:
                return self._cached_client[1]
            # During the backoff, fail with the cached error.
            if self._open_failure is not None and self._clock.wall() < self._get_backoff_deadline(settings):
                failed_settings, reason = self._open_failure
                if failed_settings == settings:
                    raise reason
            account = await self._ensure_account(settings)
            try:
                client, registered = await self._open_client(settings, account, self._get_eab_key(settings))
            except (AcmeError, CaUnavailable) as error:
                self._open_failure = settings, error
                self._backoff = (
                    settings,
                    self._clock.wall() + int(BACKOFF_SCHEDULES[AcmeFailureKind.AWAY][0] * SECOND),
                )
                raise
            # Registration has set the account URL.
            if registered != account:
                await self._put_account(registered)
            self._cached_client = settings, client
            return client

    def _get_eab_key(self, settings: AcmeSettings) -> EabKey | None:
        if not settings.eab_secret:
            return None
        return _parse_secret(self._store.snapshot, settings.eab_secret, parse_eab_key)

    async def _put_account(self, account: AcmeAccount) -> None:
        def build_proposal() -> Proposal:
            cluster = self._store.snapshot.cluster
            if cluster is None:
                return Proposal([])
            return Proposal([Put(object=replace(cluster, acme_account=account), base=cluster.version)])

        await commit_with_retry(
            build_proposal,
            self._proposer,
            conflict_message="too many concurrent updates to the swarm settings",
        )

    # -- store updates ---------------------------------------------------------------------------------------
    async def _put_certificate(self, certificate: Certificate) -> None:
        await self._proposer.propose([Put(object=certificate, base=certificate.version)])

    async def _record_failure(self, name: str, settings: AcmeSettings, cause: Exception) -> None:
        """Record why issuance failed and when to retry."""
        explanation = explain_failure(cause)
        log.warning(
            "failed to obtain a certificate for %s: %s",
            name,
            explanation.reason,
            exc_info=cause if explanation.kind is AcmeFailureKind.INTERNAL else None,
        )
        if explanation.kind is AcmeFailureKind.AWAY:
            self._cached_client = None  # reopen the client to see whether all names are affected
        snapshot = self._store.snapshot
        certificate = snapshot.certificates.get(name) or Certificate(id=name)
        settings_hash = "" if snapshot.cluster is None else hash_acme_settings(snapshot.cluster.spec.labels)
        try:
            await self._put_certificate(
                with_failure(
                    certificate,
                    settings.server,
                    explanation,
                    at=self._clock.wall(),
                    settings_hash=settings_hash,
                )
            )
        except ShoalError as error:
            log.info("cannot record the certificate failure: %s", error)
            await self._clock.sleep(RETRY_DELAY)

    def _get_backoff_deadline(self, settings: AcmeSettings | None) -> int:
        """Return the time before which no order may start."""
        return self._backoff[1] if self._backoff[0] == settings else 0

    async def _reset_registration(self, settings: AcmeSettings) -> None:
        """Clear the account URL, so that the same key is registered again."""
        self._cached_client = None
        cluster = self._store.snapshot.cluster
        account = None if cluster is None else cluster.acme_account
        if account is not None and account.server == settings.server:
            await self._put_account(replace(account, url=""))

    # -- renewal ---------------------------------------------------------------------------------------------
    async def _run_ari_loop(self) -> None:
        """Poll the CA for renewal windows, which move earlier if it has to revoke a certificate."""
        while True:
            is_done = await self._refresh_renewal_times()
            await self._clock.sleep(ARI_POLL_INTERVAL if is_done else ARI_RETRY_DELAY)

    async def _refresh_renewal_times(self) -> bool:
        """Fetch each certificate's renewal window. Return False if the CA is unreachable.

        An error for one certificate does not affect the others.
        """
        snapshot, settings = self._store.snapshot, get_acme_settings(self._store.snapshot)
        if settings is None:
            return True
        names, unanswered = find_managed_names(snapshot), 0
        certificates = [
            certificate
            for certificate in snapshot.certificates.values()
            if certificate.id in names and certificate.pem and certificate.server == settings.server
        ]
        self._rng.shuffle(certificates)  # so that a few timeouts cannot starve the rest
        for certificate in certificates:
            if certificate.attempt is not None:
                # Renewal is already in progress.
                continue
            try:
                client = await self._ensure_client(settings)
                window = await client.fetch_renewal_window(certificate.pem)
                unanswered = 0
                if window is None:
                    # The CA does not support ARI.
                    return True
                updated = reschedule_renewal(certificate, window, self._rng.random())
                if updated is not None:
                    await self._put_certificate(updated)
            except ShoalError:
                continue  # modified concurrently
            except Exception as error:  # noqa: BLE001 - the default renewal time still applies
                log.info("cannot fetch renewal information for certificate %s: %s", certificate.id, error)
                is_unreachable = isinstance(error, CaUnavailable) and not isinstance(error, CaServerError)
                unanswered = unanswered + 1 if is_unreachable else 0
                if unanswered == MAX_UNANSWERED_REQUESTS:
                    return False
        return True


def _parse_secret[T](snapshot: Snapshot, secret: str, parse: Callable[[bytes], T]) -> T:
    """Parse the secret that a setting refers to. Raises ValidationBlocked."""
    data = get_usable_secret_data(snapshot, secret, parse)
    if data is None:
        raise ValidationBlocked(
            f"secret {secret} does not exist", "Recreate the secret", f"shoal secret create {secret} FILE"
        )
    try:
        return parse(data)
    except ValueError as error:
        raise ValidationBlocked(
            f"invalid secret {secret}: {error}", "Update the secret", f"shoal secret update {secret} FILE"
        ) from None


def _has_relevant_changes(previous: Snapshot, current: Snapshot) -> bool:
    """Return True if hostnames, settings or certificates may have changed.

    Skips changes to services without routes, which are the vast majority.
    """
    changes = current.changes_since(previous)
    if changes is None or changes.cluster or changes.certificates:
        return True
    for service_id in changes.services:
        for snapshot in (previous, current):
            service = snapshot.services.get(service_id)
            if service is not None and get_allocated_routes(service):
                return True
    return False


async def _fetch_existing_order(client: AcmeClient, order: AcmeOrder) -> OrderState | None:
    """Return the state of a stored order, or None if the CA no longer has it."""
    try:
        return await client.fetch_order(order.url)
    except AcmeError as error:
        if error.status in (403, 404) or error.kind == "malformed":
            return None
        raise

"""A leader's loop for certificates with a CA in memory, which finds the tokens in the nodes' messages."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from itertools import count
from random import Random
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding
from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from manager.store.store import Store
from manager.web.certificates.acme import (
    DNS_01,
    EAB_REJECTED,
    EAB_REQUIRED,
    HTTP_01,
    AcmeError,
    CaUnavailable,
    Challenge,
    ChallengeAlreadyStarted,
    OrderState,
    OrderStatus,
    RenewalWindow,
    UnknownAccountError,
)
from manager.web.certificates.challenges import get_account_thumbprint
from manager.web.certificates.controller import CertificateController
from manager.web.certificates.dns_updates import DnsUpdateDenied
from manager.web.certificates.preflight import ValidationBlocked
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.ingress.certificates import AcmeAccount, AcmeSettings, ChallengeRecord
from shoal_common.api.ingress.dns_key import DnsKey
from shoal_common.api.ingress.eab_key import EabKey
from shoal_common.api.ingress.web import Web, WebRoute, WebSite
from shoal_common.api.objects import Certificate, Endpoint, Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ServiceSpec
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import new_cluster
from tests.sim.virtual_time import SkippingClock
from tests.unit.manager.rejecting_proposer import RefusingProposer

HOUR = 3600
DAY = 24 * HOUR
SETTINGS = {"io.shoal.acme-email": "ops@example.org", "io.shoal.acme-server": "https://ca.test/dir"}
_NEVER = ec.generate_private_key(ec.SECP256R1())


class MemoryCa:
    """Keeps orders like a real one, for all leaders and accounts."""

    def __init__(self, store: Store, clock: ManualClock) -> None:
        self._store, self._clock = store, clock
        self.names: dict[str, str] = {}
        self.orders: dict[str, OrderStatus] = {}
        self.checks: list[tuple[str, float]] = []
        """Each name that was checked, and when."""
        self.issued: dict[str, str] = {}
        self._begun: set[str] = set()
        self.openings = 0
        self.is_quick = False
        """It has checked a name before it says so of the order."""
        self.forgets = False
        """It has lost its accounts."""
        self.is_away = False
        self.wants: EabKey | None = None
        """The key of an account on its site."""
        self.refuses: AcmeError | None = None
        self.is_slow = False
        """It leaves orders undecided."""
        self.windows: dict[bytes, RenewalWindow | Exception] = {}
        """By certificate."""
        self.faults: dict[str, Exception] = {}
        """What it answers to an order of this name."""
        self.records: dict[str, str] = {}
        self.has_dns = True
        self.denied: set[str] = set()
        """Names whose records the key may not change."""
        self.ignores_deletions = False

    def _answer(self) -> None:
        if self.is_away:
            raise CaUnavailable("connection refused")

    async def open(
        self, settings: AcmeSettings, account: AcmeAccount, eab: EabKey | None
    ) -> tuple[MemoryCa, AcmeAccount]:
        self.openings += 1
        self._answer()
        if self.wants is not None and eab != self.wants:
            raise AcmeError(EAB_REQUIRED if eab is None else EAB_REJECTED, "no such account")
        self.forgets = self.forgets and bool(account.url)
        return self, replace(account, email=settings.email, url="https://ca.test/account/1")

    async def create_order(self, name: str, *, replaces: bytes) -> OrderState:
        self._answer()
        if self.forgets:
            raise UnknownAccountError("accountDoesNotExist", "not found")
        if name in self.faults:
            raise self.faults[name]
        url = f"https://ca.test/order/{len(self.orders)}"
        self.names[url], self.orders[url] = name, OrderStatus.PENDING
        return await self.fetch_order(url)

    async def fetch_order(self, url: str) -> OrderState:
        self._answer()
        if url in self._begun and self.orders[url] is OrderStatus.PENDING and not self.is_slow:
            self.orders[url] = OrderStatus.READY if self.refuses is None else OrderStatus.INVALID
        name, status = self.names[url].removeprefix("*."), self.orders[url]
        proofs = tuple(
            Challenge(kind, name, url, url.rpartition("/")[2], f"{kind} of {url}")
            for kind in (HTTP_01, DNS_01)
        )
        is_shown = status is not OrderStatus.PENDING or (url in self._begun and self.is_quick)
        return OrderState(url, status, () if is_shown else proofs, url, url, self.refuses)

    async def accept_challenge(self, challenge: Challenge) -> None:
        self._answer()
        if challenge.url in self._begun:
            raise ChallengeAlreadyStarted("malformed", "cannot update a challenge with this status")
        self.checks.append((self.names[challenge.url], self._clock.monotonic()))
        is_there = (
            bool(get_account_thumbprint(self._store.snapshot))
            if challenge.kind == HTTP_01
            else self.records.get(challenge.name) == challenge.key_authorization
        )
        assert is_there, "the CA was told to look before the answer was there"
        self._begun.add(challenge.url)

    async def finalize(self, order: OrderState, csr: bytes) -> None:
        self._answer()
        asked = x509.load_der_x509_csr(csr)
        begins = datetime.fromtimestamp(self._clock.wall() / 1e9, UTC)
        made = (
            x509.CertificateBuilder()
            .subject_name(x509.Name([]))
            .issuer_name(x509.Name([]))
            .public_key(asked.public_key())
        )
        made = (
            made.serial_number(x509.random_serial_number())
            .not_valid_before(begins)
            .not_valid_after(begins + timedelta(days=90))
        )
        made = made.add_extension(
            asked.extensions.get_extension_for_class(x509.SubjectAlternativeName).value, critical=False
        )
        self.issued[order.url] = made.sign(_NEVER, hashes.SHA256()).public_bytes(Encoding.PEM).decode()
        self.orders[order.url] = OrderStatus.VALID

    async def fetch_chain(self, order: OrderState) -> str:
        self._answer()
        return self.issued[order.url]

    async def fetch_renewal_window(self, pem: bytes) -> RenewalWindow | None:
        self._answer()
        window = self.windows.get(pem, RenewalWindow(0, 0))
        if isinstance(window, Exception):
            raise window
        return window

    # -- the server of the domain ----------------------------------------------------------------------------
    def dns(self, key: DnsKey) -> MemoryCa:
        return self

    async def find_zone(self, name: str) -> MemoryZone | None:
        if not self.has_dns:
            raise ValidationBlocked("the DNS server does not answer", "Start it")
        return (
            MemoryZone(self.records, name.removeprefix("*."), self.denied)
            if name.endswith("example.org")
            else None
        )

    async def delete_txt(self, record: ChallengeRecord) -> None:
        if not self.has_dns or record.name in self.denied:
            raise DnsUpdateDenied("the deletion failed", "Try again")
        if await self.is_served(record) and not self.ignores_deletions:
            del self.records[record.name]

    async def is_served(self, record: ChallengeRecord) -> bool:
        return self.records.get(record.name) == record.text


class MemoryZone(NamedTuple):
    records: dict[str, str]
    owner: str
    denied: set[str]
    zone: str = "example.org"

    async def publish_txt(self, text: str) -> None:
        if self.owner in self.denied:
            raise DnsUpdateDenied("REFUSED", "Let the key change it")
        self.records[self.owner] = text


class Rig:
    def __init__(self) -> None:
        self.clock, self.store, self._ids = SkippingClock(), Store(), map(str, count())
        self.proposer = MemoryProposer(self.store, self.clock)
        self.ca = MemoryCa(self.store, self.clock)
        self.blocked: dict[str, ValidationBlocked] = {}
        """Names that do not lead here."""
        self.observation: object = None
        """What the self-check sees of the others."""

    async def found(self, *names: str, **labels: str) -> Rig:
        given = {
            **SETTINGS,
            **{f"io.shoal.{name.replace('_', '-')}": value for name, value in labels.items()},
        }
        await self.proposer.propose([Put(object=new_cluster(spec=ClusterSpec(labels=given)))])
        for name in names:
            await self.serve(name)
        return self

    async def serve(self, *hosts: str, **options: object) -> Service:
        routes = tuple(WebRoute(host=host, port=80) for host in hosts)
        name = hosts[0].replace("*", "any").partition(".")[0]
        service = Service(
            id=next(self._ids),
            spec=ServiceSpec(name=name),
            extensions=Extensions(web=Web(routes=routes, **options)),
            endpoint=Endpoint(
                web=WebSite(routes=routes, ports={80: 31000}, plain=bool(options.get("plain")))
            ),
        )
        await self.proposer.propose([Put(object=service)])
        return self.now.services[service.id]

    async def set_labels(self, **labels: str) -> None:
        cluster = self.now.cluster
        assert cluster is not None
        given = {
            **cluster.spec.labels,
            **{f"io.shoal.{name.replace('_', '-')}": value for name, value in labels.items()},
        }
        await self.proposer.propose(
            [Put(object=replace(cluster, spec=replace(cluster.spec, labels=given)), base=cluster.version)]
        )

    @property
    def now(self) -> Snapshot:
        return self.store.snapshot

    def kept(self, name: str) -> Certificate:
        return self.now.certificates[name]

    def has(self, name: str) -> bool:
        """True if the name has a valid certificate."""
        return name in self.now.certificates and self.kept(name).expires > self.clock.wall()

    async def _leads_here(self, snapshot: Snapshot, name: str, expected: str) -> object:
        assert expected == get_account_thumbprint(self.now)
        if name in self.blocked:
            raise self.blocked[name]
        return self.observation

    async def _settled(self, version: int) -> None:
        assert version <= self.now.version
        await self.clock.sleep(0.05)

    @asynccontextmanager
    async def led(self, *, refusing: type[Exception] | None = None, refusals: int = 0) -> AsyncIterator[None]:
        """Have a leader, without what an earlier one had in memory."""
        keeper = CertificateController(
            store=self.store,
            proposer=self.proposer
            if refusing is None
            else RefusingProposer(self.proposer, refusing, refusals),
            clock=self.clock,
            rng=Random(0),
            open_client=self.ca.open,
            preflight=self._leads_here,
            wait_propagated=self._settled,
            make_dns_provider=self.ca.dns,
            is_record_served=self.ca.is_served,
        )
        async with background(keeper.run):
            await self.clock.advance(0)
            yield

"""DNS failover against a zone in memory. integration/ingress/test_dns_failover.py covers the real providers."""

from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from manager.controlapi.cluster import clusters
from manager.controlapi.services import services
from manager.web.dns_records.controller import DnsFailoverController
from manager.web.dns_records.monitor import HostnameMonitor
from manager.web.dns_records.plan import find_withdrawal_blocker, get_dns_state
from manager.web.dns_records.records import ProviderError, Record
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put, Remove
from shoal_common.api.commands import UpdateCluster, UpdateService
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.ingress.certificates import ACME_DNS_LABEL
from shoal_common.api.ingress.dns_failover import DNS_PROVIDER_LABEL, DnsObstacle
from shoal_common.api.ingress.dns_providers import (
    LEXICON_PROVIDERS,
    TESTED_PROVIDERS,
    ZONE_REWRITING_PROVIDERS,
)
from shoal_common.api.ingress.web import INGRESS_UNAVAILABLE_PREFIX
from shoal_common.api.objects import Node, NodeDescription, NodeStatus, Secret
from shoal_common.api.operations.maintenance import Maintenance, NodeReboot, Reboot, RebootPhase
from shoal_common.api.specs import ContainerSpec, Mount, NodeSpec, SecretSpec, TaskSpec
from shoal_common.api.states import Availability, Kind, NodeState
from shoal_common.api.storage.cluster_backups import ClusterRestore
from shoal_common.api.storage.volumes import VolumeBackup
from testkit.assertions import raises_code
from tests.remedies.admission import status
from tests.unit.manager.web.certificates.rig import Rig

APP = "app.example.org"
ONE, TWO, THREE, FOREIGN = "203.0.113.1", "203.0.113.2", "203.0.113.3", "198.51.100.1"


class World(Rig):
    """Also the zone."""

    def __init__(self):
        super().__init__()
        self.records, self.requests = set(), 0
        self.error = self.error_after_write = None
        self.ignored = set()
        """Names for which the provider acknowledges new records, but does not create them."""
        self.unlisted = set()
        """Records that the name servers have, but the provider does not list."""
        self.unserved = set()
        """Records that the provider lists, but the name servers do not have."""
        self.is_reachable = True
        self.stale = None
        """The records of a second name server that receives no changes."""

    async def read(self, names):
        self.requests += 1
        if self.error:
            raise self.error
        return [record for record in self.records if record.name in names]

    async def query_name_servers(self, names):
        servers = [(self.records | self.unlisted) - self.unserved] if self.is_reachable else []
        servers += [] if self.stale is None else [self.stale]

        def find(served, name):
            return {record.value for record in served if record.name == name and record.type != "MX"}

        return {
            name: [find(served, name) or find(served, f"*.{name.partition('.')[2]}") for served in servers]
            for name in names
        }

    async def apply(self, changes):
        self.requests += 1
        for name, kind, add, delete, expected in changes:
            assert set(expected) == {record.value for record in self.records if record[:2] == (name, kind)}
            self.records |= {Record(name, kind, value, 60) for value in add if name not in self.ignored}
            self.records -= {Record(name, kind, value, 60) for value in delete}
        self.error = self.error_after_write
        return {}

    def resolve(self, name=APP):
        return {record.value for record in self.records if record.name == name}

    async def edit(self, item, **fields):
        await self.proposer.propose([Put(object=replace(item, **fields), base=item.version)])

    async def set_status(self, *node_ids, **fields):
        for node in (self.now.nodes[node_id] for node_id in node_ids):
            await self.edit(node, status=replace(node.status, **fields))

    async def start_reboot(self, node_id):
        current = NodeReboot(node_id=node_id, phase=RebootPhase.DRAINING, availability=Availability.ACTIVE)
        await self.edit(
            self.now.cluster, maintenance=Maintenance(id="r", node_id=node_id, reboot=Reboot(current=current))
        )

    def is_blocked(self, node_id, *, force=False):
        return bool(
            find_withdrawal_blocker(self.now, self.now.nodes[node_id], self.clock.wall(), force=force)
        )

    def list_codes(self):
        found = status(self.now, at=self.clock.wall())
        return [one.code for one in (*found.problems, *found.notes) if one.code.startswith("dns_")]

    @asynccontextmanager
    async def leading(self):
        async with background(
            DnsFailoverController(self.store, self.proposer, self.clock, lambda *_: self).run
        ):
            await self.clock.advance(4)
            yield

    async def lead(self, seconds=6):
        async with self.leading():
            await self.clock.advance(seconds)


@pytest.fixture
async def world():
    world = await World().found(APP, dns_failover="example.org", dns_provider="powerdns=key")
    await world.edit(Secret(id="s", spec=SecretSpec(name="key", data=b"auth_token=x")))
    for number, address in enumerate((ONE, TWO, THREE), 1):
        description = NodeDescription(hostname=f"n{number}", feature_level=FEATURE_LEVEL)
        ready = NodeStatus(state=NodeState.READY, addr=address)
        await world.edit(Node(id=f"n{number}", description=description, status=ready))
    return world


async def test_failed_nodes_are_withdrawn_but_never_the_last(world):
    await world.serve("www.notexample.org")
    await world.lead()
    assert (world.resolve(), len(world.records), world.list_codes()) == ({ONE, TWO, THREE}, 3, [])
    await world.set_status("n1", state=NodeState.DOWN)
    node = world.now.nodes["n2"]
    await world.edit(node, description=replace(node.description, problems=(INGRESS_UNAVAILABLE_PREFIX,)))
    await world.lead()
    assert world.resolve() == {THREE}
    await world.set_status("n3", state=NodeState.DOWN)
    await world.lead()
    assert world.resolve() == {THREE}


async def test_old_address_stays_until_a_new_one_is_listed_and_other_names_proceed(world):
    world.records.add(Record(APP, "A", FOREIGN, 60))
    world.ignored.add(APP)
    await world.serve(*(f"h{number}.example.org" for number in range(30)))
    await world.set_labels(dns_adopt=APP)
    await world.lead()
    assert (world.resolve(), len(world.records)) == ({FOREIGN}, 91)
    assert world.list_codes() == ["dns_provider_failed"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "record",
    [
        Record(APP, "A", FOREIGN, 60),
        Record(APP, "A", ONE, 60),
        Record(APP, "CNAME", "example.net", 60),
        Record("*.example.org", "A", FOREIGN, 60),
    ],
)
@pytest.mark.parametrize("adopt", ["", APP])
async def test_name_with_an_unlisted_record_is_neither_edited_nor_claimed(world, record, adopt):
    world.unlisted.add(record)
    await world.serve("a.b.example.org")
    await world.set_labels(dns_adopt=adopt)
    await world.lead(130)
    assert (world.resolve(), world.list_codes()) == (set(), ["dns_provider_failed"])
    assert APP not in get_dns_state(world.now).names
    assert world.resolve("a.b.example.org") == {ONE, TWO, THREE}


@pytest.mark.parametrize(
    ("kind", "listed", "served", "is_confirmed"),
    [
        ("ALIAS", "Cloudflare's proxy", FOREIGN, True),
        ("CNAME", "lb", "lb.example.org", True),
        ("CNAME", "@", "example.org", True),
        ("CNAME", "LB.Example.net.", "lb.example.net", True),
        ("CNAME", "lb", FOREIGN, False),
    ],
)
async def test_name_under_a_wildcard_alias_can_be_adopted(world, kind, listed, served, is_confirmed):
    world.unserved = {Record("*.example.org", kind, listed, 60)}
    world.records |= world.unserved
    world.unlisted = {Record("*.example.org", "A" if served == FOREIGN else kind, served, 60)}
    await world.set_labels(dns_adopt=APP)
    await world.lead()
    assert world.resolve() == ({ONE, TWO, THREE} if is_confirmed else set())


async def test_old_address_stays_until_the_name_servers_have_the_new_ones(world):
    world.records.add(Record(APP, "A", FOREIGN, 60))
    world.unserved = {Record(APP, "A", address, 60) for address in (ONE, TWO, THREE)}
    await world.set_labels(dns_adopt=APP)
    async with world.leading():
        await world.clock.advance(100)
        assert (FOREIGN in world.resolve(), world.list_codes()) == (True, [])
        assert world.requests <= 6, "waiting for the name servers rarely lists the zone"
        await world.clock.advance(30)
        assert (FOREIGN in world.resolve(), world.list_codes()) == (True, ["dns_provider_failed"])
        world.unserved = set()
        await world.clock.advance(65)
        assert (world.resolve(), world.list_codes()) == ({ONE, TWO, THREE}, [])


async def test_overdue_name_does_not_delay_the_confirmation_of_another(world):
    world.unlisted.add(Record("stuck.example.org", "A", FOREIGN, 60))
    world.records.add(Record(APP, "A", FOREIGN, 60))
    world.unserved = {Record(APP, "A", address, 60) for address in (ONE, TWO, THREE)}
    await world.serve("stuck.example.org")
    async with world.leading():
        await world.clock.advance(200)
        await world.set_labels(dns_adopt=APP)
        await world.clock.advance(20)
        assert world.resolve() == {FOREIGN, ONE, TWO, THREE}
        world.unserved = set()
        await world.clock.advance(8)
        assert (world.resolve(), world.list_codes()) == ({ONE, TWO, THREE}, ["dns_provider_failed"])


async def test_owned_record_that_leaves_the_listing_is_reported(world):
    await world.lead()
    world.unlisted = {Record(APP, "A", ONE, 60)}
    world.records -= world.unlisted
    await world.set_status("n1", state=NodeState.DOWN)
    await world.lead(135)
    assert world.list_codes() == ["dns_provider_failed"]
    assert ONE in get_dns_state(world.now).names[APP].addresses


@pytest.mark.parametrize(
    ("provider", "expected"), [("powerdns", {TWO, THREE}), ("vercel", {ONE, TWO, THREE})]
)
async def test_without_name_servers_only_owned_names_at_a_tested_provider_change(world, provider, expected):
    await world.set_labels(dns_provider=f"{provider}=key")
    await world.lead()
    assert (world.resolve(), world.list_codes()) == (
        {ONE, TWO, THREE},
        ["dns_provider_untested"] * (provider == "vercel"),
    )
    world.is_reachable = False
    world.records.add(Record("old.example.org", "A", FOREIGN, 60))
    await world.serve("new.example.org", "old.example.org")
    await world.set_labels(dns_adopt="old.example.org")
    await world.set_status("n1", state=NodeState.DOWN)
    await world.lead(135)
    assert world.resolve() == expected
    assert (world.resolve("new.example.org"), world.resolve("old.example.org")) == (set(), {FOREIGN})
    assert "dns_provider_failed" in world.list_codes()


async def test_stale_secondary_delays_a_reboot_but_not_a_failover(world):
    await world.lead()
    world.stale = {*world.records, Record("new.example.org", "A", FOREIGN, 60)}
    await world.serve("new.example.org")
    await world.start_reboot("n1")
    await world.lead(135)
    assert (world.resolve(), world.resolve("new.example.org")) == ({TWO, THREE}, set())
    assert (world.is_blocked("n1"), world.list_codes()) == (True, ["dns_provider_failed"])
    await world.set_status("n2", state=NodeState.DOWN)
    world.stale = None
    await world.lead(80)
    assert (world.resolve(), world.is_blocked("n1"), world.list_codes()) == ({THREE}, False, [])


@pytest.mark.parametrize("label", [ACME_DNS_LABEL, DNS_PROVIDER_LABEL])
async def test_new_provider_is_accepted_with_a_warning_or_rejected(world, label):
    def select(provider):
        spec = world.now.cluster.spec
        spec = replace(spec, labels={**spec.labels, label: f"{provider}=later"})
        return clusters.update(world.now, UpdateCluster(request_id="r", version=world.now.version, spec=spec))

    for provider in LEXICON_PROVIDERS:
        if provider in ZONE_REWRITING_PROVIDERS:
            with raises_code(InvalidArgument, "invalid_value"):
                select(provider)
        else:
            assert bool(select(provider).warnings) == (provider not in TESTED_PROVIDERS)
    for provider in ZONE_REWRITING_PROVIDERS:
        await world.set_labels(dns_provider=f"{provider}=key")
        assert select(provider).changes


async def test_flapping_is_damped(world):
    async with world.leading():
        requests = world.requests
        for state in (NodeState.DOWN, NodeState.READY):
            await world.set_status("n1", state=state)
            await world.clock.advance(3)
        assert world.requests == requests
        for delay in (30, 60):
            await world.set_status("n1", state=NodeState.DOWN)
            await world.clock.advance(10)
            await world.set_status("n1", state=NodeState.READY)
            await world.clock.advance(delay - 2)
            assert ONE not in world.resolve()
            await world.clock.advance(6)
            assert ONE in world.resolve()


async def test_adoption_applies_once(world):
    foreign = Record(APP, "A", FOREIGN, 60)
    world.records.add(foreign)
    await world.lead()
    assert (world.resolve(), world.list_codes()) == ({FOREIGN}, ["dns_records_unmanaged"])
    await world.set_labels(dns_adopt=APP)
    await world.lead()
    assert (world.resolve(), world.list_codes()) == ({ONE, TWO, THREE}, [])
    world.records.add(foreign)
    await world.set_status("n1", state=NodeState.DOWN)
    await world.lead()
    assert world.resolve() == {TWO, THREE, FOREIGN}
    world.records = {foreign}
    await world.lead()
    assert world.resolve() == {FOREIGN}


@pytest.mark.parametrize(
    ("host", "existing", "obstacle"),
    [
        ("mail.example.org", ("mail.example.org", "A", ONE), DnsObstacle.FOREIGN),
        ("mail.example.org", ("mail.example.org", "AAAA", "2001:db8::1"), DnsObstacle.FOREIGN),
        ("a.b.example.org", ("*.example.org", "A", FOREIGN), DnsObstacle.FOREIGN),
        ("a.example.org", ("*.example.org", "CNAME", "cdn.test."), DnsObstacle.FOREIGN),
        ("www.example.org", ("www.example.org", "CNAME", "cdn.test."), DnsObstacle.ALIAS),
        ("a.b.example.org", ("b.example.org", "NS", "ns.test."), DnsObstacle.ALIAS),
        ("lists.example.org", ("lists.example.org", "MX", "1 mx.test."), DnsObstacle.RESERVED),
        ("example.org", ("example.org", "NS", "ns.test."), DnsObstacle.RESERVED),
        ("*.example.org", ("example.org", "NS", "ns.test."), DnsObstacle.RESERVED),
        ("new.example.org", ("example.org", "NS", "ns.test."), None),
    ],
)
async def test_team_member_gets_only_unused_names(world, host, existing, obstacle):
    world.records.add(Record(*existing, 60))
    before = world.resolve(host)
    await world.edit(await world.serve(host), confined=True)
    await world.lead()
    assert get_dns_state(world.now).names[host].obstacle is obstacle
    assert world.resolve(host) == (before if obstacle else {ONE, TWO, THREE})


@pytest.mark.parametrize("host", ["example.org", "*.shop.example.org"])
async def test_only_adoption_approves_a_reserved_name(world, host):
    """This also holds if the leader has not yet seen the name."""
    service = await world.serve(host)
    await world.edit(service, confined=True)
    for target in ("/cache", "/tmp"):
        container = ContainerSpec(image="shop", mounts=(Mount(type="tmpfs", target=target),))
        spec = replace(service.spec, task_template=TaskSpec(container_spec=container))
        command = UpdateService(request_id=target, id=service.id, version=world.now.version, spec=spec)
        await world.proposer.propose(services.update(world.now, command).changes)
    assert not world.now.services[service.id].confined
    await world.lead()
    assert (world.resolve(host), world.list_codes()) == (set(), ["dns_records_unmanaged"])
    await world.set_labels(dns_adopt=host)
    await world.lead()
    assert (world.resolve(host), world.list_codes()) == ({ONE, TWO, THREE}, [])


async def test_published_apex_keeps_following_the_nodes_after_a_member_changes_its_service(world):
    service = await world.serve("example.org")
    await world.lead()
    await world.edit(service, confined=True)
    await world.set_status("n1", state=NodeState.DOWN)
    await world.lead()
    assert (world.resolve("example.org"), world.list_codes()) == ({TWO, THREE}, [])


async def test_private_addresses_do_not_replace_public_ones(world):
    world.records.add(Record(APP, "A", ONE, 60))
    await world.set_status("n1", "n2", "n3", addr="10.0.0.1")
    await world.set_labels(dns_adopt=APP)
    await world.lead()
    assert (world.resolve(), world.list_codes()) == ({ONE}, ["dns_records_unmanaged"])
    await world.edit(
        world.now.nodes["n2"], spec=NodeSpec(labels={"io.shoal.web-address": f"{TWO},2001:DB8:0::2"})
    )
    await world.lead()
    assert (world.resolve(), world.list_codes()) == ({TWO, "2001:db8::2"}, ["dns_address_unknown"])


async def test_ownership_and_rate_limit_survive_a_change_of_leader(world):
    world.error_after_write = ProviderError("rate limit exceeded", retry_after=30)
    await world.lead()
    world.error = world.error_after_write = None
    requests = world.requests
    await world.set_status("n1", state=NodeState.DOWN)
    await world.lead()
    assert (world.requests, world.list_codes()) == (requests, ["dns_provider_failed"])
    await world.lead(12)
    assert (world.resolve(), world.list_codes()) == ({TWO, THREE}, [])


async def test_records_of_a_removed_service_are_maintained_until_they_are_deleted(world):
    await world.lead()
    await world.proposer.propose([Remove(kind=Kind.SERVICE, id="0"), Remove(kind=Kind.NODE, id="n1")])
    await world.lead()
    assert (world.resolve(), world.list_codes()) == ({TWO, THREE}, ["dns_records_unused"])
    world.records.clear()
    await world.lead()
    assert not world.records
    assert not world.list_codes()
    assert not get_dns_state(world.now).names


async def test_restored_cluster_changes_nothing_until_it_is_activated(world):
    await world.lead()
    await world.edit(
        world.now.cluster, restore=ClusterRestore(source_cluster="old", backup=VolumeBackup(id="b"))
    )
    await world.set_status("n1", "n2", "n3", addr=FOREIGN)
    requests = world.requests
    async with world.leading():
        await world.clock.advance(60)
        assert world.requests == requests
        await world.edit(world.now.cluster, restore=None)
        await world.clock.advance(5)
    assert world.resolve() == {FOREIGN}


async def test_reboot_waits_for_the_withdrawal_and_the_ttl(world):
    await world.lead()
    await world.start_reboot("n1")
    assert world.is_blocked("n1", force=True)
    world.error = ProviderError("the API is not responding")
    await world.lead()
    assert world.is_blocked("n1")
    assert not world.is_blocked("n1", force=True)
    world.error = None
    await world.lead(56)
    assert world.resolve() == {TWO, THREE}
    assert world.is_blocked("n1")
    async with world.leading():
        await world.clock.advance(10)
        assert not world.is_blocked("n1")
        await world.edit(world.now.cluster, maintenance=None)
        await world.clock.advance(2)
    assert ONE in world.resolve()


async def test_reboot_of_the_last_working_node_does_not_wait(world):
    await world.set_status("n2", "n3", state=NodeState.DOWN)
    await world.lead()
    await world.start_reboot("n1")
    await world.lead()
    assert world.resolve() == {ONE}
    assert not world.is_blocked("n1")


@pytest.mark.parametrize(
    ("addresses", "codes"), [([ONE], ["dns_single_node"]), ([ONE, TWO], []), ([FOREIGN], []), ([], [])]
)
async def test_hostname_of_a_single_node_is_noted(world, addresses, codes):
    async def resolve(_):
        return addresses

    await world.set_labels(dns_failover="")
    async with background(HostnameMonitor(world.store, world.proposer, world.clock, resolve).run):
        await world.clock.advance(11)
    assert world.list_codes() == codes

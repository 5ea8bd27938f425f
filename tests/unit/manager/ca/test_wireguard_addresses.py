"""In a swarm with a tunnel, a node has its place before its first session, as that is in the tunnel already."""

import asyncio

import pytest
from msgspec.structs import replace

from manager.ca.authority import CAKeyPair, create_root_ca, issue_node_certificate
from manager.ca.bootstrap import BootstrapConfig, build_bootstrap_changes
from manager.ca.join import require_cluster
from manager.ca.service import CertificateService
from manager.leader.gateway import Gateway
from manager.leader.wireguard_rejoin import WireGuardRejoinHandler
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.changes import Put
from shoal_common.api.contracts import Ack, Caller, NodeJoinRequest, WireGuardReport
from shoal_common.api.errors import FailedPrecondition, InvalidArgument, Unauthorized
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.ids import id_from_bytes
from shoal_common.api.network.wireguard import WireGuardStatus
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Role
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key
from shoal_common.rpc.wireguard_rejoin import WireGuardRejoinRequest, sign_rejoin_request
from testkit.assertions import raises_code
from testkit.fakes.memory_proposer import MemoryProposer

NOW = 1_700_000_000.0
CLUSTER, MANAGER = id_from_bytes(b"cluster-id-bytes"), id_from_bytes(b"manager-id-bytes")
ME = Caller(node_id=MANAGER, role=Role.MANAGER)
END = WireGuardStatus(key="own", endpoints=("203.0.113.1:51820",))
HOME = WireGuardStatus(key="home", private_endpoints=("192.168.1.10:51820",))


def node_id(number: int) -> str:
    return id_from_bytes(bytes([number]) * 16)


class Swarm:
    """A new swarm with a tunnel, and its first manager."""

    def __init__(self) -> None:
        self.clock = ManualClock(wall=int(NOW) * SECOND)
        self.store = Store()
        self.root: CAKeyPair = create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=NOW, serial=1)
        self.proposer = MemoryProposer(self.store, self.clock)
        self.certificates = CertificateService(
            snapshot=lambda: self.store.snapshot,
            proposer=self.proposer,
            clock=self.clock,
            generate_serial=lambda: 7,
        )

    async def found(self) -> None:
        founding = BootstrapConfig(
            cluster_id=CLUSTER,
            node_id=MANAGER,
            ingress_id=id_from_bytes(b"ingress-id-bytes"),
            root=self.root,
            worker_secret="w" * 25,
            manager_secret="m" * 25,
            addr="10.9.0.1:2377",
            data_path_addr="10.9.0.1",
            wireguard="10.9.0.0/20",
            tunnel=END,
        )
        await self.proposer.propose(build_bootstrap_changes(founding))

    def request(self, number: int, tunnel: WireGuardStatus | None = HOME) -> NodeJoinRequest:
        return NodeJoinRequest(
            node_id=node_id(number),
            secret="w" * 25,
            csr=create_csr(generate_private_key()),
            feature_level=FEATURE_LEVEL,
            wireguard=tunnel,
        )


@pytest.fixture
async def swarm() -> Swarm:
    made = Swarm()
    await made.found()
    return made


async def test_nodes_that_join_at_once_get_numbers_of_their_own(swarm: Swarm) -> None:
    joined = await asyncio.gather(
        *(swarm.certificates.join(ME, swarm.request(number)) for number in range(2, 12))
    )
    places = [one.wireguard for one in joined if one.wireguard is not None]
    assert sorted(place.number for place in places) == list(range(2, 12))
    for place in places:
        assert place.subnet == "10.9.0.0/20"
        assert [manager.addr for manager in place.managers] == ["10.9.0.1:2377"]
        # Enough for the first session: the manager, and the node as the others see it.
        assert [peer.addr for peer in place.peers] == ["10.9.0.1", f"10.9.0.{place.number}"]


async def test_who_asks_twice_is_one_node_and_who_knows_no_tunnel_is_told(swarm: Swarm) -> None:
    request = swarm.request(2)
    first, again = [await swarm.certificates.join(ME, request) for _ in range(2)]
    assert first.wireguard == again.wireguard
    with raises_code(FailedPrecondition, "node_too_old", feature="wireguard"):
        await swarm.certificates.join(ME, swarm.request(3, tunnel=None))


def identity(swarm: Swarm, number: int, root: CAKeyPair | None = None) -> Identity:
    """Return the identity of a node whose certificate has expired."""
    key = generate_private_key()
    certificate = issue_node_certificate(
        root or swarm.root,
        create_csr(key),
        node_id=node_id(number),
        role=Role.WORKER,
        cluster_id=CLUSTER,
        now=NOW - 1e8,
        lifetime=3600,
        serial=3,
    )
    return Identity(key=key, certificate=certificate, roots=swarm.root.certificate)


class Leading(Gateway):
    """The gateway of a manager that leads, or does not reach the leader."""

    def __init__(self, swarm: Swarm, *, answers: bool) -> None:
        self._swarm = swarm
        self._answers = answers

    async def forward_wireguard_report(self, caller: Caller, request: WireGuardReport) -> Ack:
        if not self._answers:
            await asyncio.get_running_loop().create_future()
        return await self._swarm.certificates.report_tunnel(caller, request)


async def test_a_host_that_was_off_gets_the_present_peers_from_any_manager(swarm: Swarm) -> None:
    """Without a leader, too: the managers may need each other's addresses to elect one."""
    await swarm.certificates.join(ME, swarm.request(2))
    moved = WireGuardStatus(key="home", endpoints=("198.51.100.2:51820",))
    door = WireGuardRejoinHandler(ME, swarm.store, Leading(swarm, answers=True), swarm.clock)
    place = await door.rejoin(sign_rejoin_request(identity(swarm, 2), moved))
    assert [peer.wireguard for peer in place.peers] == [END, moved]

    silent = WireGuardRejoinHandler(ME, swarm.store, Leading(swarm, answers=False), swarm.clock)
    asked = asyncio.ensure_future(silent.rejoin(sign_rejoin_request(identity(swarm, 2), HOME)))
    await swarm.clock.advance(3)
    assert [peer.wireguard for peer in (await asked).peers] == [END, moved]


async def test_a_host_that_was_off_while_the_swarm_left_its_tunnel_learns_where_the_managers_are(
    swarm: Swarm,
) -> None:
    await swarm.certificates.join(ME, swarm.request(2))
    cluster = require_cluster(swarm.store.snapshot)
    await swarm.proposer.propose([Put(object=replace(cluster, wireguard=""), base=cluster.version)])
    door = WireGuardRejoinHandler(ME, swarm.store, Leading(swarm, answers=True), swarm.clock)
    place = await door.rejoin(sign_rejoin_request(identity(swarm, 2), HOME))
    assert (place.subnet, place.managers) == ("", (ManagerAddr(node_id=MANAGER, addr="10.9.0.1:2377"),))


async def test_nobody_else_learns_where_the_hosts_are(swarm: Swarm) -> None:
    await swarm.certificates.join(ME, swarm.request(2))
    door = WireGuardRejoinHandler(ME, swarm.store, Leading(swarm, answers=True), swarm.clock)
    good = sign_rejoin_request(identity(swarm, 2), HOME)
    other_root = create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=NOW, serial=1)
    for call in (
        sign_rejoin_request(identity(swarm, 9), HOME),
        sign_rejoin_request(identity(swarm, 2, other_root), HOME),
        WireGuardRejoinRequest(certificate=good.certificate, status=b"{}", signature=good.signature),
    ):
        with pytest.raises(Unauthorized):
            await door.rejoin(call)
    damaged = sign_rejoin_request(identity(swarm, 2), HOME)
    with pytest.raises((InvalidArgument, Unauthorized)):
        await door.rejoin(WireGuardRejoinRequest(certificate=damaged.certificate, status=b"", signature=b""))

"""Nodes that this one does not reach, with a manager and without."""

import asyncio
import socket
import struct
import time
from collections.abc import Iterable, Mapping

import msgspec
import pytest

from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import ManagerAddr
from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import Backend, EndpointUpdate, Peer, ServiceEndpoint, ServiceNetwork
from shoal_common.api.specs import PortConfig
from worker.data_plane.peer_monitor import (
    PINGS_PER_INTERVAL,
    PROBE_INTERVAL,
    PROBE_TIMEOUT,
    PROBES_PER_BATCH,
    PeerMonitor,
    PingSchedule,
    build_echo_request,
    find_silent_nodes,
    get_ping_addresses,
    is_echo_reply,
    probe_node,
)
from worker.data_plane.plan.node_state import EndpointView, NodeNetworkState, apply_endpoint_update
from worker.data_plane.plan.object_names import routing_mesh_address
from worker.data_plane.plan.service_state import ServiceState, ServiceTracker
from worker.data_plane.plan.vip import VipTranslation

PEERS = tuple(Peer(node_id=f"node{n}", number=n, addr=f"192.0.2.{n}", hostname=f"host{n}") for n in (1, 2, 3))
LINK = "10.96.0.0/20"
MANAGER = ManagerAddr(node_id="node3", addr="192.0.2.3:2377")


def backend(task: str, node: int, *, ready: bool = True) -> Backend:
    return Backend(
        task_id=task,
        node_id=f"node{node}",
        ready=ready,
        addresses={"net": f"10.0.1.{node}"},
        container_name=task,
    )


def only(translations: Mapping[str, VipTranslation]) -> VipTranslation:
    (way,) = translations.values()
    return way


def known(*backends: Backend, unreachable: Iterable[Id] = ()) -> NodeNetworkState:
    web = ServiceEndpoint(
        service_id="svc1",
        name="web",
        networks=(ServiceNetwork(network_id="net", vip="10.0.1.100", aliases=()),),
        ports=(PortConfig(target_port=80, published_port=8080),),
        backends=backends,
    )
    update = EndpointUpdate(
        version=1, complete=True, peers=PEERS, networks=(), services=(web,), ingress_subnet=LINK
    )
    return NodeNetworkState(
        view=apply_endpoint_update(EndpointView(), update), unreachable=frozenset(unreachable)
    )


def part(state: NodeNetworkState) -> ServiceState:
    return ServiceTracker().update(state, PEERS[0])


def test_a_silent_nodes_tasks_get_nothing_new_while_others_are_ready() -> None:
    made = part(known(backend("a", 1), backend("b", 2), backend("c", 3), unreachable=["node2"]))
    network = made.get_network("net")
    assert set(only(network.translations.resolved).backends.ready) == {"10.0.1.1", "10.0.1.3"}
    assert {owner for owner, names in network.dns_names.items() if names.groups} == {"svc1/a", "svc1/c"}
    assert set(made.published[0].remote) == {routing_mesh_address(LINK, 3)}
    assert set(network.remote.resolved) == {"10.0.1.2", "10.0.1.3"}, "open connections may live on"


def test_with_no_other_ready_task_a_silent_nodes_tasks_are_kept() -> None:
    made = part(known(backend("a", 1, ready=False), backend("b", 2), unreachable=["node2"]))
    assert set(only(made.get_network("net").translations.resolved).backends.ready) == {"10.0.1.2"}
    assert set(made.published[0].remote) == {routing_mesh_address(LINK, 2)}


def test_the_other_nodes_are_asked_at_their_addresses_on_the_link() -> None:
    assert get_ping_addresses(known(), "node1") == {
        "node2": routing_mesh_address(LINK, 2),
        "node3": routing_mesh_address(LINK, 3),
    }
    assert get_ping_addresses(NodeNetworkState(), "node1") == {}


def test_one_that_is_not_on_the_link_is_asked_at_its_own_address_and_asks_there() -> None:
    peers = {**known().view.peers, "node3": msgspec.structs.replace(PEERS[2], in_routing_mesh=False)}
    mixed = NodeNetworkState(view=msgspec.structs.replace(known().view, peers=peers))
    assert get_ping_addresses(mixed, "node1") == {
        "node2": routing_mesh_address(LINK, 2),
        "node3": "192.0.2.3",
    }
    assert get_ping_addresses(mixed, "node3") == {"node1": "192.0.2.1", "node2": "192.0.2.2"}


def test_large_cluster_is_pinged_at_a_bounded_rate_and_dead_peers_are_found() -> None:
    addresses = {f"node{n:03}": f"address{n}" for n in range(200)}
    schedule, replies = PingSchedule("node100", ["node050"]), dict[str, float]()
    for start, dead in ((0, {"node007", "node099"}), (13, {"node150"})):
        for now in range(start, start + 13):
            batch = schedule.take_batch(addresses, now)
            assert len(batch) == PINGS_PER_INTERVAL
            replies |= {addresses[peer]: now for peer in batch if peer not in dead}
            unreachable = schedule.record_replies(addresses, replies)
            assert now or unreachable == {"node050"}, "a peer that awaits its turn keeps its state"
        assert unreachable == dead


class Net:
    """A data plane that notes what it skips, and other nodes, some of which answer."""

    def __init__(self, clock: ManualClock, *answering: str) -> None:
        self.clock = clock
        self.state = known()
        self.answering = set(answering)
        self.last_reply_at: dict[str, float] = {}
        self.asked = 0
        self.is_closed = False
        self.reported: list[frozenset[Id]] = []
        self.tried: list[str] = []

    async def set_unreachable_nodes(self, unreachable: frozenset[Id]) -> None:
        self.state = msgspec.structs.replace(self.state, unreachable=unreachable)

    def ping(self, addresses: Iterable[str]) -> None:
        self.asked += 1
        self.is_closed = False
        self.last_reply_at |= {
            address: self.clock.monotonic() for address in addresses if address in self.answering
        }

    async def probe(self, addresses: Iterable[str]) -> set[str]:
        self.tried += addresses
        if set(addresses) - self.answering:
            await self.clock.sleep(PROBE_TIMEOUT)
        return set(addresses) - self.answering

    def close(self) -> None:
        self.is_closed = True


def monitor(net: Net, manager: WatchedValue[ManagerAddr | None]) -> PeerMonitor:
    return PeerMonitor(
        net, manager, net, node_id="node1", clock=net.clock, report=net.reported.append, probe=net.probe
    )


async def test_all_nodes_are_pinged_only_while_no_manager_is_in_reach() -> None:
    clock = ManualClock()
    net = Net(clock, routing_mesh_address(LINK, 3))
    manager = WatchedValue[ManagerAddr | None](MANAGER)
    async with background(monitor(net, manager).run):
        await clock.advance(60)
        assert net.asked == 0
        manager.set(None)
        await clock.advance(2.5)
        assert net.state.unreachable == frozenset()
        manager.set(None)  # another one was asked in vain
        await clock.advance(2)
        assert net.state.unreachable == {"node2"}
        net.answering.add(routing_mesh_address(LINK, 2))
        await clock.advance(2)
        assert net.state.unreachable == frozenset(), "it is heard again"
        net.answering.clear()
        await clock.advance(5)
        assert net.state.unreachable == {"node2", "node3"}
        manager.set(MANAGER)
        await clock.advance(PROBE_TIMEOUT)
        assert net.state.unreachable == frozenset(), (
            "managers know who is alive, and these nodes have no tasks"
        )
        asked = net.asked
        await clock.advance(60)
        assert (net.asked, net.is_closed) == (asked, True)
        manager.set(None)
        await clock.advance(1)
    assert net.is_closed


async def test_with_a_manager_nodes_with_tasks_are_tried_and_those_that_are_cut_off_are_skipped_and_reported() -> (
    None
):
    clock = ManualClock()
    net = Net(clock, routing_mesh_address(LINK, 3))
    net.state = known(backend("a", 1), backend("b", 2), backend("c", 3))
    manager = WatchedValue[ManagerAddr | None](MANAGER)
    async with background(monitor(net, manager).run):
        await clock.advance(PROBE_TIMEOUT - 1)
        assert net.state.unreachable == frozenset(), "it may only be slow"
        await clock.advance(1)
        assert (net.state.unreachable, net.reported) == ({"node2"}, [{"node2"}])
        manager.set(None)
        await clock.advance(2)
        assert net.state.unreachable == {"node2"}, "the loss of a manager does not make it answer"
        manager.set(MANAGER)
        net.answering.add(routing_mesh_address(LINK, 2))
        await clock.advance(PROBE_TIMEOUT + PROBE_INTERVAL)
        assert (net.state.unreachable, net.reported) == (frozenset(), [{"node2"}, frozenset()])
        net.answering.clear()
        net.state = known(backend("a", 1), backend("b", 2, ready=False))
        net.tried.clear()
        await clock.advance(60)
        assert (net.state.unreachable, net.tried) == (frozenset(), []), (
            "a node that is down has no ready tasks"
        )


async def test_a_thousand_nodes_cost_as_much_as_twenty() -> None:
    clock = ManualClock()
    peers = tuple(Peer(node_id=f"node{n}", number=n, addr="192.0.2.1") for n in range(1, 1001))
    net = Net(clock, *(routing_mesh_address(LINK, peer.number) for peer in peers))
    web = ServiceEndpoint(
        service_id="web", name="web", backends=tuple(backend(str(n), n) for n in range(1, 1001))
    )
    update = EndpointUpdate(version=1, complete=True, peers=peers, services=(web,), ingress_subnet=LINK)
    net.state = NodeNetworkState(view=apply_endpoint_update(EndpointView(), update))
    async with background(monitor(net, WatchedValue[ManagerAddr | None](MANAGER)).run):
        for batches in range(2, 52):
            await clock.advance(PROBE_INTERVAL)
            assert len(net.tried) <= PROBES_PER_BATCH * batches
        assert len(set(net.tried)) == 999


async def test_only_silence_counts_as_unreachable() -> None:
    assert await probe_node("127.0.0.1"), "refused"
    assert await probe_node("240.0.0.1"), "this host has no way there"


async def test_a_probe_that_was_answered_during_a_local_stall_succeeds(monkeypatch) -> None:
    monkeypatch.setattr("worker.data_plane.peer_monitor.PROBE_TIMEOUT", 0.01)
    probe = asyncio.create_task(probe_node("127.0.0.1"))
    await asyncio.sleep(0)
    time.sleep(0.05)  # noqa: ASYNC251 - the stall
    assert await probe


async def test_a_probe_without_an_answer_fails(monkeypatch) -> None:
    # A listener with a full backlog drops further SYNs.
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as server,
        socket.create_connection(server.getsockname()),
    ):
        monkeypatch.setattr("worker.data_plane.peer_monitor.PROBE_TIMEOUT", 0.05)
        monkeypatch.setattr("worker.data_plane.peer_monitor.PROBE_PORT", server.getsockname()[1])
        assert not await probe_node("127.0.0.1")
        assert set(await find_silent_nodes(["127.0.0.2", "127.0.0.1", "127.0.0.3"])) == {"127.0.0.1"}


async def test_a_local_stall_between_pings_excludes_no_node() -> None:
    class StallingClock(ManualClock):
        async def sleep(self, seconds: float) -> None:
            await super().sleep(seconds + 10)

    clock = StallingClock()
    net = Net(clock, routing_mesh_address(LINK, 2))
    async with background(monitor(net, WatchedValue[ManagerAddr | None](None)).run):
        await clock.advance(35)  # three pings
        assert net.state.unreachable == {"node3"}


def test_an_echo_request_has_a_checksum_that_sums_up_to_all_ones() -> None:
    request = build_echo_request(0xFFFE, 0xFFFF)
    total = sum(struct.unpack("!4H", request))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    assert (request[:2], total) == (b"\x08\x00", 0xFFFF)


@pytest.mark.parametrize(
    ("packet", "is_ours"),
    [
        (b"\x45" + bytes(19) + b"\x00\x00\x12\x34\x00\x07\x00\x01", True),
        (b"\x46" + bytes(23) + b"\x00\x00\x12\x34\x00\x07\x00\x01", True),
        (b"\x45" + bytes(19) + b"\x00\x00\x12\x34\x00\x08\x00\x01", False),
        (b"\x45" + bytes(19) + b"\x08\x00\x12\x34\x00\x07\x00\x01", False),
        (b"\x45" + bytes(19) + b"\x00\x00\x12", False),
        (b"\x4f" + bytes(27), False),
        (b"", False),
    ],
)
def test_only_replies_to_us_are_heard(packet: bytes, is_ours: bool) -> None:
    assert is_echo_reply(packet, 7) is is_ours


async def test_a_monitor_withdraws_its_report_when_it_stops() -> None:
    clock = ManualClock()
    net = Net(clock, routing_mesh_address(LINK, 3))
    net.state = known(backend("a", 1), backend("b", 2), backend("c", 3))
    manager = WatchedValue[ManagerAddr | None](MANAGER)
    async with background(monitor(net, manager).run):
        await clock.advance(2 * PROBE_TIMEOUT)
        assert net.reported == [{"node2"}]
    assert net.reported[-1] == frozenset()

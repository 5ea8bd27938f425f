"""Which containers are attached to which networks, and what they need programmed."""

import errno
import os
from collections.abc import AsyncGenerator, Mapping
from pathlib import Path

from msgspec.structs import replace

from node_agent.network_attachments.controller import NetworkAttachments
from node_agent.network_attachments.plan import get_local_attachments, match_containers
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.network.endpoint import EndpointUpdate, NetworkAttachment, OverlayNetwork, Peer
from testkit.fakes.memory_networks import MemoryNetworks
from tests.unit.worker.data_plane.fake_datapath import FakeDatapath
from worker.data_plane.plan.node_state import EndpointView, EngineDnsMode, LocalTask, NodeNetworkState
from worker.data_plane.plan.object_names import engine_network_name_for
from worker.data_plane.plan.service_state import ServiceTracker
from worker.data_plane.plane import DataPlane
from worker.interfaces import AttachedContainer, EngineError

PID = os.getpid()
ONE, TWO = "net1".ljust(25, "0"), "net2".ljust(25, "0")
GATEWAYS = {ONE: "10.0.1.1", TWO: "10.0.2.1"}


def network(key: str, subnet: str, *attachments: NetworkAttachment) -> OverlayNetwork:
    return OverlayNetwork(
        network_id=key,
        name=key[:4],
        subnet=f"{subnet}.0/24",
        gateway=f"{subnet}.1",
        vni=4097,
        attachable=True,
        attachments=attachments,
    )


def attachment(attachment_id: str, key: str, address: str) -> LocalTask:
    return LocalTask(task_id=attachment_id, service_id="", addresses={key: address}, is_attachment=True)


def test_an_attachment_is_known_by_its_address_and_has_the_process_of_its_container() -> None:
    member = AttachedContainer(
        container_id="c1",
        pid=PID,
        addresses={engine_network_name_for(ONE): "10.0.1.254", "bridge": "172.17.0.2"},
    )
    present = match_containers(
        {"g1": attachment("g1", ONE, "10.0.1.254"), "g2": attachment("g2", ONE, "10.0.1.253")},
        [member],
        GATEWAYS,
    )
    assert list(present) == ["g1"]
    assert (present["g1"].pid, present["g1"].addresses) == (PID, {ONE: "10.0.1.254"})
    assert present["g1"].namespace


def test_a_container_on_two_networks_is_programmed_once_for_both() -> None:
    attachments = {"g1": attachment("g1", ONE, "10.0.1.254"), "g2": attachment("g2", TWO, "10.0.2.254")}
    member = AttachedContainer(
        container_id="c1",
        pid=PID,
        addresses={engine_network_name_for(ONE): "10.0.1.254", engine_network_name_for(TWO): "10.0.2.254"},
    )
    first = match_containers(attachments, [member], GATEWAYS)
    assert (first["g1"].pid, first["g1"].addresses) == (PID, {ONE: "10.0.1.254", TWO: "10.0.2.254"})
    assert (first["g2"].pid, first["g2"].addresses) == (0, {TWO: "10.0.2.254"})
    assert match_containers(first, [member], GATEWAYS) == first, "and again the same"
    stopped = AttachedContainer(container_id="c1", addresses=member.addresses)
    assert match_containers(first, [stopped], GATEWAYS)["g1"].pid == 0


def test_what_the_engines_resolver_answers_follows_from_whom_it_was_told_to_ask() -> None:
    attachments = {
        "g1": attachment("g1", ONE, "10.0.1.254"),
        "g2": replace(attachment("g2", TWO, "10.0.2.254"), upstreams=("9.9.9.9",)),
    }

    def answers(*nameservers: str, on: Mapping[str, str] = {ONE: "10.0.1.254"}) -> EngineDnsMode:
        addresses = {engine_network_name_for(key): address for key, address in on.items()}
        member = AttachedContainer(container_id="c1", pid=PID, addresses=addresses, nameservers=nameservers)
        return match_containers(attachments, [member], GATEWAYS)["g1"].engine_dns_mode

    assert answers() is EngineDnsMode.LAST
    assert answers("9.9.9.9") is EngineDnsMode.LAST
    assert answers("10.0.1.1") is EngineDnsMode.FIRST
    assert answers("10.0.2.1", on={ONE: "10.0.1.254", TWO: "10.0.2.254"}) is EngineDnsMode.FIRST
    assert answers("10.0.2.1") is EngineDnsMode.DISABLED, (
        "it has left that network, where nobody answers it any more"
    )


def test_a_container_on_two_networks_keeps_the_name_servers_of_its_own() -> None:
    attachments = {
        "g1": attachment("g1", ONE, "10.0.1.254"),
        "g2": replace(attachment("g2", TWO, "10.0.2.254"), upstreams=("9.9.9.9",)),
    }
    addresses = {engine_network_name_for(ONE): "10.0.1.254", engine_network_name_for(TWO): "10.0.2.254"}
    present = match_containers(
        attachments, [AttachedContainer(container_id="c1", pid=PID, addresses=addresses)], GATEWAYS
    )
    assert present["g1"].upstreams == ("9.9.9.9",)


def test_attachments_that_only_the_managers_remember_are_looked_for_too() -> None:
    told = network(
        ONE,
        "10.0.1",
        NetworkAttachment(id="g1", node_id="me", address="10.0.1.254"),
        NetworkAttachment(id="g2", node_id="other", address="10.0.1.253"),
    )
    known = NodeNetworkState(
        view=EndpointView(networks={ONE: told}), tasks={"g3": attachment("g3", TWO, "10.0.2.254")}
    )
    assert sorted(get_local_attachments(known, "me")) == ["g1", "g3"]


def test_attachments_elsewhere_are_reached_and_resolved_like_tasks() -> None:
    here = NetworkAttachment(id="g1", node_id="me", address="10.0.1.254", name="Box", aliases=("db",))
    there = NetworkAttachment(id="g2", node_id="other", address="10.0.1.253", name="far")
    stopped = NetworkAttachment(
        id="g3", node_id="other", address="10.0.1.252", name="far", aliases=("db", "idle"), stopped=True
    )
    peers = {
        "me": Peer(node_id="me", number=1, addr="10.99.0.1"),
        "other": Peer(node_id="other", number=2, addr="10.99.0.2"),
    }
    known = NodeNetworkState(
        view=EndpointView(peers=peers, networks={ONE: network(ONE, "10.0.1", here, there, stopped)})
    )
    [part] = ServiceTracker().update(known, peers["me"]).entries.values()
    membership = part.on_networks[ONE]
    assert membership.remote == {"10.0.1.253": "10.99.0.2", "10.0.1.252": "10.99.0.2"}
    assert {name: found.tasks for name, found in membership.dns_names.names.items()} == {
        "box": ("10.0.1.254",),
        "db": ("10.0.1.254",),
        "far": ("10.0.1.253",),
    }
    assert membership.dns_names.ptr_records == {"10.0.1.254": "Box", "10.0.1.253": "far"}


class UnwillingNetworks(MemoryNetworks):
    """It refuses the first who wants to hear of changes."""

    def __init__(self) -> None:
        super().__init__()
        self.refusals = ["a moment, please"]

    async def watch_attached(self) -> AsyncGenerator[None]:
        if self.refusals:
            raise EngineError(self.refusals.pop())
        async for _ in super().watch_attached():
            yield


async def test_neither_the_engine_nor_the_kernel_ends_the_look_after_attachments(tmp_path: Path) -> None:
    """Also if one of them refuses once: otherwise, the node would leave its swarm for a moment, and a manager
    its place.
    """
    clock, engine, datapath = ManualClock(), UnwillingNetworks(), FakeDatapath()
    engine.members.append(
        AttachedContainer(container_id="c1", pid=PID, addresses={engine_network_name_for(ONE): "10.0.1.254"})
    )
    told = network(
        ONE, "10.0.1", NetworkAttachment(id="g1", node_id="me", address="10.0.1.254", aliases=("c1",))
    )

    async def ask(method: object, request: object) -> None:
        raise AssertionError(method, request)

    async with DataPlane(datapath, node_id="me", runtime=tmp_path, engine=engine, clock=clock) as plane:
        await plane.update(
            EndpointUpdate(
                version=1, complete=True, networks=(told,), peers=(Peer(node_id="me", number=1, addr="x"),)
            )
        )
        attachments = NetworkAttachments(
            plane,
            engine,
            node_id="me",
            call_leader=ask,
            clock=clock,
            generate_id=lambda: "drawn",
            records_file=tmp_path / "records",
        )
        datapath.failures.append(OSError(errno.EAGAIN, "interfaces change too fast"))
        async with background(attachments.run):
            while (
                engine.refusals or datapath.failures or "g1" not in plane.state.tasks
            ):  # files are written in a thread meanwhile
                await clock.advance(1)
        assert plane.state.tasks["g1"].pid == PID

"""An attachment follows its container. The node's controller runs against the leader's real admission."""

import os
from itertools import count

import pytest
from msgspec.structs import asdict, replace

from manager.controlapi import networks
from manager.dispatcher.assign import to_overlay_network
from manager.store.apply import apply_change_set
from manager.store.snapshot import EMPTY_SNAPSHOT
from node_agent.network_attachments.controller import RELEASE_DELAY, START_TIMEOUT, NetworkAttachments
from node_agent.network_attachments.plan import build_endpoint_settings
from shoal_common.aio.clock import ManualClock
from shoal_common.api.changes import ChangeSet, Put
from shoal_common.api.commands import AttachContainer, DetachContainer
from shoal_common.api.contracts import AttachRequest, AttachResponse, DetachRequest
from shoal_common.api.errors import Unavailable
from shoal_common.api.network.endpoint import EndpointUpdate, Peer
from shoal_common.api.objects import Network
from shoal_common.api.specs import NetworkSpec
from testkit.fakes.memory_networks import MemoryNetworks
from testkit.snapshots import new_cluster
from tests.unit.worker.data_plane.fake_datapath import FakeDatapath
from worker.data_plane.plan.object_names import engine_network_name_for
from worker.data_plane.plane import DataPlane
from worker.engines.docker.attached_containers import read_attached_container
from worker.interfaces import AttachedContainer

NETWORK = Network(
    id="n" * 25, spec=NetworkSpec(name="net", attachable=True), subnet="10.0.1.0/24", gateway="10.0.1.1"
)
BRIDGE, FIRST, SECOND = engine_network_name_for(NETWORK.id), "10.0.1.254", "10.0.1.253"


class Node:
    """A node with one container, and its leader."""

    def __init__(self, folder):
        self.clock, self.engine, self.folder = ManualClock(), MemoryNetworks(), folder
        self.plane = DataPlane(
            FakeDatapath(), node_id="me", runtime=folder, engine=self.engine, clock=self.clock
        )
        self.snapshot, self.ids = EMPTY_SNAPSHOT, map(str, count())
        self.is_cut_off = False
        self.commit((Put(object=new_cluster()), Put(object=NETWORK)))
        self.restart()

    def restart(self):
        self.controller = NetworkAttachments(
            self.plane,
            self.engine,
            node_id="me",
            call_leader=self.call,
            clock=self.clock,
            generate_id=self.ids.__next__,
            records_file=self.folder / "records",
        )

    def commit(self, changes):
        self.snapshot, _ = apply_change_set(
            self.snapshot, self.snapshot.version + 1, ChangeSet(at=1, changes=changes)
        )

    @property
    def overlay(self):
        return to_overlay_network(self.snapshot.networks[NETWORK.id], None)

    @property
    def addresses(self):
        """The container's address according to the engine, and the node's according to the leader."""
        held = [item.address for item in self.overlay.attachments if item.node_id == "me"]
        return self.engine.members[0].addresses.get(BRIDGE), held

    async def call(self, _, request, node_id="me"):
        if self.is_cut_off:
            raise Unavailable("no leader")
        if isinstance(request, DetachRequest):
            assert self.addresses[0] is None, "the engine could still use the address"
            return self.commit(
                networks.detach(self.snapshot, DetachContainer(id=request.id, node_id=node_id)).changes
            )
        self.commit(
            networks.attach(self.snapshot, AttachContainer(node_id=node_id, **asdict(request))).changes
        )
        [attachment] = (item for item in self.overlay.attachments if item.id == request.id)
        return AttachResponse(network=self.overlay, attachment=attachment)

    async def change(self, **fields):
        self.engine.members[0] = replace(self.engine.members[0], **fields)
        peers = (Peer(node_id="me", number=1, addr="10.99.0.1"),)
        await self.plane.update(
            EndpointUpdate(version=self.snapshot.version, networks=(self.overlay,), peers=peers)
        )
        await self.controller.reconcile()

    async def run(self, address=""):
        attached, _ = await self.controller.attach("net", name="", aliases=(), address=address, upstreams=())
        self.engine.members.append(AttachedContainer(container_id="c1", name="box", hostname="host"))
        await self.engine.connect_attached(
            "c1", BRIDGE, build_endpoint_settings({"Aliases": ["db"]}, attached)
        )
        await self.start()

    async def start(self):
        await self.change(pid=os.getpid(), stopped=False, last_run=next(self.ids))

    async def stop(self, **fields):
        await self.change(pid=0, stopped=True, **fields)
        assert self.addresses[0], "the engine may be in the middle of a restart"
        await self.clock.advance(RELEASE_DELAY)
        await self.controller.reconcile()

    async def lose_address(self):
        await self.stop()
        await self.call(None, AttachRequest(id="heir", network="net", address=FIRST), "other")


@pytest.fixture
async def node(tmp_path):
    node = Node(tmp_path)
    async with node.plane:
        yield node


async def test_names_follow_rename(node):
    await node.run()
    await node.change(name="new")
    [attachment] = node.overlay.attachments
    assert (attachment.name, attachment.aliases) == ("new", ("db", "host", "c1"))
    older_report = AttachRequest(id=attachment.id, network="net", stopped=True)
    assert (await node.call(None, older_report)).attachment == replace(attachment, stopped=True)


async def test_released_address_returns_for_start(node):
    await node.run()
    await node.stop()
    assert node.addresses == (None, [])
    await node.controller.prepare_start("c1")
    await node.controller.reconcile(release_now=True)
    assert node.addresses == (FIRST, [FIRST])
    await node.clock.advance(START_TIMEOUT)
    await node.controller.reconcile()
    assert node.addresses == (None, [])


@pytest.mark.parametrize("reason", ["may_restart", "is_cut_off"])
async def test_stopped_container_keeps_address(node, reason):
    await node.run()
    await node.change(pid=0, stopped=True)
    node.is_cut_off = reason == "is_cut_off"
    await node.stop(may_restart=reason == "may_restart")
    assert node.addresses == (FIRST, [FIRST])
    assert node.overlay.attachments[0].stopped
    await node.controller.prepare_start("c1")


@pytest.mark.parametrize(("requested", "expected"), [("", (SECOND, [SECOND])), (FIRST, (None, []))])
async def test_start_by_engine_never_shares_address(node, requested, expected):
    await node.run(requested)
    await node.lose_address()
    await node.change()
    node.restart()
    await node.start()
    assert node.addresses == expected


@pytest.mark.parametrize("address", [FIRST, SECOND])
async def test_address_from_engine_is_reserved_or_replaced(node, address):
    await node.run()
    await node.lose_address()
    await node.engine.connect_attached("c1", BRIDGE, {"IPAMConfig": {"IPv4Address": address}})
    await node.start()
    assert node.addresses == (SECOND, [SECOND])


@pytest.mark.parametrize(
    ("policy", "exit_code", "engine_file", "expected"),
    [
        ({"Name": "no"}, 1, "", False),
        ({"Name": "always"}, 0, '{"HasBeenManuallyStopped": true}', True),
        ({"Name": "unless-stopped"}, 0, '{"HasBeenManuallyStopped": true}', False),
        ({"Name": "unless-stopped"}, 0, '{"HasBeenManuallyStopped": false}', True),
        ({"Name": "unless-stopped"}, 0, "", True),
        ({"Name": "on-failure"}, 0, "", False),
        ({"Name": "on-failure"}, 1, "", True),
        ({"Name": "on-failure", "MaximumRetryCount": 2}, 1, "", False),
        ({"Name": "on-failure", "MaximumRetryCount": 3}, 1, "", True),
    ],
)
def test_restart_policy_decides_whether_engine_may_restart(
    tmp_path, policy, exit_code, engine_file, expected
):
    (tmp_path / "config.v2.json").write_text(engine_file)
    details = {
        "Id": "c1",
        "State": {"Status": "exited", "ExitCode": exit_code},
        "RestartCount": 2,
        "HostConfig": {"RestartPolicy": policy},
        "HostnamePath": str(tmp_path / "hostname"),
    }
    assert read_attached_container(details).may_restart is expected

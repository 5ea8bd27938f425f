"""What the data plane does for tasks, with each kind of datapath."""

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import AssignedAttachment, AssignedTask
from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import (
    BackendChanges,
    DataKey,
    EndpointUpdate,
    OverlayNetwork,
    Peer,
    ServiceEndpoint,
)
from shoal_common.api.specs import ContainerSpec, DNSConfig, PortConfig, TaskSpec
from shoal_common.api.states import TaskState
from testkit.fakes.memory_networks import MemoryNetworks
from tests.unit.worker.data_plane.fake_datapath import FakeDatapath
from worker.data_plane.datapath import DNS_UNAVAILABLE_PREFIX, ReconcileResult
from worker.data_plane.plan.node_state import LocalTask, NodeNetworkState
from worker.data_plane.plane import DataPlane
from worker.interfaces import ContainerState, SandboxError

NET = OverlayNetwork(
    network_id="net1".ljust(25, "0"), name="shop", subnet="10.0.1.0/24", gateway="10.0.1.1", vni=4097
)
BRIDGE = "shoal-net100000000"
ME = Peer(node_id="node1", number=1, addr="192.0.2.1", hostname="one")
UPDATE = EndpointUpdate(version=5, complete=True, peers=(ME,), networks=(NET,))


class Stage:
    """A node with its engine in memory."""

    def __init__(self, folder: Path, datapath: FakeDatapath) -> None:
        self.folder = folder
        self.datapath = datapath
        self.engine = MemoryNetworks()

    def plane(self) -> DataPlane:
        """As each daemon of the node makes it."""
        return DataPlane(
            self.datapath, node_id="node1", runtime=self.folder, engine=self.engine, clock=ManualClock()
        )


@pytest.fixture
def stage(tmp_path: Path) -> Stage:
    return Stage(tmp_path, FakeDatapath())


@pytest.fixture
async def plane(stage: Stage) -> AsyncIterator[DataPlane]:
    async with stage.plane() as opened:
        await opened.update(UPDATE)
        yield opened


def assigned(task_id: Id = "t1", *networks: OverlayNetwork) -> AssignedTask:
    return AssignedTask(
        id=task_id,
        service_id="web",
        service_name="web",
        slot=1,
        node_id="node1",
        spec=TaskSpec(container_spec=ContainerSpec(image="x")),
        desired_state=TaskState.RUNNING,
        attachments=tuple(
            AssignedAttachment(network_id=one.network_id, address="10.0.1.2/24") for one in networks
        ),
        has_ingress_ports=True,
    )


async def test_a_task_gets_its_bridge_and_our_name_server_and_takes_both_away_with_it(
    stage: Stage, plane: DataPlane
) -> None:
    plan = await plane.prepare(assigned("t1", NET))
    assert [network.name for network in plan.networks] == [BRIDGE]
    assert stage.engine.networks[BRIDGE].mtu == 1450
    ((resolv_conf, at),) = plan.binds
    assert (resolv_conf, at) == (str(stage.folder / "tasks" / "t1" / "resolv.conf"), "/etc/resolv.conf")
    assert "nameserver 10.0.1.1" in (stage.folder / "tasks" / "t1" / "resolv.conf").read_text()
    assert "t1" in stage.datapath.held[-1].tasks

    await plane.remove("t1")
    assert not stage.engine.networks
    assert not any((stage.folder / "tasks").iterdir())
    assert not stage.datapath.held[-1].tasks


async def test_a_task_has_the_domains_that_the_engine_gives_its_containers_by_now(
    stage: Stage, plane: DataPlane
) -> None:
    stage.engine.dns = DNSConfig(nameservers=("10.99.0.102",), search=("corp.example",))
    await plane.prepare(assigned("t1", NET))
    text = (stage.folder / "tasks" / "t1" / "resolv.conf").read_text()
    assert text == "nameserver 10.0.1.1\nsearch corp.example\noptions ndots:0\n"
    assert stage.datapath.held[-1].dns == stage.engine.dns


async def test_a_task_on_a_network_that_cannot_be_used_is_refused_and_forgotten(
    stage: Stage, plane: DataPlane
) -> None:
    stage.datapath.result = ReconcileResult(network_errors={NET.network_id: "this host cannot encrypt"})
    with pytest.raises(SandboxError, match=r"network shop .*this host cannot encrypt"):
        await plane.prepare(assigned("t1", NET))
    assert not plane.state.tasks


async def test_so_is_one_whose_bridge_the_engine_refuses(stage: Stage, plane: DataPlane) -> None:
    stage.engine.refusal = "could not find an available subnet"
    with pytest.raises(SandboxError, match="could not find an available subnet"):
        await plane.prepare(assigned())
    assert not plane.state.tasks


async def test_a_bridge_in_the_making_is_not_missed(
    stage: Stage, plane: DataPlane, caplog: pytest.LogCaptureFixture
) -> None:
    stage.datapath.may_make.clear()
    preparing = asyncio.create_task(plane.prepare(assigned("t1", NET)))
    await stage.datapath.makes.wait()
    stage.datapath.result = ReconcileResult(network_errors={NET.network_id: "the engine's bridge is missing"})
    await plane.set_unreachable_nodes(frozenset({"node2"}))
    assert not caplog.messages
    stage.datapath.result = ReconcileResult(complete=True)
    stage.datapath.may_make.set()
    await preparing
    stage.datapath.result = ReconcileResult(network_errors={NET.network_id: "the engine's bridge is missing"})
    await plane.set_unreachable_nodes(frozenset())
    assert caplog.messages == ["data plane: the engine's bridge is missing"]


async def test_a_node_without_overlays_says_why_and_connects_other_tasks(tmp_path: Path) -> None:
    stage = Stage(tmp_path, FakeDatapath(no_overlays="the test wants it so"))
    plane = stage.plane()
    with pytest.raises(SandboxError, match=r"network shop .*the test wants it so"):
        await plane.prepare(assigned("t1", NET), [NET])
    assert not plane.state.tasks
    assert not stage.engine.networks
    plan = await plane.prepare(assigned())
    assert ([network.name for network in plan.networks], plan.binds) == (["shoal_gw"], ())


@pytest.mark.parametrize("host_ports", [(), (PortConfig(target_port=80, published_port=8080),)])
async def test_task_keeps_its_network_if_another_is_removed_before_the_endpoints_arrive(stage, host_ports):
    async def get_default_dns():
        await asyncio.sleep(0)
        return DNSConfig()

    stage.engine.get_default_dns = get_default_dns
    task = msgspec.structs.replace(assigned("new", NET), host_ports=host_ports)
    async with stage.plane() as plane:
        await plane.prepare(assigned("old"))
        plan, _ = await asyncio.gather(plane.prepare(task, [NET]), plane.remove("old"))
    assert [network.name for network in plan.networks] == [BRIDGE]


async def test_a_withdrawn_task_stays_so_until_it_is_admitted_again(stage: Stage, plane: DataPlane) -> None:
    await plane.prepare(assigned())
    await plane.deregister("t1")
    assert stage.datapath.held[-1].tasks["t1"].deregistered
    rounds = len(stage.datapath.held)
    await plane.deregister("t1")
    assert len(stage.datapath.held) == rounds, "nothing changed"
    await plane.reregister("t1")
    assert not stage.datapath.held[-1].tasks["t1"].deregistered


async def test_many_changes_share_a_round(stage: Stage, plane: DataPlane) -> None:
    before = len(stage.datapath.held)
    await asyncio.gather(*(plane.prepare(assigned(f"t{number}", NET)) for number in range(50)))
    assert len(stage.datapath.held) - before < 5
    assert len(stage.datapath.held[-1].tasks) == 50


async def test_a_version_is_acknowledged_once_it_holds(stage: Stage, plane: DataPlane) -> None:
    stage.datapath.result = ReconcileResult(other_errors=("no room",))
    assert await plane.update(EndpointUpdate(version=6)) == 5
    stage.datapath.result = ReconcileResult(complete=True)
    assert await plane.update(EndpointUpdate(version=7), is_partial=True) == 5
    assert await plane.update(EndpointUpdate(version=7)) == 7


async def test_the_next_daemon_knows_what_this_one_knew_but_for_the_keys(
    stage: Stage, plane: DataPlane
) -> None:
    key = DataKey(id=1, key=b"k" * 32)
    await plane.update(EndpointUpdate(version=6, data_keys=(key,)))
    await plane.update(EndpointUpdate(version=7))
    assert stage.datapath.keys == (key,)
    await plane.prepare(assigned())
    await plane.attach(
        assigned(),
        ContainerState(id="c1", running=True, pid=os.getpid(), addresses={"shoal_gw": "172.18.0.2"}),
    )
    await plane.deregister("t1")
    async with stage.plane() as after:
        assert after.state == plane.state
        assert after.state.tasks["t1"].gateway_address == "172.18.0.2"
        assert stage.datapath.keys is None
    assert not any(key.key in path.read_bytes() for path in stage.folder.rglob("*") if path.is_file())


async def test_names_are_answered_though_the_engine_is_silent_when_the_next_daemon_starts(
    stage: Stage, plane: DataPlane
) -> None:
    await plane.prepare(assigned("t1", NET))
    await plane.attach(
        assigned("t1", NET),
        ContainerState(id="c1", running=True, pid=os.getpid(), addresses={BRIDGE: "10.0.1.2"}),
    )
    stage.engine.is_silent = True
    async with stage.plane():
        assert stage.datapath.gateways == {NET.network_id: "10.0.1.1"}
    stage.engine.is_silent = False
    stage.engine.networks.clear()
    async with stage.plane():
        assert stage.datapath.held[-1].bridges != (), "made again for the task"


async def test_a_task_whose_namespace_cannot_be_programmed_is_told(stage: Stage, plane: DataPlane) -> None:
    await plane.prepare(assigned())
    stage.datapath.result = ReconcileResult(complete=True, task_errors={"t1": "too many elements"})
    running = ContainerState(id="c1", running=True, pid=os.getpid())
    with pytest.raises(SandboxError, match="too many elements"):
        await plane.attach(assigned(), running)


async def test_a_node_that_leaves_keeps_nothing(stage: Stage, plane: DataPlane) -> None:
    await plane.prepare(assigned("t1", NET))
    await plane.clear()
    assert stage.datapath.cleared
    assert plane.state == NodeNetworkState()
    assert not stage.engine.networks
    assert not (stage.folder / "network.state").exists()


async def test_what_managers_say_to_a_node_that_has_left_makes_nothing_there(
    stage: Stage, plane: DataPlane
) -> None:
    await plane.clear()
    rounds = len(stage.datapath.held)
    await plane.update(UPDATE)
    await plane.repair()
    assert len(stage.datapath.held) == rounds
    assert not (stage.folder / "network.state").exists()


async def test_leaving_node_ignores_the_rescheduling_of_its_tasks(plane):
    service = ServiceEndpoint(service_id="s1", name="web")
    await plane.update(msgspec.structs.replace(UPDATE, services=(service,)))
    await plane.clear()
    changes = BackendChanges(service_id="s1", version=6, removed=("t1",))
    await plane.update(EndpointUpdate(version=6, backend_changes=(changes,)))
    assert plane.state == NodeNetworkState()


async def test_stale_endpoint_is_removed_after_a_task_ends_and_the_disk_has_space(stage, plane):
    for task_id in ("t1", "t2"):
        await plane.prepare(assigned(task_id, NET), [NET])
    await plane.repair()
    stage.engine.stale.add(BRIDGE)
    await plane.repair()
    assert stage.engine.stale, "an idle node does not inspect its networks"
    await plane.prepare(assigned("t3"), [])
    await plane.remove("t3")
    await plane.repair()
    assert stage.engine.stale, "the task was not on this network"
    stage.engine.refusal = "no space left on device"
    await plane.remove("t1")
    await plane.repair()
    assert stage.engine.stale
    stage.engine.refusal = ""
    await plane.repair()
    assert not stage.engine.stale


async def test_stale_endpoint_does_not_keep_a_bridge_after_leaving_the_cluster(stage, plane):
    await plane.prepare(assigned("t1", NET), [NET])
    stage.engine.stale.add(BRIDGE)
    await plane.remove("t1")
    await plane.clear()
    assert not stage.engine.networks


async def test_a_round_that_is_cut_short_is_known_to_the_next_daemon(stage: Stage, plane: DataPlane) -> None:
    stage.datapath.begun = asyncio.Event()
    update = asyncio.create_task(plane.update(msgspec.structs.replace(UPDATE, version=6)))
    await stage.datapath.begun.wait()
    update.cancel()
    async with stage.plane() as next_one:
        assert next_one.state.view.version == 6


async def test_a_container_that_joins_by_itself_is_told_where_names_are(plane: DataPlane) -> None:
    joining = LocalTask(
        task_id="g1",
        service_id="",
        container_name="shell",
        addresses={NET.network_id: "10.0.1.254"},
        is_attachment=True,
    )
    assert await plane.prepare_attachment(joining, [NET]) == "10.0.1.1"
    assert set(plane.state.tasks) == {"g1"}
    await plane.set_attachments({})
    assert not plane.state.tasks


@pytest.mark.parametrize(
    ("nodes", "result", "seconds"),
    [
        (20, ReconcileResult(complete=True), 10),
        (100, ReconcileResult(complete=True), 50),
        (1000, ReconcileResult(complete=True), 60),
        (100, ReconcileResult(complete=False), 10),
        (100, ReconcileResult(complete=True, task_errors={"t1": "no table"}), 10),
    ],
)
async def test_only_healthy_nodes_of_large_clusters_repair_less_often(tmp_path, nodes, result, seconds):
    clock, datapath, repaired_after = ManualClock(now=0), FakeDatapath(), []
    datapath.result = result

    class RecordingPlane(DataPlane):
        async def _repair(self):
            repaired_after.append(clock.monotonic())

    peers = tuple(msgspec.structs.replace(ME, node_id=f"node{n}", number=n) for n in range(1, nodes + 1))
    plane = RecordingPlane(datapath, node_id="node1", runtime=tmp_path, engine=MemoryNetworks(), clock=clock)
    async with plane, background(plane.run):
        await plane.update(msgspec.structs.replace(UPDATE, peers=peers))
        await clock.advance(2 * seconds)
    assert repaired_after == [0, seconds, 2 * seconds]


async def test_dns_server_that_cannot_start_fails_the_trial(stage: Stage, plane: DataPlane) -> None:
    """The previous version's server may still answer the self-test."""
    assert await plane.find_fault() == ""
    problem = f"{DNS_UNAVAILABLE_PREFIX}it exited"
    stage.datapath.result = ReconcileResult(complete=True, host_problems=(problem,))
    await plane.repair()
    assert await plane.find_fault() == problem


async def test_endpoint_updates_continue_while_a_task_waits_for_the_firewall(tmp_path: Path) -> None:
    is_waiting, is_checked = asyncio.Event(), asyncio.Event()

    class SlowFirewall(FakeDatapath):
        async def wait_for_firewall(self, *, setup_only: bool) -> bool:
            if plane.state.tasks:
                is_waiting.set()
                await is_checked.wait()
            return False

    plane = Stage(tmp_path, SlowFirewall()).plane()
    async with plane, asyncio.timeout(30), asyncio.TaskGroup() as group:
        await plane.update(UPDATE)
        preparing = group.create_task(plane.prepare(assigned("t1", NET)))
        await is_waiting.wait()
        assert await plane.update(msgspec.structs.replace(UPDATE, version=6)) == 6
        assert not preparing.done()
        is_checked.set()


@pytest.mark.parametrize(
    ("result", "is_connected", "passes"),
    [
        (ReconcileResult(complete=True), True, 0),
        (ReconcileResult(complete=True), False, 1),
        (ReconcileResult(complete=False), True, 1),
        (ReconcileResult(complete=True, task_errors={"t1": "busy"}), True, 1),
    ],
)
async def test_adopted_task_needs_a_pass_only_for_a_repair(stage, result, is_connected, passes):
    task = assigned("t1", NET)
    container = ContainerState(id="c1", pid=os.getpid(), addresses={BRIDGE: "10.0.1.2"})
    async with stage.plane() as plane:
        await plane.update(UPDATE)
        await plane.prepare(task, [NET])
        await plane.attach(task, container)
    stage.datapath.result = result
    async with stage.plane() as plane:
        stage.datapath.result, stage.datapath.held = ReconcileResult(complete=True), []
        await plane.prepare(task, [NET])
        await plane.attach(task, container if is_connected else ContainerState(id="c1", pid=os.getpid()))
        assert len(stage.datapath.held) == passes

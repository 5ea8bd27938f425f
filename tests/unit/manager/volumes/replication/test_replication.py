"""A volume's second copy is renewed in time, and its tasks go on with it only after the loss of the first."""

import re
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.data.volume_records import reconcile_volumes
from manager.data.volumes import get_stale_cutoff, has_copy_on
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from manager.volumes.freezes import RecentFreezes
from manager.volumes.moves import plan as moves
from manager.volumes.moves.controller import MoveController
from manager.volumes.moves.transfer import NodeOperationError
from manager.volumes.replication.controller import POLL_INTERVAL, ReplicationController
from manager.volumes.replication.plan import reconcile_replication_labels
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put, Remove, TaskChange
from shoal_common.api.commands import (
    Command,
    DisableVolumeReplication,
    MoveVolume,
    RemoveNode,
    RemoveVolumeCopy,
    ReplicateVolume,
    SetVolumePrimary,
)
from shoal_common.api.errors import FailedPrecondition, InvalidArgument, ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.objects import Stack, StaleCopy, Volume
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import SECOND, STACK_LABEL, Mount, ServiceSpec, StackSpec, VolumeOptions
from shoal_common.api.states import Availability, Kind, NodeState, TaskState
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.volume_replicas import (
    SYNC_INTERVAL_LABEL,
    VolumeReplica,
    replication_settings_from_labels,
)
from shoal_common.api.storage.volume_transfer import CopyProgress, VolumeInfo
from testkit.assertions import GoldenTable, mentions, raises_code
from testkit.fakes.memory_proposer import MemoryProposer
from tests.remedies.admission import status
from tests.unit.manager.volumes.moves.test_plan import Moving, database

GOLDEN = GoldenTable("volume_failover_messages")
MINUTE = 60 * SECOND
NONE, STOPS = Extensions(), Extensions(on_disconnect="stop")
COPY = "copy"


class Swarm:
    """A leader over the state of a database that runs, and nodes that copy as the test says."""

    def __init__(self, *volumes: str, extensions: Extensions = NONE, spec: ServiceSpec | None = None) -> None:
        self.clock, self.store = ManualClock(), Store()
        self.proposer = MemoryProposer(self.store, self.clock)
        self.world = Moving(spec or database(*volumes), extensions=extensions)
        self.orders: list[tuple[str, str, Id]] = []
        self.checksums: list[bool] = []
        self.answers: list[CopyProgress | ShoalError] = []
        self.without_daemon = set[Id]()
        """Nodes that are down, though their hosts run."""
        self.takes = 0.0
        """Seconds that a copy takes."""
        self.changed_size = 0
        self.nodes_with_files = set[Id]()
        self._requests = 0

    async def begin(self) -> None:
        snapshot = self.world.now
        known = (
            snapshot.cluster,
            *snapshot.nodes.values(),
            *snapshot.services.values(),
            *snapshot.volumes.values(),
        )
        await self.propose(*(Put(object=replace(each, version=0)) for each in known if each is not None))
        version = self.store.snapshot.services["s1"].template_version
        tasks = (replace(task, version=0, template_version=version) for task in snapshot.tasks.values())
        await self.propose(*(Put(object=task) for task in tasks))

    async def propose(self, *changes: Any) -> None:
        await self.proposer.propose(changes)

    async def ask(self, kind: type[Any], name: str = "data", **more: Any) -> tuple[str, ...]:
        self._requests += 1
        command: Command = kind(request_id=f"r{self._requests}", name=name, **more)
        admitted = admit(self.store.snapshot, command)
        await self.propose(*admitted.changes)
        await self.clock.advance(0)
        return admitted.warnings

    async def lose(self, node_id: Id, *, is_back: bool = False) -> None:
        node, state = self.store.snapshot.nodes[node_id], NodeState.READY if is_back else NodeState.DOWN
        await self.propose(
            Put(object=replace(node, status=replace(node.status, state=state)), base=node.version)
        )

    @asynccontextmanager
    async def led(self) -> AsyncIterator[Swarm]:
        await self.begin()
        if self.store.snapshot.services["s1"].extensions.on_disconnect == "stop":
            await self.confirm_fence(30 * SECOND)
        async with self.leader():
            yield self

    async def confirm_fence(self, timeout: int) -> None:
        """Report for all tasks how soon their node kills them without the leader."""
        for task in tuple(self.store.snapshot.tasks.values()):
            await self.propose(TaskChange(id=task.id, status=replace(task.status, fence_timeout=timeout)))

    @asynccontextmanager
    async def leader(self) -> AsyncIterator[Swarm]:
        """Run a new leader, which knows only what is in the store."""
        async with background(
            ReplicationController(
                self.store,
                self.proposer,
                self,
                self.clock,
                term=1,
                recent_freezes=RecentFreezes(self.clock),
                probe_host=self.host_answers,
            ).run
        ):
            await self.clock.advance(0)
            yield self

    def volume(self, name: str = "data") -> Volume:
        return self.store.snapshot.volumes[name]

    def second(self, name: str = "data") -> VolumeReplica:
        second = self.volume(name).replica
        assert second is not None
        return second

    def problems(self) -> list[str]:
        now = status(self.store.snapshot, at=self.clock.wall())
        return [one.code for one in (*now.problems, *now.notes) if one.code.startswith("volume_")]

    # -- nodes -----------------------------------------------------------------------------------------------
    async def host_answers(self, _now: Snapshot, node_id: Id) -> bool:
        return node_id in self.without_daemon

    async def inspect(self, node_id: Id, request: ops.VolumeRequest) -> VolumeInfo:
        self.orders.append((type(request), request.name, node_id))
        changed = self.changed_size if isinstance(request, ops.Inspect) and request.copied_at else 0
        is_empty = node_id not in self.nodes_with_files
        return VolumeInfo(size=100, free=1000, is_empty=is_empty, changed_size=changed)

    async def execute(self, node_id: Id, request: ops.VolumeRequest) -> None:
        self.orders.append((type(request), request.name, node_id))

    async def pull_image(self, node_id: Id, request: ops.VolumeRequest, *, from_nodes: bool) -> None:
        """It has every image."""

    async def copy(
        self, request: ops.VolumeRequest, source: Id, target: Id, on_progress: Callable[[CopyProgress], None]
    ) -> CopyProgress:
        raise AssertionError(f"the copy on {target} was written in place")

    async def copy_snapshot(
        self, request: ops.VolumeRequest, source: Id, target: Id, on_progress: Callable[[CopyProgress], None]
    ) -> CopyProgress:
        assert source == self.volume(request.name).primary_node
        self.orders.append((COPY, request.name, target))
        self.checksums.append(request.uses_checksums)
        at = self.clock.wall()
        await self.clock.sleep(self.takes)
        answer = self.answers.pop(0) if self.answers else CopyProgress(ended=True, at=at, freeze_duration=5)
        if isinstance(answer, ShoalError):
            raise answer
        return answer


async def test_a_copy_is_made_at_once_and_again_after_each_interval() -> None:
    async with Swarm().led() as swarm:
        home = swarm.volume().primary_node
        await swarm.ask(ReplicateVolume, every=5 * MINUTE)
        there = swarm.second().node_id
        assert there != home
        assert swarm.orders == [
            (ops.Inspect, "data", home),
            (ops.Prepare, "data", there),
            (COPY, "data", there),
            (ops.CommitStaged, "data", there),
        ]
        first = swarm.second()
        assert (
            first.at,
            first.freeze_duration,
            first.sync_request_id,
            first.last_result and first.last_result.error,
        ) == (
            swarm.clock.wall(),
            5,
            "",
            "",
        )
        await swarm.clock.advance(299)
        assert swarm.second() == first
        await swarm.clock.advance(POLL_INTERVAL)
        assert swarm.second().at > first.at
        assert swarm.orders[4:] == [(COPY, "data", there), (ops.CommitStaged, "data", there)]
        assert swarm.problems() == []


async def test_a_copy_that_takes_more_than_half_of_its_interval_comes_less_often() -> None:
    async with Swarm().led() as swarm:
        swarm.takes = 240
        await swarm.ask(ReplicateVolume, every=5 * MINUTE)
        await swarm.clock.advance(241)
        assert swarm.second().interval == 8 * MINUTE
        assert swarm.problems() == ["volume_replication_slow"]


async def test_the_last_copy_counts_while_the_next_ones_fail() -> None:
    async with Swarm().led() as swarm:
        await swarm.ask(ReplicateVolume, every=5 * MINUTE)
        made = swarm.second().at
        changing = CopyProgress(ended=True, at=1, suspect_reason="table changed", is_retryable=True)
        swarm.answers = [changing, changing, replace(changing, is_retryable=False)]
        await swarm.ask(ReplicateVolume)
        second = swarm.second()
        assert second.last_result is not None
        assert (second.at, second.last_result.error) == (
            made,
            f"node {swarm.volume().primary_node}: table changed",
        )
        orders = [order[0] for order in swarm.orders[4:]]
        assert (orders.count(COPY), orders.count(ops.CommitStaged)) == (3, 0), (
            "nothing replaced the last copy"
        )
        assert swarm.problems() == [], "it is tried again soon"
        swarm.answers = [NodeOperationError("node n9: no space left")] * 9
        await swarm.clock.advance(430)
        assert swarm.problems() == ["volume_replica_outdated"]
        swarm.answers = []
        await swarm.clock.advance(70)
        assert swarm.problems() == []


async def test_another_node_gets_the_copy_once_the_first_one_is_away_for_long() -> None:
    async with Swarm().led() as swarm:
        await swarm.ask(ReplicateVolume, every=5 * MINUTE)
        there = swarm.second().node_id
        await swarm.lose(there)
        await swarm.clock.advance(3800)
        assert swarm.second().node_id == there
        assert swarm.problems() == ["volume_replica_outdated"]
        await swarm.clock.advance(200)
        assert swarm.second().node_id != there
        assert swarm.problems() == []
        assert [copy.node_id for copy in swarm.volume().stale_copies] == [there]


async def test_after_a_loss_the_tasks_go_on_with_the_copies_and_never_with_the_old_data() -> None:
    async with Swarm("data", "conf").led() as swarm:
        [warning] = await swarm.ask(ReplicateVolume, every=5 * MINUTE)
        assert mentions(warning, "conf")
        await swarm.clock.advance(1)
        home, there, made = swarm.volume().primary_node, swarm.second().node_id, swarm.second().at
        assert swarm.second("conf").node_id == there
        with raises_code(FailedPrecondition, "volume_in_use"):
            await swarm.ask(SetVolumePrimary, node_id=there)
        await swarm.lose(home)
        with raises_code(FailedPrecondition, "last_volume_copy", node=there):
            await swarm.ask(DisableVolumeReplication)
        await swarm.lose(there)
        with raises_code(FailedPrecondition, "last_volume_copy", node=there) as caught:
            admit(swarm.store.snapshot, RemoveNode(id=there))
        assert mentions(str(caught.value), f"node rm --force {there}")
        await swarm.lose(there, is_back=True)
        await swarm.clock.advance(3600)
        assert swarm.volume().primary_node == home, "nobody has asked for it"
        await swarm.ask(SetVolumePrimary, node_id=there)
        for name in ("data", "conf"):
            volume = swarm.volume(name)
            assert (volume.primary_node, volume.has_data) == (there, True)
            assert [(copy.node_id, copy.until) for copy in volume.stale_copies] == [(home, 0)]
            assert volume.last_failover is not None
            assert (volume.last_failover.as_of, volume.last_failover.failed_node) == (made, home)
        (task,) = swarm.store.snapshot.tasks_on(home).values()
        assert task.desired_state is TaskState.REMOVE
        await swarm.clock.advance(POLL_INTERVAL)
        assert swarm.second().node_id not in {home, there}, "another node gets the next copy"


async def test_tasks_go_on_by_themselves_only_if_the_lost_node_has_surely_stopped_them() -> None:
    async with Swarm().led() as swarm:
        with raises_code(
            FailedPrecondition, "failover_requires_fencing", volume="data", service="db"
        ) as caught:
            await swarm.ask(ReplicateVolume, every=5 * MINUTE, take_over=2 * MINUTE)
        assert mentions(str(caught.value), "--on-disconnect stop db")
    async with Swarm(extensions=STOPS).led() as swarm:
        await swarm.ask(ReplicateVolume, every=5 * MINUTE, take_over=2 * MINUTE)
        home, there = swarm.volume().primary_node, swarm.second().node_id
        await swarm.lose(home)
        await swarm.clock.advance(119)
        assert swarm.volume().primary_node == home
        await swarm.clock.advance(2 * POLL_INTERVAL)
        assert swarm.volume().primary_node == there


async def test_tasks_do_not_go_on_beside_those_of_a_host_whose_daemon_has_ended() -> None:
    async with Swarm(extensions=STOPS).led() as swarm:
        await swarm.ask(ReplicateVolume, every=5 * MINUTE, take_over=2 * MINUTE)
        home, there = swarm.volume().primary_node, swarm.second().node_id
        swarm.without_daemon.add(home)
        await swarm.lose(home)
        await swarm.clock.advance(600)
        assert swarm.volume().primary_node == home
        swarm.without_daemon.clear()  # now the host is gone, too
        await swarm.clock.advance(2 * POLL_INTERVAL)
        assert swarm.volume().primary_node == there


async def test_tasks_do_not_go_on_with_an_old_copy_by_themselves() -> None:
    async with Swarm(extensions=STOPS).led() as swarm:
        await swarm.ask(ReplicateVolume, every=5 * MINUTE, take_over=2 * MINUTE)
        home = swarm.volume().primary_node
        swarm.answers = [NodeOperationError("node n9: no space left")] * 99
        await swarm.clock.advance(1800)
        await swarm.lose(home)
        await swarm.clock.advance(600)
        assert swarm.volume().primary_node == home


def labelled(**labels: str) -> ServiceSpec:
    spec = database()
    container = spec.task_template.container_spec
    assert container is not None
    options = VolumeOptions(labels={name.replace("_", "."): value for name, value in labels.items()})
    mount = Mount(type="volume", source="data", target="/data", volume_options=options)
    template = replace(spec.task_template, container_spec=replace(container, mounts=(mount,)))
    return replace(spec, task_template=template)


async def test_a_label_of_the_volume_begins_changes_and_ends_its_copies() -> None:
    every = {SYNC_INTERVAL_LABEL: "10m"}
    async with Swarm(spec=labelled(**every)).led() as swarm:
        await swarm.clock.advance(POLL_INTERVAL)
        assert (swarm.second().every, swarm.second().at > 0) == (10 * MINUTE, True)
        there = swarm.second().node_id
        with raises_code(FailedPrecondition, "managed_by_label", label=SYNC_INTERVAL_LABEL):
            await swarm.ask(DisableVolumeReplication)
        service = swarm.store.snapshot.services["s1"]
        await swarm.propose(Put(object=replace(service, spec=labelled()), base=service.version))
        await swarm.clock.advance(POLL_INTERVAL)
        assert swarm.volume().replica is None
        assert [(copy.node_id, copy.until) for copy in swarm.volume().stale_copies] == [(there, 1)], (
            "the copy goes"
        )


async def test_volumes_of_one_task_keep_their_own_labels():
    spec = database("data", "wal", "logs")
    labels = {"data": {SYNC_INTERVAL_LABEL: "10m"}, "wal": {SYNC_INTERVAL_LABEL: "5m"}, "logs": {}}
    container = spec.task_template.container
    mounts = tuple(
        replace(mount, volume_options=VolumeOptions(labels=labels[mount.source]))
        for mount in container.mounts
    )
    template = replace(spec.task_template, container_spec=replace(container, mounts=mounts))
    swarm = Swarm(spec=replace(spec, task_template=template))
    await swarm.begin()
    await swarm.propose(*reconcile_replication_labels(swarm.store.snapshot)[0])
    assert [swarm.second(name).every // MINUTE for name in labels] == [10, 5, 10]
    assert reconcile_replication_labels(swarm.store.snapshot) == ([], True)


async def test_a_label_also_counts_for_tasks_that_come_later() -> None:
    async with Swarm(spec=labelled()).led() as swarm:
        tasks = tuple(swarm.store.snapshot.tasks.values())
        service = swarm.store.snapshot.services["s1"]
        with_label = replace(service, spec=labelled(**{SYNC_INTERVAL_LABEL: "10m"}))
        removed = (Remove(kind=Kind.TASK, id=task.id, base=task.version) for task in tasks)
        await swarm.propose(*removed, Put(object=with_label, base=service.version))
        await swarm.clock.advance(POLL_INTERVAL)
        assert not swarm.store.snapshot.volumes
        version = swarm.store.snapshot.services["s1"].template_version
        await swarm.propose(
            *(Put(object=replace(task, version=0, template_version=version)) for task in tasks)
        )
        await swarm.clock.advance(POLL_INTERVAL)
        assert swarm.second().every == 10 * MINUTE


async def test_an_anonymous_volume_that_is_reported_later_is_replicated_with_the_named_one() -> None:
    async with Swarm(spec=replace(database(), labels={STACK_LABEL: "shop"})).led() as swarm:
        await swarm.propose(Put(object=Stack(id="shop", spec=StackSpec(is_project=True))))
        await swarm.ask(ReplicateVolume, every=5 * MINUTE)
        await swarm.clock.advance(POLL_INTERVAL)
        (task,) = swarm.store.snapshot.tasks.values()
        adopted = replace(task.status, anonymous_volumes={"/data/configdb": "generated"})
        await swarm.propose(TaskChange(id=task.id, status=adopted))
        await swarm.propose(*reconcile_volumes(swarm.store.snapshot, [task.id])[0])
        await swarm.clock.advance(POLL_INTERVAL)
        assert swarm.second("generated").node_id == swarm.second().node_id


async def test_other_commands_know_the_copy() -> None:
    async with Swarm().led() as swarm:
        with raises_code(InvalidArgument, "missing_field", field="Every") as caught:
            await swarm.ask(ReplicateVolume)
        assert mentions(str(caught.value), "replicate --every 5m data")
        with raises_code(InvalidArgument, "invalid_value", field="Every", value=1000000000) as caught:
            await swarm.ask(ReplicateVolume, every=SECOND)
        assert mentions(str(caught.value), "--every", "1m", "30d")
        with raises_code(InvalidArgument, "invalid_value", field="TakeOver") as caught:
            await swarm.ask(ReplicateVolume, every=5 * MINUTE, take_over=SECOND)
        assert mentions(str(caught.value), "--failover-after", "1m", "30d")
        await swarm.ask(ReplicateVolume, every=5 * MINUTE)
        snapshot, there = swarm.store.snapshot, swarm.second().node_id
        assert has_copy_on(snapshot, "data", there)
        assert get_stale_cutoff(snapshot, swarm.volume(), snapshot.nodes[there]) > swarm.clock.wall(), (
            "it is no data of its own"
        )
        # Docker's own client may remove it all the same.
        orders = len(swarm.orders)
        await swarm.ask(RemoveVolumeCopy, node_id=there)
        await swarm.clock.advance(POLL_INTERVAL)
        made = [does for does, _, node_id in swarm.orders[orders:] if node_id == swarm.second().node_id]
        assert made == [ops.Prepare, COPY, ops.CommitStaged], (
            "a new one is made, for which the node needs the volume first"
        )
        there = swarm.second().node_id
        await swarm.ask(MoveVolume, target=there)
        assert swarm.second().node_id == there, "the node may not be able to take the volume"
        facts = VolumeInfo(size=100, free=1000)
        await swarm.propose(*moves.plan_prepare(swarm.store.snapshot, [(swarm.volume(), facts, facts)], at=1))
        assert swarm.second().at, "it is all that is left if the home dies during the move"
        await swarm.propose(*moves.plan_switch(swarm.store.snapshot, [swarm.volume()], at=2))
        assert (swarm.volume().primary_node, swarm.second().node_id) == (there, ""), "it is the volume now"


async def test_the_copy_goes_elsewhere_once_the_volume_is_on_the_node_that_a_user_named_for_it() -> None:
    async with Swarm().led() as swarm:
        await swarm.ask(ReplicateVolume, every=5 * MINUTE, node_id="n2")
        await swarm.lose("n1")
        await swarm.ask(SetVolumePrimary, node_id="n2")
        await swarm.clock.advance(5 * 60)
        assert (swarm.volume().primary_node, swarm.second().node_id) == ("n2", "n3")


async def test_a_move_replaces_the_copy_on_its_target_only_by_a_whole_one() -> None:
    async with Swarm().led() as swarm:
        await swarm.ask(ReplicateVolume, every=5 * MINUTE)
        first, there = swarm.second().at, swarm.second().node_id
        begun = len(swarm.orders)
        changing = CopyProgress(suspect_reason="a file changed", at=swarm.clock.wall())
        swarm.answers, swarm.takes = [changing, CopyProgress(at=first + MINUTE)], 6
        mover = MoveController(
            swarm.store, swarm.proposer, swarm, swarm.clock, term=1, generate_id=lambda: "drawn"
        )
        async with background(mover.run):
            await swarm.ask(MoveVolume, target=there)
            await swarm.clock.advance(15)
        done = [does for does, _, node_id in swarm.orders[begun:] if node_id == there]
        assert done == [ops.Prepare, COPY, COPY, ops.CommitStaged]
        assert (swarm.second().node_id, swarm.second().at) == (there, first + MINUTE)


async def test_changed_files_need_room_beside_the_copy() -> None:
    async with Swarm().led() as swarm:
        await swarm.ask(ReplicateVolume, every=5 * MINUTE)
        there, copies = swarm.second().node_id, swarm.orders.count((COPY, "data", swarm.second().node_id))
        swarm.changed_size = 2000
        await swarm.ask(ReplicateVolume)
        ended = swarm.second().last_result
        assert ended is not None
        assert mentions(ended.error, "1000 B", "2 KiB")
        mover = MoveController(
            swarm.store, swarm.proposer, swarm, swarm.clock, term=1, generate_id=lambda: "drawn"
        )
        async with background(mover.run):
            await swarm.ask(MoveVolume, target=there)
            await swarm.clock.advance(1)
        moved = swarm.volume().last_move
        assert moved is not None
        assert "`shoal volume replicate --rm data`" in moved.error
        assert swarm.orders.count((COPY, "data", there)) == copies, "nothing was copied in vain"


async def test_the_last_copy_stays_if_tasks_go_on_with_another_one() -> None:
    async with Swarm().led() as swarm:
        await swarm.ask(ReplicateVolume, every=5 * MINUTE)
        home, there = swarm.volume().primary_node, swarm.second().node_id
        (other,) = {"n1", "n2", "n3"} - {home, there}
        await swarm.lose(home)
        await swarm.ask(SetVolumePrimary, node_id=other)  # with a copy of an earlier time, or by mistake
        assert [(copy.node_id, copy.until) for copy in swarm.volume().stale_copies] == [(there, 0), (home, 0)]
        orders = len(swarm.orders)
        await swarm.clock.advance(3600)
        assert there not in {node_id for _, _, node_id in swarm.orders[orders:]}
        assert swarm.problems() != [], "no node can take the next copy"
        await swarm.lose(other)
        (warning,) = await swarm.ask(SetVolumePrimary, node_id=there)
        GOLDEN.check("primary set to a stale copy", re.sub(r"20\d\d-[-\d :]+", "DATE ", warning))


async def test_the_copy_of_data_that_a_user_gives_up_stays_as_an_old_one() -> None:
    async with Swarm().led() as swarm:
        await swarm.ask(ReplicateVolume, every=5 * MINUTE)
        home, there = swarm.volume().primary_node, swarm.second().node_id
        await swarm.lose(home)
        await swarm.ask(SetVolumePrimary)
        assert (swarm.volume().primary_node, swarm.volume().replica) == ("", None)
        assert [(copy.node_id, copy.until) for copy in swarm.volume().stale_copies] == [(there, 0), (home, 0)]


def test_times_are_written_like_others() -> None:
    for text, seconds in (("90s", 90), ("5m", 300), ("1h30m", 5400), ("1.5h", 5400), ("2d", 172800)):
        settings = replication_settings_from_labels({SYNC_INTERVAL_LABEL: text})
        assert settings is not None
        assert settings.every == seconds * SECOND
    for text in ("5", "5 minutes", "1s", "31d", "-5m"):
        with pytest.raises(ValueError):
            replication_settings_from_labels({SYNC_INTERVAL_LABEL: text})
    assert replication_settings_from_labels({SYNC_INTERVAL_LABEL: "off"}) is None


async def test_move_that_starts_while_a_replica_node_is_selected_is_not_a_sync_failure():
    async with Swarm().led() as swarm:
        target = next(node for node in swarm.store.snapshot.nodes if node != swarm.volume().primary_node)
        propose = swarm.proposer.propose

        async def start_move_first(changes):
            swarm.proposer.propose = propose
            await propose(
                admit(swarm.store.snapshot, MoveVolume(request_id="m", name="data", target=target)).changes
            )
            await propose(changes)

        await propose(
            admit(swarm.store.snapshot, ReplicateVolume(request_id="r", name="data", every=MINUTE)).changes
        )
        swarm.proposer.propose = start_move_first
        await swarm.clock.advance(2 * POLL_INTERVAL)
        assert swarm.volume().move is not None
        assert swarm.second().last_result is None

        await propose([Put(object=replace(swarm.volume(), move=None), base=swarm.volume().version)])
        await swarm.clock.advance(POLL_INTERVAL)
        assert swarm.second().at


async def test_failover_is_not_recommended_while_another_volume_of_the_task_has_no_complete_replica():
    async with Swarm("data", "wal").led() as swarm:
        swarm.answers = [CopyProgress(ended=True, at=swarm.clock.wall()), NodeOperationError("disk full")]
        await swarm.ask(ReplicateVolume, every=MINUTE)
        await swarm.clock.advance(POLL_INTERVAL)
        assert bool(swarm.second().at) != bool(swarm.second("wal").at)
        await swarm.lose(swarm.volume().primary_node)
        problems = status(swarm.store.snapshot, at=swarm.clock.wall()).problems
        assert [one.remediation.code for one in problems if one.code == "volume_primary_lost"] == [
            "start_node"
        ] * 2


async def lose_first_swap_response(swarm):
    """Return the node that has the files of a sync that the leader has not recorded."""

    async def swap(node_id, request):
        del swarm.execute
        swarm.nodes_with_files.add(node_id)
        raise NodeOperationError("connection reset")

    swarm.execute = swap
    await swarm.ask(ReplicateVolume, every=MINUTE)
    assert not swarm.second().at
    (node_id,) = swarm.nodes_with_files
    return node_id


async def test_first_sync_that_is_interrupted_after_the_swap_is_repeated_on_the_same_node():
    async with Swarm().led() as swarm:
        node_id = await lose_first_swap_response(swarm)
        assert not list(moves.find_expired_copies(swarm.store.snapshot, swarm.clock.wall()))
        assert not moves.get_stale_since(swarm.volume(), node_id)
        await swarm.clock.advance(60 + POLL_INTERVAL)
        assert (swarm.second().node_id, swarm.second().last_result.error) == (node_id, "")
        assert not swarm.volume().stale_copies


async def test_files_of_an_unrecorded_sync_are_deleted_when_replication_is_disabled():
    async with Swarm().led() as swarm:
        node_id = await lose_first_swap_response(swarm)
        await swarm.ask(DisableVolumeReplication)
        expired = moves.find_expired_copies(swarm.store.snapshot, swarm.clock.wall())
        assert [node for _, node in expired] == [node_id]


async def test_reason_of_the_nodes_that_reject_a_replica_is_reported_after_every_attempt():
    async with Swarm().led() as swarm:
        swarm.nodes_with_files = set(swarm.store.snapshot.nodes)
        await swarm.ask(ReplicateVolume, every=MINUTE)
        for _ in range(4):
            await swarm.clock.advance(60 + POLL_INTERVAL)
            assert mentions(swarm.second().last_result.error, "not empty")
        assert not swarm.volume().stale_copies


async def test_drained_nodes_are_not_reported_as_not_ready():
    async with Swarm().led() as swarm:
        for node in tuple(swarm.store.snapshot.nodes.values()):
            if node.id != swarm.volume().primary_node:
                spec = replace(node.spec, availability=Availability.DRAIN)
                await swarm.propose(Put(object=replace(node, spec=spec), base=node.version))
        await swarm.ask(ReplicateVolume, every=MINUTE)
        assert mentions(swarm.second().last_result.error, "drained")


@pytest.mark.parametrize("is_checked", [False, True])
async def test_disabling_replication_deletes_nothing_on_a_node_that_was_not_checked(is_checked):
    """The node may have an unrelated volume of the same name."""

    async def fail(node_id, request):
        raise NodeOperationError("rsync is not installed")

    async with Swarm().led() as swarm:
        swarm.answers = [NodeOperationError("connection reset")]
        if not is_checked:
            swarm.inspect = fail
        await swarm.ask(ReplicateVolume, every=MINUTE)
        node_id = swarm.second().node_id
        assert node_id
        await swarm.ask(DisableVolumeReplication)
        expired = moves.find_expired_copies(swarm.store.snapshot, swarm.clock.wall())
        assert [node for _, node in expired] == ([node_id] if is_checked else [])


async def test_status_does_not_recommend_removing_a_stale_copy_from_the_replica_node():
    """`volume rm --node` is rejected there. The stale copy of a host path is reused for the replica."""
    path = "/srv/data"
    spec = database()
    container = replace(
        spec.task_template.container_spec, mounts=(Mount(type="bind", source=path, target="/d"),)
    )
    spec = replace(spec, task_template=replace(spec.task_template, container_spec=container))
    async with Swarm(extensions=Extensions(sticky_paths=(path,)), spec=spec).led() as swarm:
        volume = swarm.volume(path)
        node_id = min({"n1", "n2", "n3"} - {volume.primary_node})
        stale_copies = (StaleCopy(node_id=node_id, hostname=node_id),)
        await swarm.propose(Put(object=replace(volume, stale_copies=stale_copies), base=volume.version))
        assert swarm.problems() == ["volume_stale_copy"]

        swarm.takes = 10
        await swarm.ask(ReplicateVolume, path, every=MINUTE)
        assert (swarm.second(path).node_id, swarm.second(path).at) == (node_id, 0)
        assert swarm.problems() == []

        await swarm.ask(DisableVolumeReplication, path)
        assert swarm.problems() == ["volume_stale_copy"]


async def test_only_the_sync_that_reuses_a_stale_copy_compares_checksums():
    path, spec = "/srv/data", database()
    container = replace(
        spec.task_template.container_spec, mounts=(Mount(type="bind", source=path, target="/d"),)
    )
    spec = replace(spec, task_template=replace(spec.task_template, container_spec=container))
    async with Swarm(extensions=Extensions(sticky_paths=(path,)), spec=spec).led() as swarm:
        volume = swarm.volume(path)
        node_id = min({"n1", "n2", "n3"} - {volume.primary_node})
        stale_copies = (StaleCopy(node_id=node_id, hostname=node_id),)
        await swarm.propose(Put(object=replace(volume, stale_copies=stale_copies), base=volume.version))
        await swarm.ask(ReplicateVolume, path, every=MINUTE)
        await swarm.clock.advance(60 + POLL_INTERVAL)
        assert swarm.checksums == [True, False]

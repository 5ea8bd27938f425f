"""A replica stays with the copy that it last wrote, and no task mounts a stale or unfinished copy."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.data import pins
from manager.data.claims import list_claims
from manager.data.omissions import Omission
from manager.data.summaries import summarize_data
from manager.data.volumes import get_dump_volume
from manager.diagnostics.drain import TaskOutcome, preview_drain
from manager.volumes.cluster_backups.coverage import find_uncovered_data, find_unpinned_volumes
from manager.volumes.monitor import group_expected_volumes, plan_missing_updates
from manager.volumes.moves import plan as moves
from shoal_common.api.changes import Put, Remove, TaskChange
from shoal_common.api.commands import (
    CancelVolumeMove,
    CreateService,
    MoveVolume,
    RemoveNode,
    SetVolumePrimary,
)
from shoal_common.api.errors import FailedPrecondition
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.specs import GlobalMode, ReplicatedJobMode, ServiceMode
from shoal_common.api.states import Availability, Kind, NodeState
from shoal_common.api.storage.volume_replicas import VolumeReplica
from shoal_common.api.storage.volume_transfer import VolumeInfo
from shoal_common.api.storage.volumes import STICKY_LABEL
from testkit.assertions import mentions, raises_code
from tests.remedies.admission import status
from tests.unit.manager.orchestrator.conftest import runs
from tests.unit.manager.volumes.test_default_pins import FILES, PinWorld, app, on
from tests.unit.manager.volumes.test_single_databases import bind, nodes_of, postgres, volume

OPTED_OUT = {STICKY_LABEL: "false"}
EMPTY = VolumeInfo(size=100, free=1000, is_empty=True)
each_level = pytest.mark.parametrize("level", [LEVEL_3_0, LEVEL_3_0 - 1], ids=["claims", "during an upgrade"])


def labeled(value):
    return replace(volume(labels={STICKY_LABEL: value}), target="/files")


class ClaimWorld(PinWorld):
    def set_level(self, level):
        self.do(Put(object=replace(self.now.cluster, feature_level=level), base=self.now.cluster.version))

    def restart(self, service_id="s1"):
        spec = self.now.services[service_id].spec
        template = replace(spec.task_template, force_update=spec.task_template.force_update + 1)
        self.change(replace(spec, task_template=template), service_id)

    def drop_history(self):
        ended = [task for task in self.now.tasks.values() if task.state.is_terminal]
        self.do(*(Remove(kind=Kind.TASK, id=task.id) for task in ended))

    def revive(self, node_id):
        self.change_node(node_id, state=NodeState.READY, availability=Availability.ACTIVE)
        self.wait(10)

    def begin_move(self, target):
        self.ask(MoveVolume(request_id=f"m{self.now.version}", name="data", target=target))
        self.do(*moves.plan_prepare(self.now, [(self.volume(), EMPTY, EMPTY)], at=self.at.wall))
        self.wait(2)

    def next_step(self):
        progress = moves.MoveProgress(is_prepared=True, pass_durations=(1.0,))
        return moves.next_step(self.now, [self.volume()], progress, at=0)

    def finish_move(self):
        assert self.next_step() == moves.StopTasks()
        self.begin_switch()
        self.switch()

    def begin_switch(self):
        record = self.volume()
        switching = replace(record.move, phase=moves.MovePhase.SWITCHING)
        self.do(Put(object=replace(record, move=switching), base=record.version))
        self.wait(10)

    def switch(self):
        assert self.volume().primary_node not in nodes_of(self.alive())
        self.do(*moves.plan_switch(self.now, [self.volume()], at=self.at.wall))
        self.wait(10)

    def report_status(self):
        report = status(self.now, at=self.at.wall)
        return {problem.code: problem for problem in (*report.problems, *report.notes)}


@pytest.fixture
def world():
    return ClaimWorld(nodes=2)


def gather(world, *specs):
    """Deploy the services while n1 is the only active node."""
    world.change_node("n2", availability=Availability.PAUSE)
    for number, spec in enumerate(specs, 1):
        world.deploy(spec, f"s{number}")
    world.revive("n2")


# -- the copy that a replica last wrote ----------------------------------------------------------------------
DETOURS = {
    "service label": (app(), app(labels=OPTED_OUT), app()),
    "mount label": (app(), app(labeled("false")), app()),
    "sticky": (app(labeled("true")), app(labeled("false")), app(labeled("true"))),
    "sticky, then unlabeled": (app(labeled("true")), app(labeled("false")), app()),
    "unlabeled, then sticky": (app(), app(labels=OPTED_OUT), app(labeled("true"))),
    "proxy": (app(), app(image="caddy"), app()),
    "scratch directory": (app(), app(replace(FILES, target="/tmp")), app()),
    "database": (postgres(volume()), postgres(volume(), labels=OPTED_OUT), postgres(volume())),
    "host path": (
        postgres(bind("/srv/db")),
        postgres(bind("/srv/db"), labels=OPTED_OUT),
        postgres(bind("/srv/db")),
    ),
}


@pytest.mark.parametrize("specs", DETOURS.values(), ids=DETOURS)
@pytest.mark.parametrize(
    ("level", "is_stopped"),
    [(LEVEL_3_0, False), (LEVEL_3_0, True), (LEVEL_3_0 - 1, False)],
    ids=["running", "stopped", "during an upgrade"],
)
def test_a_replica_that_ran_elsewhere_stays_with_its_newer_copy(world, specs, level, is_stopped):
    before, detour, after = specs
    world.set_level(level)
    gather(world, before)
    world.change_node("n1", availability=Availability.DRAIN)
    world.change(detour)
    assert nodes_of(world.running()) == ["n2"]
    world.revive("n1")
    if is_stopped:
        world.scale(0)
        world.wait(10)
    world.change(after)
    world.restart()
    assert nodes_of(world.running()) == ["n2"]
    (record,) = world.now.volumes.values()
    assert record.primary_node == "n2"
    assert [(copy.node_id, copy.until) for copy in record.stale_copies] == [("n1", 0)]


def test_status_names_the_command_that_returns_to_the_earlier_copy(world):
    gather(world, app())
    world.lose(world.running()[0])
    world.change(app(labels=OPTED_OUT))
    world.revive("n1")
    assert not world.volume().stale_copies, "a replica that doesn't stay can come back"
    world.change(app())
    for node_id in ("n1", "n2"):
        assert f"volume set-primary data {node_id}" in world.report_status()["volume_stale_copy"].context
        world.ask(SetVolumePrimary(request_id=node_id, name="data", node_id=node_id))
        world.wait(10)
        assert nodes_of(world.alive()) == [node_id]
        assert [copy.until for copy in world.volume().stale_copies] == [0]


def test_a_sticky_volume_that_was_left_before_the_upgrade_follows_its_replica(world):
    world.set_level(LEVEL_3_0 - 1)
    gather(world, app(labeled("true")))
    world.change(app(labeled("false"), placement=on("node.id==n2")))
    world.drop_history()
    world.set_level(LEVEL_3_0)
    world.change(app(labeled("true")))
    assert nodes_of(world.running()) == ["n2"] == [world.home()]


def test_a_user_can_choose_the_earlier_copy_before_the_replica_stays_again(world):
    gather(world, app())
    world.change(app(labels=OPTED_OUT, placement=on("node.id==n2")))
    world.change(app(labels=OPTED_OUT, replicas=0))
    world.ask(SetVolumePrimary(request_id="back", name="data", node_id="n1"))
    world.change(app())
    assert nodes_of(world.running()) == ["n1"]


def test_another_service_keeps_the_copy_that_a_replica_has_left(world):
    gather(world, app(), app(name="cron", image="cron"))
    world.change(app(labels=OPTED_OUT, placement=on("node.id==n2")))
    world.change(app())
    for service_id in ("s1", "s2"):
        world.restart(service_id)
    assert nodes_of([*world.running("s1"), *world.running("s2")]) == ["n2", "n1"]
    assert (world.home(), world.volume().stale_copies) == ("n1", ())
    assert "n1" in world.report_status()["volume_earlier_copy"].title


def test_a_failover_returns_no_replica_to_the_copy_that_it_left():
    world = ClaimWorld(nodes=1)
    world.deploy(app())
    world.deploy(app(name="cron", image="cron"), "s2")
    for node_id in ("n2", "n3"):
        world.add_node(node_id)
    world.change(app(labels=OPTED_OUT, placement=on("node.id==n2")))
    world.change(app(replicas=0))
    world.lose(world.running("s2")[0])
    world.ask(SetVolumePrimary(request_id="failover", name="data", node_id="n3"))
    world.change(app())
    assert nodes_of([*world.running("s1"), *world.running("s2")]) == ["n2", "n3"]


def test_a_new_primary_copy_is_not_synced_over_the_replica_of_a_lost_one():
    world = ClaimWorld(nodes=3)
    world.deploy(app(placement=on("node.id==n1")))
    synced = VolumeReplica(every=60, node_id="n3", hostname="n3", at=world.at.wall)
    world.do(Put(object=replace(world.volume(), replica=synced), base=world.volume().version))
    world.lose(world.running()[0])
    world.change(app(labels=OPTED_OUT))
    world.change(app())
    assert (world.home(), world.volume().replica.node_id) == ("n2", "")
    assert {(copy.node_id, copy.until) for copy in world.volume().stale_copies} == {("n1", 0), ("n3", 0)}


def test_a_service_that_opted_out_from_the_start_finds_its_copy_without_any_task(world):
    world.deploy(app(labels=OPTED_OUT, placement=on("node.id==n2")))
    world.remove()
    world.wait(5)
    assert not world.now.tasks
    assert world.deploy(app(), "s2").node_id == "n2"


def test_a_survivor_of_a_scale_down_succeeds_the_first_replica(world):
    gather(world, app())
    world.lose(world.running()[0])
    world.change(app(labels=OPTED_OUT, replicas=3))
    first = world.running()[0]
    world.do(TaskChange(id=first.id, status=replace(first.status, ready=False)))
    world.change(app(labels=OPTED_OUT))
    assert world.running()[0].slot > 1
    world.revive("n1")
    world.change(app(labels=OPTED_OUT, replicas=0))
    world.change(app())
    assert nodes_of(world.running()) == ["n2"] == [world.home()]


def test_every_service_records_what_it_writes(world):
    world.deploy(app(replicas=2, labels=OPTED_OUT))
    world.deploy(app(name="agent", mode=ServiceMode(global_=GlobalMode())), "s2")
    world.deploy(app(replace(FILES, read_only=True), name="reader"), "s3")
    claims = {(claim.service_name, claim.slot, claim.node_id) for claim in list_claims(world.now, "data")}
    writers = {("app", task.slot, task.node_id) for task in world.running()}
    assert claims == {*writers, ("agent", 0, "n1"), ("agent", 0, "n2")}


def test_records_of_the_previous_release_become_claims_without_moving_a_task(world):
    world.set_level(LEVEL_3_0 - 1)
    tasks = [world.deploy(postgres(volume(), name=f"db{number}"), f"s{number}") for number in (1, 2)]
    assert world.volume().legacy_pinned_for
    assert not world.now.claims
    world.set_level(LEVEL_3_0)
    world.wait(5)
    assert world.alive() == tasks or world.alive() == tasks[::-1]
    assert (world.volume().legacy_pinned_for, world.volume().is_automatic) == (None, True)
    for service_id in ("s1", "s2"):
        world.scale(0, service_id)
    world.wait(5)
    for service_id in ("s2", "s1"):
        world.scale(1, service_id)
        world.wait(5)
    assert nodes_of([*world.running("s1"), *world.running("s2")]) == nodes_of(tasks)


# -- moves ---------------------------------------------------------------------------------------------------
@each_level
@pytest.mark.parametrize(
    "newcomer",
    [
        app(name="other", replicas=2),
        app(name="other", labels=OPTED_OUT, placement=on("node.id==n2")),
        app(replace(FILES, read_only=True), name="other", replicas=2),
        app(name="other", mode=ServiceMode(global_=GlobalMode())),
    ],
    ids=["replicas", "opted out", "readers", "global"],
)
def test_no_task_mounts_the_destination_of_a_move(world, level, newcomer):
    world.set_level(level)
    gather(world, app())
    world.begin_move("n2")
    world.scale(2)
    world.create(newcomer, "s2")
    world.wait(10)
    assert {*nodes_of(world.alive())} == {"n1"}


def test_no_further_replica_starts_on_the_source_during_the_final_pass(world):
    gather(world, app())
    world.begin_move("n2")
    world.begin_switch()
    world.scale(2)
    world.wait(10)
    assert not any(task.node_id for task in world.tasks() if task.slot == 2)
    world.switch()
    assert nodes_of(world.alive()) == ["n2", "n2"]


def test_the_final_pass_waits_for_a_task_that_has_no_container_yet(world):
    gather(world, app())
    world.begin_move("n2")
    world.script = lambda task: runs(task) if task.slot == 1 else None
    world.scale(2)
    world.wait(2)
    assert [task.node_id for task in world.wanted() if task.slot == 2] == ["n1"]
    assert world.next_step() == moves.StopTasks()
    world.begin_switch()
    assert isinstance(world.next_step(), moves.Wait)
    world.script = runs
    world.wait(10)
    assert (world.next_step(), world.alive()) == (moves.Copy(is_last=True), [])


def test_a_move_ends_at_once_if_a_task_uses_the_destination(world):
    gather(world, app())
    world.scale(2)
    world.wait(5)
    world.ask(MoveVolume(request_id="m", name="data", target="n2"))
    assert mentions(world.next_step().reason, "app.2", "n2")


def test_a_move_names_a_task_that_cannot_come_along(world):
    gather(
        world, app(), app(name="agent", mode=ServiceMode(global_=GlobalMode()), placement=on("node.id==n1"))
    )
    world.begin_move("n2")
    assert mentions(world.next_step().reason, "agent")


def with_uploads(number, shared=FILES):
    return postgres(
        replace(FILES, source=f"uploads{number}", target="/uploads"), shared, image="app", name=f"app{number}"
    )


@pytest.fixture
def two_instances():
    """app2 on n2 has the primary copy of uploads2, and its own copy of data."""
    world = ClaimWorld(nodes=3)
    assert nodes_of([world.deploy(with_uploads(number), f"s{number}") for number in (1, 2)]) == ["n1", "n2"]
    return world


def test_a_move_does_not_part_a_replica_from_its_own_copy_of_another_volume(two_instances):
    world = two_instances
    changes, reason = moves.plan_move_start(world.now, "uploads2", world.now.nodes["n3"], "m")
    assert not changes
    assert mentions(reason, "app2.1", "volume data", f"{STICKY_LABEL}=false")
    (task,) = preview_drain(world.now, world.now.nodes["n2"], moves_volumes=True).tasks
    assert task.outcome is TaskOutcome.STAYS
    world.change(with_uploads(2, labeled("false")), "s2")
    assert moves.plan_move_start(world.now, "uploads2", world.now.nodes["n3"], "m")[0]


def test_a_replica_whose_other_volume_has_failed_over_is_told_how_to_follow_it(two_instances):
    world = two_instances
    world.lose(world.running("s2")[0])
    world.ask(SetVolumePrimary(request_id="failover", name="uploads2", node_id="n3"))
    world.wait(10)
    assert f"label its mount of volume data {STICKY_LABEL}=false" in world.explain("s2")
    assert "The data stays on n3" not in world.explain("s2")
    world.change(with_uploads(2, labeled("false")), "s2")
    assert nodes_of(world.running("s2")) == ["n3"]


@each_level
def test_a_copy_that_a_task_has_written_to_does_not_expire(world, level):
    world.set_level(level)
    gather(world, app())
    world.begin_move("n2")
    world.create(app(name="other", placement=on("node.id==n2")), "s2")
    world.wait(2)
    (task,) = world.wanted("s2")
    world.do(TaskChange(id=task.id, node_id="n2", status=replace(task.status, state=task.state.ASSIGNED)))
    world.wait(2)  # as the previous release placed it
    world.ask(CancelVolumeMove(request_id="stop", name="data"))
    assert not [*moves.find_expired_copies(world.now, world.at.wall)]
    world.wait(2)
    world.remove("s2")
    world.wait(5)
    assert not [*moves.find_expired_copies(world.now, world.at.wall + 2 * moves.STALE_COPY_RETENTION)]


@each_level
@pytest.mark.parametrize(
    "other",
    [app(name="other", labels=OPTED_OUT), app(replace(FILES, read_only=True), name="other", replicas=2)],
    ids=["opted out", "readers"],
)
def test_replicas_that_shared_a_copy_move_together(level, other):
    world = ClaimWorld(nodes=1)
    world.set_level(level)
    world.deploy(app())
    world.change(app(replicas=3))
    world.deploy(other, "s2")
    for node_id in ("n2", "n3"):
        world.add_node(node_id)
    count = len(world.alive())
    world.begin_move("n2")
    world.finish_move()
    assert nodes_of(world.alive()) == ["n2"] * count

    world.change_node("n2", availability=Availability.DRAIN)
    world.wait(20)
    assert nodes_of(world.alive()) == ["n3"] * (count - 1), "only the first replica waits, and none goes back"


def test_a_second_server_does_not_start_on_the_stale_copy(world):
    gather(world, postgres(volume()))
    world.begin_move("n2")
    world.finish_move()
    world.scale(2)
    world.wait(10)
    assert nodes_of(world.alive()) == ["n2"]


def test_a_moved_replica_needs_no_history_to_find_its_data(world):
    gather(world, app())
    world.begin_move("n2")
    world.change_node("n2", availability=Availability.PAUSE)
    world.revive("n2")
    world.finish_move()
    world.do(*moves.record_copy_removed(world.volume(), "n1"))
    world.restart()
    world.drop_history()
    world.restart()
    assert nodes_of(world.running()) == ["n2"] == [world.home()]


# -- which replicas stay -------------------------------------------------------------------------------------
def redis(*args):
    return postgres(replace(volume(), target="/data"), image="redis:8", command=("redis-server", *args))


STAYS = {
    **{path: (app(replace(FILES, target=path)), False) for path in ("/tmp", "/var/tmp/", "/var/log/nginx")},
    "/var/cache/nginx": (app(replace(FILES, target="/var/cache/nginx")), False),
    "below /tmp": (app(replace(FILES, target="/tmp/kafka-logs")), True),
    "another cache": (app(replace(FILES, target="/var/cache/app")), True),
    "labeled /tmp": (app(replace(labeled("true"), target="/tmp")), True),
    "redis": (redis(), True),
    "redis that saves nothing": (redis("--save", ""), False),
    "redis with a log": (redis("--save", "", "--appendonly", "yes"), True),
}


@pytest.mark.parametrize(("spec", "stays"), STAYS.values(), ids=STAYS)
def test_temporary_files_do_not_keep_a_replica_on_a_lost_node(world, spec, stays):
    first = world.deploy(spec)
    world.lose(first)
    assert (not any(task.node_id != first.node_id for task in world.alive())) == stays


def test_moves_and_cluster_backups_do_not_make_temporary_files_sticky(world):
    scratch = replace(FILES, source="scratch", target="/tmp")
    gather(world, postgres(FILES, scratch, image="app", name="app"))
    assert not find_unpinned_volumes(world.now), "a cluster restore would wait for it"
    assert find_uncovered_data(world.now)["scratch"] is Omission.TEMPORARY
    world.ask(MoveVolume(request_id="m", name="data", target="n2"))
    assert [*world.now.volumes] == ["data"]


def test_files_that_a_user_backs_up_are_not_temporary(world):
    first = world.deploy(redis("--save", ""), extensions=Extensions(backup_cmd=("dump",)))
    assert get_dump_volume(world.now, first) == "data"
    assert world.volume().is_automatic


def test_the_opt_out_works_in_the_request_that_sets_it(world):
    gather(world, app())
    with raises_code(FailedPrecondition, "volume_node_excluded") as caught:
        world.change(app(placement=on("node.id==n2")))
    assert f"{STICKY_LABEL}=false" in str(caught.value)
    world.change(app(placement=on("node.id==n2"), labels=OPTED_OUT))
    assert nodes_of(world.running()) == ["n2"]


@pytest.mark.parametrize(
    ("other", "is_together"),
    [
        (app(name="web", image="nginx"), True),
        (app(replace(FILES, read_only=True), name="web", image="nginx"), True),
        (app(name="web"), False),
        (app(name="web", image="nginx", labels=OPTED_OUT), False),
    ],
    ids=["writer", "reader", "same image", "opted out"],
)
@pytest.mark.parametrize("is_first", [True, False])
@pytest.mark.parametrize("is_one_pass", [True, False])
def test_replicas_that_would_follow_each_other_start_together(
    world, other, is_together, is_first, is_one_pass
):
    for number, spec in enumerate((other, app()) if is_first else (app(), other), 1):
        world.create(spec, f"s{number}")
        if not is_one_pass:
            world.orchestrate(), world.equip(), world.place()
    world.wait(5)
    assert len(world.alive()) == 2
    assert (len({*nodes_of(world.alive())}) == 1) == is_together


@pytest.mark.parametrize("node_id", ["n1", "n2"])
def test_a_replica_starts_where_a_partner_with_constraints_can_follow(world, node_id):
    world.create(app())
    world.orchestrate(), world.equip()
    world.create(app(name="web", image="nginx", placement=on(f"node.id=={node_id}")), "s2")
    world.place()  # the partner has no task yet, as when it depends on the first
    world.wait(5)
    assert nodes_of(world.alive()) == [node_id, node_id]


def test_a_new_writer_does_not_wait_for_the_paused_node_of_a_reader(world):
    gather(world, app(replace(FILES, read_only=True), name="web", image="nginx"))
    world.change_node("n1", availability=Availability.PAUSE)
    world.create(app(), "s2")
    world.wait(5)
    assert nodes_of(world.running("s2")) == ["n2"]


def test_placing_many_services_with_one_volume_name_takes_linear_work(monkeypatch):
    world, calls, get_kind = ClaimWorld(nodes=3), [], pins._get_kind
    for number in range(50):
        world.create(app(name=f"app{number}"), f"s{number}")
    world.orchestrate(), world.equip()
    monkeypatch.setattr(pins, "_get_kind", lambda service: calls.append(service) or get_kind(service))
    world.place()
    assert all(task.node_id for task in world.now.tasks.values())
    assert 0 < len(calls) < 500


@pytest.mark.parametrize("change", ["none", "opt out", "remove"])
def test_only_a_replica_that_stays_keeps_its_node_from_being_removed(world, change):
    gather(world, app())
    world.lose(world.running()[0])
    if change == "none":
        with raises_code(FailedPrecondition, "node_has_volumes"):
            admit(world.now, RemoveNode(id="n1"))
        return
    world.remove() if change == "remove" else world.change(app(labels=OPTED_OUT))
    world.wait(5)
    assert "only current copy" not in repr(world.report_status())
    assert admit(world.now, RemoveNode(id="n1")).changes


@pytest.mark.parametrize(
    ("spec", "is_reported"),
    [
        (app(replicas=2), True),
        (app(replicas=2, placement=on("node.id==n1")), False),
        (app(replace(FILES, source="data-{{.Task.Slot}}"), replicas=2), False),
        (app(labeled("false"), replicas=2), False),
    ],
    ids=["two nodes", "one node", "numbered", "opted out"],
)
def test_status_notes_replicas_that_write_to_separate_copies(world, spec, is_reported):
    world.deploy(spec)
    assert ("volume_separate_copies" in world.report_status()) == is_reported


def test_the_claims_of_a_removed_service_end_with_its_volume(world):
    node_id = world.deploy(app(labels=OPTED_OUT)).node_id
    world.deploy(app(replace(bind("/srv/files"), target="/files"), name="files"), "s2")
    assert not group_expected_volumes(world.now)
    for service_id in ("s1", "s2"):
        world.remove(service_id)
    world.wait(5)
    assert group_expected_volumes(world.now) == {node_id: ["data"]}
    assert not plan_missing_updates(world.now, node_id, ["data"], [], at=1)
    world.do(*plan_missing_updates(world.now, node_id, ["data"], ["data"], at=1))
    assert not world.now.claims


# -- what users see ------------------------------------------------------------------------------------------
LINES = {
    "data: stays on n1, one writer (recognized as PostgreSQL)": postgres(volume()),
    "data: stays on n1 and n2, one writer (recognized as PostgreSQL)": postgres(volume(), replicas=2),
    "/srv/db: stays on n1, one writer (recognized as PostgreSQL)": postgres(bind("/srv/db")),
    "data: stays on n1, several writers allowed (the service's only replica)": app(),
    "data: stays on n1, one writer (labeled io.shoal.sticky=true)": app(labeled("true"), replicas=2),
    "data: each node has its own, several writers allowed (the service has several replicas)": app(
        replicas=2
    ),
    "data: each node has its own, read-only": app(replace(FILES, read_only=True)),
    "data: follows its task, one writer (stored by a volume driver or on a server)": postgres(volume("disk")),
}


@pytest.mark.parametrize("line", LINES)
def test_each_mount_gets_one_line(world, line):
    world.deploy(LINES[line])
    assert [summary.text for summary in summarize_data(world.now, world.now.services["s1"])] == [line]


@pytest.mark.parametrize("lose", ["drain", "down"])
@pytest.mark.parametrize("mount", [FILES, labeled("true")], ids=["unlabeled", "sticky"])
def test_a_wait_names_the_opt_out_if_nobody_asked_for_it(world, lose, mount):
    first = world.deploy(app(mount))
    world.lose(first) if lose == "down" else world.change_node(first.node_id, availability=Availability.DRAIN)
    world.wait(10)
    assert (f"{STICKY_LABEL}=false" in world.wanted()[0].status.err) == (mount is FILES)
    assert (f"--label-add {STICKY_LABEL}=false app" in world.explain()) == (mount is FILES)


def test_a_reader_of_volumes_on_two_nodes_is_told_the_ways_out(world):
    other = replace(FILES, source="wiki", target="/wiki")
    world.deploy(app(placement=on("node.id==n1")))
    world.deploy(app(other, name="wiki", placement=on("node.id==n2")), "s2")
    reader = postgres(
        replace(FILES, read_only=True), replace(other, read_only=True), name="all", image="nginx"
    )
    admission = admit(world.now, CreateService(id="s3", spec=reader))
    assert mentions(" ".join(admission.warnings), "volume move", f"{STICKY_LABEL}=false", "n1", "n2")
    world.do(*admission.changes)
    world.wait(5)
    assert mentions(world.explain("s3"), "volume move wiki", f"--label-add {STICKY_LABEL}=false all")
    world.change(replace(reader, labels=OPTED_OUT), "s3")
    assert len(world.running("s3")) == 1


def test_a_task_that_a_stale_copy_keeps_off_its_node_is_told_how_to_remove_it(world):
    gather(world, app())
    world.begin_move("n2")
    world.finish_move()
    world.create(app(name="other", placement=on("node.id==n1")), "s2")
    world.wait(5)
    assert "volume rm --node n1 data" in world.explain("s2")


def test_a_one_off_container_pins_nothing_for_a_service(world):
    gather(world, app(replicas=2))
    claims = list_claims(world.now, "data")
    job = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=1))
    world.ask(
        CreateService(id="run", spec=app(labeled("true"), name="run", mode=job, labels={RUN_OF: "app"}))
    )
    world.wait(5)
    assert nodes_of(world.running("run")) == ["n1"]
    assert (list_claims(world.now, "data"), len(world.now.volumes)) == (claims, 0)

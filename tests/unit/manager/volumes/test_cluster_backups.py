"""Decisions of cluster backups, and of a cluster that is created from one."""

import pytest
from msgspec.structs import replace

from manager.diagnostics.checks.storage.cluster_backups import check_cluster_backups
from manager.volumes.backups import copy_restores, restores
from manager.volumes.backups.nodes import RepositoryBackup
from manager.volumes.backups.plan import (
    find_runnable_backups,
    get_inherited_limits,
    record_backup,
    record_backup_failure,
)
from manager.volumes.cluster_backups import plan, restore_plan
from manager.volumes.cluster_backups.coverage import find_uncovered_data
from manager.volumes.cluster_backups.restored_state import (
    SavedCluster,
    build_restored_state,
)
from manager.web.dns_records.plan import store_dns_state
from node_agent.docker_api.resources.cluster.cluster_backups import restore_to_json
from node_agent.docker_api.resources.views.views import service_to_json
from node_agent.membership.init_cluster import build_initial_state
from node_agent.membership.restore_cluster import inherit_network_settings
from shoal.cli.commands.services.service_list import format_next_run
from shoal_common.api.changes import Put
from shoal_common.api.commands import (
    BackUpVolume,
    ControlClusterBackups,
    EnableClusterBackups,
    RestoreVolume,
    SetBackupPolicy,
    SetVolumePrimary,
)
from shoal_common.api.errors import ShoalError
from shoal_common.api.ingress.dns_failover import DnsName, DnsState
from shoal_common.api.operations.membership import InitRequest, RestoreRequest
from shoal_common.api.services.extensions import Extensions, Readiness
from shoal_common.api.services.schedules import Schedule
from shoal_common.api.specs import Mount, Placement, ReplicatedJobMode, ServiceMode
from shoal_common.api.states import NodeState, TaskState
from shoal_common.api.storage.cluster_backups import RecoveryFile, RepositoryAccess
from shoal_common.api.storage.volume_replicas import VolumeReplica
from shoal_common.api.storage.volumes import SkippedBackup, VolumeBackup, VolumeJobResult
from shoal_common.formats import age
from testkit.assertions import raises_code
from tests.remedies.admission import status
from tests.unit.manager.orchestrator.conftest import runs, web
from tests.unit.manager.volumes.stateful_world import STATELESS, StatefulWorld, db, with_mounts

KEY = age.generate_identity()
ACCESS = RepositoryAccess(repository="/backups", credentials={"RESTIC_PASSWORD": ' "night" '})
WITH_DUMPS = Extensions(
    stateful=True,
    primary=Readiness(test=("CMD", "check")),
    backup_cmd=("CMD", "dump"),
    restore_cmd=("CMD", "load"),
)
DAY = 24 * 3600
JOB = ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=1, total_completions=1))


class World(StatefulWorld):
    def send(self, command, **fields):
        self.ask(command(request_id=next(self.request_ids), **fields))

    def enable(self, **fields):
        self.send(
            EnableClusterBackups, **{"access": ACCESS, "recipient": age.derive_recipient(KEY), **fields}
        )

    @property
    def backups(self):
        return self.now.cluster.backups

    def advance(self, seconds=1):
        self.time += seconds
        while changes := plan.plan_next(self.now, self.at.wall, self.request_ids.__next__):
            self.do(*changes)

    def enable_as_before(self):
        """Enable the backups as version 1.1 did."""
        self.enable()
        self.do(*plan.update_backups(self.now, covers_all=False))

    def finish_volumes(self, **fields):
        self.time += 1
        for volume in find_runnable_backups(self.now):
            backup = VolumeBackup(id=next(self.request_ids), at=self.at.wall, size=1, **fields)
            self.do(*record_backup(self.now, volume, backup, at=self.at.wall))

    def finish_run(self, **fields):
        self.advance()
        self.finish_volumes(**fields)
        assert plan.is_ready_to_save(self.now, self.backups, self.at.wall)
        errors = [*plan.iter_volume_errors(self.now, self.backups.started_at)]
        result = plan.build_result(self.now, self.backups.run.id, errors, at=self.at.wall)
        self.do(*plan.record_run(self.now, result, VolumeBackup(id="state")))

    def problems_found(self):
        return [problem.code for problem in check_cluster_backups(self.now, self.at.wall)]

    def lose_all_hosts(self, new_hosts, *, expected=0, earlier=(), **backup_fields):
        self.enable()
        self.finish_run(**backup_fields)
        source = self.now
        available = [
            RepositoryBackup(name, source.cluster_id, volume.backup)
            for name, volume in {**source.volumes, **source.copies}.items()
            if volume.backup
        ]
        return self.restore_onto(new_hosts, [*earlier, *available], expected=expected)

    def restore_onto(self, new_hosts, available, *, expected=0):
        source = self.now
        request = RestoreRequest(
            recovery=RecoveryFile(cluster_id=source.cluster_id, access=ACCESS, key=KEY),
            nodes=expected or new_hosts,
        )
        initial = build_initial_state(
            InitRequest(), listen="", advertise="", data_path="", subnets=(), now=10**18
        )
        saved = SavedCluster(request, source, VolumeBackup(id="state", at=self.at.wall), available)
        world = World(0)
        world.time, world.request_ids = self.time, self.request_ids
        world.now = build_restored_state(saved, initial.bootstrap_config, now=self.at.wall)
        world.remove_node(initial.metadata.node_id)
        for number in range(1, new_hosts + 1):
            world.add_node(f"n1{number}")
        world.do(*world.want().changes)
        world.plan_restore()
        return world

    def plan_restore(self):
        self.settle()
        while changes := restore_plan.plan_restore(self.now, self.request_ids.__next__):
            self.do(*changes)
        self.wait(10, step=5)

    def finish_restores(self, *names, error="", code=""):
        for volumes in restores.group_by_restore(self.now):
            if not names or volumes[0].id in names:
                self.do(
                    *(
                        restores.plan_finish(self.now, volumes, error, at=1, code=code)
                        if error
                        else restores.plan_switch(self.now, volumes, at=1)
                    )
                )
        for copy_id in [copy.id for copy in self.now.copies.values() if copy.restore]:
            if not names or copy_id in names:
                finish = copy_restores.plan_failure if error else copy_restores.plan_success
                self.do(*finish(self.now, self.now.copies[copy_id], error, at=self.at.wall))
        self.plan_restore()


@pytest.fixture
def world():
    world = World()
    world.deploy(db())
    return world


# -- backups -------------------------------------------------------------------------------------------------
def test_schedule_covers_later_volumes_and_lists_the_rest(world):
    world.enable_as_before()
    world.enable(verify_schedule="off")
    world.finish_run()
    world.deploy(db("later", "cache", name="b", replicas=1), service_id="s2")
    world.deploy(db("loose", name="c", replicas=1), STATELESS, "s3")
    world.create(with_mounts(db(name="d"), Mount(type="bind", source="/srv/www", target="/www")), "s4")
    world.send(SetBackupPolicy, name="cache", schedule="off")
    world.advance()
    assert world.backups.run is None
    world.advance(DAY)
    assert [volume.id for volume in find_runnable_backups(world.now)] == [
        "data",
        "data.2",
        "data.3",
        "later",
        "loose@n2",
    ]
    assert [*find_uncovered_data(world.now)] == ["/srv/www", "cache"]


def test_run_does_not_count_a_volume_backup_that_started_before_it(world):
    world.enable()
    world.send(BackUpVolume, name="data")
    world.advance()
    world.finish_volumes()
    assert not plan.is_ready_to_save(world.now, world.backups, world.at.wall)
    world.advance()
    assert [volume.id for volume in find_runnable_backups(world.now)] == ["data"]


def test_down_node_leaves_the_backup_incomplete_until_it_returns(world):
    world.change_node(world.home(), state=NodeState.DOWN)
    world.enable()
    world.finish_run()
    assert (world.problems_found(), world.backups.complete_as_of) == (["cluster_backup_failed"], 0)
    world.change_node(world.home(), state=NodeState.READY)
    world.finish_volumes()
    world.advance(60)
    assert not find_runnable_backups(world.now), "only the state is saved again"
    world.finish_run()
    assert (world.problems_found(), world.backups.complete_as_of) == ([], world.backups.started_at)
    world.time += 3 * DAY
    assert world.problems_found() == ["cluster_backup_overdue"]


def test_full_bucket_is_one_problem_and_only_the_failed_volumes_are_retried(world):
    def fail(*names):
        for name in names:
            error = f"node {world.home(name)}: cannot save data/{name}"
            world.do(
                *record_backup_failure(
                    world.volume(name), error, code="backup_repository_full", at=world.at.wall
                )
            )

    def find_problems():
        problems = status(world.now, at=world.at.wall).problems
        return [(one.code, one.reason.count("cannot save"), one.remediation.command) for one in problems]

    expected = [("cluster_backup_failed", 1, "shoal cluster backup run")]
    world.enable(schedule="off", verify_schedule="off")
    world.advance()
    fail("data", "data.2")
    assert find_problems() == expected, "the same alert covers the time until the run ends"
    world.finish_run()
    delays = []
    for _ in range(7):
        assert find_problems() == expected
        failed_at = world.time
        while world.backups.run is None:
            world.advance(60)
        delays.append(round((world.time - failed_at) / 300) * 5)
        assert [volume.id for volume in find_runnable_backups(world.now)] == ["data", "data.2"]
        fail("data", "data.2")
        world.finish_run()
    assert delays == [5, 5, 10, 25, 50, 60, 60]
    world.advance(3600)
    world.finish_run()
    assert (find_problems(), world.backups.complete_as_of) == ([], world.backups.started_at)


def test_suspect_backup_is_one_problem():
    world = World()
    world.deploy(db(replicas=1))
    world.enable()
    world.finish_run(suspect_reason="shrank")
    assert [one.code for one in status(world.now, at=world.at.wall).problems] == ["backup_suspect"]
    assert not world.backups.complete_as_of


def test_verification_rotates_and_reads_everything_after_a_failure(world):
    world.enable(schedule="off")
    world.finish_run()
    world.advance()
    subsets = []
    for error in ("", "", "damaged", ""):
        world.advance(7 * DAY)
        run = world.backups.verification
        subsets.append(plan.select_data_subset(world.backups, run))
        world.do(
            *plan.record_verification(world.now, VolumeJobResult(id=run.id, at=world.at.wall, error=error))
        )
        assert bool(world.problems_found()) == bool(error)
    assert subsets == ["1/8", "2/8", "3/8", "1/1"]


def test_changed_credentials_outdate_the_recovery_file(world):
    world.enable()
    world.enable()
    (secret,) = world.now.secrets.values()
    world.do(
        Put(
            object=replace(secret, spec=replace(secret.spec, data=b"RESTIC_PASSWORD=day")),
            base=secret.version,
        )
    )
    assert world.problems_found() == ["recovery_file_outdated"]


@pytest.mark.parametrize(
    "fields",
    [
        {"schedule": "nightly"},
        {"keep": "0"},
        {"recipient": "age1"},
        {"access": replace(ACCESS, repository="")},
        {"access": replace(ACCESS, repository="backups")},
        {"access": replace(ACCESS, credentials={"RESTIC_PASSWORD": "a", "PATH": "/bin"})},
        {"access": replace(ACCESS, credentials={"RESTIC_PASSWORD": "a\nAWS_REGION=b"})},
    ],
)
def test_invalid_settings_are_rejected(fields):
    with raises_code(ShoalError, "invalid_value"):
        World().enable(**fields)


# -- restores ------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("hosts", [1, 3])
def test_no_task_starts_until_all_replicas_have_their_data(world, hosts):
    world.deploy(web(), STATELESS, "s2")
    new = world.lose_all_hosts(hosts)
    assert new.now.cluster.id != world.now.cluster.id
    assert len(new.now.nodes) == hosts
    new.finish_restores("data", "data.2")
    assert {task.state for task in new.now.tasks.values()} == {TaskState.PENDING}
    with raises_code(ShoalError, "restore_in_progress"):
        new.send(ControlClusterBackups, action="activate", force=True)
    new.finish_restores()
    assert [mounted for _, mounted in new.replicas().values()] == ["data", "data.2", "data.3"]
    assert len({task.node_id for task in new.running()}) == hosts
    assert new.running("s2")
    assert not new.volume().stale_copies


def test_data_is_placed_only_after_all_hosts_have_joined(world):
    new = world.lose_all_hosts(1, expected=2)
    assert new.volume().restore is None
    new.send(ControlClusterBackups, action="resume", nodes=1)
    new.plan_restore()
    assert new.volume().restore is not None


def test_failed_volume_holds_only_its_own_task_and_is_retried_on_request(world):
    new = world.lose_all_hosts(3)
    new.finish_restores("data", error="disk full")
    new.finish_restores()
    assert [*new.replicas()] == [2, 3]
    with raises_code(ShoalError, "restore_incomplete"):
        new.send(ControlClusterBackups, action="activate")
    new.send(ControlClusterBackups, action="resume")
    new.plan_restore()
    new.finish_restores()
    assert [*new.replicas()] == [1, 2, 3]


def test_volumes_that_do_not_fit_are_tried_once_on_each_eligible_node():
    world = World()
    world.deploy(
        db("data", "logs", replicas=1, template={"placement": Placement(constraints=("node.id!=n12",))})
    )
    new, targets = world.lose_all_hosts(3), []
    while new.volume().restore is not None:
        targets.append((new.volume().restore.target, new.volume("logs").restore.target))
        new.finish_restores(error="too large", code="insufficient_disk_space")
    assert sorted(targets) == [("n11", "n11"), ("n13", "n13")]
    assert restore_plan.explain_unrestored(new.now, new.volume()) == "too large"
    new.send(ControlClusterBackups, action="resume")
    new.plan_restore()
    new.finish_restores()
    assert new.running()


def test_volume_that_a_user_placed_after_a_failure_is_not_reported_as_restored(world):
    new = world.lose_all_hosts(3)
    new.finish_restores("data", error="damaged")
    new.finish_restores()
    new.send(SetVolumePrimary, name="data", node_id=min(new.now.nodes))
    states = {volume["Name"]: volume["State"] for volume in restore_to_json(new.now)["Volumes"]}
    assert states == {"data": "not restored", "data.2": "restored", "data.3": "restored"}


def test_remedies_fit_a_cluster_that_was_restored_onto_one_host():
    world = World()
    world.deploy(db(replicas=1))
    world.deploy(db("other", name="other", replicas=1), service_id="s2")
    new = world.lose_all_hosts(1)
    new.finish_restores("other", error="damaged")
    new.finish_restores()
    new.send(ControlClusterBackups, action="activate", force=True)
    failure = VolumeJobResult(id="sync", error="no other node is ready")
    replica = VolumeReplica(every=60 * 10**9, last_result=failure)
    new.do(Put(object=replace(new.volume(), replica=replica), base=new.volume().version))
    commands = {
        one.code: one.remediation and one.remediation.command
        for one in status(new.now, at=new.at.wall).problems
    }
    assert commands["volume_replica_outdated"] == "shoal volume replicate --rm data"
    assert commands["restore_failed"] == "shoal volume restore --node NODE other"


def test_services_without_a_backup_or_a_matching_node_are_reported():
    world = World()
    world.deploy(db("loose", name="loose", replicas=1), Extensions(backup_schedule="off"))
    pinned = {"placement": Placement(constraints=("node.id==n1",))}
    world.deploy(db(name="pinned", replicas=1, template=pinned), service_id="s2")
    new = world.lose_all_hosts(1)
    new.finish_restores()
    assert [*restore_plan.find_unplaced_services(new.now)] == ["loose", "pinned"]
    assert new.home() == "n11"
    assert not new.mounted


def test_node_with_the_same_hostname_gets_its_labels_before_the_data_is_placed():
    world = World()
    for node_id, hostname in (("n1", "n12"), ("n2", "gone")):
        node = world.now.nodes[node_id]
        spec = replace(node.spec, labels={"role": hostname, "io.shoal.web-address": "192.0.2.1"})
        description = replace(node.description, hostname=hostname)
        world.do(Put(object=replace(node, spec=spec, description=description), base=node.version))
    world.deploy(db(replicas=1, template={"placement": Placement(constraints=("node.labels.role==n12",))}))
    new = world.lose_all_hosts(3)
    assert (new.now.nodes["n12"].spec.labels, new.volume().restore.target) == ({"role": "n12"}, "n12")
    assert new.now.cluster_restore.node_labels == {"gone": {"role": "gone"}}


def test_new_hosts_do_not_inherit_an_opt_out_of_wireguard():
    world = World()
    cluster, labels = world.now.cluster, {"io.shoal.wireguard": "false", "owner": "ops"}
    world.do(Put(object=replace(cluster, spec=replace(cluster.spec, labels=labels)), base=cluster.version))
    world.deploy(db(replicas=1))
    new = world.lose_all_hosts(1)
    assert new.now.settings["owner"] == "ops"
    assert "io.shoal.wireguard" not in new.now.settings
    assert inherit_network_settings(InitRequest(), world.now, ()).spec.labels == {}


def test_only_the_database_runs_while_its_dump_is_loaded():
    world = World()
    world.enable()
    world.deploy(
        db(replicas=1, sticky="true"), Extensions(backup_cmd=("CMD", "dump"), restore_cmd=("CMD", "load"))
    )
    world.deploy(web(), STATELESS, "s2")
    new = world.lose_all_hosts(1, is_dump=True)
    new.finish_restores()
    assert new.running()
    assert not new.running("s2")
    new.do(*restores.plan_finish(new.now, [new.volume()], "", at=1))
    new.plan_restore()
    assert new.running("s2")


def test_replicas_learn_the_same_source(world):
    new = world.lose_all_hosts(3)
    new.finish_restores()
    (signal,) = {volume.restore_signal for volume in new.now.volumes.values()}
    assert (signal.id, signal.source_slot) == (new.now.cluster_id, 1)


@pytest.mark.parametrize("hosts", [1, 3])
def test_replicas_with_a_primary_share_one_job_and_one_dump(hosts):
    world = World()
    world.enable()
    world.deploy(db(), WITH_DUMPS)
    new = world.lose_all_hosts(hosts, is_dump=True)
    (volumes,) = restores.group_by_restore(new.now)
    assert [volume.restore.backup.is_dump for volume in volumes] == [True, False, False]
    assert all(map(restores.starts_empty, volumes))
    new.finish_restores()
    assert len(new.running()) == 3


def test_jobs_are_not_repeated_and_schedules_wait_for_the_activation():
    world = World()
    world.deploy(replace(web(name="once"), mode=JOB), STATELESS)
    world.deploy(
        replace(web(name="cron"), mode=JOB), Extensions(schedule=Schedule(expression="@every 5s")), "s2"
    )
    assert world.tasks("s2")
    new = world.lose_all_hosts(1)
    new.advance(2 * DAY)
    new.wait(20, step=5)
    assert not new.mounted
    assert new.backups.run is None
    view = service_to_json(new.now.services["s2"], new.now, version=(1, 51))
    assert format_next_run(view) == "after activation"
    new.send(ControlClusterBackups, action="activate")
    new.wait(10, step=5)
    assert {new.now.tasks[task_id].service_id for task_id in new.mounted} == {"s2"}


def test_skipped_backups_of_replicas_are_reported_until_a_week_after_the_restore(world):
    def find_reports(days=0):
        found = status(new.now, at=new.at.wall + days * DAY * 10**9)
        return [one for one in (*found.problems, *found.notes) if one.code == "backup_skipped"]

    world.enable()
    world.finish_run()
    good = [
        RepositoryBackup(name, world.now.cluster_id, one.backup) for name, one in world.now.volumes.items()
    ]
    world.send(ControlClusterBackups, action="run")
    new = world.lose_all_hosts(3, earlier=good, suspect_reason="shrank")
    new.finish_restores()
    command = f"shoal service restore --latest --swarm {world.now.cluster_id} db"
    assert [(one.is_note, one.remediation.command) for one in find_reports()] == [(False, command)] * len(
        good
    )
    new.send(ControlClusterBackups, action="activate")
    assert [one.is_note for one in find_reports()] == [True] * len(good)
    assert find_reports(8) == []


def test_predecessors_backups_expire_only_after_the_activation_and_unless_one_was_skipped(world):
    new = world.lose_all_hosts(3)
    new.finish_restores()
    volume = new.volume()
    assert get_inherited_limits(new.now, volume) == get_inherited_limits(new.now) == {}
    new.send(ControlClusterBackups, action="activate")
    assert get_inherited_limits(new.now, volume) == {world.now.cluster_id: world.at.wall}
    skipped = SkippedBackup(backup=VolumeBackup(id="newer"), cluster_id=world.now.cluster_id, reason="")
    assert get_inherited_limits(new.now, replace(volume, skipped_backup=skipped)) == {}
    assert [*new.lose_all_hosts(1).now.cluster.predecessors] == [world.now.cluster_id, new.now.cluster_id]


def test_version_that_was_serving_comes_back_instead_of_a_failed_update():
    world = World()
    world.deploy(web("good", 2), STATELESS)
    world.script = lambda task: TaskState.FAILED if world.image(task) == "bad" else runs(task)
    world.deploy(web("bad", 2), STATELESS)
    assert world.status()[0] == "paused"
    assert "good" in world.images()
    assert world.lose_all_hosts(1).images() == ["good", "good"]


def test_restored_cluster_inherits_the_ownership_of_dns_records(world):
    names = {"app.example.org": DnsName(addresses=("192.0.2.1",))}
    world.do(*store_dns_state(world.now, DnsState(names=names, errors={"example.org": "timed out"})))
    assert world.lose_all_hosts(1).now.cluster.dns == DnsState(names=names)


def test_retried_volume_of_a_stopped_service_joins_its_restored_sibling():
    world = World()
    world.deploy(db("data", "logs", replicas=1))
    world.deploy(db("data", "logs", replicas=0))
    new = world.lose_all_hosts(3)
    new.do(*restores.plan_finish(new.now, [new.volume("logs")], "damaged", at=1))
    new.finish_restores()
    new.send(ControlClusterBackups, action="resume")
    new.plan_restore()
    assert new.volume("logs").restore.target == new.home()


@pytest.mark.parametrize("error", ["", "damaged"])
def test_report_describes_another_backup_only_once_it_is_restored(error):
    world = World()
    world.deploy(db(replicas=1))
    new = world.lose_all_hosts(1)
    new.do(*restores.record_omitted(new.volume(), "photo"))
    new.finish_restores()
    (before,) = restore_to_json(new.now)["Volumes"]
    assert before["State"] == "partly restored"
    new.send(RestoreVolume, name="data", target=new.home(), backups={"data": VolumeBackup(id="older", at=1)})
    new.plan_restore()
    new.finish_restores(error=error)
    (after,) = restore_to_json(new.now)["Volumes"]
    if error:
        assert after == before
    else:
        assert (after["State"], new.now.cluster_restore.volumes) == ("restored", {"data": 1})

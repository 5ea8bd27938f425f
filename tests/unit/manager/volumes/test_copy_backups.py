"""Backups and restores of copies that no volume pins, judged by what the tasks find on their nodes' disks."""

from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from manager.data.automatic_pins import find_unpinned_copies, plan_pins
from manager.data.carrying import plan_adoption
from manager.data.copies import list_copies
from manager.data.listing import list_volumes
from manager.data.omissions import Omission
from manager.data.replicas import expand_for_task
from manager.queries.backups.copies import find_known_copies
from manager.volumes.backups.controller import BackupController
from manager.volumes.backups.nodes import RepositoryBackup
from manager.volumes.backups.plan import resolve_backup_source
from manager.volumes.cluster_backups import restore_plan
from manager.volumes.cluster_backups.coverage import find_uncovered_data, list_undecided_paths
from manager.volumes.cluster_backups.survey import record_survey, survey_nodes
from manager.volumes.freezes import RecentFreezes
from node_agent.docker_api.resources.cluster.cluster_backups import restore_to_json
from node_agent.docker_api.resources.storage.service_restores import RestoreSelection, select_parts
from node_agent.docker_api.resources.storage.volumes import volume_to_json
from shoal.cli.commands.volumes.volume import _build_cluster_fields
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.changes import Put
from shoal_common.api.commands import (
    BackUpVolume,
    ControlClusterBackups,
    RemoveNode,
    RemoveService,
    RestoreService,
    RestoreVolume,
    SetBackupPolicy,
    SetVolumePrimary,
    StopVolumeJob,
)
from shoal_common.api.errors import FailedPrecondition, InvalidArgument, Unavailable
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import GlobalMode, Mount, Placement, RestartPolicy, ServiceMode
from shoal_common.api.states import Availability, NodeState
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.volume_backups import BACKUP_DAMAGED, BackupProgress
from shoal_common.api.storage.volume_transfer import VolumeInfo
from shoal_common.api.storage.volumes import STICKY_LABEL, PreviousFiles, VolumeBackup
from testkit.assertions import mentions, raises_code
from tests.remedies.admission import status
from tests.unit.manager.volumes.stateful_world import STATELESS
from tests.unit.manager.volumes.test_cluster_backups import DAY, World
from tests.unit.manager.volumes.test_single_databases import SHARED, TARGET, postgres

GLOBAL = ServiceMode(global_=GlobalMode())


def app(name, source, *constraints, target="/data", image="app", **fields):
    mount = Mount(type="bind" if source.startswith("/") else "volume", source=source, target=target)
    return postgres(mount, name=name, image=image, placement=Placement(constraints=constraints), **fields)


class Site(World):
    """Runs the real backup controller. A task that finds a volume empty leaves a marker in it."""

    def __init__(self, nodes=2):
        self.latest, self.clock = WatchedValue(None), ManualClock()
        self.files, self.retained, self.repository, self.damaged, self.found = {}, {}, {}, set(), {}
        super().__init__(nodes)

    snapshot = property(lambda self: self.now)

    def do(self, *changes):
        super().do(*changes)
        self.latest.set(self.now)

    def keep(self):
        copies = [*find_unpinned_copies(self.now, self.now.services)]
        if changes := plan_pins(self.now, copies, [(claim.node_id, claim.name) for _, claim in copies]):
            self.do(*changes)
        return super().keep() or bool(changes)

    def create_container(self, assigned):
        task = self.now.tasks[assigned.id]
        template = self.now.template_of(task)
        for mount in template.spec.container.mounts:
            place = task.node_id, expand_for_task(self.now, task, mount.source)
            self.files[place] = self.files.get(place) or f"{place[1]} of {task.node_id}"
            self.found[task.id, mount.target] = self.files[place]
        return super().create_container(assigned)

    def markers(self):
        """Return what each running replica, or the global task of each host, found at its start."""
        return {
            (
                self.now.template_of(task).service_name,
                task.slot or self.now.hostname_of(task.node_id),
                target,
            ): marker
            for (task_id, target), marker in self.found.items()
            if (task := self.now.tasks.get(task_id)) and task.is_ready and task.is_desired
        }

    def add(self, spec, extensions=STATELESS):
        self.deploy(spec, extensions, spec.name)

    def rename(self, **hostnames):
        for node_id, hostname in hostnames.items():
            node = self.now.nodes[node_id]
            self.do(
                Put(
                    object=replace(node, description=replace(node.description, hostname=hostname)),
                    base=node.version,
                )
            )

    # -- the leader ------------------------------------------------------------------------------------------
    async def propose(self, changes, **_):
        self.do(*changes)
        return self.now

    @asynccontextmanager
    async def leading(self):
        clock = SimpleNamespace(
            **{name: getattr(self.clock, name) for name in ("monotonic", "sleep", "timeout")},
            wall=lambda: self.at.wall,
        )
        controller = BackupController(
            self,
            self,
            self,
            clock,
            term=1,
            recent_freezes=RecentFreezes(clock),
            generate_id=self.request_ids.__next__,
        )
        async with background(controller.run):
            yield

    async def run(self, rounds=8):
        async with self.leading():
            for _ in range(rounds):
                await self.clock.advance(1)
                plan_step = (
                    restore_plan.plan_restore if self.now.is_inactive else restore_plan.plan_late_copies
                )
                if changes := plan_step(self.now, self.request_ids.__next__):
                    self.do(*changes)
                self.wait(5, step=5)

    async def back_up(self, **fields):
        self.enable(**fields)
        if changes := record_survey(self.now, await survey_nodes(self.now, self, self.clock, term=1)):
            self.do(*changes)
        self.advance()
        await self.run(2)
        self.finish_run()
        return self.backups.result.error

    def lose(self, *hostnames):
        """Return the restored cluster, whose nodes have these hostnames, before it has placed any data."""
        old, new = self.restore_onto(0, self.list_backups(), expected=len(hostnames)), Site(0)
        new.now, new.time, new.request_ids, new.repository = (
            old.now,
            old.time,
            self.request_ids,
            self.repository,
        )
        new.damaged, new._ids = self.damaged, old._ids
        for number, hostname in enumerate(hostnames):
            new.add_node(f"m{number}")
            new.rename(**{f"m{number}": hostname})
        new.do(*new.want().changes)
        new.settle()
        return new

    def list_backups(self):
        return [entry for entry, _ in self.repository.values()]

    def restore_service(self, name, **selection):
        (part,) = select_parts(
            self.now, [self.now.services[name]], self.list_backups(), RestoreSelection(**selection)
        )
        self.send(RestoreService, id=name, backups=part.backups)

    def overwrite(self):
        self.files = dict.fromkeys(self.files, "later")

    # -- the nodes -------------------------------------------------------------------------------------------
    def reach(self, node_id):
        if self.now.nodes[node_id].status.state is not NodeState.READY:
            raise Unavailable("down")

    async def find_missing(self, node_id, names, *, term):
        self.reach(node_id)
        return [name for name in names if (node_id, name) not in self.files]

    async def inspect(self, node_id, request):
        self.reach(node_id)
        return VolumeInfo(free=1000, is_empty=not self.files.get((node_id, request.name)))

    def swap(self, node_id, request, content):
        for task in self.now.tasks_on(node_id).values():
            assert task.state.is_terminal or request.name not in self.mounted.get(task.id, ())
        self.retained.setdefault(
            (node_id, request.name, request.restore), self.files.get((node_id, request.name))
        )
        self.files[node_id, request.name] = content

    async def execute(self, node_id, request):
        self.reach(node_id)
        if isinstance(request, ops.RestorePrevious):
            self.swap(node_id, request, self.retained.pop((node_id, request.name, request.previous)))
        elif (
            isinstance(request, ops.UndoRestore)
            and (key := (node_id, request.name, request.restore)) in self.retained
        ):
            self.files[node_id, request.name] = self.retained.pop(key)

    async def execute_with_progress(self, node_id, request, on_progress):
        self.reach(node_id)
        if isinstance(request, ops.BackUp):
            backup = VolumeBackup(id=next(self.request_ids), at=self.at.wall, size=1)
            entry = RepositoryBackup(request.entry or request.name, request.swarm, backup)
            self.repository[backup.id] = entry, self.files[node_id, request.name]
            return BackupProgress(ended=True, backup=backup)
        entry, content = self.repository[request.backup]
        if entry.volume in self.damaged:
            return BackupProgress(ended=True, error="damaged", code=BACKUP_DAMAGED)
        if isinstance(request, ops.Restore):
            self.swap(node_id, request, content)
        return BackupProgress(ended=True)


def states(site):
    return {volume["Name"]: volume["State"] for volume in restore_to_json(site.now)["Volumes"]}


@pytest.fixture
def site():
    site = Site()
    site.add(app("files", "uploads", replicas=2))
    return site


@pytest.fixture
def mixed(site):
    site.add(app("one", "single"))
    site.add(app("db", "pg", "node.hostname==n2", image="postgres:17", target=TARGET, mode=GLOBAL))
    site.add(app("a", "conf", "node.hostname==n1"))
    site.add(app("b", "conf", "node.hostname==n2"))
    site.add(app("notes", "/srv/notes"))
    return site


# -- cluster backups -----------------------------------------------------------------------------------------
@pytest.mark.parametrize("hostnames", [("n1", "n2"), ("n2", "spare", "n1")])
async def test_every_copy_returns_to_its_replica(mixed, hostnames):
    markers, tasks, volumes = mixed.markers(), {*mixed.now.tasks}, {*mixed.now.volumes}
    assert len({*markers.values()}) == 7
    assert await mixed.back_up(host_paths={"/srv/notes": True}) == ""
    assert ({*mixed.now.tasks}, {*mixed.now.volumes}) == (tasks, volumes), "no placement has changed"
    new = mixed.lose(*hostnames)
    await new.run()
    assert new.markers() == markers
    assert {*states(new).values()} == {"restored"}


async def test_replica_gets_all_of_its_copies_on_a_host_with_another_name():
    site = Site(3)
    mounts = (Mount(type="volume", source=name, target=f"/{name[:2]}") for name in ("aa", "bb-{{.Node.ID}}"))
    spec = postgres(*mounts, name="files", image="app")
    site.add(spec)
    site.add(replace(spec, mode=replace(spec.mode, replicated=replace(spec.mode.replicated, replicas=3))))
    markers = site.markers()
    assert await site.back_up() == ""
    new = site.lose("x", "y", "z")
    await new.run()
    assert new.markers() == markers
    new.send(ControlClusterBackups, action="activate")
    assert await new.back_up() == ""
    assert {copy.id.partition("@")[2] for copy in new.now.copies.values()} == {"x", "y", "z"}
    again = new.lose("p", "q", "r")
    await again.run()
    assert again.markers() == markers


async def test_global_copy_waits_for_a_node_and_never_replaces_another():
    site = Site()
    site.add(app("agent", "state", mode=GLOBAL))
    markers = site.markers()
    await site.back_up()
    new = site.lose("n2")
    await new.run()
    assert states(new) == {"state@n1": "no node", "state@n2": "restored"}
    assert [*new.markers().values()] == ["state of n2"]
    new.send(ControlClusterBackups, action="activate")
    assert await new.back_up() == ""
    (note,) = (one for one in status(new.now, at=new.at.wall).notes if "state@n1" in one.reason)
    assert note.remediation.command == "shoal volume forget state@n1"
    new.add_node("n1")
    new.settle()
    await new.run()
    assert new.markers() == markers


async def test_replica_without_its_copy_waits_until_a_user_gives_that_up(site):
    markers = site.markers()
    await site.back_up()
    site.damaged.add("uploads@n2")
    new = site.lose("n1", "n2")
    await new.run()
    assert new.markers() == {key: marker for key, marker in markers.items() if marker == "uploads of n1"}
    with raises_code(FailedPrecondition, "restore_incomplete"):
        new.send(ControlClusterBackups, action="activate")
    new.send(SetVolumePrimary, name="uploads@n2")
    await new.run(1)
    assert len(new.markers()) == 2


async def test_restore_leaves_the_files_of_a_new_host_until_they_are_moved(site):
    markers = site.markers()
    await site.back_up()
    new = site.lose("n1", "n2")
    new.files["m0", "uploads"] = "precious"
    await new.run()
    assert (states(new)["uploads@n1"], new.files.pop(("m0", "uploads"))) == ("failed", "precious")
    new.send(ControlClusterBackups, action="resume")
    await new.run()
    assert new.markers() == markers


async def test_copy_that_a_replica_has_left_is_covered_until_its_node_lacks_it(site):
    await site.back_up()
    site.change_node("n2", availability=Availability.DRAIN)
    site.wait(30, step=5)
    assert not list_copies(site.now, "uploads")["n2"].replicas
    site.files["n2", "uploads"] = "last upload"
    assert await site.back_up() == ""
    assert site.repository[site.now.copies["uploads@n2"].backup.id][1] == "last upload"
    del site.files["n2", "uploads"]
    assert await site.back_up() == ""
    assert [*states(site.lose("n1", "n2"))] == ["uploads@n1"]


async def test_live_copy_of_an_opted_out_replica_is_backed_up_beside_its_dormant_primary():
    site = Site()
    site.add(app("one", "data", "node.hostname==n1"))
    site.add(app("one", "data", "node.hostname==n2", labels={STICKY_LABEL: "false"}))
    assert (site.home(), [*site.markers().values()]) == ("n1", ["data of n2"])
    site.enable()
    site.send(ControlClusterBackups, action="disable")
    site.send(BackUpVolume, name="data")
    await site.run(2)
    assert {content for _, content in site.repository.values()} == {"data of n1", "data of n2"}
    await site.back_up()
    new = site.lose("n2")
    await new.run()
    assert new.markers() == site.markers()


async def test_copy_that_has_become_the_primary_is_restored_from_its_earlier_backup(site):
    await site.back_up()
    site.add(app("files", "uploads"))
    assert site.volume("uploads").backup is None
    new = site.lose("n1", "n2")
    await new.run()
    assert new.markers() == site.markers()


@pytest.mark.parametrize("hostnames", [("n1", "n2"), ("a", "b", "c")])
async def test_proxy_whose_volume_a_drain_has_recorded_gets_it_back(site, hostnames):
    site.add(app("proxy", "certificates", image="caddy:2"))
    (task,) = site.now.tasks_of("proxy").values()
    site.do(*plan_adoption(site.now, "certificates", site.now.nodes[task.node_id]))
    site.settle()
    assert await site.back_up() == ""
    new = site.lose(*hostnames)
    await new.run()
    assert new.markers() == site.markers()


@pytest.mark.parametrize("user", ["proxy that has failed over", "removed service", "waiting replica"])
async def test_removed_node_fails_the_backups_only_if_a_replica_waits_for_its_data(user):
    site = Site()
    site.add(app("web", "files", image="caddy" if user.startswith("proxy") else "app"))
    site.wait(5)
    (task,) = site.now.tasks.values()
    node_id = task.node_id
    site.do(*plan_adoption(site.now, "files", site.now.nodes[node_id]))
    if user == "removed service":
        site.ask(RemoveService(id="web"))
        site.wait(5)
    site.change_node(node_id, state=NodeState.DOWN)
    site.wait(10)
    site.ask(RemoveNode(id=node_id, force=user == "waiting replica"))
    site.wait(10)
    site.enable()
    site.advance()
    await site.run(30)  # for all attempts of a backup that fails
    site.finish_run()
    assert ("was removed" in site.backups.result.error) == (user == "waiting replica")
    if user.startswith("proxy"):
        new = site.lose("new")
        await new.run()
        assert new.markers() == site.markers() != {}


async def test_volume_list_shows_the_backup_of_each_copy(site):
    await site.back_up()
    (view,) = (volume_to_json(site.now, entry) for entry in list_volumes(site.now))
    shown = {node: _build_cluster_fields({"Node": node}, view)["Backup"]["ID"] for node in site.now.nodes}
    assert shown == {entry.volume.partition("@")[2]: entry.backup.id for entry in site.list_backups()}


async def test_down_node_makes_the_backup_incomplete(site):
    site.change_node("n2", state=NodeState.DOWN)
    assert mentions(await site.back_up(), "uploads@n2", "down")
    assert not site.backups.complete_as_of
    assert restore_to_json(site.lose("n1").now)["NotCovered"] == {"uploads@n2": Omission.NO_BACKUP}


async def test_node_of_the_previous_release_is_not_asked_to_save_a_copy(site):
    node = site.now.nodes["n2"]
    site.do(
        Put(object=replace(node, description=replace(node.description, feature_level=19)), base=node.version)
    )
    assert mentions(await site.back_up(), "uploads@n2", "3.0")
    assert [entry.volume for entry in site.list_backups()] == ["uploads@n1"]


async def test_remote_volume_makes_the_backup_incomplete_until_it_is_opted_out():
    site = Site()
    site.add(postgres(SHARED["nfs"]))
    assert "data" in await site.back_up()
    (problem,) = status(site.now, at=site.at.wall).problems
    assert problem.remediation.command == "shoal volume backup --schedule off data"
    site.advance(3600)
    assert site.backups.run is None, "a retry wouldn't help"
    site.send(SetBackupPolicy, name="data", schedule="off")
    assert await site.back_up() == ""
    assert (find_uncovered_data(site.now), [*site.now.volumes]) == ({"data": Omission.TURNED_OFF}, [])


async def test_volume_that_only_a_down_node_can_have_makes_the_backup_incomplete():
    site = Site()
    site.add(app("idle", "data", replicas=0))
    site.change_node("n2", state=NodeState.DOWN)
    assert "data" in await site.back_up()
    problems = {one.code: one for one in status(site.now, at=site.at.wall).problems}
    assert problems["cluster_backup_failed"].remediation.code == "select_backed_up_copy"
    site.change_node("n2", state=NodeState.READY)
    site.files["n2", "data"] = "dormant"
    assert await site.back_up() == ""
    new = site.lose("x", "y", "z")
    await new.run()
    new.add(app("idle", "data"))
    assert [*new.markers().values()] == ["dormant"]


async def test_opt_out_applies_to_later_copies(site):
    site.send(SetBackupPolicy, name="uploads", schedule="off")
    site.add_node("n3")
    site.add(app("files", "uploads", replicas=3))
    assert (await site.back_up(), site.repository) == ("", {})


async def test_host_paths_are_undecided_only_once_and_system_paths_never():
    site = Site()
    paths = (
        "/srv/a",
        "/srv/b",
        "/var/run/docker.sock",
        "/srv/app.sock",
        "/var/log/app",
        "/etc/localtime",
        "/proc",
    )
    site.add(
        postgres(*(Mount(type="bind", source=path, target=path) for path in paths), image="app", mode=GLOBAL)
    )
    assert await site.back_up() == ""
    assert [*list_undecided_paths(site.now)] == ["/srv/a", "/srv/b"]
    with raises_code(InvalidArgument, "invalid_value"):
        site.enable(host_paths={"/srv/typo": True})
    await site.back_up(host_paths={"/srv/a": True, "/srv/b": False})
    assert [entry.volume for entry in site.list_backups()] == ["/srv/a@n1", "/srv/a@n2"]
    site.enable()
    assert (list_undecided_paths(site.now), status(site.now, at=site.at.wall).notes) == ({}, ())


async def test_nested_host_paths_do_not_collide_in_a_restore():
    site, here = Site(), "node.hostname==n1"
    site.add(app("all", "/srv/app", here))
    site.add(app("part", "/srv/app/uploads", here))
    site.add(app("db", "/srv/app/db", here, image="postgres:17", target=TARGET))
    await site.back_up(host_paths={"/srv/app": True, "/srv/app/uploads": True})
    assert ({entry.volume for entry in site.list_backups()}, find_uncovered_data(site.now)) == (
        {"/srv/app@n1", "/srv/app/db"},
        {},
    )
    new = site.lose("n1", "n2")
    new.files["m0", "/srv/app/db"] = "as in the backup of /srv/app"
    await new.run(12)
    assert ({*states(new).values()}, new.files["m0", "/srv/app/db"]) == ({"restored"}, "/srv/app/db of n1")
    assert (len(new.markers()), new.volume("/srv/app/db").stale_copies) == (3, ())


# -- a volume's own backups ----------------------------------------------------------------------------------
@pytest.mark.parametrize("fields", [{"replicas": 2}, {"target": "/tmp"}, {"image": "caddy"}], ids=str)
async def test_schedule_pins_nothing_and_outlasts_its_option(fields):
    site = Site()
    site.enable()
    site.send(ControlClusterBackups, action="disable")
    site.add(app("files", "data", **fields), Extensions(backup_schedule="@daily"))
    await site.run(1)
    site.add(app("files", "data", **fields))
    site.time += DAY
    await site.run(2)
    assert {content for _, content in site.repository.values()} == {*site.markers().values()}
    assert not site.now.volumes


@pytest.mark.parametrize("schedule", ["", "@daily"])
async def test_dump_still_gets_a_primary_copy(schedule):
    site = Site()
    site.enable()
    site.send(ControlClusterBackups, action="disable")
    site.add(
        app("proxy", "data", image="caddy"), Extensions(backup_cmd=("CMD", "dump"), backup_schedule=schedule)
    )
    if not schedule:
        site.send(BackUpVolume, name="data")
    await site.run(1)
    assert resolve_backup_source(site.now, site.volume()).command == ("dump",)


@pytest.mark.parametrize("mode", [{"mode": GLOBAL}, {"replicas": 2}], ids=["global", "replicas"])
@pytest.mark.parametrize("condition", ["any", "none"])
async def test_service_restore_and_its_undo_replace_each_copy(mode, condition):
    site = Site()
    site.add(app("files", "uploads", restart_policy=RestartPolicy(condition=condition), **mode))
    markers = site.markers()
    await site.back_up()
    site.overwrite()
    site.restore_service("files")
    await site.run()
    assert (site.markers(), len({*site.files.values()})) == (markers, 2)
    site.restore_service("files", undo=True)
    await site.run()
    assert site.markers() == dict.fromkeys(markers, "later")


async def test_undo_covers_every_service_of_a_job_whose_copies_were_swapped_at_different_times(site):
    site.add(app("agent", "state", "node.hostname==n1", mode=GLOBAL))
    for at, copy in enumerate(find_known_copies(site.now).values(), 1):
        (holder,), node_id = copy.holders, copy.record.primary_node
        files = PreviousFiles(id="job", node_id=node_id, at=at, service_name=holder.service_name)
        site.do(Put(object=replace(copy.record, previous_files=(files,))))
    parts = select_parts(site.now, site.now.services.values(), (), RestoreSelection(undo=True))
    assert {name for part in parts for name in part.backups} == {"state@n1", "uploads@n1", "uploads@n2"}


@pytest.mark.parametrize("damaged", ["data", "data@n2"])
async def test_damage_to_one_copy_leaves_all_of_the_services_data_and_tasks(damaged):
    site = Site()
    site.add(app("files", "data"))
    site.add(app("files", "data", replicas=2))
    await site.back_up()
    site.overwrite()
    site.damaged.add(damaged)
    tasks = site.running("files")
    site.restore_service("files")
    await site.run(12)
    assert ({*site.files.values()}, site.running("files")) == ({"later"}, tasks)
    assert all(
        unit.restore is None and unit.restore_result.error
        for unit in (site.volume(), *site.now.copies.values())
    )


async def test_canceled_restore_is_undone_before_a_task_starts(site):
    await site.back_up()
    site.overwrite()

    def swap_and_cancel(node_id, request, content):
        Site.swap(site, node_id, request, content)
        site.send(StopVolumeJob, name="uploads@n1", is_restore=True)
        raise Unavailable("the response was lost")

    site.swap = swap_and_cancel
    backups = {"uploads@n1": site.now.copies["uploads@n1"].backup}
    site.send(RestoreVolume, name="uploads@n1", target="n1", backups=backups)
    await site.run()
    assert sorted(site.markers().values()) == ["later", "uploads of n2"]
    assert sorted(task.node_id for task in site.running("files")) == ["n1", "n2"]

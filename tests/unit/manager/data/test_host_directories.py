"""An only replica doesn't start on an empty host directory after it has filled another node's."""

import pytest
from msgspec.structs import replace

from manager.dispatcher.assign import build_assigned_task
from shoal_common.api.changes import TaskChange
from shoal_common.api.reports import MountWait
from shoal_common.api.states import Availability, TaskState
from shoal_common.api.storage.volumes import STICKY_LABEL
from testkit.assertions import mentions
from tests.unit.manager.orchestrator.conftest import runs
from tests.unit.manager.volumes.test_default_pins import PinWorld, app
from tests.unit.manager.volumes.test_single_databases import bind, nodes_of

NOTES = replace(bind("/srv/notes"), target="/data")


class DirectoryWorld(PinWorld):
    """The nodes check and report their directories as the mount gate does."""

    def __init__(self, *filled):
        super().__init__(nodes=4)
        self.filled, self.attempts = set(filled), []
        self.script = lambda task: None if self.find_wait(task) else runs(task)

    def watch(self, task):
        return build_assigned_task(self.now, task, previous=None, version=1).watched_directories

    def find_wait(self, task):
        if not task.is_desired or task.state >= TaskState.RUNNING or task.node_id in self.filled:
            return None
        for source, watched in self.watch(task).items():
            if watched.filled_on and not watched.only_warns:
                return MountWait(path=source, filled_on=watched.filled_on, source=source)
        return None

    def work(self):
        changed = super().work()
        for task in [task for task in self.now.tasks.values() if task.node_id and task.is_desired]:
            filled = tuple(self.watch(task)) if task.node_id in self.filled else ()
            status = replace(task.status, filled_mounts=filled, mount_wait=self.find_wait(task))
            if status != task.status:
                self.attempts += [task.node_id] * bool(status.mount_wait)
                self.do(TaskChange(id=task.id, status=status))
                changed = True
        return changed

    def do(self, *changes):
        """A node's later reports repeat what it knows about the directories."""
        super().do(*map(self._keep_files, changes))

    def _keep_files(self, change):
        if isinstance(change, TaskChange) and change.status and change.status.state.is_terminal:
            filled = self.now.tasks[change.id].status.filled_mounts
            return replace(change, status=replace(change.status, filled_mounts=filled))
        return change

    def drain(self, spec):
        assert self.deploy(spec).node_id == "n1"
        self.change_node("n1", availability=Availability.DRAIN)
        self.wait(30)


def test_the_replica_tries_each_node_once_and_returns_with_its_own():
    world = DirectoryWorld("n1")
    world.drain(app(NOTES))
    assert (world.alive(), sorted(world.attempts)) == ([], ["n2", "n3", "n4"])
    assert mentions(world.wanted()[0].status.err, "/srv/notes", "n1", f"{STICKY_LABEL}=false")
    assert mentions(world.explain(), "node update --availability active n1", "service update --force app")
    world.change_node("n1", availability=Availability.ACTIVE)
    world.wait(10)
    assert nodes_of(world.alive()) == ["n1"]


def test_the_replica_finds_a_node_that_has_the_files():
    world = DirectoryWorld("n1", "n4")
    world.drain(app(NOTES))
    assert nodes_of(world.alive()) == ["n4"]


@pytest.mark.parametrize("remedy", ["copy", "opt out"])
def test_the_remedies_end_the_wait(remedy):
    world = DirectoryWorld("n1")
    world.drain(app(NOTES))
    world.filled.update(["n3"] * (remedy == "copy"))
    world.change(
        app(NOTES, force_update=1) if remedy == "copy" else app(NOTES, labels={STICKY_LABEL: "false"})
    )
    assert len(world.alive()) == 1
    assert remedy != "copy" or nodes_of(world.alive()) == ["n3"]


@pytest.mark.parametrize(
    ("spec", "filled"),
    [
        (app(NOTES), ()),
        (app(NOTES, replicas=2), ("n1",)),
        (app(NOTES, image="traefik"), ("n1",)),
        (app(replace(NOTES, read_only=True)), ("n1",)),
        (app(replace(NOTES, target="/var/log/app")), ("n1",)),
        (app(replace(NOTES, source="/srv/app/logs")), ("n1",)),
        (app(replace(NOTES, source="/var/run/app")), ("n1",)),
    ],
    ids=["empty", "replicas", "proxy", "read-only", "log target", "log source", "system path"],
)
def test_other_services_fail_over(spec, filled):
    world = DirectoryWorld(*filled)
    world.drain(spec)
    assert (len(world.alive()), world.attempts) == (spec.mode.replicated.replicas, [])

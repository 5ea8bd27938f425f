"""A deploy records a revision in its own change set, saves drift first, and expires old revisions."""

import cProfile
import random

import msgspec
import pytest
from msgspec.structs import replace

from manager.controlapi.stacks.revisions import MAX_REVISIONS
from manager.orchestrator.secret_versions.plan import plan_version_gc
from manager.queries.stacks.revisions import unpack_content
from manager.store.frames import SnapshotRestorer, encode
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.changes import Put, Scale
from shoal_common.api.commands import (
    CreateNetwork,
    CreateSecret,
    DeployStack,
    RemoveService,
    RemoveStack,
    SetVolumePrimary,
)
from shoal_common.api.errors import Forbidden, InvalidArgument
from shoal_common.api.objects import Node, Service, Task, UpdateStatus
from shoal_common.api.services.autoscale import Autoscale
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.specs import Mount, NetworkSpec, SecretSpec, StackSpec
from shoal_common.api.stacks.deployments import DeploymentState, PendingRestart
from shoal_common.api.stacks.gitops import Commit, GitOpsState, Repository
from shoal_common.api.stacks.project_data import STOPPED_REPLICAS
from shoal_common.api.states import UpdateState
from testkit.assertions import raises_code
from tests.unit.manager.controlapi.stacks.stack_rig import LABELS, OPTIONS, StackRig, spec

RUNNING, FAILED = DeploymentState.RUNNING, DeploymentState.FAILED
KEY = CreateSecret(id="shop_key", spec=SecretSpec(name="shop_key", labels=LABELS, data=b"first secret"))


@pytest.fixture
def rig():
    return StackRig()


def test_revision_is_committed_with_the_services(rig):
    rig.deploy(spec("web"), spec("db"), state=RUNNING)
    revision = rig.now.current_revision("shop")
    assert rig.history() == [(1, "cli", "running")]
    assert revision.version == rig.service("web").version == rig.now.stacks["shop"].version
    assert revision.author == "root on m1"
    assert revision.summary.created == ("shop_db", "shop_web")
    assert rig.now.deployments[revision.id].services.keys() == {"shop_db", "shop_web"}


def test_unchanged_deploy_commits_nothing(rig):
    rig.deploy(spec("web"))
    assert not rig.deploy(spec("web")).changes
    # An older client expects its file to be stored, but gets no revision either.
    assert rig.deploy(spec("web"), deployment=None).changes
    assert len(rig.history()) == 1


def test_unchanged_services_are_omitted(rig):
    rig.deploy(KEY, spec("web"), spec("db"))
    rig.deploy(spec("db", "app:2"))
    changes = rig.deploy(
        rig.rotate("shop_key", b"first secret"), spec("web", "app:2"), spec("db", "app:2")
    ).changes
    written = [change.object for change in changes if isinstance(change, Put)]
    assert [item.spec.name for item in written if isinstance(item, Service)] == ["shop_web"]
    assert rig.now.secrets["shop_key"] not in written
    assert rig.now.current_revision("shop").summary.updated == ("shop_web",)


def test_retry_is_deduplicated(rig):
    command = DeployStack(
        request_id="key",
        spec=StackSpec(name="shop", text="v1"),
        parts=(rig.put(spec("web")),),
        deployment=OPTIONS,
    )
    rig.run(command)
    rig.deploy(spec("web", "app:2"))
    assert not rig.run(command).changes
    assert rig.images() == {"shop_web": "app:2"}


def test_new_revision_supersedes_the_running_one_and_inherits_its_restarts(rig):
    rig.deploy(spec("web"), spec("db"), state=RUNNING)
    web = rig.service("web")
    rig.apply(Put(object=Task(id="t", service_id=web.id, template_version=web.template_version, slot=1)))
    pending = (PendingRestart(service="shop_web", after=("shop_db",)),)
    rig.finish(RUNNING, pending_restarts=pending, pending_image_cleanup=True)
    rig.deploy(spec("db", "app:2"), state=RUNNING)
    first, second = rig.now.deployments["shop/1"], rig.now.deployments["shop/2"]
    assert (first.state, first.pending_restarts, first.pending_image_cleanup) == ("superseded", (), False)
    assert first.finished_at
    assert (second.pending_restarts, second.pending_image_cleanup) == (pending, True)


def test_drift_is_saved_before_it_is_overwritten(rig):
    rig.deploy(spec("web"))
    rig.run(rig.put(spec("web", replicas=5)))
    assert len(rig.history()) == 1
    rig.deploy(spec("web"))
    assert rig.history() == [(1, "cli", "successful"), (2, "drift", "successful"), (3, "cli", "successful")]
    drift = unpack_content(rig.now.revisions["shop/2"])
    assert drift.services["shop_web"].spec.mode.replicated.replicas == 5
    assert drift.baseline["shop_web"].spec.mode.replicated.replicas == 1


def test_change_written_back_to_the_file_is_drift(rig):
    rig.deploy(spec("web"), state=RUNNING)
    rig.run(rig.put(spec("web", replicas=5)))
    rig.deploy(text="v1, scaled", services={}, deployment=None, state=RUNNING)
    assert rig.history() == [(1, "cli", "running")]
    rig.finish(DeploymentState.SUCCESSFUL)
    rig.deploy(spec("web", "app:2"), text="v2")
    rig.roll_back()
    assert rig.service("web").spec.mode.replicated.replicas == 5
    assert rig.now.stacks["shop"].spec.text == "v1, scaled"


@pytest.mark.slow
def test_admission_cost_is_linear():
    def count_calls(size):
        rig, profile = StackRig(), cProfile.Profile()
        for image in ("app:1", "app:2"):
            mounts = [
                (Mount(type="volume", source=f"shop_{number}", target="/data"),) for number in range(size)
            ]
            profile.runcall(
                rig.deploy, *(spec(f"s{number}", image, mounts=mounts[number]) for number in range(size))
            )
        profile.runcall(rig.roll_back)
        profile.runcall(rig.deploy, *(RemoveService(id=key) for key in rig.now.services))
        return sum(entry.callcount for entry in profile.getstats())

    count_calls(1)  # fill the caches
    assert count_calls(100) < 5.1 * count_calls(20)


def test_stack_without_history_gets_a_baseline(rig):
    rig.run(rig.put(spec("web")))
    rig.deploy(spec("web", "app:2"), state=FAILED)
    assert rig.history() == [(1, "drift", "successful"), (2, "cli", "failed")]
    rig.roll_back()
    assert rig.images() == {"shop_web": "app:1"}


def test_per_object_deploy_is_one_revision(rig):
    rig.deploy(spec("web"))
    rig.run(rig.put(spec("web", "app:2")))
    rig.deploy(deployment=None, state=RUNNING)
    assert rig.history() == [(1, "cli", "successful"), (2, "api", "running")]
    assert rig.now.deployments["shop/2"].services.keys() == {"shop_web"}


def test_restarts_stops_and_autoscaling_are_not_drift(rig):
    autoscaled = Extensions(autoscale=Autoscale(min=1, max=9, per_task=10, test=("CMD-SHELL", "echo 1")))
    rig.deploy(rig.put(spec("web"), autoscaled), spec("db"), spec("cache", replicas=2))
    rig.apply(Scale(service_id=rig.service("web").id, base=rig.service("web").version, replicas=7))
    assert not rig.deploy(rig.put(spec("web"), autoscaled)).changes
    rig.run(rig.put(spec("db", force_update=1)))
    rig.run(rig.put(replace(spec("cache", replicas=0), labels={**LABELS, STOPPED_REPLICAS: "2"})))
    rig.deploy(spec("cache", replicas=2), text="v2")
    assert [source for _, source, _ in rig.history()] == ["cli", "cli"]


def test_service_that_rolled_itself_back_is_not_drift(rig):
    rig.deploy(spec("web"))
    rig.deploy(spec("web", "app:2"), state=FAILED)
    web = rig.service("web")
    status = UpdateStatus(state=UpdateState.ROLLBACK_COMPLETED)
    reverted = replace(web, spec=web.previous_spec, previous_spec=None, update_status=status)
    rig.apply(Put(object=reverted, base=web.version))
    rig.roll_back()
    assert rig.history() == [(1, "cli", "successful"), (2, "cli", "failed"), (3, "rollback", "successful")]


def test_commit_that_changes_nothing_is_stored_without_a_revision(rig):
    for commit in ("aaa", "bbb"):
        rig.deploy(spec("web"), following=GitOpsState(deployed=Commit(id=commit)))
    assert rig.now.stacks["shop"].gitops.deployed.id == "bbb"
    assert [revision.options.commit.id for revision in rig.now.revisions_of("shop")] == ["aaa"]


def test_volume_ownership_is_part_of_the_deploy_and_requires_an_administrator():
    rig = StackRig(teams=Teams(teams=(Team(name="t", stacks=("shop",), members={"ann": TeamRole.DEPLOY}),)))
    rig.apply(Put(object=Node(id="n1")))
    ownership = SetVolumePrimary(request_id="own", name="shop_data", node_id="n1")
    with raises_code(Forbidden, "admin_required"):
        rig.deploy(ownership, user="ann")
    rig.deploy(ownership, spec("db"))
    assert rig.now.volumes["shop_data"].version == rig.service("db").version


# -- retention -----------------------------------------------------------------------------------------------
def test_last_successful_revision_outlives_the_count_limit(rig):
    rig.deploy(spec("web"))
    for number in range(2, 20):
        rig.deploy(spec("web", f"app:{number}"), state=FAILED)
    assert [number for number, _, _ in rig.history()] == [1, *range(11, 20)]
    assert set(rig.now.deployments) == set(rig.now.revisions)
    assert len(rig.history()) == MAX_REVISIONS


def test_size_limit_counts_referenced_secret_versions(rig):
    rig.deploy(KEY, spec("web", secret="shop_key"))
    text = random.Random(1).randbytes(200_000).hex()
    for number in range(12):
        data = bytes([number]) * 490_000
        rig.deploy(rig.rotate("shop_key", data), spec("web", secret="shop_key"), text=text)
    # Each revision has about 230 kB of content, and all but the current one keep an old version alive.
    assert len(rig.history()) == 6


def test_revisions_keep_secret_versions_alive_until_they_expire(rig):
    rig.deploy(KEY, spec("web", secret="shop_key"), spec("db"))
    rig.deploy(RemoveService(id=rig.service("web").id), rig.rotate("shop_key", b"second"))
    assert not plan_version_gc(rig.now)
    for number in range(MAX_REVISIONS):
        rig.deploy(text=f"edit {number}")
    assert [change.numbers for change in plan_version_gc(rig.now)] == [(1,)]


def test_revision_holds_no_secret_data_or_registry_credentials(rig):
    rig.deploy(KEY, rig.put(spec("web", secret="shop_key"), auth="registry-token"))
    revision = rig.now.current_revision("shop")
    stored = msgspec.msgpack.encode((revision, unpack_content(revision)))
    assert b"shop_key" in stored
    assert b"first secret" not in stored
    assert b"registry-token" not in stored


@pytest.mark.parametrize("by_last_service", [False, True])
def test_history_is_removed_with_the_stack(rig, by_last_service):
    rig.deploy(spec("web"))
    rig.deploy(spec("web", "app:2"))
    rig.run(
        RemoveService(id=rig.service("web").id)
        if by_last_service
        else RemoveStack(request_id="rm", name="shop")
    )
    assert not any((rig.now.revisions, rig.now.deployments, rig.now.indexes.stack_revisions))


def test_history_survives_the_end_of_git_sync(rig):
    rig.deploy(spec("web"), following=GitOpsState(repository=Repository(url="https://localhost/shop")))
    rig.run(RemoveStack(request_id="rm", name="shop", repository_only=True))
    assert rig.now.stacks["shop"].gitops is None
    assert len(rig.history()) == 1


# -- storage and compatibility -------------------------------------------------------------------------------
def test_history_survives_a_snapshot(rig):
    rig.deploy(spec("web"))
    rig.deploy(spec("web", "app:2"), state=RUNNING)
    restorer = SnapshotRestorer()
    for frame in encode(rig.now):
        restorer.feed(frame)
    restored = restorer.finish()
    assert restored.revisions_of("shop") == rig.now.revisions_of("shop")
    assert (restored.deployments, restored.indexes) == (rig.now.deployments, rig.now.indexes)


def test_one_off_run_is_neither_recorded_nor_rolled_back(rig):
    def start_run(name):
        rig.run(rig.put(replace(spec(name), labels={**LABELS, RUN_OF: "db"})))

    rig.deploy(spec("db"))
    start_run("db-run-reset")
    rig.deploy(spec("db", "app:2"))
    rig.run(RemoveService(id=rig.service("db-run-reset").id))
    start_run("db-run-dump")
    rig.deploy(spec("db", "app:3"))
    rig.roll_back(2)
    assert rig.images() == {"shop_db": "app:2", "shop_db-run-dump": "app:1"}
    assert [source for _, source, _ in rig.history()] == ["cli", "cli", "cli", "rollback"]


@pytest.mark.parametrize("commit", [Commit(id="forged", at=2**62), Commit(subject="forged")])
def test_only_a_sync_records_a_commit(rig, commit):
    """A rollback would store the commit as the deployed one, against which newer commits are compared."""
    with raises_code(InvalidArgument, "invalid_value", field="Options.Commit"):
        rig.deploy(spec("web"), deployment=replace(OPTIONS, commit=commit))


@pytest.mark.parametrize("is_pruned", [False, True])
def test_administrators_rollback_keeps_a_members_mounts_confined(is_pruned):
    rig = StackRig(
        teams=Teams(teams=(Team(name="shop", stacks=("shop",), members={"ann": TeamRole.DEPLOY}),))
    )
    rig.deploy(CreateNetwork(id="net", spec=NetworkSpec(name="shop_net", labels=LABELS)), spec("web"))
    mounts = (Mount(type="volume", source="shop_data", target="/data"),)
    rig.deploy(spec("db", network="net", mounts=mounts), user="ann")
    rig.deploy(spec("web", "app:2"), RemoveService(id=rig.service("db").id) if is_pruned else spec("db"))
    rig.roll_back()
    assert (rig.service("db").confined, rig.service("web").confined) == (True, False)
    rig.roll_back(1)
    rig.roll_back(4)
    assert rig.service("db").confined

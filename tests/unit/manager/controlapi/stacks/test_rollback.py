"""A rollback restores a revision's services, secret versions and file as one new revision."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.orchestrator.secret_versions.plan import plan_version_rollout
from manager.store.apply import apply_change_set
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.changes import ChangeSet, Put, Scale
from shoal_common.api.commands import (
    CreateNetwork,
    CreateSecret,
    DeployStack,
    RemoveNetwork,
    RemoveSecret,
    RemoveService,
    RollbackStack,
    SetVolumePrimary,
)
from shoal_common.api.errors import FailedPrecondition, Forbidden, NotFound
from shoal_common.api.objects import Node
from shoal_common.api.services.autoscale import Autoscale
from shoal_common.api.services.extensions import Dependency, Extensions
from shoal_common.api.specs import (
    STACK_LABEL,
    GlobalMode,
    Limits,
    Mount,
    NetworkSpec,
    Placement,
    ReplicatedJobMode,
    Resources,
    SecretSpec,
    ServiceMode,
    VolumeOptions,
)
from shoal_common.api.stacks.deployments import DeploymentState
from shoal_common.api.stacks.gitops import Commit, GitOpsState, Repository
from shoal_common.api.states import Kind
from shoal_common.api.storage.volumes import STICKY_LABEL
from testkit.assertions import mentions, raises_code
from tests.unit.manager.controlapi.stacks.stack_rig import LABELS, OPTIONS, StackRig, spec

KEY = CreateSecret(id="shop_key", spec=SecretSpec(name="shop_key", labels=LABELS, data=b"one"))
NETWORK = CreateNetwork(id="net1", spec=NetworkSpec(name="shop_default", driver="overlay", labels=LABELS))
TEAM = Team(name="shop", stacks=("shop",), members={"ann": TeamRole.DEPLOY, "eve": TeamRole.VIEW})


@pytest.fixture
def rig():
    return StackRig()


def secret_version(service):
    return service.spec.task_template.container.secrets[0].data_version


def test_restores_updated_pruned_and_added_services_with_the_file(rig):
    rig.deploy(spec("web"), spec("worker"), spec("db"))
    rig.deploy(RemoveService(id=rig.service("worker").id), spec("web", "app:2"), spec("new"), text="v2")
    untouched = rig.service("db")
    rig.roll_back()
    assert rig.images() == dict.fromkeys(("shop_web", "shop_worker", "shop_db"), "app:1")
    assert rig.service("db") == untouched
    assert rig.service("web").update_status.state == "rollback_started"
    assert rig.now.stacks["shop"].spec.text == "v1"
    revision = rig.now.current_revision("shop")
    assert (revision.number, revision.options.rollback_to, revision.rollback_from) == (3, 1, 2)
    assert [entry.action for entry in rig.now.audit_log.values()].count("stack rollback shop") == 1
    assert not rig.deploy(spec("web"), spec("worker"), spec("db")).changes


def test_error_suggests_a_target_only_if_there_is_one(rig):
    for image, has_choice in (("app:1", False), ("app:2", True)):
        rig.deploy(spec("web", image), state=DeploymentState.FAILED)
        with pytest.raises(FailedPrecondition) as error:
            rig.roll_back()
        assert ("--to" in str(error.value)) is has_choice


def test_default_target_skips_unsuccessful_revisions(rig):
    rig.deploy(spec("web"))
    with raises_code(FailedPrecondition, "no_previous_revision"):
        rig.roll_back()
    rig.deploy(spec("web", "app:2"), state=DeploymentState.FAILED)
    rig.deploy(spec("web", "app:3"), state=DeploymentState.RUNNING)
    rig.deploy(spec("web", "app:4"))
    rig.roll_back()
    assert rig.images() == {"shop_web": "app:1"}
    rig.roll_back(3)
    assert rig.images() == {"shop_web": "app:3"}
    with raises_code(NotFound, "revision_not_found"):
        rig.roll_back(99)


def test_default_target_skips_revisions_that_only_restarted_services(rig):
    rig.deploy(spec("web"))
    rig.deploy(spec("web", "app:2"))
    rig.deploy(spec("web", "app:2", force_update=1))
    assert len(rig.history()) == 3
    rig.roll_back()
    assert rig.images() == {"shop_web": "app:1"}


def test_rollback_to_the_current_revision_undoes_only_drift(rig):
    rig.deploy(spec("web"))
    assert not rig.roll_back(1).changes
    rig.run(rig.put(spec("web", "app:2")))
    rig.roll_back(1)
    assert rig.images() == {"shop_web": "app:1"}
    assert [source for _, source, _ in rig.history()] == ["cli", "drift", "rollback"]


def test_retry_does_not_undo_the_rollback(rig):
    rig.deploy(spec("web"))
    rig.deploy(spec("web", "app:2"))
    command = RollbackStack(request_id="key", name="shop")
    assert rig.run(command).changes
    assert not rig.run(command).changes


# -- secrets and networks ------------------------------------------------------------------------------------
@pytest.mark.parametrize("is_pruned", [False, True])
def test_restores_secret_version_and_lets_a_deploy_change_it_again(rig, is_pruned):
    web = spec("web", secret="shop_key")
    rig.deploy(KEY, web, spec("db"))
    rig.deploy(rig.rotate("shop_key", b"two"), RemoveService(id=rig.service("web").id) if is_pruned else web)
    rig.roll_back()
    assert (secret_version(rig.service("web")), rig.now.secrets["shop_key"].spec.data) == (1, b"one")
    assert not plan_version_rollout(rig.now, [rig.service("web").id]).changes
    rig.deploy(rig.rotate("shop_key", b"two"), web)
    assert secret_version(rig.service("web")) == 4


def test_records_a_secret_version_that_reaches_the_service_after_the_deploy(rig):
    rig.deploy(KEY, spec("web", secret="shop_key"))
    rig.deploy(rig.rotate("shop_key", b"two"))
    assert [file.number for file in rig.now.current_revision("shop").files] == [2]
    rig.roll_back()
    assert secret_version(rig.service("web")) == 1
    assert not plan_version_rollout(rig.now, [rig.service("web").id]).changes


def test_secret_that_another_stack_uses_keeps_its_data(rig):
    web = spec("web", secret="shop_key")
    rig.deploy(KEY, web)
    rig.deploy(rig.rotate("shop_key", b"two"), web)
    rig.run(rig.put(spec("api", secret="shop_key", stack="bank")))
    restored, shared = rig.roll_back().warnings
    assert mentions(restored, "shop_key", "shop_web")
    assert mentions(shared, "shop_key")
    assert rig.now.secrets["shop_key"].spec.data == b"two"
    assert (secret_version(rig.service("web")), secret_version(rig.service("api", "bank"))) == (1, 2)


def test_removed_secret_is_destroyed_and_blocks_the_rollback(rig):
    rig.deploy(KEY, spec("web", secret="shop_key"))
    rig.deploy(rig.rotate("shop_key", b"two"), spec("web"))
    rig.run(RemoveSecret(id="shop_key", force=True))
    assert not rig.now.secret_history
    rig.run(replace(KEY, id="same-name"))
    with raises_code(FailedPrecondition, "rollback_unavailable", kind="secret", name="shop_key"):
        rig.roll_back()


@pytest.mark.parametrize("is_recreated", [False, True])
def test_network_is_found_by_name_or_recreated(rig, is_recreated):
    rig.deploy(NETWORK, spec("web", network="shop_default"))
    rig.deploy(spec("web"))
    rig.run(RemoveNetwork(id="net1"))
    if is_recreated:
        rig.run(replace(NETWORK, id="net2"))
    rig.roll_back()
    network = rig.now.get_by_name(Kind.NETWORK, "shop_default")
    assert (network.id == "net2") is is_recreated
    assert rig.service("web").spec.task_template.networks[0].target == network.id != "net1"


def test_missing_external_network_blocks_the_rollback(rig):
    rig.run(CreateNetwork(id="net1", spec=NetworkSpec(name="proxy", driver="overlay")))
    rig.deploy(spec("web", network="proxy"))
    rig.deploy(spec("web"))
    rig.run(RemoveNetwork(id="net1"))
    with raises_code(FailedPrecondition, "rollback_unavailable", kind="network", name="proxy"):
        rig.roll_back()


# -- services ------------------------------------------------------------------------------------------------
def test_private_images_keep_their_credentials(rig):
    rig.deploy(
        rig.put(spec("web", "localhost/a:1"), auth="for-a"),
        rig.put(spec("db", "localhost/b:1"), auth="for-b"),
    )
    rig.deploy(RemoveService(id=rig.service("db").id), rig.put(spec("web", "localhost/c:1"), auth="for-c"))
    rig.roll_back()
    assert (rig.service("web").registry_auth, rig.service("db").registry_auth) == ("for-a", "for-b")
    for number in range(10):
        rig.deploy(text=f"edit {number}")
    assert rig.now.stacks["shop"].registry_auth.keys() == {"localhost/a", "localhost/b"}


def test_keeps_autoscaled_replicas_and_does_not_undo_a_restart(rig):
    autoscaled = Extensions(autoscale=Autoscale(min=1, max=9, per_task=10, test=("CMD-SHELL", "echo 1")))
    rig.deploy(rig.put(spec("web"), autoscaled), spec("db"))
    rig.deploy(rig.put(spec("web", "app:2"), autoscaled), spec("db", force_update=1))
    rig.apply(Scale(service_id=rig.service("web").id, base=rig.service("web").version, replicas=7))
    restarted = rig.service("db")
    rig.roll_back()
    assert (rig.images()["shop_web"], rig.service("web").spec.mode.replicated.replicas) == ("app:1", 7)
    assert rig.service("db") == restarted


def test_only_changed_jobs_run_again(rig):
    def job(name, image="app:1"):
        return replace(spec(name, image), mode=ServiceMode(replicated_job=ReplicatedJobMode()))

    rig.deploy(job("migrate"), job("seed"))
    rig.deploy(job("migrate", "app:2"))
    (warning,) = rig.roll_back().warnings
    assert mentions(warning, "shop_migrate")
    assert (rig.service("migrate").job_iteration, rig.service("seed").job_iteration) == (2, 0)


def test_service_whose_mode_changed_is_recreated(rig):
    rig.deploy(spec("web"), spec("db"))
    rig.run(RemoveService(id=rig.service("web").id))
    rig.deploy(replace(spec("web"), mode=ServiceMode(global_=GlobalMode())))
    rig.roll_back(1)
    assert rig.service("web").spec.mode.replicated.replicas == 1


def test_reversed_dependency_is_restored(rig):
    def after(name):
        return Extensions(depends_on=(Dependency(service=f"shop_{name}"),))

    rig.deploy(rig.put(spec("a"), after("b")), spec("b"))
    rig.deploy(spec("a"), rig.put(spec("b"), after("a")))
    rig.roll_back()
    assert (rig.service("a").extensions, rig.service("b").extensions) == (after("b"), Extensions())


@pytest.mark.parametrize("is_pruned", [False, True])
def test_constraint_that_excludes_a_moved_volume_blocks_the_rollback(rig, is_pruned):
    rig.apply(Put(object=Node(id="n1")), Put(object=Node(id="n2")))
    options = VolumeOptions(labels={STICKY_LABEL: "true"})
    mounts = (Mount(type="volume", source="shop_data", target="/data", volume_options=options),)
    rig.deploy(spec("web"), spec("db", mounts=mounts, placement=Placement(constraints=("node.id == n1",))))
    rig.deploy(RemoveService(id=rig.service("db").id) if is_pruned else spec("db", mounts=mounts))
    rig.run(SetVolumePrimary(request_id="move", name="shop_data", node_id="n2"))
    with raises_code(FailedPrecondition, "volume_node_excluded"):
        rig.roll_back()


# -- Git and teams -------------------------------------------------------------------------------------------
def deploy_commit(rig, commit, service_spec):
    state = GitOpsState(repository=Repository(url="https://localhost/shop"), deployed=Commit(id=commit))
    rig.deploy(service_spec, following=state)


def get_commits(rig):
    state = rig.now.stacks["shop"].gitops
    return state.deployed.id, state.rejected.id


def test_git_stack_skips_the_branch_head(rig):
    for commit in "abc":
        deploy_commit(rig, commit, spec("web", f"app:{commit}"))
    rig.roll_back()
    assert get_commits(rig) == ("b", "c")
    rig.roll_back(1)
    assert get_commits(rig) == ("a", "c")
    rig.roll_back(3)
    assert get_commits(rig) == ("c", "")


def test_undoing_a_manual_deploy_abandons_no_commit(rig):
    deploy_commit(rig, "a", spec("web"))
    deploy_commit(rig, "b", spec("web"))
    rig.deploy(spec("web", "app:2"))
    rig.roll_back()
    assert get_commits(rig) == ("b", "")


def test_team_member_can_roll_back_a_git_stack():
    rig = StackRig(teams=Teams(teams=(TEAM,)))
    rig.run(NETWORK)
    for commit in "ab":
        deploy_commit(rig, commit, spec("web", f"app:{commit}", network="net1"))
    with raises_code(Forbidden, "stack_read_only"):
        rig.roll_back(user="eve")
    rig.roll_back(user="ann")
    revision = rig.now.current_revision("shop")
    assert (revision.author, revision.team_member, get_commits(rig)) == ("ann on m1", "ann", ("a", "b"))
    assert rig.service("web").confined


def test_rollback_is_readmitted_under_the_callers_rights():
    rig = StackRig(teams=Teams(teams=(TEAM,)))
    rig.deploy(NETWORK, spec("web", network="net1", mounts=(Mount(type="bind", source="/", target="/host"),)))
    rig.deploy(spec("web", network="net1"))
    with raises_code(Forbidden, "restricted_option"):
        rig.roll_back(user="ann")
    assert rig.roll_back().changes


def test_team_member_can_reference_objects_created_in_the_same_change_set():
    rig = StackRig(teams=Teams(teams=(TEAM,)))
    rig.deploy(NETWORK, KEY, spec("web", network="net1", secret="shop_key"), user="ann")
    other = CreateNetwork(id="net2", spec=replace(NETWORK.spec, name="shop_other"))
    rig.deploy(other, spec("web", network="shop_other"), user="ann")
    rig.run(RemoveNetwork(id="net1"))
    rig.roll_back(user="ann")
    assert rig.now.get_by_name(Kind.NETWORK, "shop_default") is not None

    # Declaring a network with the name or ID of someone else's does not grant access to it.
    rig.run(CreateNetwork(id="net3", spec=NetworkSpec(name="shop_private", labels={STACK_LABEL: "bank"})))
    for network in (
        replace(other, id="net3"),
        CreateNetwork(id="net4", spec=replace(other.spec, name="shop_private")),
    ):
        with pytest.raises((Forbidden, NotFound)):
            rig.deploy(network, spec("web", network="shop_private"), user="ann")


def test_rollback_is_subject_to_the_current_quota():
    rig = StackRig(teams=Teams(teams=(TEAM,)))
    limits = Resources(limits=Limits(memory_bytes=1 << 30))
    rig.deploy(NETWORK, spec("web", network="net1", replicas=4, resources=limits), user="ann")
    rig.deploy(spec("web", network="net1", resources=limits), user="ann")
    cluster = replace(rig.now.cluster, teams=Teams(teams=(replace(TEAM, limit_memory=2 << 30),)))
    rig.apply(Put(object=cluster, base=cluster.version))
    with raises_code(Forbidden, "quota_exceeded"):
        rig.roll_back(user="ann")


@pytest.mark.parametrize("is_rollback", [True, False])
def test_revision_conflicts_with_a_concurrent_update_of_a_service_that_it_would_not_change(rig, is_rollback):
    rig.deploy(spec("web"), spec("db"))
    rig.deploy(spec("web", "app:2"), spec("db"))
    parts = (rig.put(spec("web")), rig.put(spec("db")))
    deploy = DeployStack(request_id="late", spec=rig.now.stacks["shop"].spec, parts=parts, deployment=OPTIONS)
    planned = admit(rig.now, RollbackStack(request_id="late", name="shop") if is_rollback else deploy)
    rig.run(rig.put(spec("db", "app:3")))
    _, result = apply_change_set(rig.now, rig.now.version + 1, ChangeSet(at=0, changes=planned.changes))
    assert mentions(str(result), rig.service("db").id)

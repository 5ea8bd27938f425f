"""A commit to a team's stack is authorized like a member's deployment, unless the sync is exempt."""

import pytest
from msgspec.structs import replace

from manager.access.teams.git_syncs import explain_excess, needs_review
from manager.access.teams.variables import list_owners
from manager.controlapi.control import admit
from node_agent.docker_api.resources.stacks.gitops_setup import RepositoryUpdate, plan_sync
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import ALLOW_HOST_PATHS_LABEL, ClusterSpec
from shoal_common.api.commands import AsUser, CreateSecret, DeployStack, RemoveService, SetStackRepository
from shoal_common.api.errors import Forbidden, NotFound
from shoal_common.api.specs import STACK_LABEL, ContainerSpec, NetworkAttachmentConfig, SecretSpec, StackSpec
from shoal_common.api.stacks.deployments import DeploymentOptions, DeploymentSource
from shoal_common.api.stacks.gitops import Commit, GitOpsState, Repository
from testkit.snapshots import apply_changes
from tests.remedies.admission import status
from tests.unit.manager.access.teams.test_scope import (
    BANK,
    LIMITED,
    SHOP,
    made,
    mounting,
    service,
    swarm,
    web,
    with_secret,
)

REPOSITORY = Repository(url="https://localhost/shop.git", path="stack.yml")


def create(spec, **extensions):
    return made(replace(spec, labels={STACK_LABEL: "shop"}), **extensions)


EXCESSES = {
    "host path": create(mounting("/etc", kind="bind")),
    "volume": create(mounting("bank_data")),
    "secret": create(with_secret("bank_key", "x-bank")),
    "network": create(service("shop_db", networks=(NetworkAttachmentConfig(target="w-bank"),))),
    "capability": create(
        service("shop_db", container=ContainerSpec(image="db", capability_add=("CAP_SYS_ADMIN",)))
    ),
    "upload": create(service("shop_db", container=ContainerSpec(image="shoal-upload/bank:0123456789ab"))),
    "hostname": create(service("shop_db"), web=web("bank.example.org", "/login")),
}


def run(snapshot, command):
    return apply_changes(snapshot, *admit(snapshot, command).changes)


def synced(*teams, is_unrestricted=False, labels=None):
    snapshot = swarm(*teams)
    cluster = replace(snapshot.cluster, spec=ClusterSpec(labels=labels or {}))
    snapshot = apply_changes(snapshot, Put(object=cluster, base=cluster.version))
    sync = GitOpsState(repository=REPOSITORY, is_unrestricted=is_unrestricted)
    return run(snapshot, SetStackRepository(request_id="sync", name="shop", following=sync))


def commit(snapshot, *parts):
    head = Commit(id="c1")
    return run(
        snapshot,
        DeployStack(
            request_id="commit",
            spec=StackSpec(name="shop", text="#"),
            parts=parts,
            following=replace(snapshot.stacks["shop"].gitops, deployed=head),
            deployment=DeploymentOptions(source=DeploymentSource.GIT, commit=head),
        ),
    )


@pytest.mark.parametrize("name", EXCESSES)
def test_commit_gets_the_same_refusal_as_a_member(name):
    deploy = DeployStack(request_id="r", spec=StackSpec(name="shop", text="#"), parts=(EXCESSES[name],))
    with pytest.raises(Forbidden) as member:
        admit(synced(), AsUser(person="ann", command=deploy))
    with pytest.raises(Forbidden) as sync:
        commit(synced(), EXCESSES[name])
    assert (sync.value.code, str(sync.value)) == (member.value.code, str(member.value))


@pytest.mark.parametrize("name", sorted(EXCESSES.keys() - {"hostname"}))  # a service may keep its hostnames
def test_exempt_sync_may_exceed_the_restrictions_and_a_review_finds_that(name):
    after = commit(synced(is_unrestricted=True), EXCESSES[name])
    assert not after.services["new"].confined
    assert "shop_db" in explain_excess(after, list_owners(after, "shop")["shop"], "shop")


def test_commit_within_the_restrictions_is_confined_and_needs_no_exemption():
    after = commit(synced(), create(with_secret("shop_key", "x-shop")))
    assert (after.services["new"].confined, after.stacks["shop"].gitops.deployed.id) == (True, "c1")
    assert explain_excess(after, list_owners(after, "shop")["shop"], "shop") == ""


def test_commit_cannot_touch_other_stacks_or_exceed_the_quota():
    secret = CreateSecret(
        id="new", spec=SecretSpec(name="bank_next", labels={STACK_LABEL: "shop"}, data=b"1")
    )
    for snapshot, part in (
        (synced(), secret),
        (synced(), RemoveService(id="s-bank")),
        (synced(LIMITED, BANK), create(service("shop_db"))),
    ):
        with pytest.raises((Forbidden, NotFound)):
            commit(snapshot, part)


def test_commit_may_mount_and_pin_an_allowed_host_path():
    snapshot = synced(labels={ALLOW_HOST_PATHS_LABEL: "/srv/shop"})
    part = create(mounting("/srv/shop", kind="bind"), sticky_paths=("/srv/shop",))
    assert commit(snapshot, part).services["new"].extensions.sticky_paths == ("/srv/shop",)


def test_shared_stack_has_the_restrictions_of_both_teams():
    with pytest.raises(Forbidden):
        commit(synced(SHOP, replace(BANK, stacks=("bank", "shop"))), EXCESSES["secret"])


def test_stack_without_a_team_is_not_restricted():
    assert "new" in commit(synced(BANK), EXCESSES["host path"]).services


def test_stored_sync_from_before_the_restrictions_is_restricted_until_its_review():
    snapshot = synced(is_unrestricted=None)
    assert needs_review(snapshot.stacks["shop"].gitops)
    with pytest.raises(Forbidden):
        commit(snapshot, EXCESSES["host path"])


@pytest.mark.parametrize(
    ("choice", "expected"), [(None, (True, "cause")), (True, (True, "")), (False, (False, ""))]
)
def test_exemption_by_the_upgrade_is_reported_until_an_administrator_decides(choice, expected):
    snapshot = synced()
    stack = snapshot.stacks["shop"]
    sync = replace(stack.gitops, is_unrestricted=True, upgrade_exemption="cause")
    snapshot = run(
        snapshot, SetStackRepository(request_id="r", name="shop", following=sync, version=stack.version)
    )
    (problem,) = (item for item in status(snapshot, at=0).problems if item.code == "stack_sync_unrestricted")
    assert "cause" in problem.reason
    after = plan_sync(snapshot, "shop", RepositoryUpdate(unrestricted=choice))
    assert (after.is_unrestricted, after.upgrade_exemption) == expected
    assert plan_sync(snapshot, "other", RepositoryUpdate(unrestricted=choice)).is_unrestricted is bool(choice)

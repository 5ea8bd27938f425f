"""Changing one option of a sync keeps the others, but a credential never moves to another server."""

import pytest
from msgspec.structs import replace

from manager.store.snapshot import EMPTY_SNAPSHOT
from node_agent.docker_api.resources.gitops_setup import RepositoryUpdate, plan_sync
from shoal_common.api.changes import Put
from shoal_common.api.objects import Stack
from shoal_common.api.specs import StackSpec
from shoal_common.api.stacks.gitops import GitOpsState, Repository
from testkit.snapshots import apply_changes

STORED = Repository(
    url="https://host/a.git",
    every=0,
    credential="token",
    age_key="age",
    webhook="hook",
    prune=True,
    files=("prod.yaml",),
    profiles=("admin",),
    variables={"A": "1", "B": "1"},
)


def update(**fields):
    stack = Stack(id="shop", spec=StackSpec(name="shop"), gitops=GitOpsState(repository=STORED))
    return plan_sync(
        apply_changes(EMPTY_SNAPSHOT, Put(object=stack)), "shop", RepositoryUpdate(**fields)
    ).repository


def test_other_options_and_variables_are_kept():
    updated = update(url=STORED.url, variables={"B": "2"}, keep=("Every", "Credential", "AgeKey", "Prune"))
    assert updated == replace(STORED, webhook="", variables={"A": "1", "B": "2"})


@pytest.mark.parametrize(
    ("url", "credential"),
    [
        ("https://ann@host/b.git", "token"),
        ("https://other/a.git", ""),
        ("https://host:8443/a.git", ""),
        ("http://host/a.git", ""),
        ("git@host:a.git", ""),
    ],
)
def test_credential_is_kept_only_for_its_server(url, credential):
    assert update(url=url, keep=("Credential",)).credential == credential


def test_request_can_reset_a_list_but_cannot_name_the_secret_of_the_local_files():
    updated = update(url=STORED.url, profiles=(), local_files="other_local-files", is_like_clone=True)
    assert (updated.files, updated.profiles) == (STORED.files, None)
    assert (updated.local_files, updated.is_like_clone) == ("", False)

"""Changing one option of a sync keeps the others, but a credential never moves to another server."""

import asyncio
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from manager.store.snapshot import EMPTY_SNAPSHOT
from node_agent.docker_api.resources.stacks.gitops_setup import RepositoryUpdate, plan_sync
from node_agent.gitops import plan_subprocess
from shoal.deploy.git.messages import PreparedCommit, RenderedCommit
from shoal_common.api.changes import Put
from shoal_common.api.objects import Secret, Stack
from shoal_common.api.specs import SecretSpec, StackSpec
from shoal_common.api.stacks.gitops import Commit, GitOpsState, Repository
from shoal_common.api.stacks.local_files import LocalFile, LocalFiles, LocalFilesUpdate
from testkit.snapshots import apply_changes, snapshot_with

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


@pytest.mark.parametrize(("age", "is_checked"), [(50, False), (150, True)])
def test_preview_compares_running_values_if_a_file_predates_the_stored_one(monkeypatch, age, is_checked):
    repository, commit = Repository(url=STORED.url, local_files="files"), Commit(id="abcdef0")
    sync = GitOpsState(repository=repository, deployed=commit)
    data = msgspec.msgpack.encode(LocalFiles(files={".env": LocalFile(data=b"PW=rotated")}))
    snapshot = snapshot_with(
        Stack(id="shop", spec=StackSpec(name="shop", author=commit.author_label), gitops=sync),
        Secret(id="x", spec=SecretSpec(name="files", data=data)),
        at=900,
    )

    async def render(job, _):
        return job, RenderedCommit()

    async def prepare(job, *_, **__):
        return PreparedCommit(preview={"Checked": job.is_takeover})

    planner = plan_subprocess.DeployPlanner(SimpleNamespace(wall=lambda: 1000), "")
    monkeypatch.setattr(planner, "_render", render)
    monkeypatch.setattr(planner, "_prepare", prepare)
    local = LocalFilesUpdate(files={".env": LocalFile(data=b"PW=other", age=age)})
    preview = asyncio.run(planner.preview(snapshot, "shop", repository, commit, None, update=local))
    assert preview["Checked"] is is_checked

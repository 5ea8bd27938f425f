"""The Git client against a real server."""

import pytest

from node_agent.gitops.git import RepositoryError, temporary_checkout
from shoal_common.api.stacks import gitops
from testkit.git_server import Repository, serve_repository


@pytest.mark.slow
@pytest.mark.parametrize("ref", ["main", "lightweight", "annotated", "nested"])
async def test_ref_resolves_to_its_commit_and_history(tmp_path, ref):
    repository = Repository(tmp_path)
    first, second = repository.push("First"), repository.push("Second")
    repository.git("tag", "lightweight")
    repository.git("tag", "-m", "Release", "annotated")
    repository.git("tag", "-m", "Promote", "nested", "annotated")
    repository.git("push", "--quiet", "--tags", str(repository.bare))
    with serve_repository(repository):
        source = gitops.Repository(url=repository.url, ref=ref)
        with temporary_checkout(tmp_path / "clones", tmp_path / "keys", source, b"") as checkout:
            head, name = await checkout.fetch_head()
            commit = await checkout.fetch(name)
            assert (head, commit.id, commit.subject) == (second, second, "Second")
            assert await checkout.descends_from(gitops.Commit(id=first), name)


@pytest.mark.slow
async def test_token_does_not_follow_a_redirect_to_another_server(tmp_path):
    old, new = Repository(tmp_path, "old"), Repository(tmp_path)
    commit = new.push("First")

    async def fetch_head(url, token):
        source = gitops.Repository(url=url.removesuffix(old.bare.name) + "ops")
        with temporary_checkout(tmp_path / "clones", tmp_path / "keys", source, token) as checkout:
            return (await checkout.fetch_head())[0]

    with serve_repository(old, "ann:token"):
        assert await fetch_head(old.url, b"ann:token") == commit
    with serve_repository(new), serve_repository(old, moved_to=new.url):
        assert await fetch_head(old.url, b"") == commit
        with pytest.raises(RepositoryError, match=new.url):
            await fetch_head(old.url, b"ann:token")


@pytest.mark.slow
async def test_sha256_repository_is_fetched(tmp_path, monkeypatch):
    monkeypatch.setenv("GIT_DEFAULT_HASH", "sha256")
    repository = Repository(tmp_path)
    pushed = repository.push("First", file="text")
    with serve_repository(repository):
        source = gitops.Repository(url=repository.url)
        with temporary_checkout(tmp_path / "clones", tmp_path / "keys", source, b"") as checkout:
            _, name = await checkout.fetch_head()
            assert ((await checkout.fetch(name)).id, len(pushed)) == (pushed, 64)

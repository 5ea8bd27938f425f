"""A deployed file that Git ignores is never deleted because Git gave no answer, or a wrong one."""

import os
from types import SimpleNamespace

import pytest

from shoal.client.errors import CliError
from shoal.deploy.git_query import NotARepository, Unknown, ask_git
from shoal.deploy.project.files import trees
from shoal.deploy.project.files.git import filter_ignored
from shoal.deploy.project.files.notes import describe_changes
from shoal_common.api.stacks.project_files import Comparison
from testkit.assertions import mentions
from tests.unit.worker.project_files.rig import Site, git, write

GUARDS = (trees.keep_excluded, lambda transfer: trees.keep_missing(SimpleNamespace(root="/"), transfer))


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    write(site.local, {".gitignore": "*.crt", "certs/README": "1"})
    git(site.local, "git init -q; git add -A")
    return site


def list_without_certificate(site):
    transfer = site.list()
    transfer.comparison = Comparison(deleted=(b"certs/old.txt", b"certs/site.crt"))
    return transfer


@pytest.mark.parametrize(
    "damage",
    [
        "",
        "rm .git/HEAD; git init -q ..",
        "echo [ >.git/config",
        "echo x >.git/index",
        "rm -rf .git; echo gitdir: gone >.git",
    ],
)
def test_unknown_answer_stops_only_a_deletion(site, monkeypatch, damage):
    if damage:
        git(site.local, damage)
    else:
        monkeypatch.setenv("PATH", str(site.root))
    transfer = list_without_certificate(site)
    for guard in GUARDS:
        with pytest.raises(CliError) as error:
            guard(transfer)
        assert mentions(error.value.message, "./certs/site.crt", "git")
    transfer.comparison = Comparison(copied=1)
    assert not any(guard(transfer) for guard in GUARDS)
    assert any(transfer.git_failure.cause in note for note in describe_changes([transfer]))


def test_variables_of_an_alias_or_a_hook_are_ignored(site, monkeypatch):
    for name in ("DIR", "WORK_TREE", "INDEX_FILE", "COMMON_DIR", "CEILING_DIRECTORIES"):
        monkeypatch.setenv(f"GIT_{name}", str(site.local / "certs"))
    monkeypatch.setenv("GIT_LITERAL_PATHSPECS", "1")
    for guard in GUARDS:
        assert guard(transfer := list_without_certificate(site))
        assert transfer.kept == [b"certs/site.crt"]


def test_submodules_and_links_do_not_spoil_the_answer(site):
    write(site.local, {"theme/.gitignore": "*.css"})
    entry = f"git update-index --add --cacheinfo 160000,{'1' * 40}"
    git(site.local, f"git init -q theme; {entry},theme; {entry},unfetched; ln -s certs link")
    paths = (b"link", b"link/a", b"theme/a.css", b"theme/b", b"unfetched/a", b"certs/site.crt")
    assert filter_ignored(str(site.local), paths) == {b"theme/a.css", b"certs/site.crt"}


def test_timeout_is_unknown_and_a_plain_directory_is_no_repository(site):
    (site.local / ".git/config").unlink()
    os.mkfifo(site.local / ".git/config")
    assert isinstance(ask_git(str(site.local), "ls-files", timeout=0.01), Unknown)
    assert ask_git(str(site.data), "ls-files") == NotARepository()

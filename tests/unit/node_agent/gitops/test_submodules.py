"""Submodules are fetched as in a clone, from Git servers only, and without leaking the credential."""

import asyncio
from contextlib import closing

import pytest

from node_agent.gitops.git import temporary_checkout
from node_agent.gitops.submodules import fetch_submodules, iter_fetch_urls, resolve_url
from shoal.deploy.git.files import RepositoryFiles
from shoal.deploy.git.messages import RenderJob
from shoal_common.api.stacks import gitops
from testkit.git_server import Repository, serve_repository


@pytest.mark.slow
def test_submodules_are_fetched_with_the_credential_of_their_server(tmp_path, monkeypatch):
    shop, theme, icons, other = (Repository(tmp_path, name) for name in ("shop", "theme", "icons", "other"))
    icons.push("Icons", icon="icon\n")
    other.push("Other", file="other")
    theme.add_submodule("icons", icons)
    theme.push("Theme", css="pinned\n")
    # The other server would accept the token, which has the username `git` if its URL names none.
    with serve_repository(shop, "ann:token"), serve_repository(other, "git:token"):
        shop.add_submodule("lib/theme", theme)
        shop.add_submodule("elsewhere", other, other.url)
        shop.add_submodule("path", other, str(other.bare))
        shop.add_submodule("file", other, other.bare.as_uri())
        commit = shop.push("Shop", __gitattributes="css eol=crlf\n")
        theme.push("Later", css="later\n")
        source = gitops.Repository(url=shop.url.replace("//", "//ann@"))
        with temporary_checkout(tmp_path / "clones", tmp_path / "keys", source, b"token") as checkout:
            asyncio.run(checkout.fetch("HEAD"))
            submodules = asyncio.run(fetch_submodules(checkout, commit))
            assert submodules.errors.keys() == {"elsewhere", "path", "file"}
            monkeypatch.chdir(checkout.directory)
            job = RenderJob(stack="shop", commit=commit, path="", submodules=submodules)
            with closing(RepositoryFiles(job)) as files:
                files.extract(str(tmp_path / "files"))
                for path, data in {"lib/theme/css": b"pinned\n", "lib/theme/icons/icon": b"icon\n"}.items():
                    assert files.read(path) == (tmp_path / "files" / path).read_bytes() == data
                assert not files.is_submodule_missing
                with pytest.raises(OSError, match="authentication required"):
                    files.read("elsewhere/file")
                assert files.is_submodule_missing


@pytest.mark.parametrize(
    ("parent", "url", "expected"),
    [
        ("https://host/a/shop.git/", "../theme.git", ["https://host/a/theme.git"]),
        ("git@host:a/shop.git", "../../b/theme", ["git@host:b/theme"]),
        ("git@host:shop.git", "../theme", ["git@host:theme"]),
        ("https://host/shop", "git@host:a/theme", ["https://host/a/theme"]),
        (
            "ssh://git@host:2222/shop",
            "https://host/theme",
            ["https://host/theme", "ssh://git@host:2222/theme"],
        ),
        ("git@host:shop", "git@other:theme", []),
    ],
)
def test_submodule_urls(parent, url, expected):
    assert [*iter_fetch_urls(parent, resolve_url(parent, url))] == expected

"""The files of a commit never lead to those of the manager that deploys it."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from shoal.client.errors import CliError
from shoal.deploy.git.checkout import extract_commit, is_within
from shoal_common.api.stacks.gitops import derive_project_name
from testkit.assertions import GoldenTable
from testkit.git_server import Repository

GOLDEN = GoldenTable("cli_messages")


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Repository:
    made = Repository(tmp_path)
    monkeypatch.chdir(made.tree)
    return made


def test_an_unchanged_file_keeps_its_time(repository: Repository, tmp_path: Path) -> None:
    times = []
    for number, text in enumerate(("one", "two")):
        commit = repository.push(text, changed=text, same="same")
        top = tmp_path / f"files{number}"
        extract_commit(commit, str(top))
        times.append([(top / name).stat().st_mtime for name in ("changed", "same")])
        assert (top / "changed").read_text() == text
    (first_changed, first_same), (second_changed, second_same) = times
    assert (first_changed != second_changed, first_same) == (True, second_same)


@pytest.mark.parametrize("target", ["/etc/passwd", "../../x", "folder/../../x"])
def test_links_that_lead_out_are_refused(repository: Repository, tmp_path: Path, target: str) -> None:
    os.symlink(target, repository.tree / "link")
    with GOLDEN.raises(CliError, "repository: symlink escapes"):
        extract_commit(repository.push("Link"), str(tmp_path / "files"))


def test_paths_count_by_where_they_lead(tmp_path: Path) -> None:
    os.symlink("/etc", tmp_path / "out")
    os.symlink("in", tmp_path / "link")
    assert is_within(str(tmp_path), f"{tmp_path}/link/x")
    for path in ("/etc/passwd", f"{tmp_path}/out/passwd", f"{tmp_path}/../x", f"{tmp_path}x"):
        assert not is_within(str(tmp_path), path)


@pytest.mark.parametrize(
    ("address", "name"),
    [
        ("https://git.example.org/Shop.git#main:compose.yaml", "shop"),
        ("git@git.example.org:ann/shop#:compose.yaml", "shop"),
        ("git@git.example.org:shop.git#:compose.yaml", "shop"),
        ("https://git.example.org/ops#main:web/shop/compose.yaml", "shop"),
    ],
)
def test_a_project_is_called_as_its_folder(address: str, name: str) -> None:
    assert derive_project_name(address) == name

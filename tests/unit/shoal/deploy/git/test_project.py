"""The files of a commit never lead to those of the manager that deploys it."""

import os
from pathlib import Path

import pytest

from shoal.client.errors import CliError
from shoal.deploy.confinement import is_within
from shoal.deploy.git.checkout import add_local_file, extract_commit
from shoal.deploy.git.project import check_builds
from shoal.deploy.project.files.sources import Checkout
from shoal_common.api.stacks.gitops import derive_project_name
from shoal_common.api.stacks.local_files import LocalFile
from testkit.git_server import Repository
from tests.unit.stack_specs.compose.compose_projects import project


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


@pytest.mark.parametrize("target", ["{outside}", "../private", "loop/../out/private"])
def test_link_that_leads_out_is_copied_but_not_followed(
    repository: Repository, tmp_path: Path, target: str
) -> None:
    outside, root = tmp_path / "private", tmp_path / "files"
    outside.mkdir()
    links = {"link": target.format(outside=outside), "loop": "loop", "out": str(tmp_path)}
    for name, text in links.items():
        os.symlink(text, repository.tree / name)
    extract_commit(repository.push("Link"), str(root))
    assert os.readlink(root / "link") == links["link"]
    loaded = project(f"services: {{web: {{build: {root}/link}}}}")
    assert Checkout(loaded, str(root)).locate(f"{root}/link").kind == "unknown"
    with pytest.raises(CliError, match="outside"):
        check_builds(loaded, str(root))
    with pytest.raises(CliError, match="outside"):
        add_local_file(str(root), f"{root}/link/.env", LocalFile())


@pytest.mark.parametrize("name", ["Dockerfile", "dockerfile", ".dockerignore", "Dockerfile.dockerignore"])
def test_builder_follows_no_link_that_leads_out(tmp_path: Path, name: str) -> None:
    (root := tmp_path / "files").mkdir()
    (root / name).symlink_to(tmp_path / "private")
    with pytest.raises(CliError, match="outside"):
        check_builds(project(f"services: {{web: {{build: {root}}}}}"), str(root))


def test_paths_count_by_where_they_lead(tmp_path: Path) -> None:
    os.symlink("/etc", tmp_path / "out")
    os.symlink("in", tmp_path / "link")
    assert is_within(str(tmp_path), f"{tmp_path}/link/x")
    os.symlink("in/deep", tmp_path / "nested")
    assert not is_within(str(tmp_path), f"{tmp_path}/nested/../out")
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

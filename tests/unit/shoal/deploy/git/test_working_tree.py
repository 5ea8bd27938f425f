"""Storing a checkout's uncommitted files must not silently undo what another checkout stored."""

import os
import subprocess

import pytest

from shoal.deploy.git.working_tree import WorkingTree, read_local_file
from shoal.deploy.project.files import work_tree
from shoal_common.api.specs import SECOND
from shoal_common.api.stacks.local_files import LocalFile, LocalFiles, LocalFilesUpdate
from stack_specs.compose.files import ProjectOptions
from testkit.git_server import Repository

HOUR = 3600 * SECOND
STORED = LocalFiles(files={".env": LocalFile(data=b"PW=new"), "key": LocalFile()}, variables={"TOKEN": "a"})


@pytest.mark.parametrize(
    ("text", "is_old", "expected"),
    [("PW=old", True, True), ("PW=new", True, False), ("PW=next", False, False)],
)
def test_only_an_older_and_different_file_may_lose_values(tmp_path, text, is_old, expected):
    (path := tmp_path / ".env").write_text(text)
    if is_old:
        os.utime(path, (1, 1))
    update = LocalFilesUpdate(files={".env": read_local_file(str(path))})
    assert update.may_lose_values(STORED, HOUR) is expected
    assert update.apply(STORED).files[".env"].age == 0


@pytest.mark.parametrize("fields", [{"files": {".env": None}}, {"variables": {}}, {"clear": True}])
def test_dropping_any_file_or_variable_may_lose_values(fields):
    assert LocalFilesUpdate(**fields).may_lose_values(STORED, HOUR)


@pytest.mark.parametrize(("has_modes", "expected"), [(True, 0o777), (False, 0o644)])
def test_mode_is_stored_only_if_the_file_system_has_modes(tmp_path, monkeypatch, has_modes, expected):
    subprocess.run(("git", "init", "--quiet", tmp_path), check=True)
    monkeypatch.setattr(work_tree, "_can_store_modes", lambda *_: has_modes)
    (path := tmp_path / "my.cnf").write_text("[client]")
    path.chmod(0o777)
    assert read_local_file(str(path)).mode == expected


def test_variable_that_repeats_the_env_file_is_not_stored(tmp_path):
    repository = Repository(tmp_path)
    compose = "services: {web: {image: 'app:$TAG', environment: [MODE, TOKEN]}}"
    repository.push("first", compose__yaml=compose, __env="TAG=1\nMODE=test\n")
    tree = WorkingTree(str(repository.tree), {"TAG": "1", "MODE": "live", "TOKEN": "secret"}, {})
    _, local = tree.scan_project(".", ProjectOptions(), include_mounts=True)
    assert local.variables == {"MODE": "live", "TOKEN": "secret"}

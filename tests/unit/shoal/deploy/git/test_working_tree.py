"""Storing a checkout's uncommitted files must not silently undo what another checkout stored."""

import os
import subprocess

import pytest

from shoal.deploy.git.working_tree import read_local_file
from shoal.deploy.project.files import work_tree
from shoal_common.api.specs import SECOND
from shoal_common.api.stacks.local_files import LocalFile, LocalFiles, LocalFilesUpdate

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

"""The origin of a deployment is read from real Git checkouts, and is never a reason to fail."""

import os
import subprocess

import pytest

from shoal.deploy.origin import read_origin
from shoal_common.api.stacks.origins import MAX_SUBJECT_LENGTH, MAX_USER_LENGTH, Origin, clean_origin


def git(directory, *args):
    identity = ("-c", "user.name=Ann", "-c", "user.email=ann@example.org", "-c", "commit.gpgsign=false")
    return subprocess.check_output(("git", "-C", directory, *identity, *args), text=True).strip()


def commit(directory, subject):
    """Commit everything in the directory, and return the commit's ID."""
    git(directory, "init", "-q")
    git(directory, "add", "-A")
    git(directory, "commit", "-q", "--allow-empty", "-m", subject)
    return git(directory, "rev-parse", "HEAD")


@pytest.fixture
def checkout(tmp_path, monkeypatch):
    monkeypatch.delenv("SUDO_USER", raising=False)
    monkeypatch.setenv("LOGNAME", "ann")
    (tmp_path / "compose.yaml").write_text("services: {}")
    return tmp_path


def test_commit_subject_and_user_are_read(checkout):
    head = commit(checkout, "Add search\n\nThe body is not recorded.")
    assert read_origin(str(checkout)) == Origin(commit=head, subject="Add search", is_dirty=False, user="ann")


@pytest.mark.parametrize(("name", "is_dirty"), [("compose.yaml", True), (".env", False)])
def test_only_changes_to_tracked_files_count(checkout, name, is_dirty):
    commit(checkout, "Add search")
    (checkout / name).write_text("changed")
    assert read_origin(str(checkout)).is_dirty is is_dirty


def test_only_the_user_is_known_without_a_commit(checkout, monkeypatch):
    assert read_origin(str(checkout)) == Origin(user="ann")
    git(checkout, "init", "-q")
    assert read_origin(str(checkout)) == Origin(user="ann")
    commit(checkout, "Add search")
    (checkout / "unrelated").mkdir()
    assert read_origin(str(checkout / "unrelated")) == Origin(user="ann")
    monkeypatch.setenv("PATH", str(checkout / "unrelated"))
    assert read_origin(str(checkout)) == Origin(user="ann")


@pytest.mark.root
def test_another_users_checkout_runs_none_of_its_commands(checkout, tmp_path_factory):
    (checkout / ".gitattributes").write_text("* filter=mark")
    head, marker = commit(checkout, "Add search"), tmp_path_factory.mktemp("outside") / "ran"
    git(checkout, "config", "filter.mark.clean", f"touch {marker}; cat")
    (checkout / "compose.yaml").write_text("services: []")
    os.chown(checkout, 54321, 54321)
    assert read_origin(str(checkout)) == Origin(commit=head, subject="Add search", user="ann")
    assert not marker.exists()


def test_origin_is_short_printable_text():
    origin = clean_origin(Origin(commit="a" * 40, subject="\x1b[2J\n" * 1000, user="\u202e" * 1000))
    assert (len(origin.subject), len(origin.user)) == (MAX_SUBJECT_LENGTH, MAX_USER_LENGTH)
    assert (origin.subject + origin.user).isprintable()
    assert clean_origin(origin) == origin
    assert clean_origin(Origin(commit="<b>1234567", subject="x", user="ann")) == Origin(user="ann")


@pytest.mark.parametrize(
    ("key", "is_dirty"), [("core.fsmonitor", True), ("filter.lfs.clean", None), ("filter.lfs.process", None)]
)
def test_own_checkout_runs_none_of_its_commands(checkout, tmp_path_factory, key, is_dirty):
    head, marker = commit(checkout, "Add search"), tmp_path_factory.mktemp("outside") / "ran"
    (checkout / ".gitattributes").write_text("* filter=lfs")
    git(checkout, "config", key, f"touch {marker}; false")
    (checkout / "compose.yaml").write_text("services: []")
    origin = read_origin(str(checkout))
    assert (origin.commit, origin.is_dirty, marker.exists()) == (head, is_dirty, False)


def test_submodule_runs_none_of_its_commands(checkout, tmp_path_factory):
    inner, marker = checkout / "inner", tmp_path_factory.mktemp("outside") / "ran"
    inner.mkdir()
    (inner / ".gitattributes").write_text("* filter=mark")
    commit(inner, "Add library")
    commit(checkout, "Add search")
    git(inner, "config", "filter.mark.clean", f"touch {marker}; cat")
    os.utime(inner / ".gitattributes", (1, 1))
    assert (read_origin(str(checkout)).is_dirty, marker.exists()) == (False, False)


def test_embedded_bare_repository_is_ignored(checkout):
    commit(checkout, "Add search")
    git(checkout, "clone", "-q", "--bare", ".", "embedded")
    assert read_origin(str(checkout / "embedded")) == Origin(user="ann")


def test_standard_lfs_filter_does_not_hide_the_state(checkout):
    commit(checkout, "Add search")
    git(checkout, "config", "filter.lfs.clean", "git-lfs clean -- %f")
    git(checkout, "config", "filter.lfs.required", "true")
    assert read_origin(str(checkout)).is_dirty is False


def test_hook_of_a_bare_repository_supplies_the_commit_unless_there_is_a_checkout(
    checkout, tmp_path_factory, monkeypatch
):
    head, other = commit(checkout, "Add search"), tmp_path_factory.mktemp("other")
    (other / "compose.yaml").touch()
    other_head = commit(other, "Another project")
    git(checkout, "config", "core.bare", "true")
    monkeypatch.setenv("GIT_DIR", str((checkout / ".git").rename(other / "app.git")))
    monkeypatch.setenv("GIT_WORK_TREE", str(checkout))
    assert read_origin(str(checkout)) == Origin(commit=head, subject="Add search", is_dirty=False, user="ann")
    assert read_origin(str(other)).commit == other_head

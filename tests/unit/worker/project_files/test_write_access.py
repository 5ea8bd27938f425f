"""A write permission in a writable mount reaches the volume, or the plan says that it doesn't."""

import pytest

from shoal.deploy.project.files.notes import describe_omissions
from shoal_common.api.stacks.project_files import Comparison
from testkit.assertions import mentions
from tests.unit.worker.project_files.rig import Site, git, write


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    write(site.local, {"app/index.php": "1", "app/storage/state": "1"})
    git(site.local, "git init -q; git add -A; git commit -qm first")
    return site


def read_access(path):
    return path.stat().st_mode & 0o777, path.stat().st_gid


@pytest.mark.root
@pytest.mark.parametrize("case", [("002", False), ("002", True), ("022", True)], ids=str)
def test_chosen_group_keeps_its_access_when_another_checkout_deploys(site, case):
    umask, is_deployed = case
    site.clone("ann", umask)
    if is_deployed:
        site.up()
    git(site.local, "chgrp -R 33 app/storage; chmod -R g+w app/storage")
    site.up()
    assert not site.up().needs_revision
    site.clone("bob")
    assert not site.up(checkout="bob").needs_revision
    site.up({"app/storage/state": "2"}, checkout="bob")
    paths = ("app", "app/storage", "app/storage/state")
    assert [read_access(site.data / path) for path in paths] == [(0o755, 0), (0o775, 33), (0o664, 33)]


def test_recursive_chmod_of_the_checkout_is_uploaded(site):
    git(site.local, "chmod -R 777 .")
    site.up()
    assert read_access(site.data / "app/storage")[0] == 0o777


@pytest.mark.parametrize("case", [("022", 0, 0), ("002", 1, 0), ("000", 1, 1)], ids=str)
def test_plan_names_a_removed_write_permission(site, case):
    umask, *counts = case
    site.clone("ann", umask)
    transfer = site.list(mounted=(b"app",))
    for added, count in zip((tuple(transfer.entries), ()), counts, strict=True):
        transfer.comparison = Comparison(added=added)
        notes = [*describe_omissions([transfer], is_commit=False)]
        assert len(notes) == count
        assert all(mentions(note, "./app", "chgrp") for note in notes)

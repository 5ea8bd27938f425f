"""Every checkout of a commit uploads the same files, whatever its file system can store."""

import os
import shutil

import pytest

from shoal.deploy.project.files import trees
from shoal.deploy.project.files.git import list_converted, read_git_tree, read_statuses
from shoal.deploy.project.files.scan import LocalTree, scan_tree
from shoal_common.api.stacks.project_files import IGNORED, TRACKED, sign_writable
from testkit.exfat import mount_exfat
from tests.unit.worker.project_files.rig import Site, git, read, write

CODE = {".gitignore": "*.log", "app/img/Logo.png": "1", "app/run": "a\n", "my.cnf": "#!\n", "app/é": "1"}
COMMIT = "git add -A; git commit -qm change"


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    write(site.local, CODE)
    git(site.local, f"chmod +x app/run; ln -s img app/link; git init -q; {COMMIT}")
    return site


@pytest.fixture
def disk(tmp_path):
    with mount_exfat(tmp_path / "disk") as directory:
        yield directory


def describe(directory):
    entries = scan_tree(LocalTree(str(directory), os.getuid())).entries
    return sorted(map(sign_writable, read_git_tree(str(directory), entries).entries.values()))


@pytest.mark.root
@pytest.mark.parametrize("name", ["app", "app/img", "app/img/Logo.png", "app/é"])
def test_index_decides_modes_links_and_spelling_on_exfat(site, disk, name):
    original = site.local
    site.up()
    site.clone("disk/clone")
    git(site.local, f"mv {name} moved; mv moved {name.upper()}")
    assert describe(site.local) == describe(original)
    assert describe(site.local / "APP") == describe(original / "app")
    assert {*read_statuses([f"{site.local}/APP/img/logo.png"]).values()} == {"tracked"}
    for selected in (b"", b"app/img"):
        assert not site.up(mounted=(b"", b"app/img"), selected=(selected,)).needs_revision
    # FUSE caches each spelling separately.
    renamed = os.path.join(os.path.dirname(name), os.path.basename(name).upper())
    site.up(
        {"app/img/Logo.png".replace(name, renamed): "2", "app/img/New": "#!/bin/sh", "app/img/a.log": "2"}
    )
    assert read(site.data / "app/img") == {"Logo.png": "2", "New": "#!/bin/sh", "a.log": "2"}
    entries = [site.list().entries[b"app/img/" + file] for file in (b"New", b"a.log")]
    assert [(e.mode, e.flags & (TRACKED | IGNORED)) for e in entries] == [(0o755, 0), (0o644, IGNORED)]


@pytest.mark.root
def test_paths_that_differ_only_in_case_survive_a_checkout_on_exfat(site, disk):
    write(site.local, {"app/Img/other": "1", "app/img/logo.png": "1"})
    git(site.local, COMMIT)
    site.up()
    before = read(site.data)
    site.clone("disk/clone")
    site.up()
    assert read(site.data) == before


def test_file_system_decides_where_it_can_whatever_git_is_told(site):
    git(site.local, "git config core.fileMode false; git config core.ignoreCase true")
    git(site.local, "chmod 600 my.cnf; mv app/img app/Img")
    entries = site.list().entries
    assert entries[b"my.cnf"].mode == 0o600
    assert b"app/Img/Logo.png" in entries


def test_only_line_endings_that_the_commit_does_not_ask_for_are_reported(site):
    write(site.local, {".gitattributes": "*.bat eol=crlf", "app/a.bat": "a\n", "app/dos": "a\r\n"})
    git(site.local, f"{COMMIT}; git -c core.autocrlf=true clone -q . ../windows")
    assert list_converted(f"{site.root}/windows/app") == [f"{site.root}/windows/app/run"]
    assert list_converted(str(site.local)) == []


@pytest.mark.parametrize("is_sync", [False, True])
def test_file_that_became_ignored_survives_a_fresh_clone(site, is_sync):
    site.up()
    write(site.data, {"my.cnf": "changed by a container"})
    write(site.local, {".gitignore": "img/\nmy.cnf\nrun/"})
    git(site.local, f"git rm -r --cached app/img my.cnf; git rm app/run; {COMMIT}")
    site.clone("ci")
    transfer = site.list("ci")
    transfer.comparison = site.volume.compare(transfer.listing)
    if is_sync:
        shutil.rmtree(site.local / ".git")
    assert trees.keep_excluded(transfer, str(site.local) if is_sync else "/")
    result = site.volume.compare(transfer.listing)
    assert (result.deleted, result.conflicts) == ((b"app/run",), ())


@pytest.mark.root
def test_script_that_was_committed_on_exfat_is_executable(site, disk):
    site.clone("disk/clone")
    write(site.local, {"app/start": "#!/bin/sh"})
    git(site.local, COMMIT)
    site.up()
    assert site.list().entries[b"app/start"].mode == 0o755

"""Uploads from real checkouts to a real directory never lose what a container wrote."""

import os
import shutil
import subprocess

import pytest
from msgspec.structs import replace

from shoal.client.errors import CliError
from shoal_common.api.errors import ShoalError
from shoal_common.api.stacks.project_files import BLOCK_SIZE, Entry, Listing, hash_buckets, sign_writable
from testkit.assertions import raises_code
from tests.unit.worker.project_files.rig import Site, read, write
from worker.project_files.directory import ChangedConcurrently, VolumeDirectory

SQLITE = "SQLite format 3\0"


@pytest.fixture
def site(tmp_path):
    return Site(tmp_path)


def test_one_sided_changes_are_kept_and_conflicts_last_until_both_sides_agree(site):
    site.up(dict.fromkeys(("ours", "theirs", "both", "deleted", "deleted-edited"), "1"))
    assert site.up().is_current
    write(site.data, {"theirs": "c", "both": "c", "new": "c"})
    for name in ("deleted", "deleted-edited"):
        (site.data / name).unlink()
    for _ in range(2):
        result = site.up(dict.fromkeys(("ours", "both", "new", "deleted-edited"), "2"))
        assert result.conflicts == (b"both", b"deleted-edited", b"new")
    assert read(site.data) == {"ours": "2", "theirs": "c", "both": "c", "new": "c"}
    (site.local / "deleted-edited").unlink()
    assert not site.up({"both": "c", "new": "c"}).conflicts
    site.up({"both": "3"})
    assert read(site.data)["both"] == "3"


def test_downloaded_files_are_not_reset_by_an_older_checkout_or_deleted(site):
    site.up({"acme.json": ""})
    write(site.data, live := {"acme.json": "certificates", "photo": "c"})
    for name in live:
        os.utime(site.data / name, ns=(1, 1))  # never a whole second
    site.up(live)
    (site.local / "photo").unlink()
    site.up()
    assert site.up({"acme.json": ""}, checkout="bob").conflicts == (b"acme.json",)
    assert read(site.data) == live


def test_only_a_checkout_that_had_an_unmodified_file_deletes_it(site):
    site.up({"README": "1", "old/a": "1", "edited": "1"})
    write(site.data, {"edited": "c"})
    shutil.rmtree(site.local / "old")
    (site.local / "edited").unlink()
    assert site.up(checkout="bob").kept == (b"edited", b"old/a")
    assert site.up().deleted == (b"old/a",)
    assert sorted(os.listdir(site.data)) == ["README", "edited"]


@pytest.mark.parametrize("mounted", [(b"", b"data"), (b"data",)])
@pytest.mark.parametrize("left", [{}, {"data/.gitkeep": ""}])
def test_missing_or_emptied_source_deletes_nothing(site, mounted, left):
    site.up({"code": "1", "data/photo": "1"}, mounted=mounted)
    shutil.rmtree(site.local / "data")
    site.up(left, mounted=mounted)
    site.up({"data/new": "1"}, mounted=mounted)
    assert {"data/photo", "data/new"} <= read(site.data).keys()
    assert ("code" in read(site.data)) == (b"" in mounted)


def test_any_checkout_deletes_tracked_files_and_none_deletes_ignored_ones(site):
    write(site.local, {".gitignore": "photo", "d/photo": "1", "d/old": "1", "d/kept": "1"})
    subprocess.run("git init -q && git add .", shell=True, cwd=site.local, check=True)
    site.up(mounted=(b"d",))
    for name in ("photo", "old"):
        (site.local / "d" / name).unlink()
    for checkout in ("ci", "ann"):
        site.up(checkout=checkout, mounted=(b"d",))
        assert read(site.data).keys() == {"d/photo", "d/kept"}


def test_databases_are_only_copied_into_a_new_volume(site):
    seed = {"pg/PG_VERSION": "16", "pg/base/1": "1", "app.db": SQLITE + "1", "zone.db": "1", "x/index": "\0"}
    site.up(seed)
    live = {"my/ibdata1": "c", "x/index": "\0c"}
    write(site.data, live)
    edits = {"pg/base/1": "2", "pg/base/2": "2", "app.db": SQLITE + "2", "app.db-wal": "2", "my/table": "2"}
    site.up({**edits, "x/index": "\0l", "x/segments/2": "\0l", "zone.db": "2"})
    shutil.rmtree(site.local / "pg")
    (site.local / "app.db").unlink()
    site.up()
    site.up({"app.db": ""})
    assert read(site.data) == seed | live | {"zone.db": "2"}


def test_the_node_and_the_client_both_recognize_leveldb(site):
    site.up({"readme": "1", "local/CURRENT": "1", "local/MANIFEST-000002": "1"})
    before = read(site.data) | {"live/CURRENT": "c", "live/MANIFEST-000004": "c"}
    write(site.data, before)
    site.up({"live/notes": "2", "local/notes": "2", "plain/CURRENT": "2"})
    assert read(site.data) == before | {"plain/CURRENT": "2"}


def test_links_and_pipes_from_containers_are_not_followed(site, tmp_path):
    files = {"dir/edited": "1", "dir/deleted": "1", "file": "1", "pipe": "1"}
    site.up(files)
    write(outside := tmp_path / "outside", files)
    shutil.rmtree(site.data / "dir")
    for name in ("file", "pipe"):
        (site.data / name).unlink()
    for name, target in (("dir", "dir"), ("file", "file"), (".shoal-upload", "file")):
        (site.data / name).symlink_to(outside / target)
    os.mkfifo(site.data / "pipe")
    (site.local / "dir/deleted").unlink()
    edits = dict.fromkeys(("dir/edited", "dir/new", "file", "pipe", "fine"), "2")
    result = site.up(edits, mounted=(b"", b"dir/mounted", b"file"))
    assert result.conflicts == (b"dir/edited", b"dir/mounted", b"dir/new", b"file", b"pipe")
    assert read(outside) == files


@pytest.mark.parametrize("before", [{}, {"a": "1", "b": "1"}])
def test_interrupted_upload_changes_nothing(site, before):
    if before:
        site.up(before)
    with raises_code(ShoalError, "upload_outdated"):
        site.up({"a": "2", "b": "3"}, cut=5)
    with pytest.raises(CliError, match="changed during"):
        site.up(meanwhile=lambda: write(site.local, {"b": "4"}))
    assert read(site.data) == before
    site.up()
    assert read(site.data) == {"a": "2", "b": "4"}


def test_write_by_a_container_during_the_upload_is_kept(site):
    site.up({"a": "1"})
    assert site.up({"a": "2"}, meanwhile=lambda: write(site.data, {"a": "c"})).conflicts == (b"a",)
    directory = VolumeDirectory(str(site.data))
    entry = directory.inspect(b"a")
    write(site.data, {"a": "later"})
    for change in (directory.write, directory.overwrite, lambda *_: directory.remove(b"a")):
        with pytest.raises(ChangedConcurrently):
            change(entry, [b"2"])
    assert read(site.data) == {"a": "later"}


def test_edit_sends_one_block_and_keeps_the_containers_mode_and_a_mounted_inode(site):
    text = "".join(letter * BLOCK_SIZE for letter in "abcd")
    site.up({"big": text})
    (site.data / "big").chmod(0o600)
    before = (site.data / "big").stat()
    site.up({"big": "x" + text[1:]}, mounted=(b"big",))
    after = (site.data / "big").stat()
    assert (site.sent, after.st_mode, after.st_ino) == (BLOCK_SIZE + 4, before.st_mode, before.st_ino)
    assert read(site.data) == read(site.local)


def test_files_and_directories_replace_each_other(site):
    site.up({"a/x": "1", "b": "1", os.fsdecode(b"\xff"): "1"})
    shutil.rmtree(site.local / "a")
    (site.local / "b").unlink()
    site.up({"a": "2", "b/x": "2"})
    assert read(site.data) == read(site.local)


def test_volume_without_a_record_is_not_changed_until_files_are_equal(site):
    write(site.data, before := {"same": "1", "other": "c"})
    site.is_live = True
    for _ in range(2):
        assert site.up({"same": "1", "other": "1", "install": "1"}).conflicts == (b"install", b"other")
    assert read(site.data) == before
    site.up({"same": "2", "new": "2"})
    assert read(site.data) == {"same": "2", "other": "c", "new": "2"}


@pytest.mark.parametrize("path", [b"..", b"../x", b"/x", b"link/x", b"a//b", b"x\0"])
def test_listing_cannot_leave_the_volume(site, path):
    entries = (Entry(b""), Entry(b"link", "link", content=b".."), Entry(path))
    listing = Listing(buckets=hash_buckets(entries, sign_writable), entries=entries)
    for invalid in (listing, replace(listing, buckets={}), Listing(mount_points=(b"../x",))):
        with raises_code(ShoalError, "invalid_listing"):
            site.volume.compare(invalid)

"""A volume's code follows the revisions: it changes only on delivery, and a rollback brings it back."""

import errno
import os
import random
import shutil
import time

import pytest

from shoal.client.builder.dockerignore import IgnoreMatcher
from shoal_common.api.errors import ShoalError
from shoal_common.api.storage.file_deliveries import VERSION_MISSING, DeliveryRequest
from stack_specs.errors import FieldError
from testkit.assertions import mentions, raises_code
from testkit.privileges import privilege_skip_reason
from tests.soak import seeds
from tests.unit.worker.project_files.rig import Site, git, read, write
from worker.project_files import merge
from worker.project_files import volume as volume_module
from worker.project_files.directory import VolumeDirectory
from worker.project_files.history import UPLOAD_LIFETIME

CODE = {".gitignore": ".env\nuploads\nnode_modules", "main.py": "1", "lib/a": "1", "lib/b": "1"}
COMMIT = "git add -A; git commit -qm change"
needs_marks = pytest.mark.root  # for trusted attributes


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    write(site.local, CODE)
    git(site.local, f"git init -q; {COMMIT}")
    return site


def mode(path):
    return path.stat().st_mode & 0o777


def test_staged_upload_changes_nothing_until_it_is_delivered(site):
    site.up()
    (site.local / "lib/b").unlink()
    staged = site.stage({"main.py": "2", "new": "2"})
    assert read(site.data) == CODE
    for _ in range(2):  # a new leader repeats the delivery
        site.deliver(upload=staged.upload)
        assert read(site.data) == {".gitignore": CODE[".gitignore"], "main.py": "2", "lib/a": "1", "new": "2"}


def test_abandoned_upload_expires(site):
    site.up()
    staged = site.stage({"main.py": "2"})
    site.volume.deliver(DeliveryRequest(version=site.versions[0]), time.time() + UPLOAD_LIFETIME + 1)
    assert not os.listdir(site.data.with_name("shoal-history") / "blocks")
    with raises_code(ShoalError, VERSION_MISSING):
        site.deliver(upload=staged.upload)


def test_rollback_restores_code_but_neither_ignored_files_nor_container_writes(site):
    site.up({".env": "1"})
    shutil.rmtree(site.local / "lib")
    (site.local / "main.py").chmod(0o755)
    site.up({"main.py": "2", "new/x": "2", "edited": "2", ".env": "2", "uploads/a": "2"})
    write(site.data, {"edited": "c", "written": "c"})
    assert site.roll_back().conflicts == "edited"
    assert read(site.data) == CODE | {".env": "2", "uploads/a": "2", "edited": "c", "written": "c"}
    assert (mode(site.data / "main.py"), (site.data / "new").exists()) == (0o644, False)
    site.roll_back()
    assert [read(site.data).get(name) for name in ("main.py", "new/x", "lib/a")] == ["2", "2", None]


def test_rollback_makes_a_newly_committed_file_untracked_again(site):
    site.up({"new": "1"})
    git(site.local, COMMIT)
    site.up({"main.py": "2"})
    site.roll_back()
    site.clone("bob")
    git(site.local, "git reset -q --hard HEAD~")
    site.up(checkout="bob")
    assert read(site.data) == CODE | {"new": "1"}


def test_edit_to_a_tracked_file_that_a_container_changed_delivers_nothing(site):
    site.up()
    staged = site.stage({"main.py": "2", "lib/a": "2"})
    write(site.data, {"main.py": "c"})
    with raises_code(ShoalError, "file_conflict"):
        site.deliver(upload=staged.upload)
    assert site.up().blocked == (b"main.py",)
    (site.local / "main.py").unlink()
    assert site.up().blocked == (b"main.py",)
    assert read(site.data) == CODE | {"main.py": "c"}


def test_overwrite_discards_only_the_named_changes_of_containers(site):
    site.up({"pkg/a": "1", "gone/a": "1"})
    write(site.data, {"main.py": "c", "lib/a": "c", "lib/b": "c", "lib/data": "c", "pkg/sub/cache": "c"})
    shutil.rmtree(site.data / "gone")
    git(site.local, "echo 2 >main.py; git rm -q lib/b; rm -r pkg; echo 2 >pkg; git add -A")
    assert (blocked := site.up().blocked) == (b"lib/b", b"main.py", b"pkg")
    assert not site.up(overwritten=(*blocked, b"gone/a", b"lib/data")).conflicts
    expected = {"main.py": "2\n", "pkg": "2\n", "gone/a": "1", "lib/a": "c", "lib/data": "c"}
    assert read(site.data) == {".gitignore": CODE[".gitignore"], **expected}
    assert site.up().is_current


def test_tracked_directory_is_deleted_although_it_is_a_mount_source(site):
    site.up(mounted=(b"", b"lib"))
    git(site.local, "git rm -qr lib")
    assert site.up(mounted=(b"", b"lib")).deleted == (b"lib/a", b"lib/b")


def test_history_is_bounded_and_says_what_it_cannot_restore(site, monkeypatch):
    for module in (merge, volume_module):
        monkeypatch.setattr(module, "MAX_HISTORY_BYTES", 100)
    site.up({"main.py": "x" * 200, "photo": "p" * 200})
    (site.local / "photo").unlink()
    result = site.up({"main.py": "2", "lib/a": "2"})
    assert (result.irreversible, result.protected) == ((b"main.py",), (b"photo",))
    assert site.roll_back().missing == "main.py"
    assert [read(site.data)[name][0] for name in ("main.py", "lib/a", "photo")] == ["2", "1", "p"]
    assert site.up(is_confirmed=True).deleted == (b"photo",)
    for number in range(12):
        site.up({"lib/a": f"{number:040}"})
    assert sum(map(os.path.getsize, (site.data.with_name("shoal-history") / "blocks").iterdir())) <= 100
    assert not site.roll_back().missing
    site.up({"video": "v" * 200})
    site.roll_back()
    assert "video" in read(site.data)


def test_another_checkout_replaces_an_ignored_file_only_after_a_confirmation(site):
    site.up({".env": "production"})
    site.up({".env": "production 2"})
    site.clone("bob")
    assert not site.up(checkout="bob").kept
    for _ in range(2):
        assert site.up({".env": "development"}, checkout="bob").protected == (b".env",)
    shutil.rmtree(site.local / ".git")
    assert site.up(checkout="bob").protected == (b".env",)
    assert read(site.data)[".env"] == "production 2"
    site.up(checkout="bob", is_confirmed=True)
    assert read(site.data)[".env"] == "development"
    assert site.up({".env": "other"}).protected == (b".env",)


def test_missing_ignored_file_is_reported_once_to_its_uploader(site):
    site.up({"node_modules/a": "1", "node_modules/b": "1"})
    (site.local / "node_modules/b").unlink()
    assert [site.up().kept for _ in range(2)] == [(b"node_modules/b",), ()]


@pytest.mark.parametrize("umasks", [("022", "077"), ("077", "002"), ("002", "027")])
def test_umask_and_owner_of_a_checkout_change_nothing(site, umasks):
    git(site.local, f"chmod +x main.py; {COMMIT}")
    site.clone("ann", umasks[0])
    (site.local / "lib").chmod(0o777)
    git(site.local, "echo 1 >.env", umasks[0])
    site.up()
    site.clone("ci", umasks[1])
    site.local.chmod(0o700)
    if not privilege_skip_reason():
        git(site.local, "chown -R 1234:1234 .")
    assert not site.up(checkout="ci").needs_revision
    assert [mode(site.data / name) for name in (".", "main.py", "lib", "lib/a")] == [
        0o755,
        0o755,
        0o777,
        0o644,
    ]
    git(site.local, "echo 2 >.env", umasks[1])
    assert site.up(checkout="ci", is_confirmed=True).replaced == (b".env",)
    assert mode(site.data / ".env") == 0o644
    (site.local / "lib/a").chmod(0o604)
    assert site.up(checkout="ci").chmodded == (b"lib/a",)


def test_only_the_selected_mounts_change(site):
    mounted = (b"", b"lib")
    site.up(mounted=mounted)
    (site.local / ".gitignore").unlink()
    site.up({"main.py": "2", "lib/a": "2", "new": "2"}, mounted=mounted, selected=(b"lib",))
    assert read(site.data) == CODE | {"lib/a": "2"}


def test_git_directory_recovery_file_and_hidden_or_excluded_paths_stay_local(site):
    recovery = '{\n  "ClusterID": "c",\n  "Access": {},\n  "Key": "AGE-SECRET-KEY-1X"\n}\n'
    site.exclusions = IgnoreMatcher(["**/*.dump"])
    site.up(
        {"shop.recovery": recovery, "node_modules/a": "1", "lib/db.dump": "1"}, covered=("/m/node_modules",)
    )
    assert read(site.data) == CODE
    assert (site.data / "node_modules").is_dir()
    site.exclusions = IgnoreMatcher(["lib", "shop.recovery"])
    site.up({"lib/a": "2"}, covered=("/m/node_modules",))
    assert read(site.data) == CODE
    site.up(mounted=(b"", b".git"))
    assert (site.data / ".git/HEAD").exists()


def test_oversized_tree_is_rejected_with_its_largest_path(site):
    site.up()
    write(site.local, {"lib/prod.dump": ""})
    os.truncate(site.local / "lib/prod.dump", 11 * 10**9)
    with pytest.raises(FieldError) as error:
        site.up()
    assert mentions(error.value.problem, "./lib/prod.dump")


def test_submodule_counts_as_tracked_and_a_clone_without_it_deletes_nothing(site):
    write(site.root / "theme", {"a": "1", "b": "1"})
    git(site.root / "theme", f"git init -q; {COMMIT}")
    git(site.local, f"git submodule add -q {site.root}/theme theme; {COMMIT}")
    site.up()
    git(site.local / "theme", "git rm -q b")
    assert site.up().deleted == (b"theme/b",)
    site.clone("ci")
    site.up(checkout="ci")
    assert read(site.data / "theme") == {"a": "1"}


def test_name_is_uploaded_as_git_spells_it(site):
    write(site.local, {"caf\u00e9/a": "1"})
    git(site.local, COMMIT)
    site.up()
    (site.local / "caf\u00e9").rename(site.local / "cafe\u0301")
    site.up({"cafe\u0301/a": "2"})
    assert read(site.data) == CODE | {"caf\u00e9/a": "2"}


@pytest.mark.slow
@needs_marks
@pytest.mark.parametrize("with_history", [True, False])
def test_next_upload_is_the_same_after_the_volume_was_copied(site, with_history):
    write(site.local, {f"migrations/{number}": "1" for number in range(300)})
    git(site.local, COMMIT)
    site.up({".env": "1"})
    (site.data / "lib/a").unlink()
    site.copy("other", with_history=with_history)
    git(site.local, f"git rm -q lib/b; echo 2 >migrations/new; echo 2 >main.py; echo 2 >.env; {COMMIT}")
    result = site.up()
    assert (result.deleted, result.conflicts, result.protected) == ((b"lib/b",), (), ())
    assert [read(site.data).get(name) for name in ("lib/a", "migrations/new", ".env")] == [None, "2\n", "2\n"]
    site.deliver(version=result.previous)
    assert [read(site.data).get(name) for name in ("lib/b", "migrations/new", "main.py")] == ["1", None, "1"]


@needs_marks
def test_record_of_the_previous_release_is_taken_over(site):
    version = site.up().version
    history = site.data.with_name("shoal-history")
    (history / "records" / version).rename(site.data.with_name("shoal-uploads"))
    shutil.rmtree(history)
    assert site.up().is_current
    site.copy("other", with_history=True)
    git(site.local, "git rm -q lib/b")
    assert site.up().deleted == (b"lib/b",)
    site.roll_back()
    assert read(site.data) == CODE


@needs_marks
def test_single_file_mount_survives_a_full_disk_and_an_interruption(site, monkeypatch):
    site.up(mounted=(b"main.py",))

    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    def interrupt(self, descriptor, *_):
        os.write(descriptor, b"2")
        os.close(descriptor)
        fail()

    for target, name, failure in ((os, "posix_fallocate", fail), (VolumeDirectory, "_fill", interrupt)):
        with monkeypatch.context() as patch:
            patch.setattr(target, name, failure)
            with pytest.raises(OSError, match="No space"):
                site.up({"main.py": "222"}, mounted=(b"main.py",))
        assert (read(site.data)["main.py"] == "1") is (failure is fail)
    site.up(mounted=(b"main.py",))
    assert read(site.data) == {"main.py": "222"}


@needs_marks
def test_ignored_file_belongs_to_the_checkout_whose_delivery_was_interrupted(site, monkeypatch):
    def lose_power(*_):
        raise OSError(errno.EIO, "Input/output error")

    site.up({".env": "ann"})
    staged = site.stage({".env": "bob"}, checkout="bob", is_confirmed=True)
    with monkeypatch.context() as patch:
        patch.setattr(volume_module, "_mark_changes", lose_power)
        with pytest.raises(OSError, match="Input/output"):
            site.deliver(upload=staged.upload)
    site.deliver(upload=staged.upload)
    assert site.up({".env": "ann again"}).protected == (b".env",)
    site.up({".env": "bob again"}, checkout="bob")
    assert read(site.data)[".env"] == "bob again"


def test_one_off_container_gets_copies_of_edits_and_shares_the_data(site):
    site.up()
    write(site.data, {"lib/cache": "c", "uploads/a": "c"})
    write(site.local, {"main.py": "2", "lib/new": "2", "uploads/b": "2"})
    (site.local / "lib/b").unlink()
    overlay = site.volume.compare(site.list(mode="overlay").listing).overlay
    assert {entry.path for entry in overlay.copied} == {b"main.py", b"lib", b"lib/a", b"lib/new"}
    assert [entry.path for entry in overlay.shared] == [b"lib/cache"]


@pytest.mark.slow
@needs_marks
@pytest.mark.parametrize("seed", seeds(4, quick=2))
def test_random_edits_rollbacks_moves_and_restores_keep_code_and_data(site, seed):
    rng, restore, saved = random.Random(seed), None, {}
    site.up()
    releases, data = [dict(CODE)], {}
    for step in range(25):
        action = rng.choice(("edit", "edit", "edit", "roll back", "move", "back up", "restore", "write"))
        if action == "edit":
            name = f"{rng.choice(('lib/', 'a/b/', ''))}{rng.randrange(3)}"
            if (site.local / name).exists() and rng.random() < 0.5:
                (site.local / name).unlink()
            else:
                write(site.local, {name: str(step)})
            git(site.local, "git add -A")
            code = {name: text for name, text in read(site.local).items() if not name.startswith(".git/")}
            if site.up().upload:
                releases.insert(0, code)
            assert read(site.data) == code | data
        elif action == "roll back" and len(releases) > 1:
            site.roll_back(steps := rng.randrange(1, min(len(releases), 5)))
            releases.insert(0, releases[steps])
            assert read(site.data) == releases[0] | data
        elif action == "move":
            site.copy(f"node{step}", with_history=True)
        elif action == "back up":
            restore, saved = site.back_up(), dict(data)
        elif action == "restore" and restore:
            restore()
            restore, data = None, saved
        elif action == "write":
            data[name := f"{rng.choice(('lib', 'uploads', 'a/b'))}/c{step}"] = "c"
            write(site.data, {name: "c"})

"""A volume has either all of its former files or all of the new ones, also if the host fails in between."""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from shoal_common.api.specs import Mount
from tests.unit.worker.project_files.test_volume import Site
from worker.volumes.file_swap import VolumeFiles, find_disks_to_recover


@pytest.fixture(params=["folder", pytest.param("disk", marks=pytest.mark.root)])
def volume(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Path]:
    """A volume's folder with files: a plain one, or one where a disk is mounted."""
    folder = tmp_path / "data" / "_data"
    folder.mkdir(parents=True)
    is_disk = request.param == "disk"
    if is_disk:
        subprocess.run(("mount", "-t", "tmpfs", "shoal", folder), check=True)
    fill(folder)
    folder.chmod(0o750)
    yield folder
    if is_disk:
        subprocess.run(("umount", folder), check=True)


def fill(folder: Path) -> None:
    """Give the volume its files, and nothing else."""
    fresh(folder).discard_previous()
    fresh(folder)
    for name in content(folder):
        (folder / name).unlink()
    for name in FORMER:
        (folder / name).write_text("former")


class Crash(Exception):
    pass


def content(folder: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in folder.iterdir() if path.name != ".shoal"}


def fresh(folder: Path) -> VolumeFiles:
    """What the next order finds."""
    files = VolumeFiles(str(folder))
    files.recover()
    for one in files.garbage_paths:
        shutil.rmtree(one)
    return files


def restore(files: VolumeFiles) -> None:
    new = files.create_staging_dir()
    for name in ("b", "d"):
        (new / name).write_text("new")
    new.chmod(0o700)
    files.swap_in(new)


FORMER, NEW = dict.fromkeys("abc", "former"), dict.fromkeys("bd", "new")


def test_files_are_replaced_with_the_attributes_of_their_folder(volume: Path) -> None:
    restore(fresh(volume))
    assert content(volume) == NEW
    assert volume.stat().st_mode & 0o777 == 0o700
    fresh(volume).discard_previous()
    fresh(volume).remove_work_dir_if_empty()
    assert sorted(path.name for path in volume.parent.iterdir()) == ["_data"]
    assert not (volume / ".shoal").exists()


def test_emptied_files_come_back_however_often_it_is_asked(volume: Path) -> None:
    fresh(volume).clear()
    assert content(volume) == {}
    (volume / "half").write_text("a dump")
    fresh(volume).clear()
    assert content(volume) == {}
    (volume / "half").write_text("a dump")
    fresh(volume).undo_restore()
    assert content(volume) == FORMER
    assert volume.stat().st_mode & 0o777 == 0o750
    fresh(volume).undo_restore()
    assert content(volume) == FORMER


def test_what_is_aside_can_be_forgotten(volume: Path) -> None:
    fresh(volume).clear()
    fresh(volume).discard_previous()
    fresh(volume).undo_restore()
    assert content(volume) == {}


def test_canceled_undo_keeps_the_original_data(volume: Path) -> None:
    restore(VolumeFiles(str(volume), "r1"))
    restored = content(volume)
    VolumeFiles(str(volume), "r2").restore_previous("r1")
    for _ in range(2):
        VolumeFiles(str(volume), "r2").undo_restore("r1")
        fresh(volume)
    assert content(volume) == restored
    VolumeFiles(str(volume), "r3").restore_previous("r1")
    assert content(volume) == FORMER


def test_what_each_restore_replaced_can_be_taken_back(volume: Path) -> None:
    restore(VolumeFiles(str(volume), "r1"))
    fresh(volume)
    VolumeFiles(str(volume), "r2").clear()
    (volume / "half").write_text("a dump")
    for _ in range(2):  # the order may come twice
        VolumeFiles(str(volume), "r3").restore_previous("r1")
        fresh(volume)
    assert content(volume) == FORMER
    VolumeFiles(str(volume), "r4").restore_previous("r3")
    assert content(volume) == {"half": "a dump"}
    assert VolumeFiles(str(volume)).previous_dirs_by_restore.keys() == {"r2", "r4"}
    VolumeFiles(str(volume), "r4").discard_previous()
    fresh(volume)
    with pytest.raises(FileNotFoundError):
        VolumeFiles(str(volume), "r5").restore_previous("r4")
    assert content(volume) == {"half": "a dump"}


@pytest.mark.parametrize("act", [restore, VolumeFiles.clear, VolumeFiles.undo_restore])
def test_a_crash_at_any_step_is_completed_or_taken_back(
    volume: Path, act: Callable[[VolumeFiles], None]
) -> None:
    """An order that was interrupted is undone or repeated by the manager, after which nothing may be
    missing.
    """
    for steps in range(20):
        left = iter(range(steps))

        def rename(source: Path, target: Path, left: Iterator[int] = left) -> None:
            if next(left, None) is None:
                raise Crash
            os.rename(source, target)

        if act is VolumeFiles.undo_restore:
            fresh(volume).clear()
            (volume / "half").write_text("a dump")
        try:
            act(VolumeFiles(str(volume), rename=rename))
        except Crash:
            files = fresh(volume)
            if act is restore:
                assert content(volume) in (FORMER, NEW)
            else:
                files.undo_restore()
                assert content(volume) == FORMER
        else:
            assert steps >= 2
            return
        fill(volume)
    pytest.fail("it never ended")


def test_another_nodes_copy_replaces_the_last_one_as_a_whole(volume: Path) -> None:
    """If the host fails in between, the next task that mounts the volume finds all of one of the two."""
    for steps in range(20):
        left = iter(range(steps))

        def rename(source: Path, target: Path, left: Iterator[int] = left) -> None:
            if next(left, None) is None:
                raise Crash
            os.rename(source, target)

        assert fresh(volume).prepare_sync() == [str(volume)]
        files = VolumeFiles(str(volume), rename=rename)
        for name in NEW:
            (files.staging_dir / name).write_text("new")
        try:
            files.commit_sync()
        except Crash:
            for disk in find_disks_to_recover([Mount(type="bind", source=str(volume))]):
                disk.recover()
            assert content(volume) in (FORMER, NEW)
        else:
            assert content(volume) == NEW
            return
        fill(volume)
    pytest.fail("it never ended")


@pytest.mark.root
def test_project_files_are_uploaded_again_after_a_dump_has_emptied_their_volume(tmp_path):
    site = Site(tmp_path)
    site.up({"init.sql": "1", "conf/a": "2"})
    VolumeFiles(str(site.data), "r1").clear()
    assert not site.up().conflicts
    assert [(site.data / name).read_text() for name in ("init.sql", "conf/a")] == ["1", "2"]

"""A volume whose files another host has stays what it is, and that host's silence is its own users' trouble
alone.
"""

import os
import threading
from pathlib import Path

import pytest

from worker.engines.containerd.bundle.volumes import VolumeMountSpec
from worker.engines.containerd.volumes import LocalVolumeDriver, NamedVolumeStore

REMOTE = {"type": "nfs", "o": "addr=192.0.2.1", "device": ":/srv"}


@pytest.fixture
def volumes(tmp_path: Path) -> LocalVolumeDriver:
    return LocalVolumeDriver(tmp_path / "volumes", containers_dir=tmp_path / "containers")


def mounts_by(folder: Path, script: str, monkeypatch: pytest.MonkeyPatch) -> None:
    (folder / "bin").mkdir()
    (folder / "bin" / "mount").write_text(f"#!/bin/sh\ncd {folder}\n{script}\n")
    (folder / "bin" / "mount").chmod(0o755)
    monkeypatch.setenv("PATH", f"{folder / 'bin'}:{os.environ['PATH']}")


def make(volumes: LocalVolumeDriver, container: Path, name: str, **options: str) -> Path:
    return volumes.prepare(
        [VolumeMountSpec(target="/x", name=name, driver_options=options)], container_dir=container
    )["/x"]


def test_what_it_is_is_written_down_before_anything_is_in_it(
    volumes: LocalVolumeDriver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounts_by(tmp_path, "cp -r volumes killed", monkeypatch)
    make(volumes, tmp_path / "containers" / "c1", "files", **REMOTE)
    found = NamedVolumeStore(tmp_path / "killed").find("files")
    assert found is not None
    assert found.options == REMOTE


def test_a_server_that_does_not_answer_holds_up_nobody_else(
    volumes: LocalVolumeDriver, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for pipe in ("asked", "answer"):
        os.mkfifo(tmp_path / pipe)
    mounts_by(tmp_path, "echo > asked; read line < answer", monkeypatch)
    NamedVolumeStore(tmp_path / "volumes").create("files", REMOTE, {})
    waiting = threading.Thread(
        target=make, args=(volumes, tmp_path / "containers" / "c1", "files"), daemon=True
    )
    waiting.start()
    (tmp_path / "asked").read_text()
    volumes.unmount_unused()
    make(volumes, tmp_path / "containers" / "c2", "own")
    assert waiting.is_alive()
    (tmp_path / "answer").write_text("here\n")
    waiting.join()

"""Volumes with a name are made, found and removed as by Docker's commands."""

import os
from pathlib import Path

import pytest

from worker.engines.containerd.volumes import NamedVolumeStore
from worker.interfaces import EngineError


def test_a_volume_is_what_it_was_made_until_it_is_removed(tmp_path: Path) -> None:
    volumes = NamedVolumeStore(tmp_path / "volumes")
    assert volumes.list_all() == []
    made = volumes.create("data", {"type": "tmpfs", "device": "tmpfs", "o": "size=1m,uid=3"}, {"a": "b"})
    assert volumes.create("data", {}, {}) == volumes.find("data") == made
    (Path(made.path) / "file").write_bytes(b"12345")
    assert volumes.measure_size(made) == 5
    volumes.remove(made)
    assert (volumes.find("data"), volumes.list_all()) == (None, [])


def test_a_name_leads_nowhere_else(tmp_path: Path) -> None:
    volumes = NamedVolumeStore(tmp_path / "volumes")
    assert volumes.find("..") is None
    with pytest.raises(EngineError, match="invalid characters"):
        volumes.create("../data", {}, {})


def test_a_volume_has_a_size_while_its_program_works_in_it(tmp_path: Path) -> None:
    """Files go while they are counted. Here one whose path is too long to look at stands for them."""
    volumes = NamedVolumeStore(tmp_path / "volumes")
    made = volumes.create("data", {}, {})
    (Path(made.path) / "file").write_bytes(b"12345")
    length, folder = len(made.path), os.open(made.path, os.O_RDONLY)
    while length + 201 < 4095:
        os.mkdir("d" * 200, dir_fd=folder)
        folder, above = os.open("d" * 200, os.O_RDONLY, dir_fd=folder), folder
        os.close(above)
        length += 201
    os.close(os.open("f" * 200, os.O_CREAT | os.O_WRONLY, dir_fd=folder))
    os.close(folder)
    assert volumes.measure_size(made) == 5

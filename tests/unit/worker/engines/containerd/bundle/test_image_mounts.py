"""A part of an image is what its layers make of it together."""

from pathlib import Path

import pytest

from testkit.assertions import raises_code
from worker.engines.containerd.bundle.image_mounts import build_subpath_mount, find_in_layers
from worker.engines.containerd.messages import Mount
from worker.interfaces import EngineError


@pytest.fixture
def layers(tmp_path: Path) -> list[Path]:
    """The highest first."""
    for path in ("top/etc/new", "middle/srv/file", "low/etc/old", "low/srv/file/hidden"):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(path)
    return [tmp_path / name for name in ("top", "middle", "low")]


def test_a_folder_comes_from_all_that_have_it(layers: list[Path]) -> None:
    top, _, low = layers
    assert find_in_layers(layers, "etc") == [top / "etc", low / "etc"]
    mounted = build_subpath_mount(
        Mount(
            type="overlay", source="overlay", options=("index=off", f"lowerdir={':'.join(map(str, layers))}")
        ),
        "etc",
    )
    assert (mounted.type, mounted.options) == (
        "overlay",
        ("index=off", f"lowerdir={top / 'etc'}:{low / 'etc'}", "ro"),
    )


def test_a_file_hides_what_is_below(layers: list[Path]) -> None:
    assert find_in_layers(layers, "srv/file") == [layers[1] / "srv/file"]
    assert find_in_layers(layers, "srv/file/hidden") == []


def test_what_is_nowhere_is_refused(layers: list[Path]) -> None:
    assert build_subpath_mount(Mount(type="bind", source=str(layers[0])), "etc/new").source == str(
        layers[0] / "etc/new"
    )
    with raises_code(EngineError, "subpath_not_found", path="nosuch"):
        build_subpath_mount(Mount(type="bind", source=str(layers[0])), "nosuch")

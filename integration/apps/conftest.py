import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from integration.apps.image_builder import list_images
from integration.apps.rig import Project, Rig, start_rig


@pytest.fixture(scope="session")
def rig() -> Iterator[Rig]:
    """The cluster that most tests share, so that each node pulls an image only once."""
    directory = Path(tempfile.mkdtemp(prefix="apps-"))  # short, because it contains sockets
    with start_rig("apps", directory, list_images()) as running:
        yield running
    shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture
def project(rig: Rig, tmp_path: Path) -> Iterator[Project]:
    with rig.open_project(tmp_path / "project") as opened:
        yield opened

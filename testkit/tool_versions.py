"""Other versions of the programs that handle volume data, as `packaging/engines.sh` unpacks them."""

import os
from pathlib import Path

import pytest

UNPACKED = Path(__file__).parents[1] / ".engines"


def use_version(patch: pytest.MonkeyPatch, name: str) -> None:
    """Put an unpacked program, such as `rsync-old`, first in PATH. The name `installed` changes nothing."""
    if name == "installed":
        return
    if not os.path.isdir(UNPACKED / name / "bin"):
        pytest.skip(f"needs another version of a tool: packaging/engines.sh {name}")
    patch.setenv("PATH", str(UNPACKED / name / "bin"), prepend=":")


# `make test` unpacks no other versions, so their cases belong to the slow tests, where CI allows no skip.
@pytest.fixture(params=["installed", pytest.param("rsync-old", marks=pytest.mark.slow)])
def each_rsync(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    use_version(monkeypatch, request.param)


@pytest.fixture(params=[pytest.param(name, marks=pytest.mark.slow) for name in ("restic-old", "restic")])
def each_restic(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run a test with the oldest supported restic and the newest."""
    use_version(monkeypatch, request.param)

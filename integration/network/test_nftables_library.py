"""The daemon survives the oldest libnftables, which cannot have a context for each task."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from integration.network.test_nftables_versions import UNPACKED, pytestmark

__all__ = ["pytestmark"]
SCRIPT = """
from shoal_common.kernel.netns import enter_new_netns
from worker.data_plane.kernel.nft import open_ruleset

with enter_new_netns():
    rulesets = [open_ruleset(None) for _ in range(3)]
for ruleset in rulesets:
    ruleset.run("add table ip example")
    assert "example" in ruleset.run("list tables")
    ruleset.close()
"""


def test_several_rulesets_can_be_closed_with_the_oldest_library(tmp_path: Path) -> None:
    library = next(UNPACKED.glob("nft-old/root/usr/lib/*/libnftables.so.1"), None)
    if library is None:
        pytest.skip("needs another nftables: packaging/engines.sh nft-old")
    (tmp_path / library.name).symlink_to(library)
    paths = {"LD_LIBRARY_PATH": str(tmp_path), "PATH": f"{UNPACKED}/nft-old/bin:{os.environ['PATH']}"}
    subprocess.run((sys.executable, "-c", SCRIPT), env=os.environ | paths, check=True)

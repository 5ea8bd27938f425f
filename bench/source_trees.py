"""Source trees of other versions, for benchmarks that compare the working tree with one of them."""

import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from testkit.cluster_rig import REPOSITORY

_PACKAGES_OF_RELEASE = (
    (r"shoal_common\.api\.(access|images|ingress|network|operations|services|stacks|storage)", "cluster.api"),
    (r"shoal_common", "cluster"),
    (r"worker\.data_plane", "data_plane"),
    (r"worker\.engines", "engine"),
)
"""The names that the packages which `bench.resources.costs` imports have in release 1.1.0."""


def translate_imports(source: str) -> str:
    """Return a module's source with its imports changed to the layout of release 1.1.0."""
    for package, former in _PACKAGES_OF_RELEASE:
        source = re.sub(rf"(?<=from ){package}\b", former, source)
    return source


@contextmanager
def export_commit(commit: str) -> Iterator[Path]:
    """Yield a temporary directory with the source tree of a commit."""
    archive = subprocess.check_output(("git", "archive", commit), cwd=REPOSITORY)
    with tempfile.TemporaryDirectory(prefix="shoal-bench-") as directory:
        subprocess.run(("tar", "-x", "-C", directory), input=archive, check=True)
        yield Path(directory)


def copy_benchmarks(tree: Path) -> None:
    """Replace the benchmarks of an exported tree with those of the working tree."""
    shutil.rmtree(tree / "bench")
    shutil.copytree(REPOSITORY / "bench", tree / "bench")

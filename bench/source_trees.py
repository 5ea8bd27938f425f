"""Source trees of other versions, for benchmarks that compare the working tree with one of them."""

import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from testkit.cluster_rig import REPOSITORY


@contextmanager
def export_commit(commit: str) -> Iterator[Path]:
    """Yield a temporary directory with the source tree of a commit."""
    archive = subprocess.check_output(("git", "archive", commit), cwd=REPOSITORY)
    with tempfile.TemporaryDirectory(prefix="shoal-bench-") as directory:
        subprocess.run(("tar", "-x", "-C", directory), input=archive, check=True)
        yield Path(directory)

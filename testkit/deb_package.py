"""Builds the Debian package as `make deb` does, but with a local archive in place of uv's download of Python."""

import os
import sys
import tempfile
from pathlib import Path

from testkit.cluster_rig import REPOSITORY
from testkit.commands import run
from testkit.python_archive import write_python_downloads

_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def build_deb(directory: Path, machine: str = os.uname().machine) -> Path:
    """Build an uncompressed package of the working tree in `directory`, and return its path."""
    arch = _ARCHITECTURES[machine]
    with tempfile.TemporaryDirectory() as downloads:
        write_python_downloads(Path(downloads), machine=machine)
        build = (sys.executable, str(REPOSITORY / "packaging/deb/build.py"), "--compression=none")
        environment = {**os.environ, "UV_CONFIG_FILE": f"{downloads}/uv.toml"}
        run((*build, f"--arch={arch}", f"--to={directory}"), env=environment, timeout=1800)
    return next(directory.glob(f"shoal_*_{arch}.deb"))

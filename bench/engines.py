"""Selection of the Docker version for a benchmark, and version labels for the results.

The default is the installed engine. `--engine 28` selects one unpacked by packaging/engines.sh. Shoal's nodes
and the baseline swarm use the same version.
"""

import argparse
import os
import re
import subprocess
from pathlib import Path
from typing import NamedTuple

from testkit.api_client import HasSocket, get

ROOT = Path(__file__).resolve().parents[1]


class ComparedVersions(NamedTuple):
    """Versions under test, as reported by the daemons."""

    ours: str
    peer: str


def add_engine_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--engine", metavar="NAME", help="another Docker than the installed one: 20, 26, 28, 28-containerd"
    )


def use_engine(name: str | None) -> None:
    """Prepend the named engine's binaries to PATH for all subsequent child processes."""
    if name is not None:
        subprocess.run((ROOT / "packaging" / "engines.sh", name), check=True)
        os.environ["PATH"] = f"{ROOT / '.engines' / name / 'bin'}:{os.environ['PATH']}"


def fetch_version_label(daemon: HasSocket | Path) -> str:
    """Return a label such as `Shoal 1.0.0 on Docker 28.5.2` or `Docker 28.5.2 in swarm mode`."""
    version = get(daemon, "/version")
    docker = f"Docker {version['Version'].partition('+')[0]}"
    ours = [
        f"{component['Name']} {component['Version']}"
        for component in version["Components"]
        if component["Name"] == "Shoal"
    ]
    return f"{ours[0]} on {docker}" if ours else f"{docker} in swarm mode"


def format_compose_label(version: str) -> str:
    """Return a label for the output of `compose version --short`, which is "dev" for the unpacked Compose."""
    (pinned,) = re.findall(r"docker-compose=([\d.]+)", (ROOT / "packaging" / "engines.sh").read_text())
    return f"Compose {version.strip().replace('dev', pinned)}"

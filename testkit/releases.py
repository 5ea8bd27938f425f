"""Earlier releases, taken from the Git history: their source trees, their clients, and the way up from them.

Only PREVIOUS_RELEASE works beside this version. An older one can write data that this version must open, so
stop all of its daemons before you start a new one.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from shoal_common.api.features import FEATURE_LEVEL
from testkit.api_client import send_request
from testkit.cluster_rig import REPOSITORY, Daemon
from testkit.commands import run
from testkit.waits import wait_until

RELEASES = {
    "1.0.0": "caf11fb",
    "1.1.0": "639618d",
    "1.2.0": "a1fab2bb3",
    "1.3.0": "0b4512d2e",
    "1.4.0": "f9e98807f",
    "1.5.0": "1e9549a37",
    "2.0.0": "2eb235d0f",
}
*_, REFUSED_RELEASE, PREVIOUS_RELEASE = RELEASES


def extract_release(release: str, directory: Path) -> Path:
    commit = RELEASES[release]
    archive = subprocess.run(("git", "archive", commit), cwd=REPOSITORY, capture_output=True, check=False)
    if archive.returncode:
        pytest.skip(f"the git history does not include {commit}")
    directory.mkdir(exist_ok=True)
    subprocess.run(("tar", "x", "-C", directory), input=archive.stdout, check=True)
    return directory


def client_command(source: Path) -> tuple[str, ...]:
    """Return the command that runs the client of a source tree."""
    module = "cli.main" if (source / "cli/main.py").exists() else "shoal.cli.main"
    return ("env", f"PYTHONPATH={source}", sys.executable, "-P", "-m", module)


def run_own_client(daemon: Daemon, *arguments: object, cwd: Path = REPOSITORY) -> str:
    """Run the client of the daemon's own version."""
    directory = ("env", "-C", str(cwd), f"PWD={cwd}", f"XDG_CACHE_HOME={daemon.folder / 'cache'}")
    command = (*directory, *client_command(daemon.source), "-H", daemon.url, *map(str, arguments))
    return run(command, stdin=b"")


def level(daemon: Daemon) -> float:
    """Return the cluster's feature level."""
    rows: list[str] = send_request(daemon, "GET", "/metrics").body.splitlines()
    return next(float(row.split()[1]) for row in rows if row.startswith("shoal_feature_level "))


def restart_as(source: Path, *daemons: Daemon) -> None:
    """Stop all the daemons, then start them from another source tree."""
    for daemon in daemons:
        daemon.stop()
    for daemon in daemons:
        daemon.source = source
        daemon.start(wait=False)
    for daemon in daemons:
        daemon.wait_ready()


def upgrade_stopped(manager: Daemon, *others: Daemon) -> None:
    """Stop a whole cluster, and start it with this version."""
    restart_as(REPOSITORY, manager, *others)
    wait_until(lambda: level(manager) == FEATURE_LEVEL, what="the feature level has risen")

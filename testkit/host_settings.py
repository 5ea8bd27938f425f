"""Keeps the tests and the demo apart from the user's and the host's configuration of Docker, Git and Shoal.

The time zone, the locale and the umask stay as they are, because Shoal must work with all of them.
"""

import atexit
import ctypes
import json
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from testkit.privileges import CLONE_NEWNS, privilege_skip_reason

_REPOSITORY = Path(__file__).resolve().parents[1]
_HOME_VARIABLE = "SHOAL_TEST_HOME"
_PERSONAL_VARIABLES = re.compile(
    r"(DOCKER|COMPOSE|BUILDX|BUILDKIT|CONTAINERD|GIT|RESTIC|SSH|SUDO)_.*|SHOAL_(?!TEST_|IT$|UPGRADE_FROM$).*"
    r"|XDG_.*_HOME|CDPATH|BROWSER|EDITOR|VISUAL|PAGER"
)
_INSTALLER_PATHS = (
    ".cache/pip",
    ".cache/uv",
    ".config/pip",
    ".config/uv",
    ".npm",
    ".npmrc",
    ".pip",
    ".pyenv",
)
"""Some tests install packages, for which they need the user's mirrors and interpreters."""
REGISTRY_SUBNET = "198.18.0.0/29"
"""The addresses of the test registry, which no proxy can reach."""
_DOCKER_SETTINGS = Path("/etc/docker/daemon.json")


def isolate_from_host() -> Path:
    """Give this process and its children a new home directory, and return it. Call it before threads start."""
    if os.environ.get(_HOME_VARIABLE):
        return Path(os.environ[_HOME_VARIABLE])
    home = _create_home(Path(os.path.expanduser("~")))
    for name in list(filter(_PERSONAL_VARIABLES.fullmatch, os.environ)):
        del os.environ[name]
    os.environ.update({"HOME": str(home), _HOME_VARIABLE: str(home), "GIT_CONFIG_NOSYSTEM": "1"})
    if any(name.lower() == "https_proxy" for name in os.environ):
        direct = os.environ.get("no_proxy") or os.environ.get("NO_PROXY") or ""
        os.environ.update(dict.fromkeys(("no_proxy", "NO_PROXY"), f"{direct},{REGISTRY_SUBNET}".lstrip(",")))
    if os.path.exists(_DOCKER_SETTINGS) and not privilege_skip_reason():
        _hide_directory(_DOCKER_SETTINGS.parent)  # a managed dockerd inherits these settings
    return home


@contextmanager
def standard_umask() -> Iterator[None]:
    """Use the umask 022, for creating input files whose modes matter to a test."""
    previous = os.umask(0o022)
    try:
        yield
    finally:
        os.umask(previous)


def _create_home(real_home: Path) -> Path:
    home, owner = Path(tempfile.mkdtemp(prefix="shoal-home-")), os.getpid()
    atexit.register(lambda: shutil.rmtree(home, ignore_errors=True) if os.getpid() == owner else None)
    for name in _INSTALLER_PATHS:
        if os.path.exists(real_home / name):
            (home / name).parent.mkdir(exist_ok=True)
            (home / name).symlink_to(real_home / name)
    (home / ".gitconfig").write_text(
        "[user]\nname = Test\nemail = test@example.org\n"
        f"[safe]\ndirectory = {json.dumps(str(_REPOSITORY), ensure_ascii=False)}\n"
    )
    return home


def _hide_directory(directory: Path) -> None:
    """Move this process into a mount namespace in which the directory is empty."""
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS):
        raise OSError(ctypes.get_errno(), "cannot create a mount namespace")
    for arguments in (
        ("--make-rslave", "/"),
        ("--make-rshared", "/"),
        ("-t", "tmpfs", "none", str(directory)),
    ):
        subprocess.run(("mount", *arguments), check=True)

"""A local replacement for uv's downloads of Python: this interpreter as an archive, and a list that names it.

The real uv verifies and unpacks it. A mirror wouldn't do, because uv knows the checksums of its own builds.
"""

import fcntl
import hashlib
import json
import platform
import shutil
import sys
import tarfile
from collections.abc import Callable
from pathlib import Path

from testkit.commands import run
from testkit.leftovers import init_run_directory

_NAME = "python{}.{}".format(*sys.version_info)
_MACHINE = platform.machine()
_UNUSED = {"site-packages", "test", "idlelib", "tkinter"}


def build_once(name: str, build: Callable[[Path], None]) -> Path:
    """Return a directory that `build` has filled, which all processes of this run share."""
    directory = init_run_directory() / name
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            staging = directory.with_suffix(".new")
            shutil.rmtree(staging, ignore_errors=True)
            staging.mkdir()
            build(staging)
            staging.rename(directory)
    return directory


def write_python_downloads(directory: Path, seen_as: Path | None = None, machine: str = _MACHINE) -> None:
    """Write the archive, its list, and a `uv.toml` that selects the list. uv finds them in `seen_as`.

    The interpreter for another `machine` comes from conda-forge, with micromamba.
    """
    seen_as = seen_as or directory
    packed = build_once(f"python-{machine}", lambda staging: _pack_interpreter(staging, machine))
    archive = shutil.copy(packed / "python.tar.gz", directory)
    with open(archive, "rb") as file:
        sha256 = hashlib.file_digest(file, "sha256").hexdigest()
    major, minor, patch = sys.version_info[:3]
    download = {
        "name": "cpython",
        "arch": {"family": machine, "variant": None},
        "os": "linux",
        "libc": "gnu",
        "major": major,
        "minor": minor,
        "patch": patch,
        "prerelease": "",
        "variant": None,
        "url": (seen_as / "python.tar.gz").as_uri(),
        "sha256": sha256,
    }
    key = f"cpython-{major}.{minor}.{patch}-linux-{machine}-gnu"
    (directory / "python.json").write_text(json.dumps({key: download}))
    (directory / "uv.toml").write_text(f'python-downloads-json-url = "{seen_as}/python.json"\n')


def _download_interpreter(directory: Path, machine: str) -> Path:
    create = ("micromamba", "create", "-y", "-r", str(directory / "cache"), "-p", str(directory / "python"))
    source = ("--override-channels", "-c", "conda-forge", f"--platform=linux-{machine.removeprefix('x86_')}")
    run(
        ("env", "CONDA_OVERRIDE_GLIBC=2.35", *create, *source, f"python={platform.python_version()}"),
        timeout=900,
    )
    return directory / "python"


def _pack_interpreter(directory: Path, machine: str) -> None:
    prefix = (
        Path(sys.base_prefix).resolve() if machine == _MACHINE else _download_interpreter(directory, machine)
    )
    paths = [prefix / part / _NAME for part in ("bin", "include", "lib")]
    if not prefix.is_relative_to("/usr"):  # it may have its own libraries
        paths += prefix.glob("lib/*.so*")

    def omit_unused(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        is_unused = not _UNUSED.isdisjoint(member.name.split("/")[3:4]) or member.name.endswith(".a")
        return None if is_unused or member.linkname.startswith("/") else member

    with tarfile.open(directory / "python.tar.gz", "w:gz", compresslevel=0) as archive:
        for path in paths:
            archive.add(path, f"python/{path.relative_to(prefix)}", filter=omit_unused)
        for name in ("python", "python3"):
            link = tarfile.TarInfo(f"python/bin/{name}")
            link.type, link.linkname = tarfile.SYMTYPE, _NAME
            archive.addfile(link)

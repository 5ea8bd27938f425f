"""Runs tests on a Python version other than the one in .venv, by default the oldest supported.

    python -m testkit.runner.other_python                       # socket, TLS, time and process tests
    python -m testkit.runner.other_python --all --version 3.13  # all fast tests

The interpreter comes from PATH, pyenv or conda-forge. Its virtual environment is nested in .venv, so deleting
.venv removes both.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
OLDEST_VERSION, NEWEST_VERSION = "3.11", "3.15"
DEFAULT_TESTS = (
    "tests/unit/shoal_common/http",
    "tests/unit/shoal_common/rpc/test_bootstrap_client.py",
    "tests/unit/shoal_common/aio/test_helper_process.py",
    "tests/unit/shoal_common/rpc/test_framed_transport.py",
    "tests/unit/shoal_common/rpc/test_session_dialer.py",
    "tests/unit/shoal_common/kernel/test_syscalls.py",
    "tests/unit/node_agent/docker_api/http",
    "tests/unit/node_agent/process/test_system.py",
)
SKIP_REASON = "needs Python {} with venv, from PATH, pyenv or micromamba"
_TEST_PACKAGES = ("hypothesis", "immutables", "pytest", "pytest-asyncio", "pytest-timeout", "pytest-xdist")


def find_interpreter(version: str) -> str:
    """Return the path of an interpreter of this version with venv support, or an empty string."""
    return next(
        (interpreter for interpreter in _candidates(version) if _can_create_venv(interpreter, version)), ""
    )


def _conda_prefix(version: str) -> Path:
    return REPOSITORY / ".engines" / f"python{version}"


def _candidates(version: str) -> Iterator[str]:
    yield from filter(None, [shutil.which(f"python{version}")])
    versions = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv") / "versions"
    for prefix in (*sorted(versions.glob(f"{version}.*"), reverse=True), _conda_prefix(version)):
        yield str(prefix / "bin" / "python")


def _can_create_venv(interpreter: str, version: str) -> bool:
    check = f"import ensurepip, ssl, sys; sys.exit('%d.%d' % sys.version_info[:2] != '{version}')"
    try:
        return subprocess.run((interpreter, "-c", check), capture_output=True, check=False).returncode == 0
    except OSError:
        return False


def _download(version: str) -> str:
    """Install the interpreter from conda-forge. Returns its path, or an empty string on failure."""
    if shutil.which("micromamba"):
        prefix = _conda_prefix(version)
        create = ("micromamba", "create", "-y", "-r", f"{prefix}.cache", "-p", str(prefix))
        channel = ("--override-channels", "-c", "conda-forge")
        subprocess.run((*create, *channel, f"python={version}"), capture_output=True, check=False)
        shutil.rmtree(f"{prefix}.cache", ignore_errors=True)
    return find_interpreter(version)


def ensure_interpreter(version: str) -> str:
    return find_interpreter(version) or _download(version)


def _install(interpreter: str, venv: Path, *, everything: bool) -> None:
    """Create the environment, unless a previous run completed it."""
    stamp = venv / (".all" if everything else ".installed")
    if stamp.exists():
        return
    project = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]
    packages = ("pip", "-e", ".[dev]") if everything else (*project["dependencies"], *_TEST_PACKAGES)
    subprocess.run((interpreter, "-m", "venv", "--without-pip", str(venv)), check=True)
    subprocess.run((REPOSITORY / "packaging/pip_install.sh", venv / "bin/python", *packages), check=True)
    stamp.touch()


def main() -> int:
    parser = argparse.ArgumentParser(description="Run tests on another Python version.")
    parser.add_argument("--version", default=OLDEST_VERSION)
    parser.add_argument("--all", action="store_true", help="run all fast tests")
    parser.add_argument("--install", action="store_true", help="only create the environment")
    options = parser.parse_args()
    if not options.all and sys.version_info[:2] == tuple(map(int, options.version.split("."))):
        print(f"All tests run on Python {options.version} here.")
        return 0
    interpreter = ensure_interpreter(options.version)
    if not interpreter:
        print(f"Skipped: {SKIP_REASON.format(options.version)}")
        return int(options.all or bool(os.environ.get("CI")))
    venv = REPOSITORY / ".venv" / f"python{options.version}"
    _install(interpreter, venv, everything=options.all)
    if options.install:
        return 0
    tests = ("-n", "auto", "-m", "not soak", "tests") if options.all else DEFAULT_TESTS
    command = (str(venv / "bin" / "python"), "-m", "pytest", "-q", "-p", "no:cacheprovider", *tests)
    return subprocess.run(command, cwd=REPOSITORY, check=False).returncode


if __name__ == "__main__":
    sys.exit(main())

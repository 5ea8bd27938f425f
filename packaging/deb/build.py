"""Build Shoal's Debian packages (`make deb`).

    python packaging/deb/build.py [--arch arm64] [--to FOLDER] [debian12 debian13 ubuntu24.04]

Extension modules are tied to a Python version, so each Debian and Ubuntu release gets a separate package. It
bundles all dependencies except the interpreter, so installation needs no package index or compiler. One host
can build every package, because pip can download wheels for other Python versions and architectures.
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
from importlib.metadata import distributions
from pathlib import Path
from string import Template
from typing import NamedTuple

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from shoal_common.version import VERSION

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parent.parent
sys.path.append(str(HERE.parent))
from deb.manual import write_manual  # noqa: E402 - needs the path


class Release(NamedTuple):
    """A distribution release's Python version and glibc minor version, which limit the compatible wheels."""

    python: str
    glibc: int


RELEASES = {
    "debian12": Release("3.11", 36),
    "debian13": Release("3.13", 41),
    "ubuntu24.04": Release("3.12", 39),
}
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
HOME = Path("usr/lib/shoal")
"""Installation prefix. Laid out as a venv, because the daemon starts helper processes with its own
interpreter.
"""
PROGRAMS = {"shoal": "run_client", "shoald": "run_daemon"}
NEEDRESTART_CONFIG = "etc/needrestart/conf.d/shoal.conf"
COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/shoal",
    "zsh": "usr/share/zsh/vendor-completions/_shoal",
    "fish": "usr/share/fish/vendor_completions.d/shoal.fish",
}


def main() -> None:
    parser = argparse.ArgumentParser(description="Build Debian packages for Shoal")
    parser.add_argument(
        "release",
        nargs="*",
        metavar="RELEASE",
        help=f"Releases to build for: {', '.join(RELEASES)} (default: all)",
    )
    parser.add_argument("--arch", choices=MACHINES, default=run("dpkg", "--print-architecture").strip())
    parser.add_argument("--to", type=Path, default=REPOSITORY / "dist", metavar="DIR")
    parser.add_argument("--compression", default="xz", help="dpkg-deb compression type (none is fastest)")
    args = parser.parse_args()
    check_releases(parser, args.release)
    args.to.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        wheel = _build_wheel(Path(scratch))
        for release in args.release or RELEASES:
            package = build_package(wheel, release, args.arch, args.to, args.compression)
            sys.stdout.write(f"{package}  {package.stat().st_size / 1e6:.0f} MB\n")


def check_releases(parser: argparse.ArgumentParser, releases: list[str]) -> None:
    if unknown := set(releases) - set(RELEASES):
        parser.error(f"unknown release: {', '.join(sorted(unknown))}. Valid releases: {', '.join(RELEASES)}")


def build_package(wheel: Path, release: str, arch: str, directory: Path, compression: str = "xz") -> Path:
    """Build the package for one release and architecture in `directory`, and return its path."""
    package = directory / f"shoal_{_read_version()}_{release}_{arch}.deb"
    with tempfile.TemporaryDirectory() as scratch:
        root, built = Path(scratch) / "root", Path(scratch) / package.name
        _stage_files(root, RELEASES[release], arch, wheel)
        _write_control_files(root, release, arch)
        run("dpkg-deb", f"-Z{compression}", "--root-owner-group", "--build", str(root), str(built))
        shutil.move(built, package)  # never leave a partially built package
    return package


def _stage_files(root: Path, release: Release, arch: str, wheel: Path) -> None:
    """Stage the package contents under `root`, at their installation paths."""
    python = f"python{release.python}"
    site_packages = root / HOME / "lib" / python / "site-packages"
    platforms = [f"manylinux_2_{minor}_{MACHINES[arch]}" for minor in range(17, release.glibc + 1)]
    run(
        *(
            sys.executable,
            "-m",
            "pip",
            "install",
            "--quiet",
            "--disable-pip-version-check",
            "--no-compile",
            "--only-binary=:all:",
        ),
        *(
            "--python-version",
            release.python,
            *(f"--platform={name}" for name in (f"manylinux2014_{MACHINES[arch]}", *platforms)),
        ),
        *("--constraint", str(REPOSITORY / "constraints.txt"), "--target", str(site_packages)),
        str(wheel),
    )
    shutil.rmtree(site_packages / "bin")  # dependency scripts, and entry points with the build host's shebang
    next(site_packages.glob("shoal-*.dist-info/direct_url.json")).unlink()  # has a path on the build host
    if missing := missing_libraries(site_packages, release.python):
        sys.exit(
            f"missing dependencies for Python {release.python}: {', '.join(missing)}. Add them to "
            "pyproject.toml"
        )

    bin_dir = root / HOME / "bin"
    bin_dir.mkdir()
    (bin_dir / "python").symlink_to(f"/usr/bin/{python}")
    (root / HOME / "pyvenv.cfg").write_text("home = /usr/bin\ninclude-system-site-packages = false\n")
    (root / "usr/bin").mkdir()
    for name, function in PROGRAMS.items():
        _write(
            bin_dir / name,
            f"#!/{HOME}/bin/python\nimport sys\n\n"
            f"from shoal.launcher import {function}\n\nsys.exit({function}())\n",
            mode=0o755,
        )
        (root / "usr/bin" / name).symlink_to(f"../lib/shoal/bin/{name}")

    for unit in ("shoald.service", "shoald.socket"):
        text = (REPOSITORY / "packaging" / unit).read_text()
        text = text.replace("/opt/shoal/share/doc", "/usr/share/doc/shoal").replace("/opt/shoal", f"/{HOME}")
        _write(root / "usr/lib/systemd/system" / unit, text)
    _write(root / NEEDRESTART_CONFIG, (REPOSITORY / "packaging/needrestart.conf").read_text())
    for shell, path in COMPLETIONS.items():
        _write(root / path, run(sys.executable, "-m", "shoal.cli.main", "completion", shell))
    doc_dir = root / "usr/share/doc/shoal"
    shutil.copytree(REPOSITORY / "docs", doc_dir / "docs")
    for name in ("README.md", "ARCHITECTURE.md", "CONTRIBUTING.md", "CHANGELOG.md"):
        shutil.copy(REPOSITORY / name, doc_dir)
    shutil.copy(REPOSITORY / "LICENSE", doc_dir / "copyright")
    write_manual(root / "usr/share/man")


def _write_control_files(root: Path, release: str, arch: str) -> None:
    """Write the DEBIAN directory: control file, checksums and maintainer scripts."""
    control = root / "DEBIAN"
    control.mkdir()
    files = sorted(
        path
        for path in root.rglob("*")
        if path.is_file() and not path.is_symlink() and control not in path.parents
    )
    size = sum(path.stat().st_size for path in files) // 1024
    fields = {
        "version": f"{_read_version()}~{release}",
        "arch": arch,
        "size": size,
        "python": f"python{RELEASES[release].python}",
    }
    _write(control / "control", Template((HERE / "control").read_text()).substitute(fields))
    _write(control / "md5sums", run("md5sum", *(str(path.relative_to(root)) for path in files), cwd=root))
    _write(control / "conffiles", f"/{NEEDRESTART_CONFIG}\n")
    _write(control / "triggers", "interest-noawait shoal-new-haproxy\n")  # see postinst
    for script in ("preinst", "postinst", "prerm", "postrm"):
        _write(control / script, (HERE / script).read_text(), mode=0o755)
    for path in root.rglob("*"):
        if path.is_dir():
            path.chmod(0o755)


def missing_libraries(directory: Path, python: str) -> list[str]:
    """Return the dependencies that the target Python version requires but pip did not install.

    pip evaluates environment markers against the running interpreter, not the target.
    """
    installed = list(distributions(path=[str(directory)]))
    names = {canonicalize_name(dist.metadata["Name"]) for dist in installed}
    target = {"python_version": python, "python_full_version": f"{python}.0", "extra": ""}
    requirements = [Requirement(line) for dist in installed for line in dist.requires or ()]
    needed = {
        canonicalize_name(requirement.name)
        for requirement in requirements
        if requirement.marker is None or requirement.marker.evaluate(target)
    }
    return sorted(needed - names)


def copy_source(directory: Path) -> None:
    """Copy the files that Git does not ignore.

    An in-tree build would leave artifacts that the next build mistakes for up-to-date files.
    """
    for name in run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0"):
        if (REPOSITORY / name).is_file():  # Git also lists deleted files
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(REPOSITORY / name, directory / name)


def _build_wheel(directory: Path) -> Path:
    source_dir = directory / "source"
    copy_source(source_dir)
    if (REPOSITORY / "shoal/console/vendor").is_dir():  # the terminal emulator, fetched by `make setup`
        shutil.copytree(REPOSITORY / "shoal/console/vendor", source_dir / "shoal/console/vendor")
    run(
        sys.executable,
        "-m",
        "pip",
        "wheel",
        "--quiet",
        "--disable-pip-version-check",
        "--no-deps",
        "-w",
        str(directory),
        str(source_dir),
    )
    return next(directory.glob("shoal-*.whl"))


def _read_version() -> str:
    """Return the project version plus the last commit time, so that later builds sort as upgrades."""
    return f"{VERSION}+{run('git', 'log', '-1', '--format=%cd', '--date=format:%Y%m%d.%H%M%S').strip()}"


def _write(path: Path, text: str, *, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def run(*command: str, cwd: Path = REPOSITORY) -> str:
    """Run a command and return its stdout. On failure, exit with the command's error output."""
    try:
        result = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        sys.exit(f"{command[0]} not found. Install it and try again")
    if result.returncode:
        sys.exit(f"{command[0]} failed: {(result.stderr or result.stdout).strip()}")
    return result.stdout


if __name__ == "__main__":
    main()

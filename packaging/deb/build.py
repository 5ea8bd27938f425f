"""Build Shoal's Debian package (`make deb`).

    python packaging/deb/build.py [--arch arm64] [--to FOLDER]

The package contains its own Python and all libraries, so it fits every supported release, and installation
needs no package index or compiler. One host can build for both architectures, because none of the target's
code runs: uv downloads the interpreter, pip downloads the wheels, and a cross compiler builds the rest.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from string import Template

from shoal_common.version import VERSION

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parent.parent
sys.path.append(str(HERE.parent))
from deb.manual import write_manual  # noqa: E402 - needs the path

PYTHON_VERSION = "3.15"
PYTHON = f"python{PYTHON_VERSION}"
GLIBC = 35
"""Minor version of the oldest supported glibc, that of Ubuntu 22.04. It limits the compatible wheels."""
WITHOUT_WHEELS = ("immutables",)
"""The dependencies that publish no wheel for this Python."""
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
HOME = Path("usr/lib/shoal")
"""Installation prefix. Laid out as a venv, because the daemon starts helper processes with its own
interpreter.
"""
INTERPRETER = HOME / "python"
SITE_PACKAGES = HOME / "lib" / PYTHON / "site-packages"
UNUSED_MODULES = ("site-packages", "ensurepip", "config-*", "test", "idlelib", "tkinter", "turtledemo")
PIP = (sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check")
CONSTRAINTS = f"--constraint={REPOSITORY / 'constraints.txt'}"
PROGRAMS = {"shoal": "run_client", "shoald": "run_daemon"}
NEEDRESTART_CONFIG = "etc/needrestart/conf.d/shoal.conf"
COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/shoal",
    "zsh": "usr/share/zsh/vendor-completions/_shoal",
    "fish": "usr/share/fish/vendor_completions.d/shoal.fish",
}


def main() -> None:
    parser = argparse.ArgumentParser(description="Build a Debian package for Shoal")
    parser.add_argument("--arch", choices=MACHINES, default=run("dpkg", "--print-architecture").strip())
    parser.add_argument("--to", type=Path, default=REPOSITORY / "dist", metavar="DIR")
    parser.add_argument("--compression", default="xz", help="dpkg-deb compression type (none is fastest)")
    args = parser.parse_args()
    find_compiler(args.arch)
    args.to.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        package = build_package(_build_wheel(Path(scratch)), args.arch, args.to, args.compression)
    sys.stdout.write(f"{package}  {package.stat().st_size / 1e6:.0f} MB\n")


def find_compiler(arch: str) -> str:
    """Return the C compiler for an architecture, or exit with the packages to install."""
    compiler = f"{MACHINES[arch]}-linux-gnu-gcc"
    if not shutil.which(compiler):
        is_native = os.uname().machine == MACHINES[arch]
        cross = f"gcc-{MACHINES[arch].replace('_', '-')}-linux-gnu libc6-dev-{arch}-cross"
        sys.exit(
            f"the package for {arch} needs {compiler}. As root, run: apt-get install "
            f"{'gcc libc6-dev' if is_native else cross}"
        )
    return compiler


def build_package(wheel: Path, arch: str, directory: Path, compression: str = "xz") -> Path:
    """Build the package for one architecture in `directory`, and return its path."""
    package = directory / f"shoal_{_read_version()}_{arch}.deb"
    with tempfile.TemporaryDirectory() as name:
        scratch = Path(name).resolve()
        root, built = scratch / "root", scratch / package.name
        _stage_interpreter(root, _download_interpreter(arch, scratch))
        _stage_libraries(root, arch, wheel, scratch / "wheels")
        _stage_files(root)
        _write_control_files(root, arch)
        run("dpkg-deb", f"-Z{compression}", "--root-owner-group", "--build", str(root), str(built))
        shutil.move(built, package)  # never leave a partially built package
    return package


def _download_interpreter(arch: str, scratch: Path) -> Path:
    """Return the prefix of the Python that nodes get too: the pinned uv fixes its version and checksum."""
    run(*PIP, "install", "--only-binary=:all:", CONSTRAINTS, f"--target={scratch / 'uv'}", "uv")
    run(
        *(str(scratch / "uv/bin/uv"), "python", "install", "--no-bin", "--no-cache", "--system-certs"),
        *(f"--install-dir={scratch}", f"cpython-{PYTHON_VERSION}-linux-{MACHINES[arch]}-gnu"),
    )
    return next(scratch.glob(f"cpython-{PYTHON_VERSION}.*"))


def _stage_interpreter(root: Path, source: Path) -> None:
    """Copy what Shoal needs of the interpreter in `source`, and make HOME a virtual environment of it."""
    target = root / INTERPRETER
    unused = shutil.ignore_patterns("__pycache__", "_tkinter.*", *UNUSED_MODULES)
    for part in ("include", "lib"):
        shutil.copytree(source / part / PYTHON, target / part / PYTHON, symlinks=True, ignore=unused)
    (target / "bin").mkdir()
    for file in (source / "bin" / PYTHON, *source.glob("lib/*.so*")):
        if not file.name.startswith(("libtcl", "libtk")):
            shutil.copy(file, target / file.relative_to(source), follow_symlinks=False)
    for file in target.glob(f"lib/{PYTHON}/_sysconfig*"):  # uv has written its directory into these
        file.write_bytes(file.read_bytes().replace(bytes(source), f"/{INTERPRETER}".encode()))

    _write(root / HOME / "pyvenv.cfg", f"home = /{INTERPRETER}/bin\ninclude-system-site-packages = false\n")
    (root / HOME / "bin").mkdir()
    (root / HOME / "bin/python").symlink_to(f"../{INTERPRETER.name}/bin/{PYTHON}")


def _stage_libraries(root: Path, arch: str, wheel: Path, compiled: Path) -> None:
    """Install Shoal's wheel and its dependencies. The interpreter must be staged, for its headers."""
    machine, compiler, site_packages = MACHINES[arch], find_compiler(arch), root / SITE_PACKAGES
    # These replace the settings of the interpreter that runs pip, which are for the build host.
    variables = {
        "CC": compiler,
        "CFLAGS": f"-O2 -DNDEBUG -fno-strict-overflow -I'{root / INTERPRETER}/include/{PYTHON}'",
        "LDSHARED": f"{compiler} -shared -s",
        "_PYTHON_HOST_PLATFORM": f"linux-{machine}",
        "SETUPTOOLS_EXT_SUFFIX": f".cpython-{PYTHON_VERSION.replace('.', '')}-{machine}-linux-gnu.so",
    }
    run(
        *(*PIP, "wheel", "--no-cache-dir", "--no-deps", CONSTRAINTS, f"--wheel-dir={compiled}"),
        *(f"--no-binary={','.join(WITHOUT_WHEELS)}", *WITHOUT_WHEELS),
        **variables,
    )
    platforms = (*(f"manylinux_2_{minor}" for minor in range(GLIBC, 16, -1)), "manylinux2014", "linux")
    run(
        *(*PIP, "install", "--no-compile", "--only-binary=:all:", CONSTRAINTS, f"--target={site_packages}"),
        *(f"--platform={platform}_{machine}" for platform in platforms),
        *map(str, (wheel, *compiled.iterdir())),
    )
    shutil.rmtree(site_packages / "bin")  # dependency scripts, and entry points with the build host's shebang
    for file in site_packages.glob("*.dist-info/direct_url.json"):  # has a path on the build host
        file.unlink()


def _stage_files(root: Path) -> None:
    """Stage the programs, the units and the documentation."""
    (root / "usr/bin").mkdir()
    for name, function in PROGRAMS.items():
        _write(
            root / HOME / "bin" / name,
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


def _write_control_files(root: Path, arch: str) -> None:
    """Write the DEBIAN directory: control file, checksums and maintainer scripts."""
    control = root / "DEBIAN"
    control.mkdir()
    files = sorted(
        path
        for path in root.rglob("*")
        if path.is_file() and not path.is_symlink() and control not in path.parents
    )
    size = sum(path.stat().st_size for path in files) // 1024
    fields = {"version": _read_version(), "arch": arch, "size": size, "glibc": f"2.{GLIBC}"}
    _write(control / "control", Template((HERE / "control").read_text()).substitute(fields))
    _write(control / "md5sums", run("md5sum", *(str(path.relative_to(root)) for path in files), cwd=root))
    _write(control / "conffiles", f"/{NEEDRESTART_CONFIG}\n")
    _write(control / "triggers", "interest-noawait shoal-new-haproxy\n")  # see postinst
    for script in ("preinst", "postinst", "prerm", "postrm"):
        _write(control / script, (HERE / script).read_text(), mode=0o755)
    for path in (root, *root.rglob("*")):  # whatever the umask was
        if not path.is_symlink():
            path.chmod(0o755 if path.stat().st_mode & 0o100 else 0o644)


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
    run(*PIP, "wheel", "--no-deps", f"--wheel-dir={directory}", str(source_dir))
    return next(directory.glob("shoal-*.whl"))


def _read_version() -> str:
    """Return the project version plus the last commit time, so that later builds sort as upgrades."""
    return f"{VERSION}+{run('git', 'log', '-1', '--format=%cd', '--date=format:%Y%m%d.%H%M%S').strip()}"


def _write(path: Path, text: str, *, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def run(*command: str, cwd: Path = REPOSITORY, **variables: str) -> str:
    """Run a command and return its stdout. On failure, exit with the command's error output."""
    try:
        result = subprocess.run(
            command, cwd=cwd, env=os.environ | variables, capture_output=True, text=True, check=False
        )
    except FileNotFoundError:
        sys.exit(f"{command[0]} not found. Install it and try again")
    if result.returncode:
        sys.exit(f"{command[0]} failed: {(result.stderr or result.stdout).strip()}")
    return result.stdout


if __name__ == "__main__":
    main()

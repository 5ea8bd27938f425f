"""Build the files of a release in dist/ (`make dist`).

    python packaging/dist.py [--signing-key KEY] [--arch amd64]

Each file is built from the one before: the source distribution, the wheel, the Debian packages, then their
SBOMs and the apt repository. So an incomplete source distribution fails the build, and an SBOM describes what
its package really contains. dist/ is replaced only when everything has been built.
"""

import argparse
import os
import shutil
import sys
import tempfile
import zipfile
from collections.abc import Collection, Iterable, Sequence
from pathlib import Path

from deb.build import (
    INTERPRETER,
    MACHINES,
    REPOSITORY,
    SITE_PACKAGES,
    build_package,
    copy_source,
    find_compiler,
    run,
)
from release.apt_repository import compute_sha256, sign, write_repository
from release.sbom import validate_sboms, write_sbom
from vendor import fetch

from shoal.client.provision.wheel import HOST_FILES, HOST_FILES_DIR

REQUIREMENTS = REPOSITORY / "packaging/release/requirements.txt"


def main() -> None:
    parser = argparse.ArgumentParser(description="Build the files of a release in dist/")
    parser.add_argument("--arch", choices=MACHINES, help="default: all")
    parser.add_argument("--signing-key", metavar="KEY", help="GnuPG key for the checksums and the repository")
    args = parser.parse_args()
    architectures = [args.arch] if args.arch else list(MACHINES)
    for arch in architectures:
        find_compiler(arch)
    os.umask(0o022)
    dist = REPOSITORY / "dist"
    # Ignored by Git, and usually on the file system of dist/.
    with tempfile.TemporaryDirectory(dir=REPOSITORY / ".venv") as directory:
        scratch, output = Path(directory), Path(directory) / "dist"
        if args.signing_key:
            _check_signing(args.signing_key, scratch)
        _build(output, scratch, architectures, args.signing_key)
        if dist.exists():
            shutil.move(dist, scratch / "previous")
        shutil.move(output, dist)
    _report(f"Wrote {dist}" + ("" if args.signing_key else ". It is not signed; to sign it, set SIGNING_KEY"))


def _check_signing(key: str, scratch: Path) -> None:
    """Fail now rather than after the build."""
    if run("git", "status", "--porcelain"):
        sys.exit("cannot sign a build with uncommitted changes or untracked files. See `git status`")
    sign(REQUIREMENTS, key, scratch / "trial.asc")


def _build(output: Path, scratch: Path, architectures: Sequence[str], key: str | None) -> None:
    tools, empty_venv = _install_tools(), scratch / "empty"
    run(sys.executable, "-m", "venv", "--without-pip", str(empty_venv))

    def describe(package: Path, site_packages: Path, interpreter: Path | None = None) -> None:
        sbom = package.with_name(f"{package.name}.cdx.json")
        write_sbom(
            sbom, site_packages, compute_sha256(package), interpreter, tools=tools, empty_venv=empty_venv
        )

    _report("Building the source distribution and the wheel")
    wheel = _build_wheel(output, scratch / "source", tools)
    shutil.unpack_archive(wheel, scratch / "wheel", "zip")
    describe(wheel, scratch / "wheel")

    packages, unpacked = [], scratch / "unpacked"
    for arch in architectures:
        _report(f"Building the package for {arch}")
        packages.append(build_package(wheel, arch, output))
        run("dpkg-deb", "--extract", str(packages[-1]), str(unpacked))
        describe(packages[-1], unpacked / SITE_PACKAGES, unpacked / INTERPRETER)
        shutil.rmtree(unpacked)
    validate_sboms(output.glob("*.cdx.json"), tools=tools)

    lines = [f"{compute_sha256(file)}  {file.name}\n" for file in sorted(output.iterdir())]
    (output / "SHA256SUMS").write_text("".join(lines))
    if key:
        sign(output / "SHA256SUMS", key, output / "SHA256SUMS.asc")
    write_repository(output / "apt", packages, key)


def _install_tools() -> Path:
    """Return the tools' own environment. Their dependencies conflict with constraints.txt."""
    venv = REPOSITORY / ".venv/release-tools"
    stamp = venv / REQUIREMENTS.name
    if not stamp.exists() or stamp.read_text() != REQUIREMENTS.read_text():
        _report("Installing the release tools")
        run(sys.executable, "-m", "venv", "--clear", str(venv))
        run(str(venv / "bin/pip"), "install", "--quiet", "--no-compile", "--no-deps", "-r", str(REQUIREMENTS))
        shutil.copy(REQUIREMENTS, stamp)
    return venv


def _build_wheel(output: Path, source: Path, tools: Path) -> Path:
    """Build the source distribution, and the wheel from that."""
    copy_source(source)
    # Not the checkout's copy: only a download is verified against the checksums that the SBOM states.
    if problem := fetch(source / "shoal/console/vendor"):
        sys.exit(f"a release needs the console's terminal emulator: {problem}")
    files = [path.relative_to(source).as_posix() for path in source.rglob("*") if path.is_file()]
    run(str(tools / "bin/pyproject-build"), "--outdir", str(output), str(source))
    wheel = next(output.glob("*.whl"))
    with zipfile.ZipFile(wheel) as archive:
        if missing := find_missing_files(files, set(archive.namelist())):
            sys.exit(f"the wheel lacks {', '.join(missing)}. Check MANIFEST.in and pyproject.toml")
    return wheel


def find_missing_files(source: Iterable[str], wheel: Collection[str]) -> list[str]:
    """Return the files of the wheel's packages, and the host files, that the wheel lacks."""
    packages = {name.partition("/")[0] for name in wheel}
    missing = []
    for name in source:
        top = name.partition("/")[0]
        is_host_file = name in HOST_FILES or top in HOST_FILES
        if (top in packages and name not in wheel) or (
            is_host_file and f"{HOST_FILES_DIR}/{name}" not in wheel
        ):
            missing.append(name)
    return sorted(missing)


def _report(message: str) -> None:
    sys.stdout.write(f"{message}\n")
    sys.stdout.flush()


if __name__ == "__main__":
    main()

"""Write a static apt repository, which any web server can serve, and sign files with GnuPG.

Each distribution release is a suite, named like `$ID$VERSION_ID` in /etc/os-release, and all of them list the
same packages. The indexes are simple enough to write here, which saves installing apt-utils.
"""

import gzip
import hashlib
import os
from collections.abc import Mapping, Sequence
from email.parser import HeaderParser
from email.utils import formatdate
from pathlib import Path

from deb.build import run

KEYRING = "shoal-archive-keyring.gpg"
SUITES = ("debian12", "debian13", "ubuntu22.04", "ubuntu24.04", "ubuntu26.04")


def write_repository(root: Path, packages: Sequence[Path], key: str | None) -> None:
    """Write a repository of one package for each architecture. With a key, sign it and add the public key."""
    pool = root / "pool/main"
    pool.mkdir(parents=True)
    stanzas = {}
    for package in packages:
        os.link(package, pool / package.name)
        control = run("dpkg-deb", "--field", str(package))
        stanzas[HeaderParser().parsestr(control)["Architecture"]] = (
            f"{control}Filename: pool/main/{package.name}\nSize: {package.stat().st_size}\n"
            f"SHA256: {compute_sha256(package)}\n"
        )
    for suite in SUITES:
        release = _write_suite(root / "dists" / suite, stanzas)
        if key:
            sign(release, key, release.with_name("InRelease"), mode="--clearsign")
            sign(release, key, release.with_name("Release.gpg"))
    if key:
        run("gpg", "--export-options", "export-minimal", "--output", str(root / KEYRING), "--export", key)


def _write_suite(directory: Path, stanzas: Mapping[str, str]) -> Path:
    """Write a package index for each architecture, and return the Release file that lists them."""
    checksums = []
    for arch, stanza in stanzas.items():
        name = f"main/binary-{arch}/Packages"
        (directory / name).parent.mkdir(parents=True)
        for index, content in ((name, stanza.encode()), (f"{name}.gz", gzip.compress(stanza.encode()))):
            (directory / index).write_bytes(content)
            checksums.append(f" {compute_sha256(directory / index)} {len(content)} {index}\n")
    release = directory / "Release"
    release.write_text(
        f"Origin: Shoal\nLabel: Shoal\nSuite: {directory.name}\nCodename: {directory.name}\n"
        f"Date: {formatdate(usegmt=True)}\nArchitectures: {' '.join(stanzas)}\nComponents: main\n"
        f"SHA256:\n{''.join(checksums)}"
    )
    return release


def sign(file: Path, key: str, output: Path, *, mode: str = "--detach-sign") -> None:
    run("gpg", "--local-user", key, "--armor", "--output", str(output), mode, str(file))


def compute_sha256(file: Path) -> str:
    with file.open("rb") as stream:
        return hashlib.file_digest(stream, "sha256").hexdigest()

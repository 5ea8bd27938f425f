"""Rebuilds Shoal's wheel from the installed files, so that hosts get exactly this client's version.

A client may have been installed from a checkout, a wheel or a Git URL, and none of those has to be available
later. `setup.py` therefore adds the installation scripts, units and constraints to the wheel, in
`host_files/`. An editable installation reads them from the checkout instead.

The build ID is a digest of the files. Unlike the version number, it tells development builds apart, and it is
the same on the client and on a host that installed the client's wheel.
"""

import base64
import hashlib
import io
import tarfile
import tomllib
import zipfile
from collections.abc import Iterator, Mapping
from importlib.metadata import Distribution, PackageNotFoundError, distribution
from pathlib import Path
from typing import NamedTuple

from shoal.client.errors import CliError
from shoal_common.version import VERSION

HOST_FILES_DIR = "shoal/client/provision/host_files"
HOST_FILES = (
    "constraints.txt",
    "packaging/install.sh",
    "packaging/needrestart.conf",
    "packaging/packages.sh",
    "packaging/provision.sh",
    "packaging/purge.sh",
    "packaging/python.sh",
    "packaging/shoald.service",
    "packaging/shoald.socket",
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "LICENSE",
    "README.md",
    "docs",
)
"""What a host needs besides the Python packages, as paths in the checkout. `setup.py` also reads this."""
_ROOT = Path(__file__).parents[3]
"""The checkout, or site-packages."""


class Wheel(NamedTuple):
    filename: str
    version: str
    build_id: str
    content: bytes

    @property
    def sha256(self) -> str:
        return hashlib.sha256(self.content).hexdigest()


def build_wheel() -> Wheel:
    """Return this installation as a wheel. The same files always give the same bytes."""
    installed = _find_distribution()
    files = _read_files(installed)
    build_id = _digest_files(files)
    name = f"shoal-{VERSION}"
    files |= {f"{name}.dist-info/{path}": text.encode() for path, text in _format_metadata(installed).items()}
    record = f"{name}.dist-info/RECORD"
    lines = [*(_format_record_line(path, content) for path, content in files.items()), f"{record},,\n"]
    files[record] = "".join(lines).encode()
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        for path, content in files.items():
            member = zipfile.ZipInfo(path)  # has a fixed date
            member.external_attr = 0o100644 << 16
            archive.writestr(member, content, zipfile.ZIP_DEFLATED)
    return Wheel(f"{name}-py3-none-any.whl", VERSION, build_id, buffer.getvalue())


def build_installer(wheel: Wheel) -> bytes:
    """Return a tar archive of the wheel and the host files, for `packaging/install.sh WHEEL`.

    The scripts are outside the wheel because the host may need them to install Python first.
    """
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for path, content in (*_iter_host_files(), (wheel.filename, wheel.content)):
            member = tarfile.TarInfo(path)
            member.size, member.mode = len(content), 0o755 if path.endswith(".sh") else 0o644
            archive.addfile(member, io.BytesIO(content))
    return buffer.getvalue()


def read_host_file(path: str) -> bytes:
    return _normalize_newlines(path, (_find_host_files() / path).read_bytes())


def _normalize_newlines(path: str, content: bytes) -> bytes:
    """A clone that is older than .gitattributes may still have CRLF, which breaks scripts and units."""
    return content.replace(b"\r\n", b"\n") if path.startswith("packaging/") else content


def _find_distribution() -> Distribution:
    try:
        return distribution("shoal")
    except PackageNotFoundError:
        raise CliError(
            "cannot build Shoal's wheel: this client runs from a checkout that is not installed. Install it "
            "with `uv tool install --python 3.15 .`"
        ) from None


def _find_host_files() -> Path:
    return _ROOT / HOST_FILES_DIR if (_ROOT / HOST_FILES_DIR).is_dir() else _ROOT


def _iter_host_files() -> Iterator[tuple[str, bytes]]:
    root = _find_host_files()
    for name in HOST_FILES:
        yield from ((path, _normalize_newlines(path, content)) for path, content in _iter_files(root, name))


def _iter_files(root: Path, name: str) -> Iterator[tuple[str, bytes]]:
    """Yield the relative path and content of a file, or of each file in a directory."""
    top = root / name
    for path in sorted(top.rglob("*")) if top.is_dir() else (top,):
        relative = path.relative_to(root)
        is_generated = any(part == "__pycache__" or part.startswith(".") for part in relative.parts)
        if not is_generated and not path.is_dir():
            yield relative.as_posix(), path.read_bytes()


def _read_files(installed: Distribution) -> dict[str, bytes]:
    """Return the wheel's files by path, without its metadata."""
    packages = (installed.read_text("top_level.txt") or "").split()
    try:
        files = dict(file for package in packages for file in _iter_files(_ROOT, package))
        files |= {f"{HOST_FILES_DIR}/{path}": content for path, content in _iter_host_files()}
    except OSError as error:
        raise CliError(
            f"cannot build Shoal's wheel: {error.filename}: {error.strerror}. Reinstall this client"
        ) from error
    return dict(sorted(files.items()))


def _digest_files(files: Mapping[str, bytes]) -> str:
    listing = "".join(_format_record_line(path, content) for path, content in files.items())
    return hashlib.sha256(listing.encode()).hexdigest()[:12]


def _format_record_line(path: str, content: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
    return f"{path},sha256={digest},{len(content)}\n"


def _list_requirements(installed: Distribution) -> list[str]:
    """The metadata of an editable installation lacks the dependencies that were added since."""
    if _find_host_files() == _ROOT:
        return list(tomllib.loads((_ROOT / "pyproject.toml").read_text("utf-8"))["project"]["dependencies"])
    return [line for line in installed.requires or () if "extra ==" not in line]


def _format_metadata(installed: Distribution) -> dict[str, str]:
    """Return the files of the .dist-info directory. Requirements keep their markers for the host's pip."""
    fields = [
        "Metadata-Version: 2.1",
        f"Version: {VERSION}",  # the metadata of an editable installation can be stale
        *(f"{key}: {installed.metadata[key]}" for key in ("Name", "Requires-Python")),
        *(f"Requires-Dist: {line}" for line in _list_requirements(installed)),
    ]
    scripts = (f"{point.name} = {point.value}" for point in installed.entry_points)
    return {
        "METADATA": "\n".join((*fields, "")),
        "WHEEL": "Wheel-Version: 1.0\nGenerator: shoal\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "entry_points.txt": "\n".join(("[console_scripts]", *scripts, "")),
        "top_level.txt": installed.read_text("top_level.txt") or "",
    }

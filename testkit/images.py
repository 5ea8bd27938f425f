"""Builds minimal test images without a registry: busybox, or the Python interpreter with one script.

Binaries are archived directly from their installed location. A copy on disk could not be executed while a
forked process still has it open for writing.
"""

import hashlib
import io
import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path

from testkit.api_client import HasSocket, import_image

_LIST_MODULES_SCRIPT = """
import sys, runpy
sys.argv = ["-", "x"]
try:
    runpy.run_path({script!r}, run_name="imported")
finally:
    sys.stdout.write("\\n".join(m.__file__ for m in list(sys.modules.values()) if getattr(m, "__file__", None)))
"""


FOREVER = ("sh", "-c", "trap 'exit 0' TERM; sleep 100000 & wait")
"""Container command that idles until SIGTERM without using CPU."""
_DIRECTORY_MODES = {
    "bin": 0o755,
    "dev": 0o755,
    "etc": 0o755,
    "proc": 0o755,
    "run": 0o755,
    "sys": 0o755,
    "tmp": 0o1777,
}
_PASSWD = b"root:x:0:0:root:/:/bin/sh\napp:x:1000:1000:app:/:/bin/sh\n"


def busybox_archive(directory: Path, programs: Mapping[str, Path] | None = None) -> Path:
    """Write a root filesystem tarball for `docker import`.

    It contains busybox with its applets, and `programs` installed in /bin under their keys.
    """
    archive = directory / "image.tar"
    with tarfile.open(archive, "w") as tar:
        for name, mode in _DIRECTORY_MODES.items():
            _add_entry(tar, name, tarfile.DIRTYPE, mode=mode)
        busybox = add_busybox(tar, "bin/busybox")
        for applet in _check_output(busybox, "--list").split():
            if applet != "busybox":
                _add_entry(tar, f"bin/{applet}", tarfile.SYMTYPE, target="busybox")
        _add_entry(tar, "etc/passwd", tarfile.REGTYPE, content=_PASSWD)
        for name, source in (programs or {}).items():
            _add_entry(tar, f"bin/{name}", tarfile.REGTYPE, mode=0o755, content=source.read_bytes())
    return archive


def import_small_images(server: HasSocket | Path, numbers: Iterable[int]) -> None:
    """Give an engine unrelated images of one file each, as on a server that is in use."""
    with tempfile.NamedTemporaryFile() as archive:
        for number in numbers:
            with tarfile.open(archive.name, "w") as tar:
                _add_entry(tar, "number", tarfile.REGTYPE, content=str(number).encode())
            import_image(server, Path(archive.name), f"localhost/other-{number}")


def add_busybox(tar: tarfile.TarFile, name: str) -> str:
    """Add the host's BusyBox, and its libraries if it is linked dynamically. Return its path on the host."""
    busybox = os.path.realpath(shutil.which("busybox") or "/bin/busybox")
    tar.add(busybox, name)
    libraries = sorted(shared_libraries([Path(busybox)]))
    for directory in sorted({parent for library in libraries for parent in library.parents[:-1]}):
        _add_entry(tar, str(directory).lstrip("/"), tarfile.DIRTYPE, mode=0o755)
    for library in libraries:
        tar.add(library.resolve(), library)
    return busybox


def _add_entry(
    tar: tarfile.TarFile, name: str, kind: bytes, *, mode: int = 0o644, target: str = "", content: bytes = b""
) -> None:
    entry = tarfile.TarInfo(name)
    entry.type, entry.mode, entry.linkname, entry.size = kind, mode, target, len(content)
    tar.addfile(entry, io.BytesIO(content))


def _check_output(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def python_archive(directory: Path, script: Path) -> Path:
    """Write a root filesystem tarball for `docker import`. Run the script with `/bin/python /server.py`."""
    root = directory / "python-root"
    python = Path(sys.base_prefix) / "bin" / f"python{sys.version_info.major}.{sys.version_info.minor}"
    modules = [
        Path(name)
        for name in _check_output(
            str(python), "-I", "-S", "-c", _LIST_MODULES_SCRIPT.format(script=str(script))
        ).splitlines()
    ]
    library = Path(
        _check_output(str(python), "-I", "-S", "-c", "import os; print(os.path.dirname(os.__file__))").strip()
    )
    stdlib_modules = [module for module in modules if module.is_relative_to(library)]
    needed = [python, library / "os.py", *stdlib_modules, *(library / "encodings").glob("*.py")]
    shared = shared_libraries(path for path in needed if path.suffix in (".so", python.suffix))
    # Preserve host paths: the interpreter finds its standard library relative to itself, and the dynamic
    # loader uses the paths set at link time.
    for source in [*needed, *shared]:
        _copy(source, root / str(source).lstrip("/"))
    (root / str(library).lstrip("/") / "lib-dynload").mkdir(exist_ok=True)
    (root / "bin").mkdir(exist_ok=True)
    (root / "bin" / "python").symlink_to(python)
    for name in ("etc", "tmp", "run"):
        (root / name).mkdir(exist_ok=True)
    _copy(script, root / "server.py")
    archive = directory / "python.tar"
    _check_output("tar", "-C", str(root), "-cf", str(archive), ".")
    return archive


def _copy(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copy(source, target)


def shared_libraries(binaries: Iterable[Path]) -> set[Path]:
    """Return the shared libraries that `binaries` depend on, at the paths resolved by the dynamic loader."""
    libraries = set()
    for binary in binaries:
        output = subprocess.run(("ldd", str(binary)), capture_output=True, text=True, check=False).stdout
        libraries |= {
            Path(word) for line in output.splitlines() for word in line.split() if word.startswith("/")
        }
    return libraries


def saved_image(
    directory: Path,
    name: str,
    config: Mapping[str, object],
    *,
    on_top: Path | None = None,
    created: str = "",
    base: Path | None = None,
) -> Path:
    """Write an image in `docker save` format without using an engine.

    It has a busybox layer or `base`, plus a second layer with the file `on_top`, if given.
    """
    layers = [(base or busybox_archive(directory)).read_bytes()]
    if on_top is not None:
        with io.BytesIO() as packed:
            with tarfile.open(fileobj=packed, mode="w") as tar:
                _add_entry(tar, on_top.name, tarfile.REGTYPE, content=on_top.read_bytes())
            layers.append(packed.getvalue())
    digests = [hashlib.sha256(layer).hexdigest() for layer in layers]
    root = {"type": "layers", "diff_ids": [f"sha256:{digest}" for digest in digests]}
    text = json.dumps(
        {
            "created": created or "1970-01-01T00:00:00Z",
            "architecture": "amd64",
            "os": "linux",
            "config": config,
            "rootfs": root,
        }
    ).encode()
    config_name, layer_names = (
        f"{hashlib.sha256(text).hexdigest()}.json",
        [f"{digest}/layer.tar" for digest in digests],
    )
    manifest = json.dumps([{"Config": config_name, "RepoTags": [name], "Layers": layer_names}]).encode()
    archive = directory / "saved.tar"
    with tarfile.open(archive, "w") as tar:
        for entry, content in (
            *zip(layer_names, layers, strict=True),
            (config_name, text),
            ("manifest.json", manifest),
        ):
            _add_entry(tar, entry, tarfile.REGTYPE, content=content)
    return archive

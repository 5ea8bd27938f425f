"""Helper process that reads and writes a container's files.

The helper mounts the container's filesystem in a private mount namespace and chroots into it. Symlinks
therefore resolve as they do in the container, even if they are modified concurrently.

`access` runs the helper with a JSON `FilesystemView` as the first argument, followed by one of:

  look PATH                       print the path's metadata as one JSON line
  read PATH                       print the same line, then a tar archive
  export                          print a tar archive of the whole filesystem
  write PATH NO_OVERWRITE OWNER   extract a tar archive from stdin into PATH
"""

import bz2  # noqa: F401 - needed for compressed archives, and cannot be imported after the chroot
import json
import lzma  # noqa: F401
import os
import subprocess
import sys
import zlib  # noqa: F401
from typing import Any

from shoal_common.kernel import mounts
from shoal_common.kernel.isolated_python import disable_imports
from worker.engines.containerd.files.archives import BadArchive, CannotReplace, extract, write_tree

EXIT_NOT_FOUND, EXIT_CONTAINER_STOPPED, EXIT_INVALID, EXIT_FAILED = 3, 4, 5, 6
"""Exit codes: path not found, rootfs no longer mounted, invalid request, other error.

The error message is written to stderr.
"""


class NoSuchPath(OSError):
    """The path does not exist in the container."""


def main(
    view: str, action: str, path: str = "/", no_overwrite_dir_non_dir: str = "", owner: str = ""
) -> None:
    """Run one request. `view` is an `access.FilesystemView` as JSON, and `owner` is `uid:gid`."""
    code, message = 0, ""
    try:
        container_view = json.loads(view)
        # The container exited after the request was made.
        if container_view["root"] and not os.path.exists(container_view["root"]):
            os._exit(EXIT_CONTAINER_STOPPED)
        _enter_rootfs(container_view)
        if action == "write":
            user, _, group = owner.partition(":")
            _write(
                normalize_path(path),
                no_overwrite_dir_non_dir=bool(no_overwrite_dir_non_dir),
                owner=(int(user), int(group)) if owner else None,
            )
        else:
            _read(action, normalize_path(path))
    except NoSuchPath:
        code = EXIT_NOT_FOUND
    except (BadArchive, CannotReplace) as error:
        code, message = EXIT_INVALID, str(error)
    except subprocess.CalledProcessError as failure:
        code, message = EXIT_FAILED, failure.stderr.decode(errors="replace").strip()
    except OSError as failure:
        code, message = (
            EXIT_FAILED,
            f"{failure.strerror}: {failure.filename}"
            if failure.filename
            else str(failure.strerror or failure),
        )
    os.write(2, message.encode(errors="replace"))
    os._exit(code)


# -- chroot setup --------------------------------------------------------------------------------------------
def _enter_rootfs(view: dict[str, Any]) -> None:
    """Mount the container's filesystem and chroot into it."""
    mounts.unshare_mount_namespace()
    mount_dir = view["at"]
    for mount in view["mounts"]:
        _mount(mount["type"], mount["options"], mount["source"], mount_dir)
    # Detached mount trees can still be attached after the chroot.
    root = mounts.clone_mount(mount_dir if view["mounts"] else view["root"])
    binds = [
        (mounts.clone_mount(bind["source"], recursive=bind["whole"]), bind)
        for bind in view["binds"]
        if os.path.exists(bind["source"])
    ]
    for image in view["images"]:
        _mount("overlay", image["options"], "overlay", mount_dir)
        binds.append(
            (
                mounts.clone_mount(mount_dir),
                {"target": image["target"], "read_only": True, "whole_read_only": False},
            )
        )
        # The detached tree survives the unmount, so the mount point can be reused.
        mounts.unmount(mount_dir)
    mounts.attach_mount(root, os.fsencode(mount_dir), read_only=view["read_only"])
    # After the chroot, an import would load code from the container.
    disable_imports()
    os.chdir(mount_dir)
    os.chroot(".")
    for tree, bind in binds:
        try:
            if bind["whole_read_only"]:
                mounts.set_mount_attributes(tree, mounts.ATTR_READ_ONLY, recursive=True)
            mounts.attach_mount(tree, os.fsencode(bind["target"]), read_only=bind["read_only"])
        except FileNotFoundError:
            continue  # mount points don't exist until the container first runs


def _mount(kind: str, options: list[str], source: str, mount_dir: str) -> None:
    """Mount a filesystem with mount(8)."""
    subprocess.run(
        ("mount", "-t", kind, "-o", ",".join(options), source, mount_dir), check=True, capture_output=True
    )


def _read(action: str, path: str) -> None:
    """Write the result of a `look`, `read` or `export` request to stdout."""
    if action == "export":
        write_tree("/", "", sys.stdout.buffer)
    else:
        os.write(1, _stat_to_json(path))
    if action == "read":
        write_tree(path, _archive_name(path), sys.stdout.buffer)
    sys.stdout.buffer.flush()


# -- path operations -----------------------------------------------------------------------------------------
def normalize_path(path: str) -> str:
    """Return the path in absolute, normalized form.

    Preserves a trailing `/` (follow a symlink to a directory) or `/.` (copy the directory's contents).
    """
    normalized = os.path.normpath("/" + path.lstrip("/"))
    if path.endswith("/.") or path == ".":
        return f"{normalized.rstrip('/')}/."
    return f"{normalized}/" if path.endswith("/") and normalized != "/" else normalized


def _archive_name(path: str) -> str:
    """Return the archive name that clients expect: the last path component, which is `.` for `/dir/.`."""
    return path.rstrip("/").rpartition("/")[2] or "/"


def _lstat(path: str) -> os.stat_result:
    """Stat a path without following symlinks. Raises NoSuchPath."""
    try:
        return os.lstat(path)
    except FileNotFoundError as error:
        raise NoSuchPath(path) from error


def _stat_to_json(path: str) -> bytes:
    """Return the path's metadata as one JSON line."""
    status = _lstat(path)
    target = os.fsencode(os.path.realpath(path)).decode(errors="replace") if os.path.islink(path) else ""
    path_stat = {
        "name": _archive_name(path),
        "size": status.st_size,
        "mode": status.st_mode,
        "mtime": status.st_mtime_ns,
        "target": target,
    }
    return json.dumps(path_stat).encode() + b"\n"


def _write(path: str, *, no_overwrite_dir_non_dir: bool, owner: tuple[int, int] | None) -> None:
    """Extract a tar archive from stdin into a directory. Errors report container paths."""
    _lstat(path)
    if not os.path.isdir(path):
        raise CannotReplace("extraction point is not a directory")
    if os.statvfs(path).f_flag & os.ST_RDONLY:
        subject = "container rootfs" if os.stat(path).st_dev == os.stat("/").st_dev else "mounted volume"
        raise CannotReplace(f"{subject} is marked read-only")
    # Chroot so that entry names and symlinks cannot escape the destination.
    os.chdir(path)
    os.chroot(".")
    try:
        extract(sys.stdin.buffer, "", no_overwrite_dir_non_dir=no_overwrite_dir_non_dir, owner=owner)
    except OSError as error:
        if error.filename:
            error.filename = f"{path.rstrip('/')}/{str(error.filename).lstrip('/')}"
        raise

"""A real file system that ignores case and shows mode 0777 for everything, like `/mnt/c` in WSL."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from testkit.commands import run


def skip_without_exfat() -> None:
    if not all(map(shutil.which, ("mkfs.exfat", "mount.exfat-fuse"))):
        pytest.skip("needs exFAT (apt-get install exfat-fuse exfatprogs)")
    if not all(map(os.path.exists, ("/dev/fuse", "/dev/loop-control"))):
        pytest.skip("needs FUSE and loop devices")


@contextmanager
def mount_exfat(directory: Path, owner: int = 0) -> Iterator[Path]:
    skip_without_exfat()
    directory.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile() as image:
        image.truncate(64 << 20)
        run(("mkfs.exfat", image.name))
        device = run(("losetup", "--find", "--show", image.name)).strip()
    try:
        run(("mount.exfat-fuse", "-o", f"uid={owner},gid={owner}", device, str(directory)))
    finally:
        run(("losetup", "--detach", device))  # takes effect when the device is no longer in use
    try:
        yield directory
    finally:
        run(("umount", "--lazy", str(directory)))

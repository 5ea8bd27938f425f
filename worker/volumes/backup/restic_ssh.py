"""SSH setup for restic's SFTP backend. The private key is never written to disk."""

import os
import shlex
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from shoal_common.api.storage.backup_settings import build_sftp_args
from shoal_common.api.storage.volume_backups import BackupStore
from shoal_common.kernel.syscalls import memfd_create
from shoal_common.system.ssh import ssh_command


@contextmanager
def restic_ssh_options(store: BackupStore) -> Iterator[tuple[Sequence[str], Callable[[], Sequence[str]]]]:
    """Yield restic's options for an SFTP repository, and a function that returns ssh's log lines.

    Keys are held in memory only.
    """
    if not store.url.startswith("sftp:") or not store.ssh_key:
        yield (), tuple
        return
    with (
        _memory_file(store.ssh_key) as key,
        _memory_file(store.known_hosts) as hosts,
        _memory_file("") as log,
    ):
        command = (*ssh_command(key, hosts), "-o", "LogLevel=ERROR", "-E", log, *build_sftp_args(store.url))
        options = ("-o", f"sftp.command={shlex.join(command)}")
        yield options, lambda: Path(log).read_text(errors="replace").split("\n")[:-1]


@contextmanager
def _memory_file(content: str) -> Iterator[str]:
    """Yield the path of a memfd that holds `content` and is readable only by the current user."""
    fd = memfd_create("ssh")
    try:
        # ssh rejects keys that other users can read.
        os.fchmod(fd, 0o600)
        if content.strip():
            os.write(fd, "".join(f"{line}\n" for line in content.strip().splitlines()).encode())
        # ssh is spawned by restic and inherits no descriptors, but the same user can open this path.
        yield f"/proc/{os.getpid()}/fd/{fd}"
    finally:
        os.close(fd)

"""Finds the host's SSH ports, which Shoal must leave free even while the SSH server is not running.

They are the ports in the server's configuration (`ssh_config`), and those on which a server was last seen.
The latter cover servers that are started in other ways, and are saved to survive a reboot.
"""

import logging
import os
from contextlib import suppress
from functools import lru_cache
from pathlib import Path

import msgspec

from shoal_common.api.reports import SSH_PROGRAMS
from shoal_common.system.descriptors import list_open_sockets
from shoal_common.system.fsync import fsync_paths
from worker.data_plane.kernel.connections import BoundSocket, iter_tcp_listeners
from worker.data_plane.plan.published_ports import SshListener
from worker.data_plane.ssh_config import is_installed, read_service_listeners, read_socket_listeners

log = logging.getLogger(__name__)


def find_ssh_listeners(
    last_seen_file: Path, root: Path = Path("/"), *, use_cache: bool = False
) -> frozenset[SshListener]:
    """Return the SSH server's addresses and ports, and record those that are in use now. Blocking.

    With `use_cache`, a socket that systemd has since passed to the server can be missed.
    """
    if not use_cache:
        _select_ssh_listeners.cache_clear()
    last_seen: set[SshListener] = set()
    with suppress(OSError, msgspec.DecodeError):
        last_seen = msgspec.json.decode(last_seen_file.read_bytes(), type=set[SshListener])
    known = {*_select_ssh_listeners(frozenset(iter_tcp_listeners())), *read_socket_listeners(root)}
    if not known and any(is_installed(root, program) for program in SSH_PROGRAMS):
        known = last_seen
    if known != last_seen:
        try:
            staged = last_seen_file.with_suffix(".new")
            staged.write_bytes(msgspec.json.encode(sorted(known)))
            fsync_paths(staged)
            staged.replace(last_seen_file)
        except OSError as error:
            log.debug("cannot record the SSH ports: %s", error)
    return frozenset(known | read_service_listeners(root, is_port_known=bool(known)))


@lru_cache(maxsize=1)
def _select_ssh_listeners(listeners: frozenset[tuple[int, BoundSocket]]) -> frozenset[SshListener]:
    """Return the listening sockets that belong to an SSH server in this network namespace.

    This examines every process, so the result is reused until a listening socket is opened or closed.
    """
    namespace = os.readlink("/proc/thread-self/ns/net")
    descriptors = set[str]()
    for pid in filter(str.isdecimal, os.listdir("/proc")):
        with suppress(OSError):  # The process exited, or belongs to another user.
            if _is_ssh_server(pid) and os.readlink(f"/proc/{pid}/ns/net") == namespace:
                descriptors |= list_open_sockets(pid)
    return frozenset(
        ("" if bound.address in ("0.0.0.0", "::") else bound.address, port)
        for port, bound in listeners
        if f"socket:[{bound.inode}]" in descriptors
    )


def _is_ssh_server(pid: str) -> bool:
    """Return True for root's SSH server, but not for its sessions, which listen on forwarded ports."""
    program = os.path.basename(os.readlink(f"/proc/{pid}/exe")).removesuffix(" (deleted)")
    if program not in SSH_PROGRAMS or os.stat(f"/proc/{pid}").st_uid != 0:
        return False
    title = Path(f"/proc/{pid}/cmdline").read_bytes()
    return b"[listener]" in title or not title.startswith(b"sshd: ")

"""The DNS server's part of `egress`: allows the addresses that a task resolves for its listed names.

The server outlives the daemon, so it adds them to the task's nftables sets itself, before it answers. It also
appends them to a file, from which the daemon restores the sets after a flush.
"""

import errno
import fcntl
import re
import socket
import struct
from collections.abc import Collection, Iterable
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from shoal_common.api.ids import Id
from shoal_common.kernel.netlink import Netlink
from worker.data_plane import learned_addresses
from worker.data_plane.dns import wire
from worker.data_plane.kernel.elements import NFNL_SUBSYS_NFTABLES, encode_element_changes
from worker.data_plane.plan.egress import Learned, format_chain_name, group_learned, list_learned_sets
from worker.data_plane.plan.object_names import EGRESS_TABLE, GATEWAY_BRIDGE
from worker.data_plane.plan.tables import ElementsChange, NftSet, Table

MAX_LEARNED = 50_000
"""For each task. Further addresses fail to resolve, because the task may still use the earlier ones."""
MAX_BLOCKED_NAMES = 128
_OUTSIDE_NAME = re.compile(r"[a-z0-9_-]+(\.[a-z0-9_-]+)+")
_NETLINK_NETFILTER, _ANY_GENERATION = 12, 0
_SIOCGARP, _ATF_COM = 0x8954, 2
_ARP_REQUEST = struct.Struct("=H2x4s8x2x6s8xi16x16s")
"""`struct arpreq`: the address family, the IP address, the MAC address, flags and the interface."""
_ELEMENTS_PER_TRANSACTION = 1000


class EgressRecorder:
    """Records what limited tasks have resolved, and what they were refused."""

    def __init__(self, task_files: Path) -> None:
        """`task_files` has a directory for each task."""
        self._task_files = task_files
        self._learned: dict[Id, set[Learned]] = {}
        self._blocked: dict[Id, dict[bytes, None]] = {}
        """The most recent name is last."""

    @cached_property
    def _netlink(self) -> Netlink:
        """Kept open, because closing it after a transaction blocks for milliseconds."""
        return Netlink(_NETLINK_NETFILTER)

    def retain(self, task_ids: Collection[Id]) -> None:
        """Forget all other tasks."""
        self._learned = {key: value for key, value in self._learned.items() if key in task_ids}
        self._blocked = {key: value for key, value in self._blocked.items() if key in task_ids}

    def allow(self, task_id: Id, addresses: Iterable[str], ports: Collection[int]) -> bool:
        """Let the task reach the addresses from now on. Return False if that fails."""
        known = self._learned.setdefault(task_id, set())
        new = sorted({(address, port) for address in addresses for port in ports} - known)
        if not new:
            return True
        if len(known) + len(new) > MAX_LEARNED:
            return False
        with suppress(OSError):  # The file is needed only after a flush.
            learned_addresses.append(self._task_files / task_id, new)
        try:
            for start in range(0, len(new), _ELEMENTS_PER_TRANSACTION):
                self._add_elements(task_id, new[start : start + _ELEMENTS_PER_TRANSACTION])
        except OSError as error:
            # After a flush, nothing blocks the task until the daemon has loaded the file.
            if error.errno != errno.ENOENT:
                return False
        known.update(new)
        return True

    def _add_elements(self, task_id: Id, learned: Iterable[Learned]) -> None:
        chain = format_chain_name(task_id)
        sets = {name: NftSet(type=kind) for name, kind in list_learned_sets(chain).items()}
        changes = [
            ElementsChange(set_name=name, added=dict.fromkeys(elements, ""))
            for name, elements in group_learned(chain, learned).items()
        ]
        requests = encode_element_changes(Table(family="inet", name=EGRESS_TABLE, sets=sets), changes)
        self._netlink.transact(NFNL_SUBSYS_NFTABLES, _ANY_GENERATION, requests or ())

    def record_blocked(self, task_id: Id, name: bytes, search: Iterable[str] = ()) -> None:
        """Remember a refused name, unless a client has only appended a search domain to an earlier one."""
        names = self._blocked.setdefault(task_id, {})
        for suffix in map(wire.encode_name, search):
            if suffix and name.endswith(suffix) and name.removesuffix(suffix) + b"\0" in names:
                return
        names.pop(name, None)
        names[name] = None
        if len(names) > MAX_BLOCKED_NAMES:
            del names[next(iter(names))]

    def list_blocked(self, task_id: Id) -> tuple[str, ...]:
        """Return the refused names. One without a dot is a missing service, not an outside host."""
        return tuple(filter(_OUTSIDE_NAME.fullmatch, map(wire.decode_name, self._blocked.get(task_id, ()))))


def find_gateway_neighbor(address: str) -> str:
    """Return the MAC address that the kernel knows for a task on the gateway bridge, or ""."""
    request = _ARP_REQUEST.pack(socket.AF_INET, socket.inet_aton(address), b"", 0, GATEWAY_BRIDGE.encode())
    try:
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            _, _, mac, flags, _ = _ARP_REQUEST.unpack(fcntl.ioctl(sock, _SIOCGARP, request))
    except OSError:
        return ""
    return str(mac.hex(":")) if flags & _ATF_COM else ""

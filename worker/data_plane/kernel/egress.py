"""Reconciles the node's egress table, and reads what it has blocked.

Blocking; runs on the worker thread.
"""

import socket
from collections.abc import Callable, Collection, Mapping
from contextlib import closing, suppress

from shoal_common.api.ids import Id
from shoal_common.api.services.egress import ANY_PORT, format_destination
from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.netns import get_netns_path
from shoal_common.kernel.rtnetlink import list_ipv4_addresses, list_links
from worker.data_plane.kernel.conntrack import read_set_keys
from worker.data_plane.kernel.nft import NftError
from worker.data_plane.kernel.rulesets import ManagedTable
from worker.data_plane.plan import egress
from worker.data_plane.plan.egress import TABLE_REF, TASK_MAP, Learned, TaskEgress
from worker.data_plane.plan.object_names import EGRESS_TABLE

_NFPROTO_INET = 1


class EgressTable:
    """The table exists only while a limited task runs on the node."""

    def __init__(self, node_table: ManagedTable, read_learned: Callable[[Id], Collection[Learned]]) -> None:
        """Commits go through `node_table`, which then tells them from those of other programs."""
        self._node_table = node_table
        self._read_learned = read_learned
        self._applied: Mapping[str, TaskEgress] | None = None
        """None if the kernel's state is unknown."""

    def apply(self, desired: Mapping[str, TaskEgress], *, may_have_drifted: bool) -> None:
        """Bring the kernel's table up to date. Raises NftError."""
        applied, self._applied = None if may_have_drifted else self._applied, None
        if applied is None or (applied != desired and not self._try_update(applied, desired)):
            self._reload(desired)
        self._applied = desired

    def _try_update(self, applied: Mapping[str, TaskEgress], desired: Mapping[str, TaskEgress]) -> bool:
        if not applied or not desired:
            return False
        loaded = {chain: task.macs for chain, task in applied.items()}
        changed = {chain: task for chain, task in desired.items() if applied.get(chain) != task}
        try:
            self._commit(egress.render_changes(loaded, desired, changed), changed)
        except NftError:
            return False
        return True

    def _reload(self, desired: Mapping[str, TaskEgress]) -> None:
        """Write all rules in place, so that no packet meets an empty set."""
        # `list tables` would load the rules and elements of all tables, including blocklists.
        exists = f"table {TABLE_REF} {{" in self._node_table.run("list chains").splitlines()
        if not desired:
            if exists:
                self._node_table.commit_commands(egress.render_removal())
            return
        try:
            listing = self._node_table.run(f"list map {TABLE_REF} {TASK_MAP}") if exists else ""
            changes = egress.render_changes(egress.parse_task_map(listing), desired, desired)
            self._commit(egress.render_base() + changes, desired)
        except NftError:  # Another program has left the table in a shape that can't be patched.
            changes = egress.render_changes({}, desired, desired)
            self._commit(egress.render_removal() + egress.render_base() + changes, desired)

    def _commit(self, text: str, tasks: Mapping[str, TaskEgress]) -> None:
        """Commit the tasks' rules together with the addresses that they have resolved so far."""

        def render_learned() -> str:
            return "".join(
                egress.render_learned(chain, self._read_learned(task.task_id))
                for chain, task in tasks.items()
            )

        learned = render_learned()
        self._node_table.commit_commands(text + learned)
        # The DNS server only records an address while its set is missing, and may have done so meanwhile.
        if (latest := render_learned()) != learned:
            self._node_table.run(latest)

    def list_blocked(self, task_id: Id) -> list[str]:
        """Return the destinations that the task was recently refused, as `HOST[:PORT]`."""
        blocked = set[str]()
        for name in egress.list_blocked_sets(egress.format_chain_name(task_id)):
            with suppress(OSError):  # The task has no rules.
                keys = read_set_keys(self._node_table.netlink, EGRESS_TABLE, name, _NFPROTO_INET)
                blocked.update(map(_format_blocked, keys))
        return sorted(blocked)


def _format_blocked(key: bytes) -> str:
    """The key is an address, a protocol and a port. Each is padded to a multiple of four bytes."""
    address, protocol, port = key[:-8], key[-8], int.from_bytes(key[-4:-2])
    host = socket.inet_ntop(socket.AF_INET if len(address) == 4 else socket.AF_INET6, address)
    return format_destination(
        host, port if protocol in (socket.IPPROTO_TCP, socket.IPPROTO_UDP) else ANY_PORT
    )


def read_macs(pid: int) -> set[str]:
    """Return the MAC addresses of a process's connected interfaces. One that has exited has none."""
    try:
        with closing(Netlink(namespace=get_netns_path(pid))) as netlink:
            addressed = {index for index, _, _ in list_ipv4_addresses(netlink)}
            links = list_links(netlink)
    except OSError:
        return set()
    return {link.mac for name, link in links.items() if name != "lo" and link.index in addressed}

"""Reconciles Shoal's nftables tables: one in the node's namespace and one in each task's.

Blocking; runs on the worker thread.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import nullcontext, suppress
from enum import Enum, auto
from itertools import zip_longest
from pathlib import Path
from socket import AF_INET, AF_INET6

from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import extract_ipv4
from shoal_common.kernel.netlink import Netlink, NetlinkRequest
from shoal_common.kernel.netns import get_netns_path, read_netns_inode
from shoal_common.kernel.rtnetlink import list_unresolved_neighbors, set_temporary_neighbor
from worker.data_plane.kernel.change_monitor import TableWatch
from worker.data_plane.kernel.conntrack import (
    delete_flows,
    dump_flows,
    has_conntrack_entries,
    read_address_set,
)
from worker.data_plane.kernel.elements import NFNL_SUBSYS_NFTABLES, encode_element_changes
from worker.data_plane.kernel.interfaces import disable_route_localnet
from worker.data_plane.kernel.nft import NftError, Ruleset, open_ruleset
from worker.data_plane.kernel.table_fingerprints import digest_rules, load_fingerprints, save_fingerprints
from worker.data_plane.plan.desired import SandboxRules
from worker.data_plane.plan.flows import TCP, UDP, UNREPLIED_TCP, Flow, FlowQuery
from worker.data_plane.plan.object_names import ANCHOR_TABLE, SHADOW_TABLE, TABLE, derive_mac
from worker.data_plane.plan.published_ports import DNS_PORT
from worker.data_plane.plan.shards import diff_keys, diff_maps
from worker.data_plane.plan.tables import (
    Table,
    diff_elements_only,
    render_anchor_table,
    render_hitless_replacement,
    render_update,
)
from worker.data_plane.plan.vip import ENGINE_RESOLVER, UDP_VIP_SET, VipTranslation

VipMaps = tuple[Mapping[str, VipTranslation], ...]
"""One map from VIP to translation per network."""


def remove_tables(ruleset: Ruleset) -> None:
    """Delete Shoal's tables from a namespace, if they exist. Raises NftError."""
    for ip in ("ip", "ip6"):
        names = [f"{ip} {name}" for name in (TABLE, SHADOW_TABLE, ANCHOR_TABLE)]
        with suppress(NftError) if ip == "ip6" else nullcontext():  # The kernel may not support ip6 tables.
            ruleset.run("".join(f"add table {name}\ndelete table {name}\n" for name in names))


_FAMILIES = {"ip": AF_INET, "ip6": AF_INET6}
_NO_RULES = SandboxRules(networks=(), table=Table(family="ip", name=TABLE))
_TableDiffer = Callable[[Table | None, Table], "str | tuple[NetlinkRequest, ...]"]
"""Computes the difference between two tables, as nft commands or netlink requests."""


def diff_tables(before: Table | None, after: Table) -> str | tuple[NetlinkRequest, ...]:
    """Return the difference as netlink requests if only elements changed, otherwise as nft commands."""
    messages: list[NetlinkRequest] = []
    families = (None,) if before is None else before.families
    for old, new in zip_longest(families, after.families):
        # If the last IPv6 network was removed, nft commands must delete the ip6 table.
        element_changes = None if new is None else diff_elements_only(old, new)
        encoded = None if element_changes is None else encode_element_changes(new, element_changes)
        if encoded is None:
            return render_update(before, after)
        messages += encoded
    return tuple(messages)


class TableChange(Enum):
    """How a table was updated."""

    INCREMENTAL = auto()
    """The previously applied table was patched, or was already current."""
    REPLACED = auto()
    """An existing table was replaced. Another daemon or process may have created it."""
    CREATED = auto()
    """The table did not exist, so earlier packets bypassed its rules."""


# -- Single table --------------------------------------------------------------------------------------------
class ManagedTable:
    """A Shoal nftables table in one namespace, with the last applied state."""

    def __init__(self, namespace: str | None, *, history_size: int = 0, is_shared: bool = False) -> None:
        """`history_size` is the number of recent transactions that `has_committed` recognizes.

        `is_shared` means that other processes often commit in the namespace, so it pays to watch what they
        change.
        """
        self.ruleset: Ruleset = open_ruleset(namespace)
        self._watch = TableWatch(namespace, self.ruleset.read_generation) if is_shared else None
        if self._watch is not None:
            # A netlink batch that succeeds advances `_generation` by itself.
            self._watch.ignore_sender(self.netlink.port_id)
        self._applied: Table | None = None
        """The last applied table. None means unknown, which forces a full replacement."""
        self._generation = -1
        """The last nftables generation at which the table is known to be intact, or -1 if there is none. If
        the namespace's generation differs, another process has committed and may have flushed the table.
        """
        self._own_generations: deque[int] = deque(maxlen=history_size)

    @property
    def netlink(self) -> Netlink:
        return self.ruleset.netlink

    @property
    def generation(self) -> int:
        return self._generation

    def adopt(self, table: Table, generation: int) -> None:
        """Take over a table that is known to be in the kernel at this generation."""
        self._applied, self._generation = table, generation

    def apply(self, table: Table, *, recheck: bool, differ: _TableDiffer | None = None) -> TableChange:
        """Bring the kernel's table up to date, incrementally if possible. Raises NftError."""
        if recheck and self._applied is not None and self._catch_up() != self._generation:
            # Another process has committed, and may have changed this table.
            self._applied = None
        # Fast path: plans reuse the table object if it is unchanged.
        if self._applied is table:
            return TableChange.INCREMENTAL
        delta = (differ or diff_tables)(self._applied, table)
        if isinstance(delta, str):
            return self._program(table, delta)
        # A netlink batch fails if another process has committed in the meantime. nft commands do not.
        if delta and not self._try_netlink_commit(delta):
            return self._program(table, render_update(self._applied, table))
        self._applied = table
        return TableChange.INCREMENTAL

    def _catch_up(self) -> int:
        """Return the current generation, and adopt it if no transaction has touched the table since."""
        current = self.ruleset.read_generation()
        if self._count_changes(self._generation, current) == 0 and self._generation >= 0:
            self._generation = current
        return current

    def _count_changes(self, after: int, until: int) -> int:
        """Return how many transactions between two generations may have changed the table."""
        return until - after if self._watch is None else self._watch.count_changes(after, until)

    def _try_netlink_commit(self, requests: tuple[NetlinkRequest, ...]) -> bool:
        """Commit a netlink batch. Return False on failure, including a generation mismatch."""
        if self._generation < 0:
            return False
        try:
            self._generation = self.netlink.transact(NFNL_SUBSYS_NFTABLES, self._generation, requests)
        except OSError:
            rejected = self._generation
            self._catch_up()
            return self._generation != rejected and self._try_netlink_commit(requests)
        self._own_generations.append(self._generation)
        return True

    def _program(self, table: Table, text: str) -> TableChange:
        """Apply nft commands. Raises NftError.

        If an incremental update fails, the kernel's table has drifted, so it is replaced entirely.
        """
        if self._applied is None:
            table_change = self._classify_full_load(table)
            texts = render_hitless_replacement(table) if table_change is TableChange.REPLACED else (text,)
            self._commit(*texts, full_table=table)
        else:
            table_change = TableChange.INCREMENTAL
            try:
                if text:
                    self._commit(text)
            except NftError:
                self._applied = None
                table_change = self._classify_full_load(table)
                self._commit(*render_hitless_replacement(table), full_table=table)
        self._applied = table
        return table_change

    def _classify_full_load(self, table: Table) -> TableChange:
        """Query the kernel to determine whether a full load replaces the table or creates it."""
        # `list tables` would load the rules and elements of all tables, including blocklists.
        tables = self.ruleset.run(f"list chains {table.family}").splitlines()
        exists = f"table {table.family} {table.name} {{" in tables
        return TableChange.REPLACED if exists else TableChange.CREATED

    def _commit(self, *texts: str, full_table: Table | None = None) -> None:
        """Commit each nft script as a separate transaction.

        For a full load, pass `full_table`, whose anchor tables are then created in the first transaction.
        """
        before = self._catch_up()
        anchors = ""
        if full_table is not None:
            anchors = "".join(
                render_anchor_table(family_table.family) for family_table in full_table.families
            )
        for number, text in enumerate(texts):
            self.ruleset.run(text if number else anchors + text)
        after = self.ruleset.read_generation()
        # A concurrent commit may have damaged the table, so force the next recheck to reload it.
        is_undisturbed = self._count_changes(before, after) == len(texts)
        was_in_sync = full_table is not None or before == self._generation
        self._generation = after if is_undisturbed and was_in_sync else -1
        if after == before + len(texts):
            self._own_generations.extend(range(before + 1, after + 1))

    def commit_commands(self, text: str) -> None:
        """Commit additional commands, and track the transaction as Shoal's own."""
        self._commit(text)

    def has_committed(self, generations: Collection[int]) -> bool:
        """Return True if this object committed all of these transactions."""
        return set(generations) <= set(self._own_generations)

    def run(self, text: str) -> str:
        return self.ruleset.run(text)

    def close(self) -> None:
        self.ruleset.close()
        if self._watch is not None:
            self._watch.close()


# -- Task tables ---------------------------------------------------------------------------------------------
class SandboxTables:
    """Reconciles the VIP tables in the namespaces of all local tasks."""

    def __init__(self, fingerprints: Path | None = None) -> None:
        """`fingerprints` is the file through which one daemon hands the tables to the next."""
        self._fingerprints = fingerprints
        self._inherited = load_fingerprints(fingerprints) if fingerprints else {}
        self._tables: dict[Id, tuple[tuple[int, int], ManagedTable]] = {}
        """((PID, namespace inode), table) by task ID."""
        self._applied: dict[Id, SandboxRules] = {}

    def apply(
        self, desired: Mapping[Id, SandboxRules], namespaces: Mapping[Id, tuple[int, int]], *, recheck: bool
    ) -> dict[Id, str]:
        """Reconcile the tables. Return error messages, keyed by task ID.

        `namespaces` maps each task to its PID and network namespace inode.
        """
        for task_id in self._tables.keys() - desired.keys():
            sandbox = self._tables[task_id][0]
            self._close(task_id)
            # Another attachment may share the container's namespace.
            if all(namespaces[other] != sandbox for other in desired):
                release_sandbox(*sandbox)
        differ, diff_backends = _memoize_by_identity(diff_tables), _memoize_by_identity(_diff_backends)
        digest = _memoize_by_identity(digest_rules)
        problems = {}
        for task_id, rules in desired.items():
            pid, namespace = namespaces[task_id]
            try:
                managed = self._open(task_id, pid, namespace)
                if self._applied.get(task_id, _NO_RULES).table is rules.table and not recheck:
                    self._applied[task_id] = rules
                    continue
                if inherited := self._inherited.pop(task_id, None):
                    generation = managed.ruleset.read_generation()
                    if inherited == ((pid, namespace), generation, digest(rules)):
                        managed.adopt(rules.table, generation)
                        self._applied[task_id] = rules
                table_change = managed.apply(rules.table, recheck=recheck, differ=differ)
                self._delete_stale_flows(
                    task_id, rules, pid, diff_backends=diff_backends, table_change=table_change
                )
            except (NftError, OSError) as error:
                # Ignore the error if the namespace no longer exists: the task has exited.
                if read_netns_inode(get_netns_path(pid)) == namespace != 0:
                    problems[task_id] = str(error)
                # The next pass reopens the namespace and reloads the table.
                self._close(task_id)
        return problems

    def _open(self, task_id: Id, pid: int, namespace: int) -> ManagedTable:
        """Return one task's table. A restarted container has a new namespace and gets a new table."""
        sandbox, managed = self._tables.get(task_id, ((0, 0), None))
        if managed is None or sandbox[1] != namespace:
            self._close(task_id)
            if read_netns_inode(get_netns_path(pid)) != namespace:
                raise NftError(f"process {pid} of task {task_id} has exited")
            managed = ManagedTable(get_netns_path(pid))
            self._tables[task_id] = ((pid, namespace), managed)
        return managed

    def _delete_stale_flows(
        self,
        task_id: Id,
        rules: SandboxRules,
        pid: int,
        *,
        diff_backends: _BackendDiffer,
        table_change: TableChange,
    ) -> None:
        """Delete conntrack entries that point to removed backends.

        Dumping conntrack is slow, so it is done only if an affected VIP has received UDP traffic. A dynamic
        set in the table records those VIPs, but its contents are unavailable after the table is created or
        replaced.
        """
        before, self._applied[task_id] = self._applied.get(task_id, _NO_RULES), rules
        removed = diff_backends(before, rules)
        _, managed = self._tables[task_id]
        # A task also has no VIPs until the managers have sent the network's endpoints.
        if table_change is not TableChange.INCREMENTAL or (removed and not any(before.translations)):
            vips: dict[str, VipTranslation] = {}
            for translations in rules.translations:
                vips.update(translations)
            if has_conntrack_entries(managed.netlink):
                for table in rules.table.families:
                    _reset_vip_flows(managed, table.family, vips, rules.dns_server)
            _resolve_pending_neighbors(vips, get_netns_path(pid))
            return
        if before.dns_server != rules.dns_server:
            dns_flows = dump_flows(managed.netlink, FlowQuery(port=DNS_PORT))
            delete_flows(managed.netlink, _find_stale_dns_flows(dns_flows, rules.dns_server))
        awaited = {pair for pair in removed if _is_awaited(rules, pair[0])}
        for family in (_FAMILIES[table.family] for table in rules.table.families if removed):
            if awaited:
                # A SYN that was sent to a task just after it crashed would be repeated to the same address.
                flows = dump_flows(managed.netlink, FlowQuery(protocol=TCP), family)
                lost = [flow for flow in flows if (flow.destination, flow.reply_source) in awaited]
                delete_flows(managed.netlink, [flow for flow in lost if not flow.seen_reply])
            if {vip for vip, _ in removed}.isdisjoint(
                read_address_set(managed.netlink, TABLE, UDP_VIP_SET, family)
            ):
                continue
            udp_flows = dump_flows(managed.netlink, FlowQuery(), family)
            delete_flows(
                managed.netlink,
                [flow for flow in udp_flows if (flow.destination, flow.reply_source) in removed],
            )

    def _close(self, task_id: Id) -> None:
        self._applied.pop(task_id, None)
        if task_id in self._tables:
            self._tables.pop(task_id)[1].close()

    def close(self) -> None:
        if self._fingerprints:
            digest = _memoize_by_identity(digest_rules)
            fingerprints = {
                task_id: (sandbox, managed.generation, digest(self._applied[task_id]))
                for task_id, (sandbox, managed) in self._tables.items()
                if task_id in self._applied
            }
            save_fingerprints(self._fingerprints, fingerprints)
        for task_id in list(self._tables):
            self._close(task_id)


# -- Conntrack cleanup ---------------------------------------------------------------------------------------
def _is_awaited(rules: SandboxRules, vip: str) -> bool:
    return any(vips[vip].backends.awaited_until for vips in rules.translations if vip in vips)


def _reset_vip_flows(
    managed: ManagedTable, ip: str, vips: Mapping[str, VipTranslation], dns_server: str
) -> None:
    """Delete flows to VIPs that were opened before this family's table existed, so that DNAT applies."""
    family = _FAMILIES[ip]
    connections = [
        *dump_flows(managed.netlink, FlowQuery(), family),
        *dump_flows(managed.netlink, UNREPLIED_TCP, family),
    ]
    vip_flows = [flow for flow in connections if flow.destination in vips]
    stale = [
        flow
        for flow in vip_flows
        if flow.can_delete and flow.reply_source not in vips[flow.destination].backends.ready
    ]
    delete_flows(managed.netlink, [*stale, *_find_stale_dns_flows(connections, dns_server)])
    # Seed the set of UDP VIPs. The table's rules maintain it from here on.
    udp_vips = sorted({flow.destination for flow in vip_flows if flow.protocol == UDP})
    if ip == "ip6":
        udp_vips = [address for vip in udp_vips for address in vips[vip].elements.get("refused6", ())]
    if udp_vips:
        managed.commit_commands(f"add element {ip} {TABLE} {UDP_VIP_SET} {{ {', '.join(udp_vips)} }}")


def _find_stale_dns_flows(connections: Iterable[Flow], dns_server: str) -> list[Flow]:
    """Return the DNS flows that are not translated to the current resolver.

    Clients such as nginx reuse their socket, and would query the old resolver forever.
    """
    resolver = dns_server or ENGINE_RESOLVER
    dns_destination = (UDP, ENGINE_RESOLVER, DNS_PORT)
    return [
        flow
        for flow in connections
        if (flow.protocol, flow.destination, flow.port) == dns_destination and flow.reply_source != resolver
    ]


def release_sandbox(pid: int, namespace: int, ips: Collection[str] = ()) -> None:
    """Undo Shoal's settings and rules in a container that keeps running without Shoal's networks.

    Used when the container disconnects or the node leaves the cluster. `ips` lists the container's remaining
    overlay addresses. Does nothing if the container has exited.
    """
    with suppress(OSError, NftError):
        if not pid or read_netns_inode(get_netns_path(pid)) != namespace:
            return
        # Disable route_localnet before removing the rules that make it safe.
        disable_route_localnet(pid, ips)
        managed = ManagedTable(get_netns_path(pid))
        try:
            remove_tables(managed.ruleset)
            delete_flows(
                managed.netlink,
                _find_stale_dns_flows(dump_flows(managed.netlink, FlowQuery(port=DNS_PORT)), ""),
            )
        finally:
            managed.close()


def _resolve_pending_neighbors(vips: Collection[str], namespace: str) -> None:
    """Complete pending ARP and NDP resolution for VIPs with a placeholder MAC address.

    No host owns the MAC address, but the client's next attempt is DNATed. This is needed when conntrack was
    inactive before the table was loaded, so that there is no entry to delete: Docker adds IPv4 rules to every
    namespace, but Podman adds none. Over IPv6, failed neighbor discovery would abort the connection.
    """
    netlink = Netlink(namespace=namespace)
    try:
        for device, address in list_unresolved_neighbors(netlink):
            # A service's IPv6 VIP embeds its IPv4 VIP.
            vip = extract_ipv4(address) if ":" in address else address
            if vip in vips:
                netlink.execute(set_temporary_neighbor(device, address, derive_mac(vip)))
    finally:
        netlink.close()


_BackendDiffer = Callable[[SandboxRules, SandboxRules], set[tuple[str, str]]]


def _diff_backends(before: SandboxRules, after: SandboxRules) -> set[tuple[str, str]]:
    return find_removed_backends(before.translations, after.translations)


def find_removed_backends(before: VipMaps, after: VipMaps) -> set[tuple[str, str]]:
    """Return the (VIP, backend) pairs that are in `before` but not in `after`.

    A new VIP is treated as having been its own backend, which matches untranslated flows.
    """
    pairs: set[tuple[str, str]] = set()
    empty: Mapping[str, VipTranslation] = {}
    for old, new in zip_longest(before, after, fillvalue=empty):
        changed, removed = diff_maps(old, new)
        for vip in (*removed, *changed):
            ready = changed[vip].backends.ready if vip in changed else ()
            if vip in old:
                pairs.update((vip, address) for address in diff_keys(old[vip].backends.ready, ready)[1])
            else:
                pairs.add((vip, vip))
    return pairs


def _memoize_by_identity[*Arguments, R](function: Callable[[*Arguments], R]) -> Callable[[*Arguments], R]:
    """Memoize a function by argument identity.

    Tasks on the same networks share their tables, so each difference is computed once per pass.
    """
    results: dict[tuple[int, ...], tuple[object, R]] = {}

    def memoized(*arguments: *Arguments) -> R:
        # Keep the arguments alive, so that their id() values are not reused.
        key = tuple(map(id, arguments))
        if key not in results:
            results[key] = arguments, function(*arguments)
        return results[key][1]

    return memoized

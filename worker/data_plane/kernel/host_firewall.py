"""Maintains the host firewall rules that Shoal's traffic needs.

`plan.host_firewall` computes the rules. Blocking; `firewall_checker` gives it a thread.
"""

import logging
import shutil
import subprocess
import threading
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from shoal_common.api.values import Value
from shoal_common.kernel.netns import build_nsenter_prefix, enter_netns
from worker.data_plane.kernel.change_monitor import FirewallWatch
from worker.data_plane.kernel.nft import NftError, Ruleset
from worker.data_plane.plan import default_deny, iptables_rules, nft_rules
from worker.data_plane.plan.allowlists import find_allowlisted_ports
from worker.data_plane.plan.host_firewall import (
    ENGINE_RULES_FLUSHED,
    ENGINE_TABLE,
    RULES_REJECTED,
    RULES_UNREADABLE,
    HostTraffic,
    RestrictedPorts,
    analyze_firewall,
    are_engine_rules_flushed,
    find_restricted_ports,
    has_engine_rules,
    has_same_rules,
    list_internal_packets,
    render_engine_accept,
    render_engine_accept_removal,
    render_rule_removal,
)
from worker.data_plane.plan.packet_filter import Firewall, Packet, list_unknown_rules
from worker.data_plane.plan.published_ports import PROXY_PORTS

log = logging.getLogger(__name__)
_PROC_NET = Path("/proc/thread-self/net")
_COMMAND_TIMEOUT = 30
_ELEMENTS_TIMEOUT = 2
"""nft starts over after any commit, so a listing that takes longer than the next ban never finishes."""
_UNREAD_SIZE = 10_000_000
"""The assumed length of a listing that timed out. It makes further attempts rare."""
_MAX_LOGGED_RULES = 10
_ENGINE_RULE_LOCK = threading.Lock()
"""Keeps the data plane's thread and the checker's from both adding the rule."""


class _ListingFailed(Exception):
    """`iptables-save` is installed but failed, so the rules are unknown."""


class HostFirewallReport(Value, frozen=True, kw_only=True):
    """Problems that remain in the host firewall after repair."""

    problems: tuple[str, ...] = msgspec.field(default=(), name="Trouble")
    firewalled: bool = msgspec.field(default=False, name="Deaf")
    """True if the firewall drops traffic from other nodes to local tasks."""
    restricted: tuple[RestrictedPorts, ...] | None = None
    """None until the first check has ended."""


class HostFirewall:
    """Reconciles the host firewall of one namespace, for one address family."""

    def __init__(self, namespace: Path | None, *, ip: str = "ip", watch: FirewallWatch | None = None) -> None:
        """`ip` is `ip` or `ip6`: the prefix of the tool names, and the table family.

        Without `watch`, every call reads all tables.
        """
        self._namespace = namespace
        self._ip = ip
        self._engine_table = f"{ip} {ENGINE_TABLE.removeprefix('ip ')}"
        self.had_engine_rules = False
        self._watch = watch
        self._checked: HostTraffic | None = None
        """The traffic that `_report` is valid for. None forces a check."""
        self._report = HostFirewallReport()
        self._nft_tables: dict[str, Sequence[Firewall]] = {}
        self._iptables: dict[str, Firewall] = {}
        self._sizes: dict[str, int] = {}
        """The length of the last listing of each table."""
        self._unknown_rules: Sequence[str] = ()
        self._allowlisted = frozenset[int]()
        """The ports of the HTTP ingress that had an allowlist since the rules were last stable."""

    def apply(self, traffic: HostTraffic, nft: Ruleset) -> HostFirewallReport:
        """Check and repair the firewall. Return the cached report if nothing changed since the last call."""
        has_legacy = self._has_legacy()
        self._forget_changed_tables()
        if traffic == self._checked and not has_legacy:
            return self._report
        self._checked = traffic
        try:
            saved = self._list_filter_table()
            self._report = self._check_and_repair(saved or "", traffic, nft, has_legacy=has_legacy)
        except Exception as error:  # The rules are foreign input. Shoal's own stay as they are.
            self._checked = None
            if isinstance(error, NftError | subprocess.TimeoutExpired):
                # The rules are changing concurrently, or the host is overloaded. The next call retries.
                if self._report.restricted is not None:
                    return self._report
            elif not isinstance(error, _ListingFailed):
                log.exception("cannot analyze the host firewall")
            self.ensure_engine_accept_rule(nft, traffic.mark_base)
            problems = (*self._report.problems, RULES_UNREADABLE.format(ip=self._ip))
            return msgspec.structs.replace(self._report, problems=problems, restricted=(RestrictedPorts(),))
        return self._report

    def _forget_changed_tables(self) -> None:
        """Call this before reading rules, so that a concurrent change causes another check."""
        changed = self._watch.read_changes(sum(self._sizes.values())) if self._watch else None
        if changed is None or changed:
            self._checked = None
        for table in tuple(self._nft_tables) if changed is None else changed:
            self._nft_tables.pop(table, None)
            self._sizes.pop(table, None)

    def _parse_iptables(self, saved: str, tool: str) -> Firewall:
        table = iptables_rules.parse_filter_table(saved, tool=tool, previous=self._iptables.get(tool))
        self._iptables[tool], self._sizes[tool] = table, len(saved)
        return table

    def _list_filter_table(self) -> str | None:
        """Return the rules, or None if iptables is not installed. Raises _ListingFailed."""
        program = f"{self._ip}tables-save"
        saved = self._run(program, "-t", "filter")
        if saved is None and shutil.which(program):
            raise _ListingFailed
        return saved

    def ensure_engine_accept_rule(self, nft: Ruleset, mark_base: int) -> None:
        """Add an accept rule for Shoal's traffic to Docker's nftables table, if the table exists."""
        with (
            _ENGINE_RULE_LOCK,
            suppress(NftError),
        ):  # The table does not exist, or the engine is replacing it.
            listing = nft.run(f"list table {self._engine_table}")
            self.had_engine_rules = True
            command = render_engine_accept(listing, mark_base, self._engine_table)
            if command:
                nft.run(command)

    def _check_and_repair(
        self, saved: str, traffic: HostTraffic, nft: Ruleset, *, has_legacy: bool, attempts: int = 3
    ) -> HostFirewallReport:
        """Analyze the firewall and restore missing rules."""
        chains = nft.run("list chains")
        if f"table {self._engine_table} {{" in chains:
            self.ensure_engine_accept_rule(nft, traffic.mark_base)
            self._nft_tables.pop(self._engine_table, None)
        previous = dict(self._iptables)
        iptables = self._parse_iptables(saved, f"{self._ip}tables")
        others = self._read_nft_tables(chains, iptables)
        # A second attempt follows a change that referred to a ban that has been lifted meanwhile.
        for _ in range(2):
            if self._ip != "ip" or not self._accept_internal(others, list_internal_packets(traffic)):
                break
            self._forget_changed_tables()
            others = self._read_nft_tables(chains, iptables)
        # Running iptables-legacy-save would create the table if it did not exist.
        legacy = self._run(f"{self._ip}tables-legacy-save", "-t", "filter") if has_legacy else None
        if legacy and not has_same_rules(legacy, saved):
            others.insert(0, self._parse_iptables(legacy, f"{self._ip}tables-legacy"))
        in_ipv6 = self._find_ipv6_allowlists(traffic)
        # An allowlist is missing for a moment during a reload, so it counts until two checks agree.
        earlier = frozenset[int]() if self._iptables == previous else self._allowlisted
        analysis = analyze_firewall(iptables, others, traffic, withheld=in_ipv6 | earlier)
        self._allowlisted = analysis.allowlisted | in_ipv6 | earlier
        if self._allowlisted != analysis.allowlisted | in_ipv6:
            self._checked = None
        self._log_unknown_rules(analysis.firewalls)
        flushed = are_engine_rules_flushed(saved, others, had_rules=self.had_engine_rules)
        self.had_engine_rules = self.had_engine_rules or has_engine_rules(saved, others)

        problems = list(analysis.problems)
        if flushed:
            problems.append(ENGINE_RULES_FLUSHED)
        if analysis.restore_input and not self._restore(analysis.restore_input):
            # Retry if another process changed the rules concurrently, as an engine does at startup.
            if attempts > 1:
                current = self._list_filter_table() or ""
                if not has_same_rules(current, saved):
                    return self._check_and_repair(
                        current, traffic, nft, has_legacy=has_legacy, attempts=attempts - 1
                    )
            problems.append(RULES_REJECTED)
            self._checked = None
        return HostFirewallReport(
            problems=tuple(problems),
            firewalled=analysis.firewalled,
            restricted=() if traffic.ipv6 else find_restricted_ports(analysis.firewalls, traffic),
        )

    def _find_ipv6_allowlists(self, traffic: HostTraffic) -> frozenset[int]:
        """Return the proxy's ports that ip6tables allows for some clients, which IPv4 must not widen."""
        if traffic.ipv6 or not traffic.has_http_ingress:
            return frozenset()
        table = self._parse_iptables(self._run("ip6tables-save", "-t", "filter") or "", "ip6tables")
        return find_allowlisted_ports([table], PROXY_PORTS, uplink=traffic.uplink, ipv6=True)

    def _log_unknown_rules(self, firewalls: Sequence[Firewall]) -> None:
        logged, self._unknown_rules = self._unknown_rules, list_unknown_rules(firewalls)[:_MAX_LOGGED_RULES]
        for rule in self._unknown_rules:
            if rule not in logged:
                log.warning("the effect of a host firewall rule is uncertain (%s)", rule)

    def _accept_internal(self, tables: Sequence[Firewall], packets: Sequence[Packet]) -> bool:
        """Update Shoal's rules in the host's nftables tables. Return True if any were out of date.

        A table may reject the change, in which case the analysis reports the blocked traffic.
        """
        scripts = {table.table: default_deny.render_nft_changes(table, packets) for table in tables}
        for name, script in scripts.items():
            if script:
                self._nft_tables.pop(name, None)
                self._run("nft", "-f", "-", stdin=script)
        return any(scripts.values())

    def _restore(self, rules: str) -> bool:
        """Run iptables-restore. Return False if it fails."""
        try:
            return self._run(f"{self._ip}tables-restore", "-w", "--noflush", stdin=rules) is not None
        except subprocess.TimeoutExpired:  # Another process holds the xtables lock.
            return False

    def clear(self, mark_base: int) -> None:
        """Remove all of Shoal's rules."""
        with suppress(subprocess.TimeoutExpired):
            rules = render_rule_removal(self._run(f"{self._ip}tables-save", "-t", "filter") or "", mark_base)
            if rules:
                self._restore(rules)
        with suppress(subprocess.TimeoutExpired):
            table = self._engine_table
            if commands := render_engine_accept_removal(self._list_table_json(table), table):
                self._run("nft", "-f", "-", stdin=commands)
            chains = self._run("nft", "list", "chains") if self._ip == "ip" else None
            for table in nft_rules.find_filter_tables(chains or "", iptables_chains=("INPUT", "FORWARD")):
                self._accept_internal(nft_rules.parse_ruleset(self._list_table_json(table)), ())

    def _has_legacy(self) -> bool:
        """Return True if iptables-legacy is in use. Legacy rules cause no events."""
        with enter_netns(self._namespace):
            tables = _PROC_NET / f"{self._ip}_tables_names"
            return tables.exists() and "filter" in tables.read_text().split()

    def _read_nft_tables(self, chains: str, iptables: Firewall) -> list[Firewall]:
        """Return the tables that `iptables-save` does not show. `chains` is from `nft list chains`."""
        firewalls: list[Firewall] = []
        for table in nft_rules.find_filter_tables(chains, iptables_chains=iptables.chains, ip=self._ip):
            if not self._nft_tables.get(table):
                listing = self._list_table_json(table)
                self._sizes[table] = _UNREAD_SIZE if nft_rules.UNREAD.encode() in listing else len(listing)
                self._nft_tables[table] = nft_rules.parse_ruleset(
                    listing, iptables_chains=iptables.chains, ip=self._ip
                )
            if not self._nft_tables[table]:
                if f"table {table} {{" not in (self._run("nft", "list", "chains") or chains):
                    continue  # It was deleted meanwhile.
                self._checked = None
            firewalls += self._nft_tables[table] or [nft_rules.build_unknown_table(table)]
        return firewalls

    def _list_table_json(self, table: str) -> bytes:
        """Return an nftables table as JSON, or empty bytes if it does not exist."""
        with suppress(subprocess.TimeoutExpired):
            return self._list_json("table", table, timeout=_ELEMENTS_TIMEOUT)
        # Unlike a terse listing of one table, this doesn't fetch the elements.
        if terse := self._run("nft", "--terse", "-j", "list", "ruleset"):
            return nft_rules.assemble_table(terse.encode(), table, self._list_set_json)
        return self._list_json("table", table)

    def _list_set_json(self, kind: str, name: str, is_optional: bool) -> bytes:
        if not is_optional:
            return self._list_json(kind, name)
        with suppress(subprocess.TimeoutExpired):
            return self._list_json(kind, name, timeout=_ELEMENTS_TIMEOUT)
        return b""

    def _list_json(self, kind: str, name: str, *, timeout: float = 0) -> bytes:
        return (self._run("nft", "-j", "list", kind, *name.split(), timeout=timeout) or "").encode()

    def _run(self, *command: str, stdin: str = "", timeout: float = 0) -> str | None:
        """Run a command in the namespace. Return its output, or None if it is missing or fails.

        Raises TimeoutExpired, so that a slow command is not mistaken for an empty firewall.
        """
        argv = (*build_nsenter_prefix(self._namespace), *command)
        try:
            result = subprocess.run(
                argv,
                input=stdin,
                capture_output=True,
                text=True,
                errors="replace",
                check=False,
                timeout=timeout or _COMMAND_TIMEOUT,
            )
        except OSError:
            return None
        return None if result.returncode else result.stdout

"""Maintains the host firewall rules that Shoal's traffic needs.

`plan.host_firewall` computes the rules. Blocking; runs on the worker thread.
"""

import logging
import shutil
import subprocess
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from shoal_common.api.values import Value
from shoal_common.kernel.netns import build_nsenter_prefix, enter_netns
from worker.data_plane.kernel.nft import NftError, Ruleset
from worker.data_plane.plan import default_deny, iptables_rules, nft_rules
from worker.data_plane.plan.host_firewall import (
    ENGINE_RULES_FLUSHED,
    ENGINE_TABLE,
    RULES_REJECTED,
    RULES_UNREADABLE,
    HostTraffic,
    analyze_firewall,
    are_engine_rules_flushed,
    has_engine_rules,
    has_same_rules,
    list_internal_packets,
    render_engine_accept,
    render_engine_accept_removal,
    render_rule_removal,
)
from worker.data_plane.plan.packet_filter import Firewall, Packet

log = logging.getLogger(__name__)
_PROC_NET = Path("/proc/thread-self/net")
_COMMAND_TIMEOUT = 10


class _ListingFailed(Exception):
    """`iptables-save` is installed but failed, so the rules are unknown."""


class HostFirewallReport(Value, frozen=True, kw_only=True):
    """Problems that remain in the host firewall after repair."""

    problems: tuple[str, ...] = msgspec.field(default=(), name="Trouble")
    firewalled: bool = msgspec.field(default=False, name="Deaf")
    """True if the firewall drops traffic from other nodes to local tasks."""
    firewalls: tuple[Firewall, ...] = ()
    traffic: HostTraffic = msgspec.field(default=HostTraffic(), name="Here")
    """The traffic that was checked, for `is_port_open_to_all`."""
    is_unreadable: bool = False


class HostFirewall:
    """Reconciles the host firewall of one namespace, for one address family."""

    def __init__(self, namespace: Path | None, *, ip: str = "ip") -> None:
        """`ip` is `ip` or `ip6`: the prefix of the tool names, and the table family."""
        self._namespace = namespace
        self._ip = ip
        self._engine_table = f"{ip} {ENGINE_TABLE.removeprefix('ip ')}"
        self._had_engine_rules = False
        self._cache_key: tuple[int, HostTraffic] | None = None
        """The nftables generation and traffic that `_report` is valid for. None forces a reread."""
        self._report = HostFirewallReport()

    def apply(self, traffic: HostTraffic, nft: Ruleset) -> HostFirewallReport:
        """Check and repair the firewall. Return the cached report if nothing changed since the last call."""
        has_legacy = self._has_legacy()
        # Read the generation before the rules, so that a concurrent change invalidates the cache.
        cache_key = nft.read_generation(), traffic
        if cache_key == self._cache_key and not has_legacy:
            return self._report
        self._cache_key = None
        try:
            saved = self._list_filter_table()
            self._report = self._check_and_repair(saved or "", traffic, nft, has_legacy=has_legacy)
            self._cache_key = None if saved is None else cache_key
        except (NftError, subprocess.TimeoutExpired):
            pass  # The rules are changing concurrently, or the host is overloaded. The next call retries.
        except Exception as error:  # The rules are foreign input. Shoal's own stay as they are.
            if not isinstance(error, _ListingFailed):
                log.exception("cannot analyze the host firewall")
            self.ensure_engine_accept_rule(nft, traffic.mark_base)
            problems = (*self._report.problems, RULES_UNREADABLE.format(ip=self._ip))
            return msgspec.structs.replace(self._report, problems=problems, is_unreadable=True)
        return self._report

    def _list_filter_table(self) -> str | None:
        """Return the rules, or None if iptables is not installed. Raises _ListingFailed."""
        program = f"{self._ip}tables-save"
        saved = self._run(program, "-t", "filter")
        if saved is None and shutil.which(program):
            raise _ListingFailed
        return saved

    def ensure_engine_accept_rule(self, nft: Ruleset, mark_base: int) -> None:
        """Add an accept rule for Shoal's traffic to Docker's nftables table, if the table exists."""
        with suppress(NftError):  # The table does not exist, or the engine is replacing it.
            listing = nft.run(f"list table {self._engine_table}")
            self._had_engine_rules = True
            command = render_engine_accept(listing, mark_base, self._engine_table)
            if command:
                nft.run(command)

    def _check_and_repair(
        self, saved: str, traffic: HostTraffic, nft: Ruleset, *, has_legacy: bool, attempts: int = 3
    ) -> HostFirewallReport:
        """Analyze the firewall and restore missing rules."""
        self.ensure_engine_accept_rule(nft, traffic.mark_base)
        others = self._read_other_firewalls(saved, nft, has_legacy=has_legacy)
        if self._ip == "ip" and self._accept_internal(others, list_internal_packets(traffic)):
            others = self._read_other_firewalls(saved, nft, has_legacy=has_legacy)
        analysis = analyze_firewall(saved, others, traffic)
        flushed = are_engine_rules_flushed(saved, others, had_rules=self._had_engine_rules)
        self._had_engine_rules = self._had_engine_rules or has_engine_rules(saved, others)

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
        return HostFirewallReport(
            problems=tuple(problems),
            firewalled=analysis.firewalled,
            firewalls=analysis.firewalls,
            traffic=traffic,
        )

    def _accept_internal(self, tables: Sequence[Firewall], packets: Sequence[Packet]) -> bool:
        """Update Shoal's rules in the host's nftables tables. Return True if any were out of date.

        A table may reject the change, in which case the analysis reports the blocked traffic.
        """
        scripts = [script for table in tables if (script := default_deny.render_nft_changes(table, packets))]
        for script in scripts:
            self._run("nft", "-f", "-", stdin=script)
        return bool(scripts)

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
        """Return True if iptables-legacy is in use. Legacy rules have no generation ID."""
        with enter_netns(self._namespace):
            tables = _PROC_NET / f"{self._ip}_tables_names"
            return tables.exists() and "filter" in tables.read_text().split()

    def _read_other_firewalls(self, saved: str, nft: Ruleset, *, has_legacy: bool) -> Sequence[Firewall]:
        """Read the firewalls that `iptables-save` does not show: iptables-legacy and native nftables."""
        firewalls = []
        # Running iptables-legacy-save would create the table if it did not exist.
        legacy_rules = None
        if has_legacy:
            legacy_rules = self._run(f"{self._ip}tables-legacy-save", "-t", "filter")
        if legacy_rules and not has_same_rules(legacy_rules, saved):
            firewalls.append(iptables_rules.parse_filter_table(legacy_rules, tool=f"{self._ip}tables-legacy"))
        chains = iptables_rules.parse_chain_names(saved)
        for table in nft_rules.find_filter_tables(
            nft.run("list chains"), iptables_chains=chains, ip=self._ip
        ):
            firewalls += nft_rules.parse_ruleset(
                self._list_table_json(table), iptables_chains=chains, ip=self._ip
            )
        return firewalls

    def _list_table_json(self, table: str) -> bytes:
        """Return an nftables table as JSON, or empty bytes if it does not exist."""
        return (self._run("nft", "-j", "list", "table", *table.split()) or "").encode()

    def _run(self, *command: str, stdin: str = "") -> str | None:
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
                timeout=_COMMAND_TIMEOUT,
            )
        except OSError:
            return None
        return None if result.returncode else result.stdout

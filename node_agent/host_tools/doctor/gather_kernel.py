"""Collection of kernel facts in the current namespace: sysctls, links, routes, firewalls and features.

Unreadable items are omitted.
"""

import os
import shutil
import subprocess
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.routes import Route
from shoal_common.kernel.rtnetlink import (
    Link,
    list_ipv4_addresses,
    list_links,
    list_routes,
    list_routing_rules,
    lookup_route,
)
from worker.data_plane.kernel import probes
from worker.data_plane.kernel.overlay import Underlay, detect_underlay
from worker.data_plane.plan import iptables_placement, iptables_rules, nft_rules
from worker.data_plane.plan.host_firewall import ENGINE_TABLE, RULE_COMMENT_PREFIX
from worker.data_plane.plan.marks import ROUTING_PRIORITY, node_number_for_table
from worker.data_plane.plan.object_names import ANCHOR_TABLE, EGRESS_TABLE, SHADOW_TABLE, TABLE
from worker.data_plane.plan.packet_filter import Firewall

_SYSCTL_ROOT = Path("/proc/sys")
_SYSCTL_NAMES = (
    "net.ipv4.ip_forward",
    "net.bridge.bridge-nf-call-iptables",
    "net.ipv4.conf.all.rp_filter",
    "net.netfilter.nf_conntrack_count",
    "net.netfilter.nf_conntrack_max",
)
_COMMAND_TIMEOUT = 10.0


class KernelFacts(NamedTuple):
    """The kernel fields of `HostFacts`."""

    settings: Mapping[str, str]
    links: Mapping[str, Link]
    addresses: Mapping[str, str]
    underlay: Underlay
    narrow_paths: Mapping[str, int]
    routes: tuple[Route, ...]
    routing_rules: int
    tables: tuple[str, ...]
    accepts_in: tuple[str, ...]
    firewalls: tuple[Firewall, ...]
    is_firewall_unreadable: bool


def inspect_kernel(mark_base: int, local_address: str, peer_addresses: Sequence[str]) -> KernelFacts:
    """Read the kernel's network state. `local_address` is this node's address, and `peer_addresses` are those
    of the other nodes.
    """
    netlink = Netlink()
    try:
        devices = list_links(netlink)
        names = {link.index: link.name for link in devices.values()}
        interfaces = {address: names.get(index, "") for index, address, _ in list_ipv4_addresses(netlink)}
        all_routes = tuple(list_routes(netlink))
        # Use a kernel route lookup, which takes all rules and tables into account.
        underlay = detect_underlay(netlink, local_address, peer_addresses)
        # The kernel caches the path MTUs that routers report.
        path_mtus = {}
        for address in peer_addresses:
            route = lookup_route(netlink, address)
            if route is not None and route.learned_mtu:
                path_mtus[address] = route.learned_mtu
        own_rules_count = sum(
            1
            for rule in list_routing_rules(netlink, (ROUTING_PRIORITY,))
            if node_number_for_table(rule.table)
        )
    finally:
        netlink.close()
    # Match whole lines, because one table name can be a prefix of another.
    tables = run_for_output("nft", "list", "tables").split("\n")
    families = {TABLE: "ip", SHADOW_TABLE: "ip", ANCHOR_TABLE: "ip", EGRESS_TABLE: "inet"}
    return KernelFacts(
        settings=dict(_read_sysctls(devices)),
        links=devices,
        addresses=interfaces,
        underlay=underlay,
        narrow_paths=path_mtus,
        routes=all_routes,
        routing_rules=own_rules_count,
        tables=tuple(name for name, family in families.items() if f"table {family} {name}" in tables),
        accepts_in=tuple(_find_accept_rules(mark_base)),
        firewalls=tuple(_read_firewalls()),
        is_firewall_unreadable=bool(shutil.which("iptables-save")) and _try_run("iptables-save") is None,
    )


def probe_missing_features() -> Mapping[str, str]:
    """Return the error for each required data plane feature that does not work on this host.

    Also requires the `nft` binary, which is used to read the rules.
    """
    missing = {} if shutil.which("nft") else {"nftables": "nft: not found"}
    return {**probes.probe_kernel_features(), **missing}


def _read_sysctls(devices: Iterable[str]) -> Iterator[tuple[str, str]]:
    """Yield the global and per-interface sysctls that affect the data plane."""
    files = {name: _SYSCTL_ROOT / name.replace(".", "/") for name in _SYSCTL_NAMES}
    for device in devices:  # dots in an interface name are not path separators
        files[f"net.ipv4.conf.{device}.rp_filter"] = _SYSCTL_ROOT / "net/ipv4/conf" / device / "rp_filter"
    for name, file in files.items():
        with suppress(OSError):
            yield name, file.read_text().strip()


def _find_accept_rules(mark_base: int) -> Iterator[str]:
    """Yield the locations in third-party firewall rules that contain Shoal's accept rules."""
    filter_rules = iptables_rules.parse_filter_table(
        run_for_output("iptables-save", "-t", "filter"), tool="iptables"
    )
    yield from iptables_placement.find_modified_chains(filter_rules, mark_base)
    if f'"{RULE_COMMENT_PREFIX}' in run_for_output("nft", "list", "table", *ENGINE_TABLE.split()):
        yield f"nftables table {ENGINE_TABLE}"


def _read_firewalls() -> Iterator[Firewall]:
    """Yield the iptables, iptables-legacy and nftables rulesets. Any of them can drop a packet."""
    # Dump all tables, because the legacy tool creates a table that is requested by name.
    dumps = {tool: run_for_output(f"{tool}-save") for tool in ("iptables", "iptables-legacy")}
    for tool, rules_text in dumps.items():
        if rules_text:
            yield iptables_rules.parse_filter_table(rules_text, tool=tool)
    ruleset = run_for_output("nft", "-j", "list", "ruleset").encode()
    yield from nft_rules.parse_ruleset(
        ruleset, iptables_chains=iptables_rules.parse_chain_names(dumps["iptables"])
    )


def run_for_output(*command: str) -> str:
    """Run a command and return its stdout, or an empty string if it is missing or fails."""
    return _try_run(*command) or ""


def _try_run(*command: str) -> str | None:
    try:
        process = subprocess.run(
            command,
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            timeout=_COMMAND_TIMEOUT,
            # Disable localization, because the output is parsed.
            env={**os.environ, "LC_ALL": "C"},
        )
    except OSError, subprocess.TimeoutExpired:
        return None
    return process.stdout if process.returncode == 0 else None

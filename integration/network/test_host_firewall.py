"""The host's own firewall, as others have written it, and our rules among theirs, by the real tools."""

import asyncio
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from shoal_common.aio.clock import ManualClock
from shoal_common.kernel.netlink import Netlink
from shoal_common.kernel.netns import enter_netns
from testkit.netlab import Host, Lab
from testkit.waits import WAIT_TIMEOUT, scale_for_load
from tests.firewalls.samples import HEALTHY, UFW
from worker.data_plane.kernel.change_monitor import FirewallWatch
from worker.data_plane.kernel.firewall_checker import FirewallChecker
from worker.data_plane.kernel.host_firewall import HostFirewall
from worker.data_plane.kernel.nft import CommandRuleset, Ruleset, open_ruleset
from worker.data_plane.kernel.overlay import Underlay, detect_underlay
from worker.data_plane.plan.host_firewall import (
    RULES_UNREADABLE,
    HostTraffic,
    RestrictedPorts,
    TaskBridge,
    analyze_firewall,
    has_same_rules,
)
from worker.data_plane.plan.object_names import WIREGUARD_DEVICE

pytestmark = [pytest.mark.root]
COMMENT = "für das Büro".encode("latin-1").decode(errors="surrogateescape")
TABLE = (
    f"add table ip office {{ chain doors {{ type filter hook input priority 0; tcp dport 22 accept "
    f'comment "{COMMENT}"; }}; }}'
)


@pytest.fixture
def host() -> Iterator[Host]:
    with Lab("walls") as lab:
        yield lab.host("one", "10.97.0.1/24")


def test_a_daemon_with_many_open_files_can_program_a_namespace(host: Host) -> None:
    script = f"""
import os, resource
from worker.data_plane.kernel.nft import open_ruleset
resource.setrlimit(resource.RLIMIT_NOFILE, (2048, 2048))
files = [os.open(os.devnull, os.O_RDONLY) for _ in range(1100)]
open_ruleset("{host.namespace}").run("add table ip crowded")
"""
    subprocess.run((sys.executable, "-c", script), check=True)
    assert "crowded" in host.run("nft", "list tables")


@pytest.mark.parametrize("opened", [open_ruleset, CommandRuleset])
def test_a_ruleset_stays_with_its_namespace_when_the_pid_is_reused(tmp_path, opened) -> None:
    with Lab("reuse") as lab:
        first, second = lab.host("one", "10.97.0.1/24"), lab.host("two", "10.97.0.2/24")
        path = tmp_path / "net"
        path.symlink_to(first.namespace)
        with closing(opened(path)) as rules:
            path.unlink()
            path.symlink_to(second.namespace)
            rules.run("add table ip task")
        assert ["task" in host.run("nft", "list tables") for host in (first, second)] == [True, False]


@pytest.mark.parametrize("opened", [open_ruleset, CommandRuleset])
def test_a_comment_that_is_not_utf_8_keeps_no_node_from_starting(
    host: Host, opened: Callable[[Path], Ruleset]
) -> None:
    host.run(
        "iptables",
        "-A",
        "INPUT",
        "-p",
        "tcp",
        "--dport",
        "22",
        "-m",
        "comment",
        "--comment",
        COMMENT,
        "-j",
        "ACCEPT",
    )
    host.run("nft", TABLE)
    rules = opened(host.namespace)
    try:
        assert "tcp dport 22 accept" in rules.run("list table ip office")
        assert HostFirewall(host.namespace).apply(HostTraffic(), rules).problems == ()
    finally:
        rules.close()


@pytest.mark.parametrize("ip", ["-4", "-6"])
def test_clients_of_a_host_in_a_tunnel_come_in_beside_it(host: Host, ip: str) -> None:
    """So rules that close a published port at eth0 are seen."""
    host.run("ip", "link", "add", WIREGUARD_DEVICE, "mtu", "1420", "type", "bridge")
    host.run("ip", "address", "add", "10.66.0.1/24", "dev", WIREGUARD_DEVICE)
    host.run("ip", "link", "set", WIREGUARD_DEVICE, "up")
    host.run("ip", ip, "route", "add", "default", "dev", "eth0")
    kernel = Netlink(namespace=host.namespace)
    try:
        for others in ([], ["10.66.0.2"]):
            assert detect_underlay(kernel, "10.66.0.1", others) == Underlay(1420, "eth0", WIREGUARD_DEVICE)
    finally:
        kernel.close()


HERE = HostTraffic(
    bridges=(TaskBridge(name="sb-net100000000", subnet="10.50.1.0/24", gateway="10.50.1.1"),), uplink="eth0"
)
SWARMS_OWN = (
    "-i eth0 -o docker_gwbridge -p tcp --dport 8401 ! -s 192.0.2.0/24 -j DROP",
    "-i eth0 -p tcp -m multiport --dports 443,8000:8010 -j REJECT",
    "-i eth0 -p udp --sport 1024: --dport 8402 -m conntrack --ctstate NEW -j DROP",
    "-i eth0 -p tcp --syn --dport 8403 -m comment --comment office -j REJECT --reject-with tcp-reset",
)
"""Each is copied for published ports, in other words."""


@pytest.mark.parametrize("name", HEALTHY)
def test_our_rules_are_read_back_as_they_were_written_and_go_without_a_trace(
    host: Host, tmp_path: Path, name: str
) -> None:
    """Or each look would write them again."""
    saved = tmp_path / "rules"
    saved.write_text(HEALTHY[name].snapshots)
    host.run("iptables-restore", str(saved))
    if "DOCKER-USER" in HEALTHY[name].snapshots:
        for rule in SWARMS_OWN:
            host.run("iptables", "-I", "DOCKER-USER", *rule.split())
    before = host.run("iptables-save", "-t", "filter")
    firewall, rules = HostFirewall(host.namespace), open_ruleset(host.namespace)
    try:
        assert firewall.apply(HERE, rules).problems == ()
        held = host.run("iptables-save", "-t", "filter")
        assert ("SHOAL-USER" in held) is ("DOCKER-USER" in held)
        assert analyze_firewall(held, [], HERE).restore_input == ""
        firewall.clear(HERE.mark_base)
        assert has_same_rules(host.run("iptables-save", "-t", "filter"), before)
    finally:
        rules.close()


# -- what passes ---------------------------------------------------------------------------------------------
PUBLISHED = "tcp dport { 8401, 8402 } ct mark set 0x80000 dnat to 10.50.1.5:80"
"""As our own table does it."""
DOCKERS = {name: sample.snapshots for name, sample in HEALTHY.items() if "DOCKER-USER" in sample.snapshots}


class Way:
    """From a client outside to a task on a host, and from that task to the host's name server."""

    def __init__(self, lab: Lab) -> None:
        self.host, self.client = lab.hosts["one"], lab.host("world", "10.97.0.9/24")
        self._task = Path(f"{self.host.namespace}-task")
        for command in (
            f"ip netns add {self._task.name}",
            f"ip -n {self.host.name} link add sb-net100000000 type bridge",
            (
                f"ip -n {self.host.name} link add port netns {self.host.name} type veth peer name eth0 netns "
                f"{self._task.name}"
            ),
            f"ip -n {self.host.name} link set port master sb-net100000000 up",
            f"ip -n {self.host.name} link set sb-net100000000 up",
            f"ip -n {self.host.name} addr add 10.50.1.1/24 dev sb-net100000000",
            f"ip -n {self._task.name} addr add 10.50.1.5/24 dev eth0",
            f"ip -n {self._task.name} link set eth0 up",
            f"ip -n {self._task.name} route add default via 10.50.1.1",
        ):
            subprocess.run(command.split(), check=True)
        self.host.run("sysctl", "-qw", "net.ipv4.ip_forward=1")
        self.host.run(
            "nft",
            f"add table ip ours {{ chain pre {{ type nat hook prerouting priority -100; iifname eth0 "
            f"{PUBLISHED}; }}; }}",
        )
        with enter_netns(self._task):
            self._serves = socket.create_server(("10.50.1.5", 80))
        with self.host.inside():
            self._names = socket.create_server(("10.50.1.1", 53))

    def is_open(self, port: int) -> bool:
        with self.client.inside():
            return _connects(self.host.address, port)

    def has_names(self) -> bool:
        with enter_netns(self._task):
            return _connects("10.50.1.1", 53)

    def close(self) -> None:
        self._serves.close()
        self._names.close()


def _connects(address: str, port: int) -> bool:
    try:
        socket.create_connection((address, port), timeout=scale_for_load(2)).close()
    except OSError:
        return False
    return True


@pytest.fixture
def way() -> Iterator[Way]:
    with Lab("walls") as lab:
        lab.host("one", "10.97.0.1/24")
        made = Way(lab)
        yield made
        made.close()


@pytest.mark.parametrize("name", DOCKERS)
def test_published_ports_are_open_but_for_those_that_an_administrator_closes(
    way: Way, tmp_path: Path, name: str
) -> None:
    """By a rule from before ours or after them, and by one that was written for Docker Swarm."""
    saved = tmp_path / "rules"
    saved.write_text(DOCKERS[name])
    way.host.run("iptables-restore", str(saved))
    firewall, rules = HostFirewall(way.host.namespace), open_ruleset(way.host.namespace)
    try:
        assert firewall.apply(HERE, rules).problems == ()
        assert (way.is_open(8401), way.is_open(8402), way.has_names()) == (True, True, True)
        closing = (
            "DOCKER-USER",
            "-i",
            "eth0",
            "-p",
            "tcp",
            "-m",
            "conntrack",
            "--ctorigdstport",
            "8401",
            "-j",
            "REJECT",
        )
        way.host.run("iptables", "-I", *closing)
        assert (way.is_open(8401), way.is_open(8402)) == (False, True), "at once"
        firewall.apply(HERE, rules)
        assert (way.is_open(8401), way.is_open(8402)) == (False, True)
        way.host.run("iptables", "-D", *closing)
        way.host.run(
            "iptables",
            "-I",
            "DOCKER-USER",
            "-o",
            "docker_gwbridge",
            "-p",
            "tcp",
            "--dport",
            "8402",
            "!",
            "-s",
            "192.0.2.0/24",
            "-j",
            "REJECT",
        )
        firewall.apply(HERE, rules)
        assert (way.is_open(8401), way.is_open(8402)) == (True, False)
    finally:
        rules.close()


def test_a_host_speaks_to_itself_and_names_are_answered_while_ufw_reloads(way: Way, tmp_path: Path) -> None:
    """It empties its chains then, and its policy drops all."""
    saved = tmp_path / "rules"
    saved.write_text(UFW.snapshots)
    way.host.run("iptables-restore", str(saved))
    rules = open_ruleset(way.host.namespace)
    try:
        assert HostFirewall(way.host.namespace).apply(HERE, rules).problems == ()
        for chain in [line.split()[0][1:] for line in UFW.snapshots.splitlines() if line.startswith(":ufw-")]:
            way.host.run("iptables", "-F", chain)
        with way.host.inside(), socket.create_server((way.host.address, 2377)):
            assert _connects(way.host.address, 2377)
            assert not way.is_open(2377), "to others nothing is opened"
        assert way.has_names()
    finally:
        rules.close()


def test_a_slow_or_failed_listing_is_not_mistaken_for_a_flushed_firewall(
    host: Host, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    saved = tmp_path / "rules"
    saved.write_text(next(one.snapshots for one in HEALTHY.values() if "DOCKER-USER" in one.snapshots))
    host.run("iptables-restore", str(saved))
    firewall, rules = HostFirewall(host.namespace), open_ruleset(host.namespace)
    try:
        report = firewall.apply(HERE, rules)
        before = host.run("iptables-save", "-t", "filter")
        slow = tmp_path / "iptables-save"
        slow.write_text("#!/bin/sh\nexec sleep 60\n")
        slow.chmod(0o755)
        with monkeypatch.context() as patch:
            patch.setenv("PATH", str(tmp_path), prepend=":")
            patch.setattr("worker.data_plane.kernel.host_firewall._COMMAND_TIMEOUT", 0.5)
            assert firewall.apply(HostTraffic(), rules) == report
            slow.write_text("#!/bin/sh\nexit 4\n")
            patch.setattr("worker.data_plane.kernel.host_firewall._COMMAND_TIMEOUT", 60)
            failed = firewall.apply(HostTraffic(), rules)
            assert failed.problems == (RULES_UNREADABLE.format(ip="ip"),)
            assert (report.restricted, failed.restricted) == ((), (RestrictedPorts(),))
        assert firewall.apply(HERE, rules).problems == report.problems
        assert has_same_rules(host.run("iptables-save", "-t", "filter"), before)
    finally:
        rules.close()


# -- firewalls that deny input by default --------------------------------------------------------------------
def format_input_chain(rules: str) -> str:
    return f"nft 'table inet filter {{ chain input {{ type filter hook input priority 0; {rules}; }}; }}'"


DEFAULT_DENY = {
    "final reject": "iptables -A INPUT -j REJECT; iptables -A INPUT -p tcp --dport 23 -j DROP",
    "reject by protocol": "iptables -A INPUT -p udp -j REJECT; iptables -A INPUT -p tcp -j REJECT",
    "reject in a chain": "iptables -N LAST; iptables -A LAST -j REJECT; iptables -A INPUT -j LAST",
    "nftables policy": format_input_chain("policy drop; ct state invalid drop; tcp dport 22 accept"),
    "nftables map": format_input_chain("policy drop; tcp dport vmap { 21 : drop, 22 : accept }"),
    "nftables reject": format_input_chain("pkttype host limit rate 5/second reject; counter reject"),
    "nftables inline chain": format_input_chain(
        "tcp dport 22 jump { ip saddr 192.0.2.0/24 accept; drop; }; reject"
    ),
    "line breaks in a comment": (
        "iptables -A INPUT -s 192.0.2.7 -m comment --comment 'office\r\n*nat' -j DROP; "
        "iptables -A INPUT -m comment --comment -j -j REJECT"
    ),
}


@pytest.mark.parametrize("name", DEFAULT_DENY)
def test_tasks_resolve_names_despite_a_default_deny(way: Way, name: str) -> None:
    """Nothing opens to the outside, a deliberate rule still wins, and the removal leaves no trace."""
    host, firewall = way.host, HostFirewall(way.host.namespace)
    host.run("sh", "-ec", DEFAULT_DENY[name])
    before = host.run("nft", "-s", "list ruleset")
    serving = HostTraffic(bridges=HERE.bridges, uplink="eth0", has_http_ingress=True)
    with closing(open_ruleset(host.namespace)) as rules:
        assert ["HTTP ingress" in text for text in firewall.apply(serving, rules).problems] == [True, True]
        assert way.has_names()
        with host.inside(), socket.create_server((host.address, 80)):
            assert not way.is_open(80)
        generation = rules.read_generation()
        firewall.apply(serving, rules)
        assert rules.read_generation() == generation
        firewall.clear(HERE.mark_base)
        assert host.run("nft", "-s", "list ruleset") == before

        if name.startswith("nftables"):
            host.run("nft", 'insert rule inet filter input iifname "sb-*" reject')
        else:
            host.run("iptables", "-I", "INPUT", "-i", "sb-+", "-j", "REJECT")
        assert ["DNS" in text for text in firewall.apply(HERE, rules).problems] == [True]
        assert not way.has_names()


# -- allowlists for the ports of the HTTP ingress ------------------------------------------------------------
OFFICE = "10.97.0.128/25"
ALLOWLISTS = {
    "one port": f"iptables -A INPUT -s {OFFICE} -p tcp --dport 443 -j ACCEPT",
    "port list": f"iptables -A INPUT -s {OFFICE} -p tcp -m multiport --dports 22,400:500 -j ACCEPT",
    "either port": f"iptables -A INPUT -s {OFFICE} -p tcp -m multiport --ports 443 -j ACCEPT",
    "address range": (
        "iptables -A INPUT -m iprange --src-range 10.97.0.128-10.97.0.250 -p tcp --dport 443:450 -j ACCEPT"
    ),
    "port in the jump": (
        f"iptables -N WEB; iptables -A WEB -s {OFFICE} -j ACCEPT; iptables -A INPUT -p tcp --dport 443 -j WEB"
    ),
    "source in the jump": (
        f"iptables -N VPN; iptables -A VPN -p tcp --dport 443 -j ACCEPT; iptables -A INPUT -s {OFFICE} -g VPN"
    ),
    "early returns": (
        "iptables -N WEB; iptables -A WEB -p tcp ! --dport 443 -j RETURN; "
        f"iptables -A WEB ! -s {OFFICE} -j RETURN; iptables -A WEB -j ACCEPT; iptables -A INPUT -j WEB"
    ),
    "ufw": f"iptables -A ufw-user-input -s {OFFICE} -p tcp -m multiport --dports 443,8443 -j ACCEPT",
    "interface": "iptables -A INPUT -i tailscale0 -p tcp --dport 443 -j ACCEPT",
    "IPv6": "ip6tables -P INPUT DROP; ip6tables -A INPUT -s 2001:db8::/32 -p tcp --dport 443 -j ACCEPT",
    "nftables sets": (
        f"nft 'table inet filter {{ set office {{ type ipv4_addr; flags interval; elements = {{ {OFFICE} }}; }}; }}'; "
        + format_input_chain(
            "policy drop; tcp dport 80 accept; ip saddr @office tcp dport { 22, 443 } accept"
        )
    ),
}
NO_ALLOWLISTS = {
    "trusted subnet": f"iptables -A INPUT -s {OFFICE} -j ACCEPT",
    "other port": f"iptables -A INPUT -s {OFFICE} -p tcp --dport 22 -j ACCEPT",
    "other protocol": f"iptables -A INPUT -s {OFFICE} -p udp --dport 443 -j ACCEPT",
    "forwarded": f"iptables -A FORWARD -s {OFFICE} -p tcp --dport 443 -j ACCEPT",
    "open for IPv6": "ip6tables -P INPUT DROP; ip6tables -A INPUT -p tcp --dport 443 -j ACCEPT",
    "fail2ban": (
        "iptables -N f2b; iptables -A f2b -s 192.0.2.7 -j REJECT; iptables -A f2b -j RETURN; "
        "iptables -I INPUT -p tcp -m multiport --dports 80,443 -j f2b"
    ),
}


@pytest.mark.parametrize("name", [*ALLOWLISTS, *NO_ALLOWLISTS])
def test_ingress_port_is_closed_again_if_a_rule_allows_it_only_for_some(way, tmp_path, name):
    host, serving = way.host, HostTraffic(uplink="eth0", has_http_ingress=True)
    (tmp_path / "rules").write_text(UFW.snapshots)
    host.run("iptables-restore", str(tmp_path / "rules"))
    way.client.run("ip", "address", "add", "10.97.0.200/24", "dev", "eth0")
    with ExitStack() as cleanup:
        rules = cleanup.enter_context(closing(open_ruleset(host.namespace)))
        watch = cleanup.enter_context(closing(FirewallWatch(host.namespace, ManualClock())))
        firewall = HostFirewall(host.namespace, watch=watch)
        with host.inside():
            for port in (80, 443):
                cleanup.enter_context(socket.create_server((host.address, port)))
        for _ in range(2):
            firewall.apply(serving, rules)
        assert way.is_open(443)

        host.run("sh", "-ec", (ALLOWLISTS | NO_ALLOWLISTS)[name])
        assert firewall.apply(serving, rules).problems == ()
        assert way.is_open(80)
        with way.client.inside():
            if name not in ("interface", "IPv6"):
                socket.create_connection((host.address, 443), WAIT_TIMEOUT, ("10.97.0.200", 0)).close()
            if name in NO_ALLOWLISTS:
                assert _connects(host.address, 443)
            else:
                with pytest.raises(TimeoutError):
                    socket.create_connection((host.address, 443), 0.3)


def test_allowlist_outlasts_a_reload_but_not_its_removal(host):
    firewall, serving = HostFirewall(host.namespace), HostTraffic(uplink="eth0", has_http_ingress=True)
    host.run("iptables", "-P", "INPUT", "DROP")
    opened = []
    with closing(open_ruleset(host.namespace)) as rules:
        for command in (ALLOWLISTS["one port"], "iptables -F INPUT") * 2 + ("true", "true"):
            host.run(*command.split())
            firewall.apply(serving, rules)
            opened.append("--dport 443" in host.run("iptables", "-S", "SHOAL-INPUT"))
    assert (opened[:4], opened[-1]) == ([False] * 4, True)


# -- blocklists ----------------------------------------------------------------------------------------------
@pytest.mark.parametrize("match", ["@banned", "!= @banned"])
def test_firewall_is_repaired_although_a_set_cannot_be_listed(
    way: Way, monkeypatch: pytest.MonkeyPatch, match: str
) -> None:
    """With frequent bans, nft never finishes listing a large set."""
    sets = (
        "set banned { type ipv4_addr; elements = { 192.0.2.9 }; }; "
        "set ports { type inet_service; elements = { 81 }; }; "
        "map verdicts { type inet_service : verdict; elements = { 82 : drop }; }; "
    )
    drops = "tcp dport @ports drop; tcp dport vmap @verdicts; tcp dport { 83, 84 } drop"
    rule = f"iifname eth0 ip saddr {match} drop"
    chain = f"chain forward {{ type filter hook forward priority 0; {rule}; {drops}; }};"
    way.host.run("nft", f"table inet filter {{ {sets} {chain} }}")
    way.host.run("sh", "-ec", format_input_chain(f"policy drop; ip saddr @banned drop; {drops}"))
    run = subprocess.run

    def time_out(argv, **options):
        if "banned" in argv or argv[-3:] == ("table", "inet", "filter"):
            raise subprocess.TimeoutExpired(argv, 0)
        return run(argv, **options)

    monkeypatch.setattr("worker.data_plane.kernel.host_firewall._ELEMENTS_TIMEOUT", 60)
    with closing(open_ruleset(way.host.namespace)) as rules:
        with monkeypatch.context() as patch:
            patch.setattr(subprocess, "run", time_out)
            report = HostFirewall(way.host.namespace).apply(HERE, rules)
        assert way.has_names()
        generation = rules.read_generation()
        assert HostFirewall(way.host.namespace).apply(HERE, rules) == report
        assert rules.read_generation() == generation


@pytest.mark.parametrize(
    ("command", "is_ban"),
    [
        ("nft add element inet filter banned { 192.0.2.9 }", True),
        ("nft add rule inet filter input tcp dport 22 ip saddr 192.0.2.0/25 drop", True),
        ("iptables -I INPUT -s 192.0.2.9 -j REJECT", True),
        ("iptables -I INPUT ! -s 192.0.2.9 -j REJECT", False),
        ("nft add rule inet filter input ip saddr != @banned tcp dport 22 drop", False),
        ("nft flush chain inet filter input", False),
    ],
)
async def test_only_bans_wait_in_a_large_firewall(host: Host, command: str, is_ban: bool) -> None:
    host.run("sh", "-ec", f"{format_input_chain('counter')}; iptables -A INPUT")
    host.run("nft", "add set inet filter banned { type ipv4_addr; }")
    clock, table = ManualClock(), {"inet filter" if command.startswith("nft") else "ip filter"}
    with closing(FirewallWatch(host.namespace, clock)) as watch:
        host.run(*command.split())
        at_once = watch.read_changes(1_000_000)
        await clock.advance(300)
        assert (at_once, watch.read_changes(1_000_000)) == ((set(), table) if is_ban else (table, set()))


async def test_checker_reports_an_allowlist_and_stops_when_it_is_removed(host: Host) -> None:
    checker = FirewallChecker(host.namespace, ManualClock())
    chain = "chain forward { type filter hook forward priority 0; ip saddr != 192.0.2.0/24 drop; }"
    try:
        for command, is_restricted in (
            (f"table ip office {{ {chain}; }}", True),
            ("flush table ip office", False),
        ):
            host.run("nft", command)
            checker.request([HERE], recheck=True)
            await asyncio.wait_for(checker.wait_for_report(), 60)
            assert bool(checker.report.restricted) is is_restricted
    finally:
        await checker.close()

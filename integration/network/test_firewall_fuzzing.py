"""Random rulesets, as the real tools print them, neither break the firewall check nor open the host."""

import socket
import subprocess
from collections.abc import Iterator
from contextlib import closing
from random import Random

import pytest

from testkit.netlab import Host, Lab
from testkit.sampling import SEED
from worker.data_plane.kernel.host_firewall import HostFirewall
from worker.data_plane.kernel.nft import open_ruleset
from worker.data_plane.plan import iptables_rules, nft_rules
from worker.data_plane.plan.host_firewall import HostTraffic, TaskBridge
from worker.data_plane.plan.packet_filter import Packet, evaluate_packet

pytestmark = [pytest.mark.root]
BRIDGE = TaskBridge(name="sb-net100000000", subnet="10.50.1.0/24", gateway="10.50.1.1")
TRAFFIC = HostTraffic(bridges=(BRIDGE,), uplink="eth0")
DATAGRAM = Packet(protocol="udp", port=53, source="10.97.0.9", target="10.97.0.1", enters="eth0")
NFT_TABLE = """table inet host {
    set hosts { type ipv4_addr; flags interval, timeout; elements = { 10.97.0.5-10.97.0.11 timeout 1h }; }
    set empty { type ipv4_addr; flags dynamic; }
    set pairs { type ipv4_addr . inet_service; elements = { 10.97.0.9 . 53 }; }
    map verdicts { type ipv4_addr : verdict; elements = { 10.97.0.9 comment "x" : drop }; }
    counter seen {}
    limit slow { rate 5/second; }
    chain extra {}
    chain input { type filter hook input priority 0; policy POLICY; }
    chain forward { type filter hook forward priority 0; }
}"""
NFT_MATCHES = """
ip saddr 10.97.0.9; ip saddr != 10.97.0.0/25; ip saddr @hosts; ip saddr != @empty; ip saddr > 10.0.0.0
ip saddr 0.0.0.0/1; ip daddr { 10.97.0.1, 192.0.2.0/24 }; ip saddr & 255.0.255.0 == 10.0.0.0; ip6 saddr ::1
ip saddr . udp dport @pairs; udp dport 53; udp dport != 50-60; th dport { 1, 53 }; tcp dport 22; udp sport 1
tcp flags & (syn|ack) == syn; tcp option maxseg exists; icmp type echo-request; @th,16,16 53; iifname "eth*"
iifname != { "lo", "sb-x" }; iif "eth0"; oifname "eth0"; meta l4proto { tcp, udp }; meta nfproto ipv4
ct state new,untracked; ct state != { established }; ct status dnat; ct mark & 1 == 0; ct mark 1-5
ct original ip saddr 10.97.0.9; ct count over 5; fib daddr type local; fib saddr . iif oif missing
meta hour "01:00"-"02:00"; numgen inc mod 2 0; limit rate over 1/hour; limit name "slow"; quota over 1 mbytes
add @empty { ip saddr limit rate 1/second }; counter name "seen"; meta mark set 1; ether type ip; counter
"""
NFT_ACTIONS = (
    *("accept", "drop", "reject", "return", "continue", "jump extra", "goto extra", "queue num 7", "counter"),
    *("jump { ip saddr 192.0.2.0/24 accept; drop; }", "goto { accept; }", "jump { jump { drop; }; }"),
    *("ip saddr vmap @verdicts", "udp dport vmap { 1 : continue, * : drop }", "reject with tcp reset"),
    *(
        "ct state vmap { new : jump extra, invalid : drop }",
        "ip saddr . udp dport vmap { 1.1.1.1 . 1 : drop }",
    ),
)
IPTABLES_MATCHES = """
-s 10.97.0.9; ! -s 10.97.0.0/25; -s 10.0.0.0/255.0.255.0; -s 0.0.0.0/1; -d 192.0.2.1; -i eth+; ! -i lo; -i +
-i a'b; -i "x; -f; ! -f; -p udp --dport 53; -p udp ! --dport 50:; -p udp -m multiport --dports 1,50:60; -p 47
! -p tcp; -p tcp --syn; -p icmp --icmp-type 8; -m conntrack --ctstate NEW; -m state ! --state ESTABLISHED
-m conntrack --ctorigdstport 53; -m connmark ! --mark 1/1; -m addrtype --dst-type LOCAL; -m limit; -m socket
-m iprange --src-range 10.97.0.5-10.97.0.11; -m recent --name -j --rcheck; -m string --algo bm --string a"-j
-m u32 --u32 0&0xff=1; -m length --length 1:99; -m mac --mac-source 02:00:00:00:00:01; -m connlimit
"""
IPTABLES_ACTIONS = (
    *("-j ACCEPT", "-j DROP", "-j REJECT", "-j RETURN", "-j it's", "-g it's", "", "-j NFQUEUE"),
    *("-j NFLOG --nflog-prefix -g", "-j MARK --set-mark 1"),
)
COMMENT_PARTS = (
    "a",
    " ",
    "\r",
    "\n",
    "'",
    '"',
    "\\",
    "-j",
    "-A INPUT",
    "*nat",
    ":",
    "--dport 1 ",
    "\u2028",
    "\udcfc",
)


def choose_matches(rng: Random, table: str) -> str:
    return " ".join(rng.sample(table.strip().replace("\n", "; ").split("; "), rng.choice((0, 1, 1, 2))))


def generate_nft(rng: Random) -> Iterator[tuple[str, ...]]:
    yield "nft", NFT_TABLE.replace("POLICY", rng.choice(("accept", "drop")))
    for chain in ("input", "input", "input", "extra", "extra", "forward", "forward"):
        comment = "".join(rng.sample(COMMENT_PARTS, 3)).replace('"', "")
        rule = f"{choose_matches(rng, NFT_MATCHES)} {rng.choice(NFT_ACTIONS)}"
        yield "nft", f"add rule inet host {chain} {rule}" + rng.choice(("", f' comment "{comment}"'))


def generate_iptables(rng: Random) -> Iterator[tuple[str, ...]]:
    yield "iptables", "-P", "INPUT", rng.choice(("ACCEPT", "DROP"))
    yield "iptables", "-N", "it's"
    yield "iptables", "-N", "DOCKER-USER"
    yield "iptables", "-A", "FORWARD", "-j", "DOCKER-USER"
    for chain in ("INPUT", "INPUT", "INPUT", "it's", "it's", "FORWARD", "DOCKER-USER"):
        comment = "".join(rng.sample(COMMENT_PARTS, rng.randrange(4)))
        rule = f"{choose_matches(rng, IPTABLES_MATCHES)} {rng.choice(IPTABLES_ACTIONS)}".split()
        yield "iptables", "-A", chain, *rng.choice(((), ("-m", "comment", "--comment", comment))), *rule


def run(host: Host, *command: str) -> str:
    """Return the output. The tools reject some generated rules, which are then left out."""
    with host.inside():
        return subprocess.run(command, capture_output=True, check=False).stdout.decode(errors="replace")


def is_delivered(lab: Lab, *, timeout: float) -> bool:
    with lab.hosts["one"].inside(), socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind((DATAGRAM.target, DATAGRAM.port))
        server.settimeout(timeout)
        with lab.hosts["world"].inside(), socket.socket(type=socket.SOCK_DGRAM) as client:
            client.sendto(b"x", server.getsockname())
        try:
            return bool(server.recv(1))
        except TimeoutError:
            return False


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with Lab("fuzz") as created:
        created.host("one", f"{DATAGRAM.target}/24")
        created.host("world", f"{DATAGRAM.source}/24")
        yield created


@pytest.mark.parametrize("generate", [generate_nft, generate_iptables])
@pytest.mark.parametrize(
    "seed", [*range(8), *(pytest.param(SEED + n, marks=pytest.mark.nightly) for n in range(8, 150))]
)
def test_random_ruleset_is_analyzed_as_the_kernel_applies_it(lab: Lab, generate, seed: int) -> None:
    host = lab.hosts["one"]
    host.run("nft", "flush ruleset")
    for command in generate(Random(seed)):
        run(host, *command)
    saved, listing = run(host, "iptables-save"), run(host, "nft", "-j", "list table inet host")
    firewalls = [
        iptables_rules.parse_filter_table(saved, tool="iptables"),
        *nft_rules.parse_ruleset(listing.encode()),
    ]
    assert any(chain.rules for firewall in firewalls for chain in firewall.chains.values())
    verdict = evaluate_packet(firewalls, "input", DATAGRAM)

    with closing(open_ruleset(host.namespace)) as nft:
        report = HostFirewall(host.namespace).apply(TRAFFIC, nft)
        assert all("Fix: " in problem for problem in report.problems), saved or listing
        generation = nft.read_generation()
        assert HostFirewall(host.namespace).apply(TRAFFIC, nft) == report
        assert nft.read_generation() == generation, saved or listing
    if verdict.certain:
        assert is_delivered(lab, timeout=0.02 if verdict.dropped else 10) != verdict.dropped, saved or listing

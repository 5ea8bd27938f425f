"""What is accepted for us in the host's own firewall, and what is said of the rest."""

import msgspec
import pytest
from msgspec.structs import replace

from testkit.assertions import GoldenTable
from tests.firewalls.samples import DOCKER_29, FIREWALLD, HEALTHY, OPEN, UFW, UFW_REJECTS, Sample, after
from worker.data_plane.plan import iptables_rules, nft_rules
from worker.data_plane.plan.host_firewall import (
    HostTraffic,
    TaskBridge,
    analyze_firewall,
    are_engine_rules_flushed,
    find_restricted_ports,
    find_restriction,
    has_engine_rules,
    has_same_rules,
    render_engine_accept,
    render_engine_accept_removal,
    render_rule_removal,
)
from worker.data_plane.plan.packet_filter import Packet, PacketVerdict, evaluate_packet

GOLDEN = GoldenTable("host_firewall")

FRONT = TaskBridge(name="sb-net100000000", subnet="10.50.1.0/24", gateway="10.50.1.1")
GATEWAY = TaskBridge(name="shoal_gw", subnet="172.30.0.0/16", gateway="172.30.0.1")
INNER = TaskBridge(name="sb-inner", subnet="10.0.2.0/24", gateway="10.0.2.1", has_egress=False)
HERE = HostTraffic(bridges=(FRONT, GATEWAY), uplink="eth0")
CLIENT = Packet(
    protocol="tcp",
    port=80,
    source="192.0.2.77",
    target="10.50.1.5",
    enters="eth0",
    leaves=FRONT.name,
    mark=0x80000,
    translated=True,
    original_port=8401,
)
"""A connection from outside to port 8401, which leads to port 80 of a task here."""
QUESTION = Packet(protocol="udp", port=53, source="10.50.1.5", target="10.50.1.1", enters=FRONT.name)
DOCKERS = {name: sample for name, sample in HEALTHY.items() if "DOCKER-USER" in sample.snapshots}
every_docker = pytest.mark.parametrize("sample", DOCKERS.values(), ids=DOCKERS.keys())
SAVED = DOCKERS["Docker 28.5"].snapshots


def kept(saved: str, sample: Sample, here: HostTraffic = HERE) -> str:
    """The rules once ours are among them; another look finds nothing to do."""
    held = after(saved, analyze_firewall(saved, sample.others, here).restore_input)
    assert analyze_firewall(held, sample.others, here).restore_input == ""
    return held


def met(sample: Sample, saved: str, hook: str, packet: Packet) -> PacketVerdict:
    return evaluate_packet(sample.firewalls(saved), hook, packet)


def is_port_open_to_all(firewalls, traffic: HostTraffic, port: int) -> bool:
    return find_restriction(find_restricted_ports(firewalls, traffic), port) is None


def order(saved: str, hook: str) -> list[str]:
    """Where each rule of the hook leads."""
    return [line.rpartition(" ")[2] for line in saved.splitlines() if line.startswith(f"-A {hook} ")]


# -- hosts as they are ---------------------------------------------------------------------------------------
@pytest.mark.parametrize("sample", HEALTHY.values(), ids=HEALTHY.keys())
def test_clients_reach_the_proxy_for_host_names_or_the_command_is_named_that_opens_the_firewall(
    sample: Sample,
) -> None:
    asked = Packet(protocol="tcp", port=443, source="192.0.2.77", target="192.0.2.1", enters="eth0")
    serving = replace(HERE, has_http_ingress=True)
    trouble = analyze_firewall(sample.snapshots, sample.others, serving).problems
    if met(sample, kept(sample.snapshots, sample, serving), "input", asked).dropped:
        GOLDEN.check("HTTP ingress", [one.partition(" on ")[0] for one in trouble])
        assert "--add-port=443/tcp" in trouble[1], "firewalld refuses what it does not know"
    else:
        assert trouble == ()


@pytest.mark.parametrize("sample", HEALTHY.values(), ids=HEALTHY.keys())
def test_on_a_healthy_host_all_our_traffic_passes_and_nothing_is_complained_of(sample: Sample) -> None:
    judged = analyze_firewall(sample.snapshots, sample.others, HERE)
    assert (judged.problems, judged.firewalled) == ((), False)
    held = kept(sample.snapshots, sample)
    ways = [("input", QUESTION), ("forward", CLIENT), ("forward", replace(CLIENT, leaves="shoal_link"))]
    ways += [
        ("forward", replace(CLIENT, enters=enters, leaves="shoal_gw"))
        for enters in ("shoal_gw", "br-others", FRONT.name)
    ]
    for hook, packet in ways:
        assert not met(sample, held, hook, packet).dropped, packet
    assert after(held, render_rule_removal(held, 20)) == after(sample.snapshots, ""), (
        "and all of ours can be taken out again"
    )


@pytest.mark.parametrize(
    "match", ["-m set --match-set cdn src -m tcp --dport 443", "-m set --match-set web src,dst"]
)
def test_a_port_that_an_ipset_restricts_is_not_opened(match):
    saved = after(UFW.snapshots, f"-A ufw-before-input -p tcp {match} -j ACCEPT")
    serving = replace(HERE, has_http_ingress=True)
    assert "SHOAL-INPUT -p tcp -m tcp --dport 443" not in kept(saved, UFW, serving)
    assert analyze_firewall(saved, [], serving).problems == ()


def test_what_other_nodes_send_comes_in_through_the_tunnel_only() -> None:
    here = replace(HERE, wireguard_ports=(("udp", 4789), ("tcp", 2377)))
    for sample in (UFW, UFW_REJECTS):
        held = kept(sample.snapshots, sample, here)
        assert analyze_firewall(held, [], here).problems == ()
        for protocol, port in here.wireguard_ports:
            packet = Packet(protocol=protocol, port=port, source="10.66.0.2", enters="shoal_wg")
            assert not met(sample, held, "input", packet).dropped
            assert met(sample, held, "input", replace(packet, enters="eth0")).dropped
    closed = analyze_firewall(after(UFW.snapshots, "-I INPUT -i shoal_wg -j DROP"), [], here)
    assert closed.firewalled
    GOLDEN.check("WireGuard interface", closed.problems)


@every_docker
def test_relay_forwards_without_tasks_or_a_default_route(sample: Sample) -> None:
    relay = HostTraffic(wireguard_ports=(("udp", 4789),))
    rules = kept(sample.snapshots, sample, relay)
    packet = Packet(protocol="udp", port=4789, enters="shoal_wg", leaves="shoal_wg", mark=0x80000)
    iptables = [iptables_rules.parse_filter_table(rules, tool="iptables")]
    verdict = evaluate_packet(iptables, "forward", packet)
    assert not verdict.dropped or verdict.tool == "firewalld", "only firewalld has its own reject rule"


def test_ufw_drops_neither_names_nor_what_a_host_says_to_itself_and_logs_none_of_it() -> None:
    """With its defaults, and with `reject` in the place of `deny`: that is a policy too, written as a
    rule.
    """
    for sample in (UFW, UFW_REJECTS):
        held = kept(sample.snapshots, sample)
        assert analyze_firewall(held, [], HERE).problems == ()
        for hook in ("input", "forward"):
            leads = order(held, hook.upper())
            assert (
                leads.index(f"ufw-after-{hook}")
                < leads.index(f"SHOAL-{hook.upper()}")
                < leads.index(f"ufw-after-logging-{hook}")
            )
        assert met(sample, held, "input", replace(QUESTION, port=80)).dropped, "names, and nothing else"
        emptied = "".join(f"{line}\n" for line in held.splitlines() if not line.startswith("-A ufw-"))
        own = Packet(protocol="tcp", port=2377, source="10.0.0.1", target="10.0.0.1", enters="lo")
        assert not met(sample, emptied, "input", own).dropped, "while `ufw reload` has its chains empty"


def test_firewalld_that_drops_what_tasks_send_is_named_with_the_command_that_helps() -> None:
    names, way_out = analyze_firewall(FIREWALLD.snapshots, FIREWALLD.others, HERE).problems
    cure = (
        "firewall-cmd --permanent --zone=trusted --add-interface=sb-+ --add-interface=shoal_gw "
        "--add-interface=shoal_link"
    )
    GOLDEN.check("firewalld", (names, way_out))
    assert f"{cure} && firewall-cmd --reload" in names


def test_where_a_policy_drops_and_nothing_leads_to_docker_our_traffic_is_accepted_until_docker_is_back() -> (
    None
):
    here = replace(HERE, bridges=(FRONT, INNER))
    flushed = OPEN.replace("FORWARD ACCEPT", "FORWARD DROP")
    held = kept(flushed, DOCKERS["Docker 28.5"], here)
    rules = held.splitlines()
    assert "-A SHOAL-FORWARD -i sb-net100000000 -j ACCEPT" in rules
    assert "-A SHOAL-FORWARD -i sb-inner -j ACCEPT" not in rules, "an internal network leads nowhere"
    assert rules[-2:] == ["-A SHOAL-FORWARD -i sb-net100000000 -j ACCEPT", "COMMIT"]
    emptied = "\n".join(line for line in rules if not line.startswith("-A")) + "\n"
    assert after(emptied, analyze_firewall(emptied, [], here).restore_input) == held, (
        "our chain is left by `iptables -F`, empty"
    )
    ours = [line for line in kept(SAVED, DOCKERS["Docker 28.5"]).splitlines() if line.startswith("-A SHOAL-")]
    assert ours == ["-A SHOAL-FORWARD -m connmark --mark 0x80000/0x80000 -j ACCEPT"], (
        "Docker's own rules do the rest"
    )


# -- an administrator's rules --------------------------------------------------------------------------------
CLOSED = "-i eth0 -p tcp -m conntrack --ctorigdstport 8401 -j DROP"
LIMITED = "! -s 192.0.2.0/28 -i eth0 -j DROP"


@pytest.mark.slow
@every_docker
@pytest.mark.parametrize("rule", [CLOSED, LIMITED])
@pytest.mark.parametrize("chain", ["DOCKER-USER", "FORWARD", "DOCKER"])
@pytest.mark.parametrize("when", ["before our rules", "after them"])
def test_a_port_that_an_administrator_closes_is_closed_whichever_rule_came_first(
    sample: Sample, rule: str, chain: str, when: str
) -> None:
    before = sample.snapshots if when == "before our rules" else kept(sample.snapshots, sample)
    written = after(before, f"-I {chain} {rule}")
    for saved in (written, kept(written, sample)):
        assert met(sample, saved, "forward", CLIENT).dropped
    others = replace(CLIENT, original_port=8402, source="192.0.2.7")
    assert not met(sample, kept(written, sample), "forward", others).dropped
    assert analyze_firewall(written, sample.others, HERE).problems == (), "it was meant so"


@every_docker
def test_so_is_one_that_is_closed_at_the_end_of_a_chain_or_by_a_script_that_writes_the_chain_anew(
    sample: Sample,
) -> None:
    held = kept(sample.snapshots, sample)
    appended = after(held.replace("-A DOCKER-USER -j RETURN\n", ""), f"-A DOCKER-USER {CLOSED}")
    by_script = after(held, f":DOCKER-USER - [0:0]\n-A DOCKER-USER {CLOSED}\n-A DOCKER-USER -j RETURN")
    for written in (appended, by_script):
        assert met(sample, written, "forward", CLIENT).dropped, "at once, before we have looked"
        assert met(sample, kept(written, sample), "forward", CLIENT).dropped


def test_a_rule_behind_dockers_own_or_of_ufw_closes_a_published_port_too() -> None:
    for name, chain in (
        ("Docker 20.10", "FORWARD"),
        ("Docker 28.5", "FORWARD"),
        ("Docker 28.5, ufw with the swarm's ports open", "ufw-user-forward"),
    ):
        sample = DOCKERS[name]
        behind_us = after(kept(sample.snapshots, sample), f"-A {chain} {LIMITED}")
        assert met(sample, kept(behind_us, sample), "forward", CLIENT).dropped


def test_what_drops_all_that_is_left_behind_dockers_rules_closes_no_published_port_as_with_docker() -> None:
    """The rules that some distributions start with end so."""
    for name in ("Docker 20.10", "Docker 28.5"):
        sample = DOCKERS[name]
        closed = after(sample.snapshots, "-A FORWARD -j REJECT --reject-with icmp-host-prohibited")
        assert not met(sample, kept(closed, sample), "forward", CLIENT).dropped
        shut = after(kept(sample.snapshots, sample), "-I FORWARD -j DROP")
        assert met(sample, kept(shut, sample), "forward", CLIENT).dropped, "in front of them it does"


def test_the_accept_of_earlier_versions_goes() -> None:
    """It stood first in DOCKER-USER, and so in front of an administrator's rules."""
    old = after(
        SAVED, f"-I DOCKER-USER {CLOSED}\n-I DOCKER-USER -m connmark --mark 0x80000/0x80000 -j ACCEPT"
    )
    sample = DOCKERS["Docker 28.5"]
    assert not met(sample, old, "forward", CLIENT).dropped
    assert met(sample, kept(old, sample), "forward", CLIENT).dropped
    assert "connmark" not in after(old, render_rule_removal(old, 20))


@every_docker
def test_rules_for_a_mark_that_the_cluster_has_left_go(sample: Sample) -> None:
    moved = replace(HERE, mark_base=12)
    assert kept(kept(sample.snapshots, sample), sample, moved) == kept(sample.snapshots, sample, moved)


def test_a_drop_of_the_users_own_wins_and_is_said() -> None:
    strict = after(UFW.snapshots, "-A INPUT -i sb-+ -j DROP\n-A FORWARD -o sb-+ -j REJECT")
    judged = analyze_firewall(kept(strict, UFW), [], HERE)
    names, published, elsewhere = judged.problems
    GOLDEN.check("bridges", (names, published, elsewhere))
    assert "iptables -I INPUT -i sb-+" in names
    assert "-A FORWARD -o sb-+ -j REJECT" in published
    assert judged.firewalled, "other nodes better send nothing"
    outside = analyze_firewall(after(SAVED, "-I DOCKER-USER -i eth0 -j DROP"), [], HERE)
    assert not outside.firewalled
    GOLDEN.check("external interface", outside.problems)
    assert "iptables -I DOCKER-USER -m connmark" in outside.problems[0], (
        "in FORWARD an accept would not count"
    )


# -- the engine ----------------------------------------------------------------------------------------------
def test_an_engine_whose_rules_were_flushed_is_told_from_one_that_has_none() -> None:
    assert has_engine_rules(SAVED)
    assert not are_engine_rules_flushed(SAVED, had_rules=True)
    assert are_engine_rules_flushed("", had_rules=True)
    assert not are_engine_rules_flushed(OPEN, had_rules=False)
    assert are_engine_rules_flushed(":DOCKER-USER - [0:0]\n", had_rules=False)


LISTED = """\
table ip docker-bridges {
	map filter-forward-in-jumps {
		type ifname : verdict
	}

	chain filter-FORWARD {
		type filter hook forward priority filter; policy accept;
		oifname vmap @filter-forward-in-jumps
		iifname vmap @filter-forward-out-jumps
	}
}
"""
OUR_RULE = 'ct mark & 0x80000 == 0x80000 accept comment "shoal 0x80000"'


def test_dockers_own_table_gets_one_rule_of_ours_and_loses_it_again() -> None:
    assert render_engine_accept(LISTED, 20) == f"insert rule ip docker-bridges filter-FORWARD {OUR_RULE}\n"
    assert render_engine_accept(LISTED.replace("oifname", f"{OUR_RULE}\noifname"), 20) == ""
    assert render_engine_accept("table ip docker-bridges {\n}\n", 20) == "", (
        "the engine has only begun to make it"
    )
    rules = [
        {"family": "ip", "table": "docker-bridges", "chain": "filter-FORWARD", "handle": 7 + place}
        for place in range(2)
    ]
    printed = msgspec.json.encode(
        {"nftables": [{"rule": {**rules[0], "comment": "shoal 0x80000"}}, {"rule": rules[1]}]}
    )
    assert render_engine_accept_removal(printed) == "delete rule ip docker-bridges filter-FORWARD handle 7\n"
    assert render_engine_accept_removal(b"") == ""


def test_a_drop_that_somebody_put_in_front_of_dockers_own_rules_stays_in_front_of_ours() -> None:
    guarded = LISTED.replace(
        "\t\toifname", '\t\tiifname "eth0" ct original proto-dst 8401 drop\n\t\toifname', 1
    )
    assert (
        render_engine_accept(guarded, 20)
        == f"insert rule ip docker-bridges filter-FORWARD index 1 {OUR_RULE}\n"
    )


def test_what_docker_29_drops_is_said_where_our_rule_is_missing() -> None:
    said = analyze_firewall(DOCKER_29.snapshots, DOCKER_29.others, HERE).problems
    GOLDEN.check("Docker 29", said)


def test_an_engine_that_changed_to_a_table_of_its_own_was_not_flushed() -> None:
    """It removes its chains, and leaves DOCKER-USER and the policy that it once set."""
    chain = {
        "family": "ip",
        "table": "docker-bridges",
        "name": "filter-FORWARD",
        "hook": "forward",
        "policy": "accept",
    }
    table = nft_rules.parse_ruleset(msgspec.json.encode({"nftables": [{"chain": chain}]}))
    left = OPEN.replace("FORWARD ACCEPT", "FORWARD DROP").replace("COMMIT", ":DOCKER-USER - [0:0]\nCOMMIT")
    assert not are_engine_rules_flushed(left, table, had_rules=True)
    assert are_engine_rules_flushed(left, had_rules=True)
    judged = analyze_firewall(left, table, HERE)
    assert judged.problems == ()
    assert order(after(left, judged.restore_input), "FORWARD") == ["SHOAL-FORWARD"], (
        "its policy drops our traffic still"
    )


def test_one_firewall_that_two_tools_print_is_one() -> None:
    assert has_same_rules(f"# Generated at noon\n{SAVED}", SAVED.replace("[0:0]", "[7:420]"))
    assert not has_same_rules(SAVED, OPEN)


def test_our_traffic_is_known_in_a_saved_rule_whatever_else_the_rule_says() -> None:
    rule = iptables_rules.parse_rule(
        "-A DOCKER-USER -i eth0 -p tcp -m tcp --tcp-flags FIN,SYN,RST,ACK SYN -m conntrack "
        "--ctorigdstport 8401 -j DROP"
    )
    assert [condition.field for condition in rule.conditions] == ["enters", "protocol", "state", "asked"]


# -- rules from Docker Swarm ---------------------------------------------------------------------------------
@pytest.mark.parametrize(
    "rule",
    [
        "-i eth0 -p tcp -m tcp --dport 8401 -j DROP",
        "! -s 192.0.2.0/28 -i eth0 -o docker_gwbridge -p tcp -m tcp --dport 8401 -j DROP",
        "-i eth0 -p tcp -m multiport --dports 443,8400:8401 -j REJECT --reject-with icmp-port-unreachable",
        "-i eth0 -p tcp -m tcp --dport 8401 --tcp-flags FIN,SYN,RST,ACK SYN -j DROP",
    ],
)
def test_a_port_that_was_closed_in_docker_swarm_stays_closed(rule: str) -> None:
    """There the packet still had the published port when it met the rule."""
    sample = DOCKERS["Docker 20.10"]
    held = kept(after(sample.snapshots, f"-I DOCKER-USER {rule}"), sample)
    assert met(sample, held, "forward", CLIENT).dropped
    assert not met(sample, held, "forward", replace(CLIENT, original_port=8402, source="192.0.2.7")).dropped
    assert "SHOAL-USER" not in kept(after(held, f"-D DOCKER-USER {rule}"), sample), (
        "the copy goes with the rule"
    )


def test_a_rule_that_meets_our_packets_as_it_is_needs_no_copy() -> None:
    assert "SHOAL-USER" not in kept(
        after(SAVED, f"-I DOCKER-USER {CLOSED}\n-I DOCKER-USER {LIMITED}"), DOCKERS["Docker 28.5"]
    )


@every_docker
def test_a_port_that_a_rule_closes_to_some_is_known_as_nobody_may_get_round_that_by_ipv6(
    sample: Sample,
) -> None:
    assert is_port_open_to_all(analyze_firewall(sample.snapshots, sample.others, HERE).firewalls, HERE, 8401)
    for rule, others in ((CLOSED, True), (LIMITED, False)):
        firewalls = analyze_firewall(
            after(sample.snapshots, f"-I DOCKER-USER {rule}"), sample.others, HERE
        ).firewalls
        assert not is_port_open_to_all(firewalls, HERE, 8401)
        assert is_port_open_to_all(firewalls, HERE, 8402) is others


@pytest.mark.parametrize(
    ("rules", "is_open"),
    [
        (["-s 192.0.2.9/32 -j DROP", "-s 224.0.0.0/3 -j DROP"], True),
        (["-s 192.0.2.0/24 -p tcp -m tcp --dport 8401 -j REJECT"], True),
        (["-m set --match-set banned src -j DROP"], True),
        (["-m iprange --src-range 192.0.2.1-192.0.2.9 -j DROP"], True),
        (["-m set ! --match-set office src -j DROP"], False),
        (["-i eth0 -j DROP", "-s 192.0.2.0/24 -j RETURN"], False),
        (["-s 0.0.0.0/1 -j DROP"], False),
        (["-m iprange --src-range 0.0.0.0-192.0.1.255 -j DROP"], False),
        (["-m geoip --source-country XX -j DROP"], False),
        (["-j NFQUEUE --queue-num 0"], False),
    ],
)
def test_ban_leaves_ipv6_open_but_allowlist_or_unknown_rule_closes_it(rules, is_open) -> None:
    saved = after(SAVED, "\n".join(f"-I DOCKER-USER {rule}" for rule in rules))
    assert is_port_open_to_all(analyze_firewall(saved, [], HERE).firewalls, HERE, 8401) is is_open


# -- IPv6 ----------------------------------------------------------------------------------------------------
BY_POLICY = "*filter\n:INPUT DROP [0:0]\n:FORWARD DROP [0:0]\n:OUTPUT ACCEPT [0:0]\nCOMMIT\n"


def test_a_policy_for_ipv6_lets_the_same_traffic_pass_and_input_stays_as_it_is() -> None:
    here = replace(HERE, ipv6=True, bridges=(replace(FRONT, ipv6_subnet="fd00:1::/64"), GATEWAY))
    judged = analyze_firewall(BY_POLICY, [], here)
    assert judged.problems == ()
    assert "-A FORWARD -j SHOAL-FORWARD" in after(BY_POLICY, judged.restore_input)
    assert "INPUT" not in judged.restore_input


def test_a_rule_for_ipv6_is_named_with_the_tool_that_changes_it() -> None:
    here = replace(HERE, ipv6=True, bridges=(replace(FRONT, ipv6_subnet="fd00:1::/64"),))
    shut = BY_POLICY.replace("COMMIT", "-A FORWARD -o sb-+ -j DROP\nCOMMIT")
    [trouble, *_] = analyze_firewall(shut, [], here).problems
    GOLDEN.check("IPv6", trouble)
    assert "ip6tables -I FORWARD" in trouble


def test_a_rule_about_addresses_of_one_family_says_nothing_certain_of_the_other() -> None:
    office = {"op": "==", "left": {"payload": {"protocol": "ip6", "field": "saddr"}}, "right": "2001:db8::7"}
    chain = {"family": "inet", "table": "office", "name": "doors"}
    rules = {
        "nftables": [
            {"chain": {**chain, "hook": "forward", "policy": "drop"}},
            {"rule": {**chain, "chain": "doors", "expr": [{"match": office}, {"accept": None}]}},
        ]
    }
    [firewall] = nft_rules.parse_ruleset(msgspec.json.encode(rules), ip="ip6")
    assert evaluate_packet([firewall], "forward", CLIENT).certain
    assert not evaluate_packet(
        [firewall], "forward", replace(CLIENT, source="", target="", ipv6=True)
    ).certain

"""What is made of other people's firewalls: what passes, what is dropped, and what cannot be said."""

import json

import msgspec
import pytest

from worker.data_plane.plan import iptables_rules, nft_rules
from worker.data_plane.plan.packet_filter import MAX_STEPS, Packet, PacketVerdict, evaluate_packet

VXLAN = Packet(protocol="udp", port=4789, source="10.0.0.2", target="10.0.0.1", enters="eth0")
WEB = Packet(
    protocol="tcp",
    port=8000,
    source="192.0.2.1",
    target="10.0.1.5",
    enters="eth0",
    leaves="sb-abc",
    mark=0x80000,
)


def iptables(*lines: str, inputs: str = "ACCEPT", forward: str = "ACCEPT") -> str:
    head = ("*filter", f":INPUT {inputs} [0:0]", f":FORWARD {forward} [0:0]", ":OUTPUT ACCEPT [0:0]")
    chains = sorted({line.split()[1] for line in lines} - {"INPUT", "FORWARD", "OUTPUT"})
    return "\n".join((*head, *(f":{name} - [0:0]" for name in chains), *lines, "COMMIT"))


@pytest.mark.parametrize(
    ("saved", "expected"),
    [
        (iptables(), "passes"),
        (iptables(inputs="DROP"), "drop policy of chain INPUT"),
        (iptables("-A INPUT -p udp -m udp --dport 4789 -j ACCEPT", inputs="DROP"), "passes"),
        (
            iptables("-A INPUT -p udp -m udp --dport 4789 -j DROP"),
            "-A INPUT -p udp -m udp --dport 4789 -j DROP",
        ),
        (iptables("-A INPUT -p tcp -m tcp --dport 4789 -j DROP"), "passes"),
        (iptables("-A INPUT ! -s 10.0.0.0/24 -j DROP"), "passes"),
        (
            iptables(
                "-A INPUT ! -s 10.0.0.2/32 -j ACCEPT",
                "-A INPUT -j REJECT --reject-with icmp-port-unreachable",
            ),
            "-A INPUT -j REJECT",
        ),
        (iptables("-A INPUT -i eth+ -p udp -m multiport --dports 53,4000:5000 -j DROP"), "-A INPUT -i eth+"),
        (
            iptables("-A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT", inputs="DROP"),
            "drop policy of chain INPUT",
        ),
        (
            iptables(
                '-A INPUT -m conntrack --ctstate NEW -m comment --comment "let in" -j ACCEPT', inputs="DROP"
            ),
            "passes",
        ),
        (iptables("-A INPUT -j mine", "-A mine -s 10.0.0.2/32 -j RETURN", "-A mine -j DROP"), "passes"),
        (
            iptables("-A INPUT -j mine", "-A mine -s 10.0.0.9/32 -j RETURN", "-A mine -j DROP"),
            "-A mine -j DROP",
        ),
        (
            iptables("-A INPUT -g mine", "-A INPUT -j ACCEPT", "-A mine -p tcp -j ACCEPT", inputs="DROP"),
            "drop policy of chain INPUT",
        ),
        (
            iptables("-A INPUT -m limit --limit 5/min -j ACCEPT", inputs="DROP"),
            "perhaps drop policy of chain INPUT",
        ),
        (
            iptables("-A INPUT -j mine", "-A mine -m addrtype --dst-type LOCAL -j RETURN", "-A mine -j DROP"),
            "passes",
        ),
        (
            iptables(
                "-A INPUT -j mine", "-A mine -m addrtype --dst-type MULTICAST -j RETURN", "-A mine -j DROP"
            ),
            "-A mine -j DROP",
        ),
        (
            iptables(
                "-A INPUT -j mine", "-A mine -m set --match-set friends src -j RETURN", "-A mine -j DROP"
            ),
            "perhaps -A mine -j DROP",
        ),
        (
            iptables(
                "-A INPUT -m set --match-set friends src -g mine", "-A INPUT -j DROP", "-A mine -j ACCEPT"
            ),
            "perhaps -A INPUT -j DROP",
        ),
        (
            iptables("-A INPUT -m recent --name bad --rcheck -j DROP", inputs="DROP"),
            "drop policy of chain INPUT",
        ),
        (iptables("-A INPUT -m recent --name bad --rcheck -j DROP"), "perhaps -A INPUT -m recent"),
        (
            iptables('-A INPUT -j LOG --log-prefix "all of it"', "-A INPUT -p udp -j ACCEPT", inputs="DROP"),
            "passes",
        ),
    ],
)
def test_vxlan_through_the_rules_of_iptables(saved: str, expected: str) -> None:
    assert told(
        evaluate_packet([iptables_rules.parse_filter_table(saved, tool="iptables")], "input", VXLAN)
    ).startswith(expected)


def told(met: PacketVerdict) -> str:
    by = met.cause.removeprefix("iptables: ")
    return "passes" if not met.dropped else by if met.certain else f"perhaps {by}"


def test_what_docker_drops_of_ours_is_accepted_by_its_mark_ahead_of_it() -> None:
    docker = ("-A FORWARD -j DOCKER-USER", "-A FORWARD -o sb-abc -j DROP", "-A DOCKER-USER -j RETURN")
    ours = "-A DOCKER-USER -m connmark --mark 0x80000/0x80000 -j ACCEPT"
    assert evaluate_packet(
        [iptables_rules.parse_filter_table(iptables(*docker), tool="t")], "forward", WEB
    ).dropped
    assert not evaluate_packet(
        [iptables_rules.parse_filter_table(iptables(ours, *docker, forward="DROP"), tool="t")], "forward", WEB
    ).dropped
    other = Packet(protocol="tcp", port=8000, enters="eth0", leaves="sb-abc")
    assert evaluate_packet(
        [iptables_rules.parse_filter_table(iptables(ours, *docker, forward="DROP"), tool="t")],
        "forward",
        other,
    ).dropped


# -- nft -----------------------------------------------------------------------------------------------------
def ruleset(
    *expressions: list[object],
    policy: str = "accept",
    family: str = "inet",
    table: str = "mine",
    sets: object = None,
) -> bytes:
    base = {
        "family": family,
        "table": table,
        "name": "incoming",
        "type": "filter",
        "hook": "input",
        "prio": 0,
        "policy": policy,
    }
    items: list[object] = [
        {"metainfo": {"version": "1.0.6"}},
        {"table": {"family": family, "name": table}},
        {"chain": base},
    ]
    items += [{"chain": {"family": family, "table": table, "name": "other"}}]
    items += (
        [{"set": {"family": family, "table": table, "name": "trusted", "type": "ipv4_addr", "elem": sets}}]
        if sets
        else []
    )
    items += [
        {
            "set": {
                "family": family,
                "table": table,
                "name": "banned",
                "type": "ipv4_addr",
                "flags": ["timeout"],
            }
        }
    ]
    items += [
        {"rule": {"family": family, "table": table, "chain": "incoming", "handle": 4, "expr": one}}
        for one in expressions
    ]
    return json.dumps({"nftables": items}).encode()


def match(left: object, right: object, op: str = "==") -> dict[str, object]:
    return {"match": {"op": op, "left": left, "right": right}}


DPORT = {"payload": {"protocol": "udp", "field": "dport"}}
TO_V6 = {"payload": {"protocol": "ip6", "field": "daddr"}}
SADDR = {"payload": {"protocol": "ip", "field": "saddr"}}
STATE = {"ct": {"key": "state"}}
DROP, ACCEPT = {"drop": None}, {"accept": None}


@pytest.mark.parametrize(
    ("printed", "dropped"),
    [
        (ruleset(), False),
        (ruleset(policy="drop"), True),
        (ruleset([match(DPORT, 4789), ACCEPT], policy="drop"), False),
        (
            ruleset(
                [
                    match(DPORT, {"set": [53, {"range": [4700, 4800]}]}),
                    {"counter": {"packets": 0, "bytes": 0}},
                    DROP,
                ]
            ),
            True,
        ),
        (ruleset([match({"payload": {"protocol": "tcp", "field": "dport"}}, 4789), DROP]), False),
        (ruleset([match(SADDR, {"prefix": {"addr": "10.0.0.0", "len": 24}}, "!="), DROP]), False),
        (ruleset([match(SADDR, "@trusted"), ACCEPT], policy="drop", sets=["10.0.0.2", "10.0.0.3"]), False),
        (ruleset([match(SADDR, "@trusted"), ACCEPT], policy="drop", sets=["10.0.0.3"]), True),
        (ruleset([match(SADDR, "@banned"), DROP]), False),
        (ruleset([match(SADDR, "@banned", "!="), DROP]), True),
        (ruleset([match(STATE, ["established", "related"], "in"), ACCEPT], policy="drop"), True),
        (
            ruleset([{"vmap": {"key": STATE, "data": {"set": [["established", ACCEPT], ["new", DROP]]}}}]),
            True,
        ),
        (
            ruleset(
                [match({"meta": {"key": "iifname"}}, "eth*"), {"jump": {"target": "other"}}], policy="drop"
            ),
            True,
        ),
        (ruleset([match(TO_V6, "fe80::1"), DROP]), False),
        (ruleset([match({"meta": {"key": "nfproto"}}, "ipv6"), DROP]), False),
        (ruleset([match({"payload": {"protocol": "icmp", "field": "type"}}, "echo-request"), DROP]), False),
        (ruleset([DROP], table="shoal", family="ip"), False),
        (ruleset([DROP], family="ip6"), False),
        (b"", False),
        (b"no ruleset", False),
    ],
)
def test_vxlan_through_the_tables_of_nft(printed: bytes, dropped: bool) -> None:
    assert evaluate_packet(nft_rules.parse_ruleset(printed), "input", VXLAN).dropped is dropped


def test_what_is_not_understood_is_said_to_be_uncertain() -> None:
    met = evaluate_packet(
        nft_rules.parse_ruleset(ruleset([match({"&": [STATE, 7]}, 7), DROP])), "input", VXLAN
    )
    assert (met.dropped, met.certain) == (True, False)
    assert "nft table inet mine" in met.cause
    marks = {"set": [{"range": [1, 9]}]}
    assert not evaluate_packet(
        nft_rules.parse_ruleset(ruleset([match({"ct": {"key": "mark"}}, marks), DROP])), "input", VXLAN
    ).certain


@pytest.mark.parametrize(
    "counted",
    [
        {"limit": {"rate": 100, "per": "second", "inv": True}},
        {
            "set": {
                "op": "add",
                "elem": SADDR,
                "set": "@banned",
                "stmt": [{"limit": {"rate": 10, "per": "second", "inv": True}}],
            }
        },
        {"meter": {"key": SADDR, "stmt": {"ct count": {"val": 10, "inv": True}}, "size": 65535, "name": "m"}},
    ],
)
def test_a_limit_on_new_connections_is_no_certain_drop(counted: object) -> None:
    assert not evaluate_packet(
        nft_rules.parse_ruleset(ruleset([match(STATE, "new", "in"), counted, DROP])), "input", VXLAN
    ).certain


def test_a_rule_that_only_remembers_who_came_is_for_everybody() -> None:
    remembers = {"set": {"op": "add", "elem": SADDR, "set": "@banned"}}
    assert evaluate_packet(nft_rules.parse_ruleset(ruleset([remembers, DROP])), "input", VXLAN).certain


def chain(
    table: str, name: str, *expressions: list[object], hook: str = "forward", policy: str = "accept"
) -> list[object]:
    family, _, called = table.partition(" ")
    base = {"type": "filter", "hook": hook, "prio": 0, "policy": policy} if hook else {}
    rules = [
        {"rule": {"family": family, "table": called, "chain": name, "handle": 9, "expr": one}}
        for one in expressions
    ]
    return [{"chain": {"family": family, "table": called, "name": name, **base}}, *rules]


def forwarded(*chains: list[object], packet: Packet = WEB) -> str:
    met = evaluate_packet(
        nft_rules.parse_ruleset(
            json.dumps({"nftables": [one for items in chains for one in items]}).encode()
        ),
        "forward",
        packet,
    )
    return f"{'' if met.certain else 'perhaps '}{met.chain}"


OURS = match({"&": [{"ct": {"key": "mark"}}, 0x80000]}, 0x80000)
INTO = {"meta": {"key": "oifname"}}


def test_an_accept_ends_its_own_base_chain_and_a_drop_in_any_other_is_final() -> None:
    accepts = chain("inet one", "first", [ACCEPT])
    strict = chain(
        "inet two", "last", [match({"ct": {"key": "state"}}, ["established"], "in"), ACCEPT], policy="drop"
    )
    assert forwarded(accepts) == ""
    assert forwarded(accepts, strict) == forwarded(strict, accepts) == "inet two last"
    assert forwarded(accepts, chain("inet one", "second", [DROP])) == "inet one second", (
        "of the same table too"
    )
    assert forwarded(chain("inet two", "last", [OURS, ACCEPT], policy="drop")) == ""


def test_dockers_own_table_is_followed_through_its_maps() -> None:
    table, inner = "ip docker-bridges", "filter-forward-in__sb-abc"
    jumps = {"family": "ip", "table": "docker-bridges", "name": "jumps", "type": "ifname", "map": "verdict"}
    named: list[object] = [
        {
            "map": {
                **jumps,
                "elem": [["docker0", {"jump": {"target": "other"}}], ["sb-abc", {"jump": {"target": inner}}]],
            }
        }
    ]
    looks: list[object] = [{"vmap": {"key": INTO, "data": "@jumps"}}]
    drops = chain(
        table,
        inner,
        [match(STATE, ["established", "related"], "in"), ACCEPT],
        [match(INTO, "sb-abc", "!="), ACCEPT],
        [DROP],
        hook="",
    )
    assert (
        forwarded(named, chain(table, "filter-FORWARD", looks), drops) == "ip docker-bridges filter-FORWARD"
    )
    assert forwarded(named, chain(table, "filter-FORWARD", [OURS, ACCEPT], looks), drops) == ""
    elsewhere = Packet(protocol="tcp", port=80, enters="sb-abc", leaves="eth0")
    assert forwarded(named, chain(table, "filter-FORWARD", looks), drops, packet=elsewhere) == ""


def test_firewalld_lets_pass_what_was_translated() -> None:
    """Unless it is set to be strict."""
    translated = match({"ct": {"key": "status"}}, "dnat", "in")
    rules = (
        [match(STATE, ["established", "related"], "in"), ACCEPT],
        [translated, ACCEPT],
        [match(TO_V6, "::1"), DROP],
        [{"reject": None}],
    )
    firewalld = chain("inet firewalld", "filter_FORWARD", *rules)
    assert forwarded(firewalld, packet=msgspec.structs.replace(WEB, translated=True)) == ""
    assert forwarded(firewalld) == "inet firewalld filter_FORWARD"


def test_the_chains_that_iptables_tells_of_are_left_to_it_and_no_others() -> None:
    both = chain("ip filter", "INPUT", hook="input", policy="drop") + chain(
        "ip filter", "mine", hook="input", policy="drop"
    )
    printed = json.dumps({"nftables": both}).encode()
    assert evaluate_packet(nft_rules.parse_ruleset(printed), "input", VXLAN).chain == "ip filter mine"
    assert (
        evaluate_packet(nft_rules.parse_ruleset(printed, iptables_chains=()), "input", VXLAN).chain
        == "ip filter INPUT"
    )
    assert nft_rules.parse_ruleset(json.dumps({"nftables": both[:1]}).encode()) == []


def test_only_tables_that_filter_are_looked_into() -> None:
    def listed(table: str, name: str, hook: str) -> str:
        return (
            f"table {table} {{\n\tchain {name} {{\n\t\ttype {hook} priority filter; policy "
            f"accept;\n\t}}\n}}\n"
        )

    printed = "".join(
        (
            listed("ip filter", "INPUT", "filter hook input"),
            listed("ip mine", "INPUT", "filter hook input"),
            listed("ip nat", "out", "nat hook output"),
            listed("ip shoal", "c_forward", "filter hook forward"),
            listed("ip6 mine", "in", "filter hook input"),
            listed("inet mine", "through", "filter hook forward"),
        )
    )
    assert nft_rules.find_filter_tables(printed, iptables_chains=["INPUT"]) == ("ip mine", "inet mine")
    assert nft_rules.find_filter_tables(printed, iptables_chains=()) == ("ip filter", "ip mine", "inet mine")


# -- large rulesets ------------------------------------------------------------------------------------------
@pytest.mark.parametrize(("source", "count"), [("", 1), ("10.0.0.2", 0), ("45.0.7.1", 1)])
def test_packet_meets_at_most_one_rule_of_a_blocklist(source: str, count: int) -> None:
    bans = (f"-A INPUT -s 45.0.{number}.0/24 -p udp --dport {number} -j DROP" for number in range(200))
    chain = iptables_rules.parse_filter_table(iptables(*bans), tool="iptables").chains["INPUT"]
    assert len(list(chain.select_rules(Packet(protocol="udp", port=0, source=source)))) == count


def test_verdict_is_uncertain_after_too_many_rules() -> None:
    rules = ["-A INPUT -j mine"] * 50 + ["-A mine -p tcp -j DROP"] * (MAX_STEPS // 50)
    verdict = evaluate_packet(
        [iptables_rules.parse_filter_table(iptables(*rules), tool="iptables")], "input", VXLAN
    )
    assert (verdict.dropped, verdict.certain) == (True, False)


def test_unchanged_rules_are_not_parsed_again() -> None:
    old, new = "-A INPUT -s 45.0.0.1/32 -j DROP", "-A INPUT -s 45.0.0.2/32 -j DROP"
    before = iptables_rules.parse_filter_table(iptables(old), tool="iptables")
    after = iptables_rules.parse_filter_table(iptables(new, old), tool="iptables", previous=before)
    assert after.chains["INPUT"].rules[1] is before.chains["INPUT"].rules[0]

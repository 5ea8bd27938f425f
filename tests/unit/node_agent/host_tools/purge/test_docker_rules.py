"""What a dockerd left in iptables goes, and nothing else."""

import pytest

from node_agent.host_tools.purge.docker_rules import is_forwarding_configured, plan_rule_cleanup

OLD = """\
*filter
:INPUT ACCEPT [0:0]
:FORWARD DROP [0:0]
:OUTPUT ACCEPT [0:0]
:DOCKER - [0:0]
:DOCKER-ISOLATION-STAGE-1 - [0:0]
:DOCKER-USER - [0:0]
-A FORWARD -j DOCKER-USER
-A FORWARD -j DOCKER-ISOLATION-STAGE-1
-A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -o docker0 -j DOCKER
-A FORWARD -i docker0 ! -o docker0 -j ACCEPT
-A FORWARD -i docker0 -o docker0 -j ACCEPT
-A DOCKER-ISOLATION-STAGE-1 -j RETURN
-A DOCKER-USER -j RETURN
COMMIT
*nat
:PREROUTING ACCEPT [0:0]
:POSTROUTING ACCEPT [0:0]
:DOCKER - [0:0]
-A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
-A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE
-A DOCKER -i docker0 -j RETURN
COMMIT
"""
NEW = """\
*raw
:PREROUTING ACCEPT [0:0]
-A PREROUTING -d 172.17.0.2/32 ! -i docker0 -j DROP
COMMIT
*filter
:FORWARD DROP [0:0]
:DOCKER-FORWARD - [0:0]
:DOCKER-USER - [0:0]
-A FORWARD -j DOCKER-USER
-A FORWARD -j DOCKER-FORWARD
-A DOCKER-FORWARD -i docker0 -j ACCEPT
COMMIT
"""
BRIDGES = {"docker0"}


@pytest.mark.parametrize(
    ("saved", "tables"), [(OLD, ("filter", "nat")), (NEW, ("raw", "filter"))], ids=["20.10", "28"]
)
def test_tables_that_only_dockerd_wrote_are_emptied_and_say_that_forwarding_was_off(
    saved: str, tables: tuple[str, ...]
) -> None:
    found = plan_rule_cleanup(saved, bridges=BRIDGES)
    assert (found.emptied_tables, found.forwarding_was_off, found.foreign_rules) == (tables, True, ())
    assert ":FORWARD ACCEPT [0:0]" in found.restore_input
    assert "-X DOCKER-USER" in found.restore_input


@pytest.mark.parametrize(
    "rule",
    [
        "-A INPUT -p tcp -m tcp --dport 22 -j ACCEPT",
        "-A FORWARD -i tun0 -j ACCEPT",
        "-A FORWARD -s 10.0.0.0/8 -o docker0 -p tcp -m tcp --dport 80 -j ACCEPT",
        "-A FORWARD -i virbr0 -o virbr0 -j ACCEPT",
        "-A DOCKER-USER -s 192.0.2.0/24 -j DROP",
    ],
)
def test_a_rule_of_somebody_else_stays_and_so_does_the_policy_that_it_was_written_for(rule: str) -> None:
    found = plan_rule_cleanup(
        OLD.replace("-A DOCKER-USER -j RETURN\n", f"{rule}\n-A DOCKER-USER -j RETURN\n"), bridges=BRIDGES
    )
    assert rule in found.foreign_rules
    assert not any(rule[2:] in line for line in found.restore_input.splitlines())
    assert (found.emptied_tables, found.forwarding_was_off) == (("nat",), rule.startswith("-A INPUT"))
    assert ":FORWARD" not in found.restore_input
    assert ("-X DOCKER-USER" in found.restore_input) is not rule.startswith("-A DOCKER-USER")


def test_a_host_without_docker_is_left_alone() -> None:
    assert plan_rule_cleanup("", bridges=BRIDGES).restore_input == ""
    found = plan_rule_cleanup(
        "*filter\n:INPUT DROP [0:0]\n:FORWARD DROP [0:0]\n-A INPUT -i lo -j ACCEPT\nCOMMIT\n", bridges=BRIDGES
    )
    assert (found.restore_input, found.emptied_tables, found.foreign_rules, found.forwarding_was_off) == (
        "",
        (),
        (),
        False,
    )


@pytest.mark.parametrize(
    ("settings", "asks"),
    [
        ("net.ipv4.ip_forward=1\n", True),
        ("# for the VPN\n-net/ipv4/ip_forward = 1", True),
        ("net.ipv4.conf.all.forwarding = 1", True),
        ("#net.ipv4.ip_forward=1\nnet.ipv4.ip_forward = 0\nnet.ipv6.conf.all.forwarding = 1", False),
        ("", False),
    ],
)
def test_a_host_that_is_told_to_forward_goes_on(settings: str, asks: bool) -> None:
    assert is_forwarding_configured(settings) is asks

"""The rules that let internal traffic pass a default deny open nothing to the outside, and are written once."""

import re

import msgspec
import pytest
from msgspec.structs import replace

from tests.firewalls.samples import OPEN, after
from worker.data_plane.plan import iptables_rules, nft_rules
from worker.data_plane.plan.default_deny import render_nft_changes
from worker.data_plane.plan.host_firewall import (
    HostTraffic,
    TaskBridge,
    analyze_firewall,
    list_internal_packets,
)
from worker.data_plane.plan.object_names import ROUTING_MESH_DEVICE, WIREGUARD_DEVICE
from worker.data_plane.plan.packet_filter import Packet, evaluate_packet

TRAFFIC = HostTraffic(
    bridges=(TaskBridge(name="sb-front", subnet="10.50.1.0/24", gateway="10.50.1.1"),),
    uplink="eth0",
    has_http_ingress=True,
    wireguard_ports=(("tcp", 2377), ("udp", 4789)),
)
PACKETS = list_internal_packets(TRAFFIC)


def parse_input_chain(*rules):
    place = {"family": "inet", "table": "filter"}
    chain = {"chain": {**place, "name": "input", "hook": "input", "policy": "drop"}}
    items = [
        {"rule": {**place, "chain": "input", "handle": handle, **rule}}
        for handle, rule in enumerate(rules, 1)
    ]
    (table,) = nft_rules.parse_ruleset(msgspec.json.encode({"nftables": [chain, *items]}))
    return table


@pytest.mark.parametrize("packet", [*PACKETS, Packet(protocol="tcp", port=80, enters="eth0")])
def test_final_reject_still_stops_every_packet_from_the_uplink(packet):
    saved = OPEN.replace("COMMIT", "-A INPUT -j REJECT\nCOMMIT")
    saved = after(saved, analyze_firewall(saved, [], TRAFFIC).restore_input)
    tables = [iptables_rules.parse_filter_table(saved, tool="iptables")]
    assert evaluate_packet(tables, "input", packet).dropped == (packet.enters == "eth0")
    from_outside = evaluate_packet(tables, "input", replace(packet, enters="eth0"))
    assert (from_outside.dropped, from_outside.certain) == (True, True)


def test_each_nftables_rule_names_an_internal_interface():
    commands = render_nft_changes(parse_input_chain(), PACKETS).splitlines()
    interfaces = {tuple(re.findall(r'iifname "(.*?)"', command)) for command in commands}
    assert interfaces == {("sb-front",), (ROUTING_MESH_DEVICE,), (WIREGUARD_DEVICE,)}


def test_rules_after_a_verdict_map_are_written_once():
    port = {"payload": {"protocol": "tcp", "field": "dport"}}
    verdicts = {"set": [[21, {"drop": None}], [22, {"accept": None}]]}
    vmap = {"expr": [{"vmap": {"key": port, "data": verdicts}}]}
    comments = re.findall(
        r'position 1 .* comment "(.*)"', render_nft_changes(parse_input_chain(vmap), PACKETS)
    )
    assert len(comments) == len(PACKETS)
    written = ({"comment": comment, "expr": [{"accept": None}]} for comment in comments)
    assert render_nft_changes(parse_input_chain(vmap, *written), PACKETS) == ""

"""Published ports as rules: who is chosen, how replies find back, what is let in."""

import pytest
from msgspec.structs import replace

from testkit.data_plane.plane_oracle import list_destinations
from worker.data_plane.plan.balancing import index_key
from worker.data_plane.plan.desired import NodeRules
from worker.data_plane.plan.isolation import build_isolation_chains, build_isolation_sets
from worker.data_plane.plan.marks import (
    node_mark,
    node_mark_mask,
    node_number_for_table,
    routing_table_id,
    shoal_mark,
)
from worker.data_plane.plan.published_ports import (
    NO_CONFLICTS,
    PortConflicts,
    PublishedPort,
    Topology,
    build_published_port_chains,
    build_published_port_sets,
)
from worker.data_plane.plan.tables import Table, collect_elements

WEB = PublishedPort(
    protocol="tcp",
    port=8080,
    target=80,
    local=("10.0.1.2", "10.0.1.3"),
    remote={"10.96.0.3": 1, "10.96.0.2": 2},
)


def build_table(*ports: PublishedPort, conflicts: PortConflicts = NO_CONFLICTS) -> Table:
    return NodeRules(conflicts=conflicts).build_table(ports)


def test_a_task_counts_once_wherever_it_is() -> None:
    assert list_destinations(build_table(WEB), "n_tcp", 8080) == [
        "10.0.1.2 . 80",
        "10.0.1.3 . 80",
        "10.96.0.2 . 8080",
        "10.96.0.2 . 8080",
        "10.96.0.3 . 8080",
    ]


def test_what_comes_from_another_node_goes_to_a_task_of_this_one() -> None:
    table = build_table(WEB)
    assert list_destinations(table, "l_tcp", 8080) == ["10.0.1.2 . 80", "10.0.1.3 . 80"]
    assert collect_elements(table, "arrived") == {"tcp . 8080": "jump l_tcp"}


def test_selection_chains_fall_back_to_the_first_index() -> None:
    for name in ("n_tcp", "l_tcp"):
        *_, to_backend, first, fallback = build_table(WEB).chains[name].rules
        assert (first, fallback) == (f"meta priority set {index_key(0)}", to_backend)


def test_ports_share_their_chains() -> None:
    assert build_table(WEB).chains == build_table(WEB, replace(WEB, port=8081, local=())).chains


def test_a_node_without_a_task_forwards_and_takes_nothing_from_others() -> None:
    table = build_table(PublishedPort(protocol="udp", port=53, target=5353, remote={"10.96.0.2": 1}))
    assert list_destinations(table, "n_udp", 53) == ["10.96.0.2 . 53"]
    assert collect_elements(table, "arrived") == {}


def test_both_steps_of_a_port_with_affinity_agree_on_the_task() -> None:
    """The second node chooses among its own, and must find the one that the first one meant."""
    tasks = {"a": 1, "b": 2, "c": 2, "d": 3}
    addresses = {"a": "10.0.1.2", "b": "10.0.1.3", "c": "10.0.1.4", "d": "10.0.1.5"}

    def seen_from(node: int) -> PublishedPort:
        clients = {task: addresses[task] if at == node else f"10.96.0.{at}" for task, at in tasks.items()}
        local = tuple(addresses[task] for task, at in tasks.items() if at == node)
        remote = {f"10.96.0.{at}": 1 for at in tasks.values() if at != node}
        return PublishedPort(
            protocol="tcp", port=8080, target=80, local=local, remote=remote, affinity_backends=clients
        )

    entering, meant, arriving = (
        list_destinations(build_table(seen_from(node)), chain, 8080)
        for node, chain in ((1, "n_tcp"), (2, "n_tcp"), (2, "l_tcp"))
    )
    for slot, place in enumerate(entering):
        if place == "10.96.0.2 . 8080":
            assert arriving[slot] == meant[slot]
    assert set(entering) == {"10.0.1.2 . 80", "10.96.0.2 . 8080", "10.96.0.3 . 8080"}


def test_a_task_that_leaves_gets_what_other_nodes_still_send_and_nothing_from_here() -> None:
    port = PublishedPort(
        protocol="tcp", port=8080, target=80, draining=("10.0.1.2",), remote={"10.96.0.2": 1}
    )
    assert list_destinations(build_table(port), "n_tcp", 8080) == ["10.96.0.2 . 8080"]
    assert list_destinations(build_table(port), "l_tcp", 8080) == ["10.0.1.2 . 80"]
    stays = PublishedPort(protocol="tcp", port=8080, target=80, local=("10.0.1.3",), draining=("10.0.1.2",))
    assert list_destinations(build_table(stays), "l_tcp", 8080) == ["10.0.1.3 . 80"]


def test_a_port_that_somebody_else_has_is_left_to_them_and_still_taken_from_other_nodes() -> None:
    table = build_table(WEB, conflicts=PortConflicts(in_use={("tcp", "", 8080): "nginx (process 7)"}))
    assert collect_elements(table, "published") == collect_elements(table, "held") == {}
    assert collect_elements(table, "arrived") == {"tcp . 8080": "jump l_tcp"}


def test_an_address_that_somebody_listens_at_is_left_to_them_alone() -> None:
    table = build_table(WEB, conflicts=PortConflicts(in_use_at=frozenset({("127.0.0.53", "tcp", 8080)})))
    assert collect_elements(table, "besides") == {"127.0.0.53 . tcp . 8080": ""}
    assert collect_elements(table, "published") == {"tcp . 8080": "goto n_tcp"}
    assert (
        build_published_port_chains([WEB], mark_base=20)["c_out"].rules[3]
        == "ip daddr . meta l4proto . th dport @besides accept"
    )


def test_a_port_on_a_chosen_address_answers_there_only() -> None:
    port = PublishedPort(protocol="tcp", port=8080, target=80, host_ip="10.99.0.1", local=("10.0.1.2",))
    assert collect_elements(build_table(port), "published") == {}
    other = replace(port, host_ip="10.99.0.2", local=(), remote={"10.96.0.2": 1})
    table = build_table(port, other)
    assert collect_elements(table, "published_at") == {
        "10.99.0.1 . tcp . 8080": "goto n_tcp_10_99_0_1",
        "10.99.0.2 . tcp . 8080": "goto n_tcp_10_99_0_2",
    }
    for chain in ("n_tcp_10_99_0_1", "l_tcp"):
        assert list_destinations(table, chain, 8080) == ["10.0.1.2 . 80"]
    assert list_destinations(table, "n_tcp_10_99_0_2", 8080) == ["10.96.0.2 . 8080"]


def test_a_connection_from_another_node_carries_that_nodes_number_and_a_zone_of_its_own() -> None:
    lookups = build_published_port_sets(
        [WEB], Topology(mesh_address_by_number={2: "10.96.0.2"}), mark_base=20
    )
    assert lookups["peers"].elements == {"02:42:0a:60:00:02": "0x280000"}
    assert lookups["zones"].elements == {"02:42:0a:60:00:02": "2"}
    assert (
        'iifname "shoal_link" ct original zone set ether saddr map @zones'
        in build_published_port_chains([WEB], mark_base=20)["c_raw"].rules
    )


def test_clients_inside_and_a_node_that_gets_its_own_back_are_masqueraded() -> None:
    lookups = build_published_port_sets(
        [WEB],
        Topology(node_by_mesh_address={"10.96.0.2": "10.99.0.2"}, subnets=("10.0.1.0/24",)),
        mark_base=20,
    )
    assert list(lookups["inside"].elements) == ["127.0.0.0/8", "10.0.1.0/24"]
    assert list(lookups["returning"].elements) == ["10.99.0.2 . 10.96.0.2", "10.96.0.2 . 10.96.0.2"]


@pytest.mark.parametrize("base", [2, 8, 20])
def test_the_marks_of_a_configurable_place_do_not_meet(base: int) -> None:
    assert node_mark(base, 0xFFF) == node_mark_mask(base) < 1 << 32
    assert node_mark_mask(base) & shoal_mark(base) == 0
    clear = build_published_port_chains([], mark_base=base)["c_clear"].rules[0]
    assert f"{0xFFFFFFFF ^ node_mark_mask(base):#x}" in clear, "other programs' bits stay"


def test_a_routing_table_is_known_as_ours_by_its_number() -> None:
    assert node_number_for_table(routing_table_id(4095)) == 4095
    assert [node_number_for_table(table) for table in (254, 101, 4095)] == [0, 0, 0]


# -- the firewall --------------------------------------------------------------------------------------------
def test_a_task_is_reached_from_its_bridge_by_translation_or_not_at_all() -> None:
    rules = build_isolation_chains(vxlan_port=4789, vnis=[4097])["c_forward"].rules
    assert rules[-3:] == ('oifname "sb-*" drop', 'oifname "shoal_gw" drop', 'oifname "shoal_link" drop')
    closed = "iifname @internal reject with icmp type net-unreachable"
    assert (*rules[:3], rules[-4]) == (
        "ct state established,related accept",
        "iifname . oifname @same_bridge accept",
        closed,
        "ct status dnat accept",
    ), "what the engine translates for a port of its own does not leave an internal network either"
    assert list(build_isolation_sets(nodes=[], bridges=["sb-b", "sb-a"])["same_bridge"].elements) == [
        '"sb-a" . "sb-a"',
        '"sb-b" . "sb-b"',
    ]


def test_only_nodes_of_the_cluster_may_send_into_an_overlay() -> None:
    chains = build_isolation_chains(vxlan_port=4790, vnis=[4098, 4096])
    assert chains["c_tunnel"].rules[0] == "udp dport 4790 @th,96,24 { 4096, 4098 } ip saddr != @nodes drop"
    assert build_isolation_chains(vxlan_port=4790, vnis=[])["c_tunnel"].rules == ()


def test_a_node_off_the_link_is_answered_by_the_address_that_it_asked_and_spread_to_no_further_node() -> None:
    chains = build_published_port_chains([WEB], mark_base=20)
    assert (
        "ip saddr @unlinked fib daddr type local meta l4proto . th dport vmap @arrived"
        in chains["c_pre"].rules
    )
    assert f"ct mark & {shoal_mark(20):#x} != 0 ip daddr @unlinked masquerade" in chains["c_post"].rules
    assert chains["l_tcp"].rules[0] == f"ct mark set ct mark | {shoal_mark(20):#x}", (
        "or Docker's FORWARD policy would drop it"
    )
    assert build_published_port_sets([WEB], Topology(non_mesh_nodes=("10.99.0.3",)), mark_base=20)[
        "unlinked"
    ].elements == {"10.99.0.3": ""}

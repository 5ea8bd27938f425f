"""A host's addresses: which networks it is on, and which address it advertises."""

import pytest

from node_agent.host.addresses import (
    choose_advertise_address,
    read_ipv6_addresses,
    read_routed_networks,
    split_port,
)
from node_agent.membership.node_addresses import resolve_node_addresses
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.network.addresses import join_host_port
from testkit.assertions import raises_code


def test_the_hosts_networks_are_read_and_our_own_left_out() -> None:
    table = (
        "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\n"
        "eth0\t00000000\t010A0A0A\t0003\t0\t0\t0\t00000000\t0\t0\t0\n"
        "eth0\t0000630A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n"
        "sb-abc\t0001000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n"
    )
    assert read_routed_networks(table) == ("10.99.0.0/24",)


@pytest.mark.parametrize("host", ["10.0.0.1", "m1.example", "::", "fd00::1", "fe80::1%eth0"])
def test_an_address_with_and_without_a_port(host: str) -> None:
    assert split_port(host) == split_port(join_host_port(host, 2377)) == (host, 2377)
    assert split_port(join_host_port(host, 99)) == (host, 99)
    if ":" in host:
        assert split_port(f"[{host}]") == (host, 2377)


@pytest.mark.parametrize(
    "wrong",
    [
        "10.0.0.1:x",
        "10.0.0.1:",
        "m1:0",
        "[::1]:",
        "[::1",
        "::1]:99",
        "[::1]99",
        "[m1]:99",
        "[fd00::g]",
        "a:b:c",
    ],
)
def test_what_is_no_address_is_refused(wrong: str) -> None:
    with raises_code(InvalidArgument, "invalid_address"):
        split_port(wrong)


@pytest.mark.parametrize("listen", ["[::]:12377", "0.0.0.0:12377", "127.0.0.1:12377"])
def test_a_node_may_listen_at_all_addresses_of_both_kinds(listen: str) -> None:
    assert resolve_node_addresses(listen, "192.0.2.1", "") == (listen, "192.0.2.1:12377", "192.0.2.1")


def test_a_node_that_others_would_not_reach_by_ipv4_is_refused() -> None:
    with raises_code(InvalidArgument, "ipv6_not_supported", field="ListenAddr", value="[fd00::1]:2377"):
        resolve_node_addresses("[fd00::1]:2377", "192.0.2.1", "")
    with raises_code(InvalidArgument, "invalid_address", value="fd00::1", reason="unresolvable"):
        resolve_node_addresses("", "fd00::1", "")


def test_only_a_host_with_one_address_may_leave_it_out() -> None:
    assert (
        choose_advertise_address({"lo": "127.0.0.1", "eth0": "10.0.0.1", "docker0": "172.17.0.1"})
        == "10.0.0.1"
    )
    with raises_code(InvalidArgument, "ambiguous_advertise_address"):
        choose_advertise_address({"eth0": "10.0.0.1", "eth1": "10.1.0.1"})
    with raises_code(InvalidArgument, "no_advertise_address"):
        choose_advertise_address({"lo": "127.0.0.1"})


def test_the_addresses_from_which_the_host_sends_by_ipv6_are_those_that_count_everywhere() -> None:
    table = """fe800000000000000042acfffe110002 02 40 20 80     eth0
20010db8000000000000000000000007 02 40 00 00     eth0
fd00000100000000000000000a000101 05 40 00 82 sb-abcdefghijkl
00000000000000000000000000000001 01 80 10 80       lo
"""
    assert read_ipv6_addresses(table) == ("2001:db8::7",)


@pytest.mark.parametrize("address", ["0.0.0.0", "0.0.0.0:2377", "224.0.0.1", "255.255.255.255"])
def test_addresses_that_no_node_can_connect_to_are_rejected(address):
    for advertise, data_path in ((address, ""), ("192.0.2.1", address)):
        with raises_code(InvalidArgument, "invalid_address", reason="not_unicast"):
            resolve_node_addresses("", advertise, data_path)

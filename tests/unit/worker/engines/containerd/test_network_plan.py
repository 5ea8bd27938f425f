"""Subnets and addresses are free ones, and the default route leads out."""

from ipaddress import IPv4Address, IPv4Network

from hypothesis import given
from hypothesis import strategies as st

from testkit.assertions import raises_code
from worker.engines.containerd.network_plan import (
    find_default_route_interface,
    find_free_address,
    find_free_subnet,
    plan_interface,
    render_nft_rules,
)
from worker.interfaces import BridgeNetwork, EngineError, EngineNetwork

SMALL = BridgeNetwork(name="small", bridge="b0", subnet="10.1.0.0/29", gateway="10.1.0.1")


def test_a_subnet_that_the_host_has_no_route_to() -> None:
    assert str(find_free_subnet(["172.18.0.0/16", "172.19.4.1/32"])) == "172.20.0.0/16"
    with raises_code(EngineError, "address_pool_exhausted"):
        find_free_subnet(["172.16.0.0/12", "192.168.0.0/16"])


@given(st.sets(st.integers(2, 6)), st.integers(0, 6))
def test_an_address_is_free_and_a_hosts(taken: set[int], last: int) -> None:
    used = {f"10.1.0.{number}" for number in taken}
    before = f"10.1.0.{last}" if last else ""
    if len(used) == 5:
        with raises_code(EngineError, "subnet_exhausted", network="small"):
            find_free_address(SMALL, used, last_allocated=before)
        return
    address = find_free_address(SMALL, used, last_allocated=before)
    assert address not in {*used, SMALL.gateway, "10.1.0.0", "10.1.0.7"}
    assert IPv4Address(address) in IPv4Network(SMALL.subnet)


def test_an_address_is_not_given_again_at_once() -> None:
    assert find_free_address(SMALL, (), last_allocated="10.1.0.2") == "10.1.0.3"
    assert find_free_address(SMALL, (), last_allocated="10.1.0.6") == "10.1.0.2"


def test_the_first_network_that_leads_out_has_the_default_route() -> None:
    inner = BridgeNetwork(
        name="in", bridge="b1", subnet="10.2.0.0/24", gateway="10.2.0.1", internal=True, mtu=1450
    )
    first = plan_interface(inner, EngineNetwork(name="in"), "10.2.0.9", index=0, container_id="c" * 64)
    second = plan_interface(
        SMALL,
        EngineNetwork(name="small", mac="02:00:00:00:00:01"),
        "10.1.0.3",
        index=1,
        container_id="c" * 64,
    )
    assert first.mac == "02:42:0a:02:00:09"
    assert find_default_route_interface([first, second]) == second
    assert find_default_route_interface([first]) is None
    assert len(first.host_ifname) < 16


def test_an_internal_network_is_left_by_nobody() -> None:
    text = render_nft_rules(
        [SMALL, BridgeNetwork(name="in", bridge="b1", subnet="10.2.0.0/24", internal=True)]
    )
    assert 'ip saddr 10.1.0.0/29 oifname != "b0" masquerade' in text
    assert 'iifname "b1" oifname != "b1" drop' in text
    assert "10.2.0.0/24" not in text

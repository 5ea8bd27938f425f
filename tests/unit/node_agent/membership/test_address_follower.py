"""A worker replaces a lost address only with a safe one on the same interface."""

import pytest
from msgspec.structs import replace

from node_agent.membership.address_follower import follow_addresses, record_interfaces
from node_agent.state.directory import NodeMetadata
from shoal_common.api.network.wireguard import WireGuardSettings

OLD, NEW, PUBLIC = "10.0.0.2", "10.0.0.77", "93.184.216.34"
NODE = record_interfaces(
    NodeMetadata(
        node_id="n",
        cluster_id="c",
        listen_addr=f"{OLD}:2400",
        advertise_addr=f"{OLD}:2400",
        data_path_addr=OLD,
    ),
    {OLD: "eth0"},
)


def test_every_use_of_the_lost_address_follows_and_can_follow_again() -> None:
    moved = follow_addresses(NODE, {NEW: "eth0"}, ["", NEW])
    assert (moved.listen_addr, moved.advertise_addr, moved.data_path_addr) == (f"{NEW}:2400",) * 2 + (NEW,)
    assert follow_addresses(moved, {OLD: "eth0"}, [OLD]) == NODE


@pytest.mark.parametrize(
    ("assigned", "source"),
    [
        pytest.param({OLD: "eth0", NEW: "eth0"}, NEW, id="the address is still there"),
        pytest.param({NEW: "wlan0"}, NEW, id="another interface"),
        pytest.param({PUBLIC: "eth0"}, PUBLIC, id="public"),
        pytest.param({"169.254.3.4": "eth0"}, "169.254.3.4", id="link-local"),
        pytest.param({NEW: "eth0"}, "", id="no route to the managers"),
    ],
)
def test_the_address_is_kept(assigned: dict[str, str], source: str) -> None:
    assert follow_addresses(NODE, assigned, [source]) == NODE


def test_an_address_behind_nat_is_never_lost() -> None:
    node = record_interfaces(
        replace(NODE, advertise_addr=f"{PUBLIC}:2377", data_path_addr=PUBLIC), {OLD: "eth0"}
    )
    assert follow_addresses(node, {NEW: "eth0"}, [NEW]).data_path_addr == PUBLIC


def test_a_separate_data_path_follows_on_its_own_interface() -> None:
    node = record_interfaces(replace(NODE, data_path_addr="10.1.0.2"), {OLD: "eth0", "10.1.0.2": "eth1"})
    moved = follow_addresses(node, {OLD: "eth0", "10.1.0.9": "eth1"}, [OLD, "10.1.0.9"])
    assert (moved.advertise_addr, moved.data_path_addr) == (f"{OLD}:2400", "10.1.0.9")


def test_with_wireguard_only_the_endpoint_follows_and_it_may_be_public() -> None:
    tunnel = WireGuardSettings(
        subnet="10.200.0.0/20", number=2, configured_endpoints=(f"{OLD}:7946", "home.example.com:7946")
    )
    node = replace(NODE, advertise_addr="10.200.0.2:2377", data_path_addr="10.200.0.2", tunnel=tunnel)
    node = record_interfaces(node, {OLD: "eth0", "10.200.0.2": "shoal_wg"})
    moved = follow_addresses(node, {PUBLIC: "eth0"}, [PUBLIC])
    assert moved.tunnel == replace(tunnel, configured_endpoints=(f"{PUBLIC}:7946", "home.example.com:7946"))
    assert (moved.data_path_addr, moved.interfaces) == ("10.200.0.2", {PUBLIC: "eth0"})

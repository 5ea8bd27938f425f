"""A device is told and read alike, whether the kernel has it or wireguard-go."""

from shoal_common.kernel.netlink import pack_attribute, pack_nested
from shoal_common.kernel.wireguard import (
    DeviceState,
    PeerChange,
    PeerState,
    encode_netlink_config,
    encode_uapi_config,
    parse_netlink_device,
    parse_uapi_device,
)

KEY, OTHER = bytes(range(32)), bytes(range(32, 64))
NAME = "0d00020073686f616c5f776700000000"
"""The attribute with the name shoal_wg."""


def test_the_kernel_is_told_in_the_form_of_its_header_file() -> None:
    """linux/wireguard.h: a peer with its key, its flags, an endpoint, a keepalive and one address."""
    change = PeerChange(
        key=KEY, endpoint="192.0.2.7:51820", allowed_ips=frozenset({"10.1.0.2"}), keepalive=10
    )
    settings, peers = encode_netlink_config("shoal_wg", [change], private_key=OTHER, port=51820)
    assert settings.hex() == f"01010000{NAME}24000300{OTHER.hex()}06000600{'6cca'}0000"
    assert peers.hex() == (
        f"01010000{NAME}70000880"
        "6c000080"
        f"24000100{KEY.hex()}"
        "0800030002000000"
        "14000400" + "0200ca6cc0000207" + "00" * 8 + "06000500" + "0a000000" + "20000980"
        "1c000080" + "0600010002000000" + "080002000a010002" + "0500030020000000"
    )


def test_a_relay_has_more_addresses_than_a_message_holds() -> None:
    addresses = frozenset(f"10.1.{number // 250}.{number % 250}" for number in range(4000))
    bodies = encode_netlink_config("shoal_wg", [PeerChange(key=KEY, allowed_ips=addresses)])
    assert len(bodies) > 1
    assert all(len(body) < 64_000 for body in bodies)
    assert sum(body.count(bytes.fromhex("05000300200000")) for body in bodies) == 4000


def test_a_peer_that_the_kernel_lists_in_two_messages_is_one() -> None:
    def part(address: str) -> bytes:
        allowed = pack_nested(0, pack_attribute(2, bytes(map(int, address.split(".")))))
        return bytes(4) + pack_nested(8, pack_nested(0, pack_attribute(1, KEY), pack_nested(9, allowed)))

    state = parse_netlink_device([part("10.1.0.2"), part("10.1.0.3")])
    assert [(peer.key, peer.allowed_ips) for peer in state.peers] == [(KEY, {"10.1.0.2", "10.1.0.3"})]


def test_wireguard_go_is_told_and_read_in_its_lines() -> None:
    changes = (
        PeerChange(key=OTHER, remove=True),
        PeerChange(
            key=KEY, endpoint="[2001:db8::7]:51820", allowed_ips=frozenset({"10.1.0.2"}), keepalive=10
        ),
    )
    told = encode_uapi_config(changes, port=51820)
    assert told == (
        f"set=1\nlisten_port=51820\npublic_key={OTHER.hex()}\nremove=true\npublic_key={KEY.hex()}\n"
        "endpoint=[2001:db8::7]:51820\npersistent_keepalive_interval=10\nreplace_allowed_ips=true\n"
        "allowed_ip=10.1.0.2/32\n\n"
    )
    answer = (
        f"private_key={OTHER.hex()}\nlisten_port=51820\npublic_key={KEY.hex()}\nprotocol_version=1\n"
        "endpoint=[2001:db8::7]:51820\nlast_handshake_time_sec=1700000000\nlast_handshake_time_nsec=5\n"
        "tx_bytes=2\nrx_bytes=1\npersistent_keepalive_interval=10\nallowed_ip=10.1.0.2/32\nerrno=0\n\n"
    )
    peer = PeerState(
        key=KEY,
        endpoint="[2001:db8::7]:51820",
        allowed_ips=frozenset({"10.1.0.2"}),
        keepalive=10,
        last_handshake=1_700_000_000,
        rx_bytes=1,
        tx_bytes=2,
    )
    assert parse_uapi_device(answer) == DeviceState(private_key=OTHER, port=51820, peers=(peer,))

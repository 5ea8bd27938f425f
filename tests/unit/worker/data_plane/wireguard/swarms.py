"""Swarms for the tests of ways and endpoints."""

import base64

from msgspec.structs import replace

from shoal_common.api.network.endpoint import Peer
from shoal_common.api.network.wireguard import WireGuardStatus
from shoal_common.kernel.wireguard import PeerState


def key(number: int) -> str:
    return base64.b64encode(bytes([number]) * 32).decode()


def node(
    number: int,
    *endpoints: str,
    local: tuple[str, ...] = (),
    relays: bool = False,
    seen: dict[str, str] | None = None,
    met: tuple[int, ...] = (),
    lost: tuple[int, ...] = (),
) -> Peer:
    end = WireGuardStatus(
        key=key(number),
        endpoints=endpoints,
        private_endpoints=local,
        observed_endpoints=seen or {},
        direct_peers=met,
        unreachable_peers=lost,
    )
    return Peer(node_id=f"n{number}", number=number, addr=f"10.9.0.{number}", wireguard=end, is_relay=relays)


def at_home(number: int, *, met: tuple[int, ...] = (), lost: tuple[int, ...] = ()) -> Peer:
    """Return a node behind a router."""
    return node(number, local=("192.168.1.10:51820",), met=met, lost=lost)


def state(
    peer: Peer, *, received: int = 0, sent: int = 0, endpoint: str = "", keepalive: int = 10
) -> PeerState:
    assert peer.wireguard is not None
    return PeerState(
        key=base64.b64decode(peer.wireguard.key),
        endpoint=endpoint,
        allowed_ips=frozenset({peer.addr}),
        keepalive=keepalive,
        rx_bytes=received,
        tx_bytes=sent,
    )


def with_key(peer: Peer, text: str) -> Peer:
    assert peer.wireguard is not None
    return replace(peer, wireguard=replace(peer.wireguard, key=text))

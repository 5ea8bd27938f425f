"""The tunnel outlives what others do to it: a removed interface, nonsense from a node, a boot, a new key."""

import asyncio
import base64
from collections.abc import Sequence

import pytest

from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.network.endpoint import Peer
from shoal_common.api.network.wireguard import WireGuardSettings, WireGuardStatus
from shoal_common.kernel.wireguard import DeviceState, PeerChange, PeerState
from tests.unit.worker.data_plane.wireguard.swarms import at_home, node, with_key
from worker.data_plane.wireguard.keys import decode_key, derive_public_key
from worker.data_plane.wireguard.tunnel import WireGuardController

SETTINGS = WireGuardSettings(subnet="10.9.0.0/20", number=3)
MANAGER = node(1, "203.0.113.1:51820", relays=True)


class MemoryDevice:
    """A device without a kernel."""

    def __init__(self) -> None:
        self.state = DeviceState()

    def read(self) -> DeviceState:
        return self.state

    def configure(
        self, peers: Sequence[PeerChange] = (), *, private_key: bytes | None = None, port: int | None = None
    ) -> None:
        there = {peer.key: peer for peer in self.state.peers}
        for change in peers:
            there.pop(change.key, None)
            if not change.remove:
                there[change.key] = PeerState(key=change.key, endpoint=change.endpoint or "")
        self.state = DeviceState(
            private_key=private_key or self.state.private_key,
            port=port or self.state.port,
            peers=tuple(there.values()),
        )

    def close(self) -> None:
        """There is nothing to close."""


class Host:
    """A host with its interface, and the file that survives a boot."""

    driver = "kernel"

    def __init__(self) -> None:
        self.device: MemoryDevice | None = None
        self.file = b""
        self.clock = ManualClock()

    def open(self, address: str, subnet: str) -> MemoryDevice:
        assert (address, subnet) == ("10.9.0.3", "10.9.0.0/20")
        self.device = self.device or MemoryDevice()
        return self.device

    def is_up(self) -> bool:
        return self.device is not None

    async def read(self) -> bytes:
        return self.file

    async def write(self, content: bytes) -> None:
        self.file = content

    @property
    def keys(self) -> set[bytes]:
        """The keys of the device's peers."""
        assert self.device is not None
        return {peer.key for peer in self.device.state.peers}


async def opened(host: Host) -> WireGuardController:
    tunnel = WireGuardController(
        SETTINGS, host, host, node_id="n3", list_host_addresses=lambda: ["192.168.1.10"], clock=host.clock
    )
    await tunnel.open()
    return tunnel


def key_of(peer: Peer) -> bytes:
    assert peer.wireguard is not None
    return decode_key(peer.wireguard.key)


async def test_a_host_that_was_off_begins_with_its_last_peers_and_its_key() -> None:
    host = Host()
    before = await opened(host)
    await before.set_peers([MANAGER, at_home(3), at_home(4)])
    host.device = None
    after = await opened(host)
    assert host.keys == {key_of(MANAGER), key_of(at_home(4))}
    assert after.status.value == before.status.value


async def test_an_interface_that_somebody_has_removed_is_made_again() -> None:
    host = Host()
    tunnel = await opened(host)
    await tunnel.set_peers([MANAGER])
    host.device = None
    await tunnel.set_peers([MANAGER, at_home(4)])
    assert host.keys == {key_of(MANAGER), key_of(at_home(4))}


@pytest.mark.parametrize(
    "nonsense",
    [with_key(at_home(5), "no key"), with_key(at_home(5), "AAAA"), node(5, "no port"), node(5, "host:port")],
    ids=["not base64", "too short", "no port", "a port that is no number"],
)
async def test_a_node_that_reports_nonsense_loses_only_its_own_tunnel(nonsense: Peer) -> None:
    host = Host()
    tunnel = await opened(host)
    await tunnel.set_peers([MANAGER, nonsense, at_home(4)])
    assert host.keys == {key_of(MANAGER), key_of(at_home(4))}


async def test_a_new_key_is_used_once_the_others_have_known_it_for_a_while() -> None:
    host = Host()
    tunnel = await opened(host)
    clock = host.clock

    def reported() -> WireGuardStatus:
        assert tunnel.status.value is not None
        return tunnel.status.value

    def used() -> str:
        assert host.device is not None
        return derive_public_key(base64.b64encode(host.device.state.private_key).decode())

    async def told() -> None:
        """Have the managers send what this node has reported."""
        await tunnel.set_peers([MANAGER, Peer(node_id="n3", number=3, addr="10.9.0.3", wireguard=reported())])

    before = used()
    await tunnel.rotate_key()
    coming = reported().next_key
    assert (used(), reported().key, coming != before) == (before, before, True)
    # A daemon that ends now still has the key that the others will know.
    tunnel = await opened(host)
    async with background(lambda: tunnel.run(asyncio.Event().wait)):
        await clock.advance(60)
        assert used() == before
        await told()
        await clock.advance(4)
        assert used() == before
        while reported().next_key:
            await clock.advance(1)
        assert used() == reported().key == coming

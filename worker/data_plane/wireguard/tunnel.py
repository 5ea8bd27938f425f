"""Reconciles this node's WireGuard device, from before the first session until the node leaves.

WireGuard has no handshake notifications, so the device is polled every five seconds. The peer list is
persisted, so that the node can reach the cluster after a reboot.
"""

import asyncio
import errno
import logging
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Protocol

import msgspec
from msgspec.structs import replace

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import join_host_port
from shoal_common.api.network.endpoint import Peer
from shoal_common.api.network.wireguard import (
    WireGuardPhase,
    WireGuardSettings,
    WireGuardStatus,
    build_node_endpoints,
    compute_mesh_address,
    format_port_conflict,
)
from shoal_common.api.specs import SECOND
from shoal_common.api.values import Value
from shoal_common.kernel.wireguard import DeviceState, WireGuardDevice, split_endpoint
from worker.data_plane.wireguard.endpoints import (
    ConnectivityReport,
    PeerTracking,
    build_connectivity_report,
    count_reachable_peers,
    is_fast_probing,
    plan_immediate_keepalives,
    plan_peer_changes,
)
from worker.data_plane.wireguard.keys import decode_key, derive_public_key, generate_private_key
from worker.data_plane.wireguard.relay_selection import ALL_FAMILIES, compute_next_hops, endpoint_families

log = logging.getLogger(__name__)

POLL_INTERVAL, PROBE_POLL_INTERVAL = 5.0, 1.0
"""Seconds between polls of the device: normally, and while a peer is being probed."""
KEY_ROTATION_POLL_INTERVAL = 0.2
"""Poll interval while a node rotates its key. Its packets are dropped until the switch is detected."""
KEY_PROPAGATION_DELAY = 5.0
"""Seconds for which a new key is in the peer list before it is used."""
ADDRESS_SETTLE_DELAY = 0.2
_KEY_BYTES = 32


class MeshInterface(Protocol):
    """The host's network interface. See `device.WireGuardInterface`."""

    driver: str

    def open(self, address: str, subnet: str) -> WireGuardDevice: ...
    def is_up(self) -> bool: ...


class MeshStateFile(Protocol):
    """Storage that persists across reboots."""

    async def read(self) -> bytes: ...
    async def write(self, content: bytes) -> None: ...


class SavedMeshState(Value, frozen=True, kw_only=True):
    """Contents of the `MeshStateFile`."""

    keys: tuple[str, ...]
    """The active private key, followed by the next one during rotation."""
    peers: tuple[Peer, ...] = ()
    settings: WireGuardSettings | None = None
    """Backup of the settings in node.json, which versions without WireGuard support drop."""


def is_valid_peer(peer: Peer) -> bool:
    """Validate a peer's keys and endpoints, so that one bad report cannot break the mesh on other nodes."""
    if peer.wireguard is None:
        return False
    try:
        for endpoint in (
            *peer.wireguard.endpoints,
            *peer.wireguard.private_endpoints,
            *peer.wireguard.observed_endpoints.values(),
        ):
            split_endpoint(endpoint)
        keys = filter(None, (peer.wireguard.key, peer.wireguard.next_key))
        return all(len(decode_key(key)) == _KEY_BYTES for key in keys) and bool(peer.wireguard.key)
    except ValueError:
        return False


class WireGuardController:
    """Manages one node's side of the mesh, and publishes `status` for the managers."""

    def __init__(
        self,
        settings: WireGuardSettings,
        interface: MeshInterface,
        state_file: MeshStateFile,
        *,
        node_id: Id,
        list_host_addresses: Callable[[], Sequence[str]],
        clock: Clock,
        get_expected_peers: Callable[[], frozenset[int]] = frozenset,
        report_problem: Callable[[str], None] = lambda _: None,
        status: WatchedValue[WireGuardStatus | None] | None = None,
    ) -> None:
        """`get_expected_peers` returns the numbers of the nodes that the managers consider up.

        `report_problem` receives an error message, or "" once the device works.
        """
        self._settings = settings
        self._interface = interface
        self._state_file = state_file
        self._node_id = node_id
        self._list_host_addresses = list_host_addresses
        self._clock = clock
        self._get_expected_peers = get_expected_peers
        self._report_problem = report_problem
        self._state = SavedMeshState(keys=())
        self.unpinned_peers: tuple[Peer, ...] = ()
        """The peer list without the changes made by `pin_peers`."""
        self._pinned: Mapping[int, Peer] = {}
        self._device: WireGuardDevice | None = None
        self._next_hops: Mapping[int, int] = {}
        self._tracking: Mapping[int, PeerTracking] = {}
        self._host_addresses: tuple[str, ...] | None = None
        """As of the last poll."""
        self._next_key_published_at = 0.0
        """When the next key first appeared in the peer list."""
        self._connectivity = ConnectivityReport({}, (), ())
        self._device_lock = asyncio.Lock()
        self._save_lock = asyncio.Lock()
        self._completed_phase = WireGuardPhase.COMPLETE
        self.status: WatchedValue[WireGuardStatus | None] = status or WatchedValue(None)

    # -- lifecycle -------------------------------------------------------------------------------------------
    async def open(self) -> None:
        """Create the device and configure the saved peers. Raises OSError."""
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):
            self._state = msgspec.json.decode(await self._state_file.read(), type=SavedMeshState)
        is_saved = self._state.settings == self._settings
        # The saved peers may have addresses in a previous mesh subnet.
        self._state = replace(
            self._state, settings=self._settings, peers=self._with_mesh_addresses(self._state.peers)
        )
        self.unpinned_peers = self._state.peers
        if not self._state.keys or not is_saved:
            await self._save(keys=self._state.keys or (generate_private_key(),))
        self._host_addresses = tuple(await asyncio.to_thread(self._list_host_addresses))
        self._update_next_hops()
        await self._reconcile()

    async def run(self, wait_for_address_change: Callable[[], Awaitable[None]]) -> None:
        """Reconcile the device periodically and after each host address change, until cancelled."""
        while True:
            now = self._clock.monotonic()
            is_probing = any(is_fast_probing(tracked, now=now) for tracked in self._tracking.values())
            interval = PROBE_POLL_INTERVAL if is_probing else POLL_INTERVAL
            if any(peer.wireguard is not None and peer.wireguard.next_key for peer in self._state.peers):
                interval = KEY_ROTATION_POLL_INTERVAL
            if await wait_first(partial(self._clock.sleep, interval), wait_for_address_change) == 1:
                # Debounce: an interface often loses one address just before it gets the next.
                await self._clock.sleep(ADDRESS_SETTLE_DELAY)
            try:
                await self._activate_next_key()
                await self._reconcile()
            except OSError as error:
                log.warning("cannot reconcile the WireGuard mesh: %s", error)
                self._report_problem(
                    f"cannot configure the WireGuard mesh on this node: {error.strerror or error}"
                )
            else:
                self._report_problem("")

    async def apply_port(self, settings: WireGuardSettings) -> None:
        """Move the device to the port in `settings`. Raises OSError, in which case the next poll retries."""
        if settings.port == self._settings.port:
            return
        self._settings, self._state = settings, replace(self._state, settings=settings)
        await self.close()
        await self._reconcile()
        await self._save()

    async def close(self) -> None:
        """Close the device handle. The interface keeps carrying traffic."""
        async with self._device_lock:
            if self._device is not None:
                self._device.close()
                self._device = None

    # -- updates from the managers ---------------------------------------------------------------------------
    @property
    def peers(self) -> tuple[Peer, ...]:
        return self._state.peers

    @property
    def is_isolated(self) -> bool:
        return not any(tracked.is_reachable for tracked in self._tracking.values())

    def can_reach(self, node_id: Id) -> bool:
        """Return True if the node has recently sent a packet directly."""
        numbers = (peer.number for peer in self._state.peers if peer.node_id == node_id)
        return any(number in self._tracking and self._tracking[number].is_reachable for number in numbers)

    async def pin_peers(self, peers: Sequence[Peer]) -> None:
        """Connect directly to these peers, whatever the peer list says, until the next call."""
        self._pinned = {peer.number: replace(peer, is_relay=False) for peer in peers}
        await self.set_peers(self.unpinned_peers)

    async def merge_peers(self, peers: Sequence[Peer]) -> None:
        """Add or update some peers, leaving the rest unchanged."""
        numbers = {peer.number for peer in peers}
        await self.set_peers((*peers, *(peer for peer in self.unpinned_peers if peer.number not in numbers)))

    async def set_peers(self, peers: Sequence[Peer]) -> None:
        """Replace the peer list and apply it immediately."""
        self.unpinned_peers = tuple(peers)
        combined = (*(peer for peer in peers if peer.number not in self._pinned), *self._pinned.values())
        valid_peers = self._with_mesh_addresses(peer for peer in combined if is_valid_peer(peer))
        if valid_peers == self._state.peers:
            return
        self._state = replace(self._state, peers=valid_peers)
        self._update_next_hops()
        try:
            await self._reconcile()
            await self._save()
        except OSError as error:  # retried on the next poll
            log.warning("cannot update WireGuard peers: %s", error)

    def _with_mesh_addresses(self, peers: Iterable[Peer]) -> tuple[Peer, ...]:
        """Return the peers with their mesh addresses.

        During a migration into or out of the mesh, the peer list may carry other addresses.
        """
        subnet = self._settings.subnet
        return tuple(
            replace(peer, addr=compute_mesh_address(subnet, peer.number), alternate_addr="") for peer in peers
        )

    def _update_next_hops(self) -> None:
        direct = {number: number for number in self._pinned}
        self._next_hops = {**compute_next_hops(self._local_peer(), self._state.peers), **direct}

    def _find_local_peer(self) -> Peer | None:
        """Return this node's entry in the shared peer list, if any."""
        return next((peer for peer in self._state.peers if peer.node_id == self._node_id), None)

    def _local_peer(self) -> Peer:
        """Return this node as other nodes see it, so that all of them choose the same paths."""
        local_peer = self._find_local_peer()
        if local_peer is not None:
            return local_peer
        settings = self._settings
        return Peer(
            node_id=self._node_id,
            number=settings.number,
            addr=settings.address,
            wireguard=self._build_status(),
        )

    def acknowledge_phase(self, phase: WireGuardPhase) -> None:
        """Report that this node has completed a phase of the migration into or out of the mesh."""
        self._completed_phase = phase
        self._publish_status()

    # -- keys ------------------------------------------------------------------------------------------------
    async def rotate_key(self) -> None:
        """Generate the next key. It becomes active `KEY_PROPAGATION_DELAY` after it reaches the peer list.

        Raises OSError if the key cannot be saved, in which case the current key stays active.
        """
        # Save before publishing, or a crash could lose a key that the peers expect.
        await self._save(keys=(self._state.keys[0], generate_private_key()))
        self._publish_status()

    async def _activate_next_key(self) -> None:
        """Switch to the next key once it has been in the peer list for `KEY_PROPAGATION_DELAY`."""
        local_peer, key = self._find_local_peer(), self._state.keys[-1]
        published_key = (
            "" if local_peer is None or local_peer.wireguard is None else local_peer.wireguard.next_key
        )
        if len(self._state.keys) == 1 or published_key != derive_public_key(key):
            self._next_key_published_at = 0.0
            return
        now = self._clock.monotonic()
        self._next_key_published_at = self._next_key_published_at or now
        if now - self._next_key_published_at < KEY_PROPAGATION_DELAY:
            return
        await self._save(keys=(key,))
        async with self._device_lock:
            if self._device is not None:
                await asyncio.to_thread(self._change_key, self._device, decode_key(key))

    @staticmethod
    def _change_key(device: WireGuardDevice, key: bytes) -> None:
        device.configure(private_key=key)
        # Peers detect the switch at the first handshake with the new key.
        device.configure(plan_immediate_keepalives(device.read().peers))

    async def _save(self, *, keys: tuple[str, ...] = ()) -> None:
        """Persist the current peers and any new keys. The keys take effect only if the write succeeds."""
        async with self._save_lock:
            keys = keys or self._state.keys
            await self._state_file.write(msgspec.json.encode(replace(self._state, keys=keys)))
            # The peers may have changed during the write.
            self._state = replace(self._state, keys=keys)

    # -- device reconciliation -------------------------------------------------------------------------------
    async def _reconcile(self) -> None:
        """Bring the device to the desired state and publish the status. Raises OSError."""
        async with self._device_lock:
            try:
                await asyncio.to_thread(self._reconcile_blocking)
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
                raise OSError(
                    error.errno, format_port_conflict(self._settings.port, self._node_id)
                ) from error
        self._publish_status()

    def _reconcile_blocking(self) -> None:
        """Runs in a worker thread."""
        device = self._ensure_device()
        try:
            state = device.read()
            self._sync_peers(device, state)
        except OSError:
            # wireguard-go may have exited. The next poll recreates the device.
            device.close()
            self._device = None
            raise

    def _ensure_device(self) -> WireGuardDevice:
        """Return the device, recreating the interface if another process removed it or brought it down."""
        if self._device is not None and self._interface.is_up():
            return self._device
        if self._device is not None:
            log.warning("recreating the WireGuard interface, which was removed or brought down")
            self._device.close()
        settings = self._settings
        device = self._interface.open(settings.address, settings.subnet)
        try:
            state = device.read()
            key = decode_key(self._state.keys[0])
            if (state.private_key, state.port) != (key, settings.port):
                device.configure(private_key=key, port=settings.port)
        except OSError:
            device.close()
            raise
        self._device = device
        return device

    def _sync_peers(self, device: WireGuardDevice, state: DeviceState) -> None:
        host_addresses = tuple(self._list_host_addresses())
        if self._host_addresses is not None and host_addresses != self._host_addresses:
            log.info("host addresses changed, notifying WireGuard peers")
            device.configure(plan_immediate_keepalives(state.peers))
            state = device.read()
        self._host_addresses = host_addresses

        now, wall_time = self._clock.monotonic(), self._clock.wall() / SECOND
        changes, self._tracking = plan_peer_changes(
            self._local_peer(),
            self._state.peers,
            self._next_hops,
            state.peers,
            self._tracking,
            resolved=self._resolve_endpoints(),
            now=now,
            wall_time=wall_time,
        )
        if changes:
            device.configure(changes)
        self._connectivity = build_connectivity_report(
            self._local_peer(),
            self._state.peers,
            state.peers,
            self._tracking,
            expected_up=self._get_expected_peers(),
            now=now,
        )

    def _resolve_endpoints(self) -> Mapping[str, str]:
        """Resolve the hostname endpoints of unreachable peers, whose DNS records may have changed."""
        addresses = {}
        for peer in self._state.peers:
            tracked = self._tracking.get(peer.number)
            if peer.wireguard is None or (tracked is not None and tracked.is_reachable):
                continue
            for endpoint in peer.wireguard.endpoints:
                host, port = split_endpoint(endpoint)
                if endpoint_families(endpoint) == ALL_FAMILIES:
                    with suppress(OSError):
                        results = socket.getaddrinfo(host, port, type=socket.SOCK_DGRAM)
                        addresses[endpoint] = join_host_port(str(results[0][4][0]), port)
        return addresses

    # -- status ----------------------------------------------------------------------------------------------
    def _build_status(self) -> WireGuardStatus:
        endpoints, local = build_node_endpoints(
            self._host_addresses or (),
            port=self._settings.port,
            configured=self._settings.configured_endpoints,
        )
        keys = self._state.keys
        return WireGuardStatus(
            key=derive_public_key(keys[0]),
            next_key=derive_public_key(keys[-1]) if len(keys) > 1 else "",
            endpoints=endpoints,
            private_endpoints=local,
            driver=self._interface.driver,
            advertised_host=self._settings.advertised_host,
        )

    def _publish_status(self) -> None:
        observed, direct, unreachable = self._connectivity
        reachable_count = 0
        if self._completed_phase is WireGuardPhase.DEVICES:
            reachable_count = count_reachable_peers(self._state.peers, self._next_hops, self._tracking)
        status = replace(
            self._build_status(),
            observed_endpoints=observed,
            direct_peers=direct,
            unreachable_peers=unreachable,
            reachable_count=reachable_count,
            phase=self._completed_phase,
        )
        if status != self.status.value:
            self.status.set(status)

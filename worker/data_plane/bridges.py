"""Manages the engine bridge network that backs each overlay network on this node.

A bridge is created for the network's first task and removed after its last, under a per-network lock. A task
is registered before its bridge is created, so the concurrent removal of another task keeps the bridge. The
engine's macvlan network for a LAN has the same life cycle, but no interface on the host.
"""

import asyncio
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Network
from typing import Protocol
from weakref import WeakValueDictionary

from msgspec.structs import replace

from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.ids import Id
from shoal_common.api.network.addresses import MIN_IPV6_MTU
from shoal_common.api.network.endpoint import OverlayNetwork
from shoal_common.api.network.lan import LanLinks, find_parent
from shoal_common.kernel.routes import Route, find_overlapping_route
from worker.data_plane.kernel import lan
from worker.data_plane.plan.object_names import (
    GATEWAY_BRIDGE,
    NETWORK_LABEL,
    bridge_name_for,
    engine_network_name_for,
)
from worker.interfaces import (
    BridgeNetwork,
    ContainerState,
    EngineError,
    EngineNetwork,
    EngineNetworks,
    EngineUnavailable,
    SandboxError,
)


class HostInterfaces(Protocol):
    """The subset of `Datapath` that manages the interfaces of engine networks."""

    async def get_host_routes(self) -> tuple[list[Route], Mapping[int, str]]:
        """Return the host's routes, which a new bridge must not overlap, and interface names by index."""

    async def enable_ipv6_forwarding(self, subnet: str) -> str:
        """Enable IPv6 forwarding for a new bridge. Return the reason if that is unsafe or fails."""

    async def ensure_bridge(self, desired: BridgeNetwork) -> None:
        """Create the bridge interface of an engine network if it is missing. Raises OSError."""

    async def remove_bridge(self, name: str) -> None:
        """Remove the bridge interface of a deleted network if the engine left it behind."""

    async def remove_interfaces(self, pid: int, addresses: Collection[str]) -> None:
        """Remove the interfaces with these addresses from the process's namespace. Raises OSError."""

    async def route_replies(self, pid: int, address: str, gateway: str) -> None:
        """Send the packets from `address` in the process's namespace through `gateway`. Raises OSError."""

    async def set_derived_macs(self, pid: int, addresses: Collection[str]) -> None:
        """Set the MAC addresses that other nodes expect on interfaces in the process's namespace.

        Raises OSError.
        """


_MISSING_CHAIN_MESSAGE = "No chain/target/match by that name"
"""Docker's error when its iptables chains are missing."""
SUBNET_RELEASE_TIMEOUT = 10.0
"""Seconds to wait for the bridge of a deleted network to release its subnet."""


async def read_lan_links(engine: EngineNetworks) -> LanLinks | None:
    """Return None if the engine can't run tasks on a LAN. Raises EngineError or OSError."""
    configs = await engine.list_lan_configs()
    return (
        None
        if configs is None
        else LanLinks(addresses=await asyncio.to_thread(lan.list_parents), configs=configs)
    )


class BridgeManager:
    """Manages the engine's bridge networks that have Shoal's label."""

    def __init__(self, engine: EngineNetworks, host: HostInterfaces) -> None:
        self._engine = engine
        self._host = host
        self._networks: dict[str, BridgeNetwork] = {}
        self._locks = WeakValueDictionary[str, asyncio.Lock]()
        self._removed = WatchedValue("")
        self._is_host_shutting_down = False
        self._without_stale_endpoints: set[str] = set()
        """The networks that were checked after the last container left them."""

    def _get_lock(self, name: str) -> asyncio.Lock:
        """Return the network's lock, which exists only while it is held or awaited."""
        return self._locks.setdefault(name, asyncio.Lock())

    def begin_host_shutdown(self) -> None:
        """Stop removing networks, because the engine is about to shut down.

        While removing a network, Docker 20.10 persists it without its addresses. If it is stopped at that
        point, it panics on every subsequent start.
        """
        self._is_host_shutting_down = True

    @property
    def gateways(self) -> dict[Id, str]:
        """This node's bridge addresses by network ID. The gateway bridge is keyed by its name."""
        return {
            network.labels[NETWORK_LABEL]: network.gateway for network in self.networks if network.gateway
        }

    @property
    def gateway(self) -> BridgeNetwork | None:
        """The local gateway bridge, or None if it does not exist."""
        return self._networks.get(GATEWAY_BRIDGE)

    def is_changing(self, key: str) -> bool:
        """Return True while the bridge of the network with ID `key` is being created or removed."""
        lock = self._locks.get(engine_network_name_for(key))
        return lock is not None and lock.locked()

    @property
    def networks(self) -> tuple[BridgeNetwork, ...]:
        """All bridge networks, sorted by name."""
        return tuple(network for _, network in sorted(self._networks.items()) if not network.parent)

    def load_saved(self, bridges: Sequence[BridgeNetwork]) -> None:
        """Use the previous daemon's saved bridges until the engine can be queried."""
        self._networks = {network.name: network for network in bridges}

    async def refresh(self) -> None:
        """Reload the networks from the engine, to pick up external changes."""
        listed = {network.name: network for network in await self._engine.list_networks(NETWORK_LABEL)}
        self._networks.update(listed)
        for name in sorted(self._networks.keys() - listed.keys()):
            async with self._get_lock(name):
                # A task may have created the network since the engine made its list.
                if not await self._engine.has_network(name):
                    await self._forget(name)

    async def _forget(self, name: str) -> None:
        """Drop a network that the engine no longer has. The caller holds its lock.

        An interface that stayed would block its subnet. Podman leaves it behind, and `restore` recreates it
        if an engine is still removing the network after our request has timed out.
        """
        network = self._networks.pop(name, None)
        if network is not None and not network.parent:
            with suppress(OSError):  # already removed
                await self._host.remove_bridge(network.bridge)
        # Wake tasks that wait for this subnet.
        self._removed.set(name)

    @property
    def addressed_networks(self) -> list[BridgeNetwork]:
        """The networks that have a gateway address, which identifies their interface."""
        return [network for network in self.networks if network.gateway and network.subnet]

    async def restore(self, missing: BridgeNetwork) -> bool:
        """Recreate a deleted bridge interface. Return False if its network was removed as well."""
        async with self._get_lock(missing.name):
            if missing.name not in self._networks:
                return False
            await self._host.ensure_bridge(missing)
            return True

    async def ensure(self, network: OverlayNetwork, mtu: int, is_used: Callable[[str], bool]) -> None:
        """Create the network's bridge if it is missing.

        Raises SandboxError if the subnet is unusable on this host, or EngineUnavailable if the engine is
        down.
        """
        desired = BridgeNetwork(
            name=engine_network_name_for(network.network_id),
            bridge=bridge_name_for(network.network_id),
            subnet=network.subnet,
            gateway=network.gateway,
            mtu=mtu,
            labels={NETWORK_LABEL: network.network_id},
            internal=network.internal,
            ipv6_subnet=network.ipv6_subnet,
            ipv6_gateway=network.ipv6_gateway,
        )
        async with self._get_lock(desired.name):
            if desired.name in self._networks:
                return
            await self._release_subnet(desired.subnet, is_used)
            await self._check_route_overlap(network, desired.bridge)
            if desired.ipv6_subnet:
                # The engine would enable forwarding too, without protecting the host's own address.
                await self._enable_ipv6(network, mtu)
            created = await self._create(desired, display_name=network.name)
            # The engine returns an existing network of the same name, whatever its subnet.
            if created.subnet != desired.subnet:
                raise SandboxError(
                    f"cannot set up network {network.name}: engine network {created.name} has subnet "
                    f"{created.subnet}, expected {desired.subnet}. Remove it with `docker network rm "
                    f"{created.name}`"
                )

    async def ensure_lan(self, network: OverlayNetwork, is_used: Callable[[str], bool]) -> str:
        """Create the macvlan network if it is missing, and return its parent. Raises as `ensure` does."""
        name = engine_network_name_for(network.network_id)
        async with self._get_lock(name):
            if name not in self._networks:
                await self._release_subnet(network.subnet, is_used)
                links = await read_lan_links(self._engine)
                parent = links and network.spec and find_parent(links, network.spec, network.subnet)
                if not parent:
                    raise SandboxError(
                        f"cannot set up network {network.name}: this node has no interface on it"
                    )
                desired = BridgeNetwork(
                    name=name,
                    bridge="",
                    parent=parent,
                    subnet=network.subnet,
                    gateway=network.gateway,
                    labels={NETWORK_LABEL: network.network_id},
                )
                await self._create(desired, display_name=network.name)
            return self._networks[name].parent

    async def ensure_gateway(self, mtu: int) -> None:
        """Create the local gateway bridge if it is missing.

        It provides external connectivity to tasks that have no other network for it.
        """
        desired = BridgeNetwork(
            name=GATEWAY_BRIDGE,
            bridge=GATEWAY_BRIDGE,
            mtu=mtu,
            labels={NETWORK_LABEL: GATEWAY_BRIDGE},
            # Tasks of different services share this bridge and must not reach each other over it.
            isolated=True,
        )
        async with self._get_lock(GATEWAY_BRIDGE):
            if GATEWAY_BRIDGE not in self._networks:
                await self._create(desired, display_name=GATEWAY_BRIDGE)

    async def _create(self, desired: BridgeNetwork, *, display_name: str) -> BridgeNetwork:
        """Create a network in the engine. `display_name` is used in error messages.

        Podman creates the interface only for the first container, so it is created here if missing.
        """
        try:
            created = await self._engine.create_network(desired)
        # Not the task's fault: propagate, so that the task waits for the engine.
        except EngineUnavailable:
            raise
        except EngineError as error:
            message, kind = " ".join(str(error).split()), "macvlan interface" if desired.parent else "bridge"
            hint = (
                " (the engine's firewall rules were flushed; restart the engine)"
                if _MISSING_CHAIN_MESSAGE in message
                else ""
            )
            raise SandboxError(
                f"cannot create the {kind} for network {display_name}{hint}: {message}"
            ) from error
        if not created.parent:
            with suppress(OSError):  # the next reconcile pass reports it as missing
                await self._host.ensure_bridge(created)
        self._networks[created.name] = created
        return created

    async def _release_subnet(self, subnet: str, is_used: Callable[[str], bool]) -> None:
        """Remove the unused bridges that overlap the subnet, and wait for the removal of the others.

        The managers may reallocate a deleted network's subnet before its bridge has been removed. After a
        reboot, such a bridge has no task left whose removal would remove it.
        """
        requested = IPv4Network(subnet, strict=False)

        def find_overlapping() -> list[str]:
            return [
                network.labels[NETWORK_LABEL]
                for network in self._networks.values()
                if network.name != GATEWAY_BRIDGE
                and network.subnet
                and IPv4Network(network.subnet, strict=False).overlaps(requested)
            ]

        for key in find_overlapping():
            await self.remove_unused(key, is_still_used=partial(is_used, key))
        with suppress(TimeoutError):
            async with asyncio.timeout(SUBNET_RELEASE_TIMEOUT):
                await self._removed.wait_until(lambda _: not find_overlapping())

    async def _check_route_overlap(self, network: OverlayNetwork, bridge: str) -> None:
        """Raise SandboxError if the subnet overlaps a route of this host."""
        routes, names = await self._host.get_host_routes()
        own_indexes = [index for index, name in names.items() if name == bridge]
        route = find_overlapping_route(network.subnet, routes, own_indexes)
        if route is not None:
            interface = names.get(route.device, "an unknown interface")
            raise SandboxError(
                f"cannot set up network {network.name}: subnet {network.subnet} overlaps host route "
                f"{route.destination} on {interface} and would disconnect the node. Recreate the network "
                "with a different --subnet"
            )

    async def _enable_ipv6(self, network: OverlayNetwork, mtu: int) -> None:
        """Enable IPv6 forwarding. Raises SandboxError if that is unsafe for the host or cannot work."""
        if 0 < mtu < MIN_IPV6_MTU:
            raise SandboxError(
                f"cannot enable IPv6 on network {network.name}: the MTU available between nodes is {mtu}, "
                f"but IPv6 requires at least {MIN_IPV6_MTU}. Increase the MTU of the host interface"
            )
        problem = await self._host.enable_ipv6_forwarding(network.ipv6_subnet)
        if problem:
            raise SandboxError(f"cannot enable IPv6 on network {network.name}: {problem}")

    async def remove_unused(self, key: str, *, is_still_used: Callable[[], bool]) -> bool:
        """Remove a bridge if it is unused, and return True if it no longer exists.

        `key` is a network ID or the gateway bridge's name.
        """
        name = GATEWAY_BRIDGE if key == GATEWAY_BRIDGE else engine_network_name_for(key)
        async with self._get_lock(name):
            # Recheck under the lock: a task may have been added while we waited.
            if self._is_host_shutting_down or is_still_used() or not await self._engine.remove_network(name):
                return False
            await self._forget(name)
            return True

    async def sweep(self, is_used: Callable[[str], bool]) -> Sequence[str]:
        """Remove bridges that no task uses, such as those left by a killed daemon.

        Returns the keys of the bridges that other containers still use.
        """
        keys = (network.labels[NETWORK_LABEL] for network in self._networks.values() if network.gateway)
        unused = [key for key in keys if not is_used(key)]
        remaining = []
        for key in unused:
            if not await self.remove_unused(key, is_still_used=partial(is_used, key)):
                remaining.append(key)
        return remaining

    def record_departure(self, network_ids: Collection[Id]) -> None:
        """Note that a container may have left these networks, and the gateway bridge."""
        self._without_stale_endpoints -= {GATEWAY_BRIDGE, *map(engine_network_name_for, network_ids)}

    async def remove_stale_endpoints(self) -> None:
        """Release what departed containers left on the networks. Raises EngineError."""
        for name in sorted(self._networks.keys() - self._without_stale_endpoints):
            # Added first, so that a departure during the check causes another one.
            self._without_stale_endpoints.add(name)
            try:
                await self._engine.remove_stale_endpoints(name)
            except BaseException:
                self._without_stale_endpoints.discard(name)
                raise

    async def connect_container(
        self, container: ContainerState, desired: Sequence[EngineNetwork]
    ) -> ContainerState:
        """Connect a running container to any desired networks that it lacks, and return its new state.

        The container may have been adopted from Docker Swarm or disconnected by an administrator. Interfaces
        of networks that no longer exist are removed first. Raises EngineError or OSError.
        """
        container = await self._connect_missing(container, desired)
        # A task that started without published ports keeps its default route and its connections on the
        # engine's bridge, where replies would not be routed back to the node that the client connected to.
        address, gateway = container.addresses.get(GATEWAY_BRIDGE), self.gateways.get(GATEWAY_BRIDGE)
        has_other_networks = container.addresses.keys() - {network.name for network in desired}
        if address and gateway and has_other_networks and container.pid:
            await self._host.route_replies(container.pid, address, gateway)
        return container

    async def _connect_missing(
        self, container: ContainerState, desired: Sequence[EngineNetwork]
    ) -> ContainerState:
        missing = [network for network in desired if network.name not in container.addresses]
        if not missing or not container.pid:
            return container
        stale_networks = [name for name in container.addresses if not await self._engine.has_network(name)]
        if stale_networks:
            await self._host.remove_interfaces(
                container.pid, {container.addresses[name] for name in stale_networks}
            )
        addresses = {
            name: address for name, address in container.addresses.items() if name not in stale_networks
        }
        for network in missing:
            addresses[network.name] = await self._engine.connect(container.id, network)
        await self._host.set_derived_macs(
            container.pid, {network.address for network in missing if network.address and not network.is_lan}
        )
        for name in stale_networks:
            await self._engine.force_disconnect(container.id, name)
        return replace(container, addresses=addresses)

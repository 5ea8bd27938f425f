"""Bridge networks for nodes without dockerd.

Networks are recorded in files and set up with netlink and nftables. Only the files survive a reboot;
`restore` recreates the rest.
"""

import asyncio
import os
import shutil
from collections.abc import AsyncGenerator, Collection, Mapping, Sequence
from pathlib import Path

import msgspec
from msgspec.structs import replace

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import run_shielded
from shoal_common.api.specs import DNSConfig, PortConfig
from shoal_common.kernel import netns
from worker.engines.containerd import interfaces
from worker.engines.containerd.host_ports import HostPortAllocator, PortSockets
from worker.engines.containerd.ipam import AddressAllocator, create_exclusive
from worker.engines.containerd.network_plan import (
    NFT_TABLE,
    ContainerInterface,
    find_default_route_interface,
    find_free_subnet,
    host_veth_prefix,
    plan_interface,
    render_nft_rules,
)
from worker.engines.containerd.orphans import run_host_command
from worker.engines.host_dns import EMPTY_DNS_CONFIG, merge_inherited_dns, read_host_resolv_conf
from worker.interfaces import (
    CONTAINER_MODE_PREFIX,
    AttachedContainer,
    BridgeNetwork,
    EngineError,
    EngineNetwork,
    RemovedExternally,
)

DEFAULT_NETWORK = "bridge"
"""Used by tasks that specify no network."""
_DEFAULT_BRIDGE = "shoal0"
_IP_FORWARD_SYSCTL = Path("/proc/sys/net/ipv4/ip_forward")
_BRIDGELESS_NETWORKS = ("host", "none")
_INTERFACES_FILE = "interfaces.json"
"""File in a container's directory that lists the interfaces to create when it starts."""


class ContainerNetwork(msgspec.Struct, frozen=True, kw_only=True):
    """A container's network namespace and interfaces."""

    path: str = ""
    """Network namespace path, `host`, or empty if the runtime creates the namespace."""
    interfaces: tuple[ContainerInterface, ...] = ()
    shared_addresses: tuple[str, ...] = ()
    """Addresses of the container whose namespace is joined."""
    connects_on_start: bool = False
    """True if the container has a fixed address, which it holds only while it runs, as in Docker.

    A stateful replica's next task is created with the address that the previous task is still using.
    """

    @property
    def addresses(self) -> tuple[str, ...]:
        return self.shared_addresses or tuple(interface.address for interface in self.interfaces)

    @property
    def gateway(self) -> str:
        """Default gateway address, or empty."""
        default = find_default_route_interface(self.interfaces)
        return "" if default is None else default.network.gateway


class ContainerdNetworks:
    """Implements `worker.interfaces.EngineNetworks`."""

    def __init__(self, directory: Path, clock: Clock, *, default_dns: DNSConfig = EMPTY_DNS_CONFIG) -> None:
        """`default_dns` applies to all containers."""
        self.default_dns = default_dns
        self._clock = clock
        self._directory = directory
        self.addresses = AddressAllocator(directory)
        self.ports = HostPortAllocator(directory.with_name("ports"))
        self.sockets = PortSockets()
        self._lock = asyncio.Lock()

    # -- networks --------------------------------------------------------------------------------------------
    async def create_network(self, network: BridgeNetwork) -> BridgeNetwork:
        """Return the network, creating it if it does not exist."""
        async with self._lock:
            # Several tasks may request the same new network concurrently.
            return self._load_network(network.name) or await self._create_network(network)

    async def _create_network(self, requested: BridgeNetwork) -> BridgeNetwork:
        """Create a bridge network, choosing a free subnet if none is specified."""
        if not requested.subnet:
            in_use = [
                # A bridge that overlaps a routed subnet would cut the host off from it.
                *await asyncio.to_thread(interfaces.list_routed_subnets),
                *(network.subnet for network in self._load_networks()),
            ]
            subnet = find_free_subnet(in_use)
            requested = replace(requested, subnet=str(subnet), gateway=str(subnet[1]))
        await _ensure_bridge(requested)
        directory = self._directory / requested.name
        (directory / "addresses").mkdir(parents=True, exist_ok=True)
        # Written last, because this file marks the network as complete.
        (directory / "network.json").write_bytes(msgspec.json.encode(requested))
        await self._apply_rules()
        return requested

    async def restore(self) -> None:
        """Recreate bridges and rules after a reboot."""
        async with self._lock:
            if networks := self._load_networks():
                for network in networks:
                    await _ensure_bridge(network)
                await self._apply_rules()

    async def _apply_rules(self) -> None:
        """Install the nftables rules for all networks and ports, and reserve the ports on the host."""
        ports = self.ports.list_all()
        # Bind first, because the rules would divert traffic from a process that holds the port.
        self.sockets.sync(ports)
        _enable_ip_forwarding()
        # nft applies the whole input atomically.
        await run_host_command("nft", "-f", "-", input_text=render_nft_rules(self._load_networks(), ports))
        self.sockets.listen()

    async def remove_network(self, name: str) -> bool:
        """Remove a network. Returns False if a container still uses it."""
        async with self._lock:
            network = self._load_network(name)
            if network is None:
                return True
            if any((self._directory / name / "addresses").iterdir()):
                return False
            for file in ("network.json", "last"):
                (self._directory / name / file).unlink(missing_ok=True)
            (self._directory / name / "addresses").rmdir()
            (self._directory / name).rmdir()
            await asyncio.to_thread(interfaces.delete_bridge, network.bridge)
            await self._apply_rules()
            return True

    async def purge(self) -> None:
        """Remove all bridges and rules. All containers must have been removed first."""
        async with self._lock:
            for network in self._load_networks():
                await asyncio.to_thread(interfaces.delete_bridge, network.bridge)
            shutil.rmtree(self._directory, ignore_errors=True)
            self.addresses.invalidate_cache()
            await run_host_command(
                "nft", "-f", "-", input_text=f"table {NFT_TABLE}\ndelete table {NFT_TABLE}\n"
            )

    async def list_networks(self, label: str) -> Sequence[BridgeNetwork]:
        return [network for network in self._load_networks() if label in network.labels]

    async def get_default_dns(self) -> DNSConfig:
        """Return the DNS settings for containers that specify none."""
        return merge_inherited_dns(self.default_dns, await asyncio.to_thread(read_host_resolv_conf))

    async def list_lan_configs(self) -> None:
        return None

    async def has_network(self, name: str) -> bool:
        return name in (DEFAULT_NETWORK, *_BRIDGELESS_NETWORKS) or self._load_network(name) is not None

    def _load_network(self, name: str) -> BridgeNetwork | None:
        """Read a network's record, or return None."""
        try:
            return msgspec.json.decode(
                (self._directory / name / "network.json").read_bytes(), type=BridgeNetwork
            )
        except OSError, msgspec.DecodeError:
            return None

    def _load_networks(self) -> list[BridgeNetwork]:
        names = os.listdir(self._directory) if self._directory.exists() else []
        return [network for name in sorted(names) if (network := self._load_network(name)) is not None]

    # -- container attachment --------------------------------------------------------------------------------
    async def allocate(self, container_id: str, requested: Sequence[EngineNetwork]) -> ContainerNetwork:
        """Choose a new container's addresses. Raises RemovedExternally if a network does not exist."""
        names = {network.name for network in requested}
        # The runtime creates an empty namespace.
        if names <= {"none"}:
            return ContainerNetwork()
        if "host" in names:
            return ContainerNetwork(path="host")
        if requested[0].name.startswith(CONTAINER_MODE_PREFIX):
            return self._get_shared_network(requested[0].name.removeprefix(CONTAINER_MODE_PREFIX))
        planned = [
            await self._plan_interface(container_id, network, index)
            for index, network in enumerate(requested)
        ]
        return ContainerNetwork(
            path=str(netns.NETNS_DIR / netns_name(container_id)),
            interfaces=tuple(planned),
            connects_on_start=any(network.address for network in requested),
        )

    def _get_shared_network(self, container_id: str) -> ContainerNetwork:
        """Return another container's network for a sidecar to join.

        The named namespace exists only while that container runs. If it is missing, there is no fallback.
        """
        path = netns.NETNS_DIR / netns_name(container_id)
        if not path.exists():
            raise EngineError(
                "cannot start the sidecar: its main task has no network namespace to join. On containerd "
                "nodes, use --network host or none for both services"
            )
        return ContainerNetwork(
            path=str(path), shared_addresses=tuple(self.addresses.get(container_id).values())
        )

    async def create_namespace(self, container_id: str, network: ContainerNetwork, directory: Path) -> None:
        """Create a new container's interfaces, or save their settings in its `directory` for `activate`."""
        if network.connects_on_start:
            create_exclusive(directory / _INTERFACES_FILE, msgspec.json.encode(network.interfaces))
        elif network.interfaces:
            await _connect_namespace(container_id, network.interfaces, create_namespace=True)

    async def activate(self, container_id: str, directory: Path) -> None:
        """Claim the addresses and create the interfaces of a container that connects on start.

        The container must not be running. Raises EngineError if an address is still in use.
        """
        if not (directory / _INTERFACES_FILE).exists():
            return
        try:
            saved = (directory / _INTERFACES_FILE).read_bytes()
            planned = msgspec.json.decode(saved, type=tuple[ContainerInterface, ...])
        except msgspec.DecodeError as error:  # truncated by a power failure
            raise RemovedExternally(f"the network settings of container {container_id} are lost") from error
        if (netns.NETNS_DIR / netns_name(container_id)).exists():  # left by an interrupted start
            await self.release(container_id)
        for interface in planned:
            network = self._load_network(interface.network.name)
            if network is None:
                raise RemovedExternally(f"network {interface.network.name} not found")
            await _ensure_bridge(network)
            await self._claim_address(container_id, interface)
        await _connect_namespace(container_id, planned, create_namespace=True)

    async def deactivate(self, container_id: str, directory: Path) -> None:
        """Undo `activate` after a failed start, so that the next task can use the addresses."""
        if (directory / _INTERFACES_FILE).exists():
            await self.release(container_id)

    async def _claim_address(self, container_id: str, interface: ContainerInterface) -> None:
        network = interface.network
        if network.name not in self.addresses.get(container_id):
            await self.addresses.allocate_when_free(network, interface.address, container_id, self._clock)

    async def _plan_interface(
        self, container_id: str, requested: EngineNetwork, index: int
    ) -> ContainerInterface:
        """Return the container's interface settings on one network. Allocates a dynamic address."""
        network = self._load_network(requested.name)
        if network is None and requested.name == DEFAULT_NETWORK:
            network = await self.create_network(BridgeNetwork(name=DEFAULT_NETWORK, bridge=_DEFAULT_BRIDGE))
        if network is None:
            raise RemovedExternally(f"network {requested.name} not found")
        # Bridges do not survive a reboot.
        await _ensure_bridge(network)
        address = requested.address or self.addresses.allocate(network, "", container_id)
        return plan_interface(network, requested, address, index=index, container_id=container_id)

    async def release(self, container_id: str) -> None:
        """Release the network resources of a container that has exited or was removed.

        The interfaces are deleted explicitly, because sidecars may keep the namespace alive.
        """
        await self.unpublish(container_id)
        await run_shielded(asyncio.to_thread(_delete_namespace, container_id))
        # Release the addresses last, because a new container may be waiting for them.
        self.addresses.release(container_id, *self.addresses.get(container_id))

    async def publish(self, container_id: str, requested: Sequence[PortConfig]) -> None:
        """Publish the ports of a container that is about to start.

        Raises EngineError if a port is in use. Does nothing with host networking.
        """
        if requested and (addresses := self.addresses.get(container_id)):
            async with self._lock:
                # Any network works, because the host is on every bridge.
                name, address = next(iter(addresses.items()))
                self.ports.allocate(container_id, address, requested)
                try:
                    self._check_port_conflicts(container_id)
                    if (network := self._load_network(name)) is not None:
                        interfaces.enable_route_localnet(network.bridge)
                    await self._apply_rules()
                except EngineError:
                    # Roll back, so that this container's ports do not end up in the shared rules.
                    self.ports.release(container_id)
                    self.sockets.sync(self.ports.list_all())
                    raise

    def _check_port_conflicts(self, container_id: str) -> None:
        """Raise EngineError if another process holds one of the container's ports.

        Running containers keep their ports, even if another process bound them while the daemon was down.
        """
        for port, reason in self.sockets.sync(self.ports.list_all()).items():
            if port.container_id == container_id:
                raise EngineError(
                    f"Bind for {port.host_ip or '0.0.0.0'}:{port.published} failed: {reason} by another "
                    "process on this host",
                    code="port_conflict",
                    port=port.published,
                )

    async def unpublish(self, container_id: str) -> None:
        """Release the ports of an exited container."""
        if self.ports.release(container_id):
            async with self._lock:
                await self._apply_rules()

    async def connect(self, container_id: str, network: EngineNetwork) -> str:
        """Connect a running container to an additional network and return its address."""
        addresses = self.addresses.get(container_id)
        if network.name in addresses:
            return addresses[network.name]
        interface = await self._plan_interface(container_id, network, len(addresses))
        await self._claim_address(container_id, interface)
        await _connect_namespace(container_id, [interface], create_namespace=False)
        return interface.address

    async def force_disconnect(self, container_id: str, name: str) -> None:
        self.addresses.release(container_id, name)

    async def remove_stale_endpoints(self, name: str) -> None:
        """No-op: only dockerd has endpoints."""

    # The parameter is required by the interface.
    async def list_attached(
        self,
        networks: Collection[str],  # noqa: ARG002
        container_ids: Collection[str] = (),  # noqa: ARG002
    ) -> Sequence[AttachedContainer]:
        """Return an empty list. Standalone containers belong to dockerd and use its networks."""
        return []

    async def inspect_attached(self, reference: str) -> AttachedContainer | None:  # noqa: ARG002
        return None

    async def connect_attached(self, container_id: str, network: str, settings: Mapping[str, object]) -> None:  # noqa: ARG002
        raise EngineError("standalone containers require dockerd")

    async def watch_attached(self) -> AsyncGenerator[None]:
        """Yield once, then block: there are no standalone containers to watch."""
        yield
        await asyncio.Event().wait()


def netns_name(container_id: str) -> str:
    """Return the namespace name as shown by `ip netns`."""
    return f"shoal-{container_id[:24]}"


async def _connect_namespace(
    container_id: str, planned: Sequence[ContainerInterface], *, create_namespace: bool
) -> None:
    await run_shielded(
        asyncio.to_thread(
            interfaces.connect_namespace, netns_name(container_id), planned, create_namespace=create_namespace
        )
    )


def _delete_namespace(container_id: str) -> None:
    """Blocking: both steps wait for locks of the whole kernel, which can take seconds on a busy host."""
    interfaces.delete_veths(host_veth_prefix(container_id))
    netns.delete_netns(netns_name(container_id))


async def _ensure_bridge(network: BridgeNetwork) -> None:
    """Create the bridge if it does not exist, for example after a reboot."""
    if not interfaces.interface_exists(network.bridge):
        await asyncio.to_thread(interfaces.create_bridge, network)


def _enable_ip_forwarding() -> None:
    """Enable IP forwarding, as dockerd does, so that packets can leave the bridges."""
    if _IP_FORWARD_SYSCTL.read_text().strip() != "1":
        _IP_FORWARD_SYSCTL.write_text("1")

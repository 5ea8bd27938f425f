"""A datapath that carries nothing."""

import asyncio
from collections.abc import Collection, Mapping

from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import DataKey
from shoal_common.kernel.routes import Route
from worker.data_plane.bridges import BridgeManager
from worker.data_plane.datapath import ReconcileResult
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.interfaces import BridgeNetwork


class FakeDatapath:
    """Notes what it is to hold, and answers what a test wants."""

    can_enter_namespaces = True
    underlay_mtu = 1500

    def __init__(self, no_overlays: str = "") -> None:
        self.no_overlay_reason = no_overlays
        self.held: list[NodeNetworkState] = []
        self.gateways: dict[Id, str] = {}
        """Where names were answered in the last round."""
        self.keys: tuple[DataKey, ...] | None = None
        self.result = ReconcileResult(complete=True)
        self.failures: list[OSError] = []
        """What the kernel says to the next rounds."""
        self.cleared = False
        self.removed: set[str] = set()
        self.relayed: dict[tuple[str, str], int] = {}
        self.begun: asyncio.Event | None = None
        """For one round that sets it and never ends."""
        self.makes, self.may_make = asyncio.Event(), asyncio.Event()
        """A bridge; the first is set by the datapath."""
        self.may_make.set()

    async def open(self) -> None:
        return

    async def close(self) -> None:
        return

    async def clear(self, mark_base: int) -> None:
        self.cleared = mark_base > 0

    async def run(self) -> None:
        await asyncio.get_running_loop().create_future()

    async def get_relayed_bytes(self) -> Mapping[tuple[str, str], int]:
        return self.relayed

    async def wait_for_firewall(self, *, setup_only: bool) -> bool:
        return False

    async def wait_for_disruption(self) -> None:
        await asyncio.get_running_loop().create_future()

    async def get_host_routes(self) -> tuple[list[Route], Mapping[int, str]]:
        return [], {}

    async def enable_ipv6_forwarding(self, subnet: str) -> str:
        return ""

    async def ensure_bridge(self, desired: BridgeNetwork) -> None:
        self.makes.set()
        await self.may_make.wait()

    async def remove_bridge(self, name: str) -> None:
        return

    async def remove_interfaces(self, pid: int, addresses: Collection[str]) -> None:
        self.removed |= set(addresses)

    async def route_replies(self, pid: int, address: str, gateway: str) -> None:
        return

    async def set_derived_macs(self, pid: int, addresses: Collection[str]) -> None:
        return

    async def apply(
        self,
        state: NodeNetworkState,
        bridges: BridgeManager,
        *,
        data_keys: tuple[DataKey, ...] | None,
        recheck: bool,
    ) -> ReconcileResult:
        self.held.append(state)
        self.gateways = bridges.gateways
        self.keys = data_keys
        if self.failures:
            raise self.failures.pop()
        if self.begun is not None:
            begun, self.begun = self.begun, None
            begun.set()
            await asyncio.get_running_loop().create_future()
        await asyncio.sleep(0)
        return self.result

    async def wait_for_pending_connections(self) -> None:
        return

"""The `Datapath` interface, which applies a node's network state to packet forwarding.

There are kernel and userspace implementations. Logic common to both is in `plane`.
"""

from collections.abc import Collection, Mapping
from typing import Protocol

import msgspec

from shoal_common.api.ids import Id
from shoal_common.api.network.endpoint import DataKey
from shoal_common.api.values import Value
from worker.data_plane.bridges import BridgeManager, HostInterfaces
from worker.data_plane.kernel.conntrack import TaskClient
from worker.data_plane.plan.node_state import NodeNetworkState
from worker.data_plane.plan.service_state import ServiceState

DNS_UNAVAILABLE_PREFIX = "DNS resolution is unavailable on this node: "


class ReconcileResult(Value, frozen=True, kw_only=True):
    """The outcome of one reconcile pass."""

    complete: bool = False
    """True if everything that other nodes depend on is applied, so the endpoint version can be acknowledged.

    Task errors do not count: such a task has just exited, or is failed separately.
    """
    network_errors: Mapping[Id, str] = msgspec.field(default={}, name="Networks")
    """Why each listed network is unusable on this node."""
    task_errors: Mapping[Id, str] = msgspec.field(default={}, name="Tasks")
    """Why each listed task's namespace could not be programmed."""
    egress_error: str = ""
    """Why the tasks' egress lists may not be in force."""
    other_errors: tuple[str, ...] = msgspec.field(default=(), name="Problems")
    """Failures that are only logged. The next pass retries."""
    host_problems: tuple[str, ...] = msgspec.field(default=(), name="Trouble")
    """Problems to report to the cluster's users."""
    firewalled: bool = msgspec.field(default=False, name="Deaf")
    """True if the host firewall drops other nodes' traffic to local tasks, so they should prefer other
    backends.
    """
    affinity_slots: Mapping[int, Collection[int]] = msgspec.field(default={}, name="Seats")
    """Task numbers for each HTTP ingress port with session affinity, as planned in `plan.published_ports`."""
    services: ServiceState | None = None
    """The backends that are now in effect, which HTTP ingress must follow. None if that is unknown."""


class Datapath(HostInterfaces, Protocol):
    """Packet forwarding for one node.

    `apply` and `clear` must not be called concurrently. `clear` and `close` may be called without `open`.
    """

    no_overlay_reason: str
    """Why overlay networks, VIPs and service DNS are unavailable on this node; empty if they are available.
    """
    can_enter_namespaces: bool
    """Whether the daemon may open sockets in the network namespace of a task."""

    @property
    def underlay_mtu(self) -> int:
        """The MTU between nodes, used to size bridges. 0 selects the engine's default."""

    async def open(self) -> None:
        """Take over from the node's previous datapath."""

    async def close(self) -> None:
        """Release the daemon's resources. Forwarding continues."""

    async def clear(self, mark_base: int) -> None:
        """Remove all Shoal networking from the host when the node leaves the cluster. Raises OSError."""

    async def run(self) -> None:
        """Run the datapath's in-daemon work until canceled."""

    async def wait_for_disruption(self) -> None:
        """Wait until a helper process exits or another process modifies the programmed state."""

    async def wait_for_firewall(self, *, setup_only: bool) -> bool:
        """Wait a few seconds at most for the firewall check that `apply` began. True means news for `apply`.

        With `setup_only`, wait only while a new bridge may lack its rules.
        """

    async def apply(
        self,
        state: NodeNetworkState,
        bridges: BridgeManager,
        *,
        data_keys: tuple[DataKey, ...] | None,
        recheck: bool,
    ) -> ReconcileResult:
        """Program the node to match `state`.

        With `recheck`, the actual kernel state is read first. `data_keys` are the keys for encrypted
        networks, or None until a manager has sent them.
        """

    async def get_relayed_bytes(self) -> Mapping[tuple[str, str], int]:
        """Return the bytes relayed between other nodes, keyed by their (source, destination) WireGuard
        addresses.
        """

    async def list_blocked(self, task_id: Id) -> list[str]:
        """Return the names and addresses that a task's egress list has recently refused."""

    async def find_clients(self, address: str, ports: Collection[int]) -> list[TaskClient] | None:
        """Return the connections to a local task through these ports, if known."""

    async def find_outgoing_port(self, source: tuple[str, int], destination: tuple[str, int]) -> int | None:
        """Return the source port with which a connection of this host arrives at another node, if known."""

    async def wait_for_pending_connections(self) -> None:
        """Wait until in-flight connections have reached their tasks, so that they can be counted."""

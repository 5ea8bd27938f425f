"""Control messages between the daemon and the userspace load balancer."""

import msgspec

from shoal_common.api.values import Value
from worker.data_plane.plan.published_ports import Port, PublishedPort, SshListener

PROTOCOL = 3
"""Increment when the messages change. A process with a different version is replaced."""


class BalancerPlan(Value, frozen=True, kw_only=True, tag="balance"):
    """The complete load balancer configuration. Each plan replaces the previous one."""

    local_address: str = msgspec.field(default="", name="Me")
    """This node's data path address, used as the source of relayed connections. If empty, the route
    determines the source.
    """
    port: int = 4789
    """The data path port (TCP and UDP) on which userspace nodes relay traffic to each other."""
    published: tuple[PublishedPort, ...] = ()
    """In these ports, other nodes are identified by their data path addresses."""
    userspace_peers: tuple[str, ...] = msgspec.field(default=(), name="Relays")
    """Addresses of the other nodes that use the userspace datapath."""
    kernel_peers: tuple[str, ...] = msgspec.field(default=(), name="Linked")
    """Addresses of the nodes that use the kernel datapath. They are reached on the published port itself."""
    ssh_listeners: frozenset[SshListener] = frozenset()
    lost_ports: frozenset[tuple[str, int]] = frozenset()
    """Destinations whose connections must be reset. See `LostTask.ports`. An older process ignores them."""


class BalancerReport(Value, frozen=True, kw_only=True):
    """The load balancer's response to a plan."""

    port_errors: tuple[tuple[Port, str], ...] = msgspec.field(default=(), name="Taken")
    """Ports that could not be bound, each with the owning process or an error message."""
    relay_error: str = msgspec.field(default="", name="Relay")
    """The reason that other nodes cannot relay to this node, or empty if they can."""

"""Whether the nodes that accept a service's traffic can reach its tasks. Pure.

Every node accepts the traffic of a port on the routing mesh, and the ingress nodes accept that of a hostname.
Each of them probes the nodes that have tasks, and reports those that don't respond (`peer_monitor` in the
worker). A node that is away neither accepts traffic nor has a current report.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from manager.queries.availability.serving import is_serving
from manager.queries.nodes.silence import is_marked_away
from manager.queries.services.sites import get_allocated_routes
from manager.store.memo import cache_latest
from manager.store.snapshot import Snapshot
from manager.web.routes import find_ingress_port_conflict, group_failed_ingress_nodes, list_ingress_nodes
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Service
from shoal_common.api.specs import PortConfig
from shoal_common.api.states import NodeState
from shoal_common.text.humanize import format_count


class MeshPath(NamedTuple):
    """The way from a node that accepts a service's traffic to the nodes of its tasks."""

    node: Node
    targets: frozenset[Id]

    @property
    def is_cut(self) -> bool:
        return self.targets.issubset(self.node.description.unreachable)


def iter_mesh_paths(snapshot: Snapshot, service: Service, nodes: Iterable[Node]) -> Iterator[MeshPath]:
    """Yield the paths of those `nodes` that accept the service's traffic, but have none of its tasks."""
    published = () if service.endpoint is None else service.endpoint.ports
    ports = [port for port in published if port.publish_mode != "host"]
    has_hostname = any(route.port for route in get_allocated_routes(service))
    if not (ports or has_hostname) or not (targets := find_serving_nodes(snapshot, service)):
        return
    proxies = find_proxy_nodes(snapshot) if has_hostname else frozenset()
    for node in nodes:
        accepts = node.id in proxies or any(_listens(node, port) for port in ports)
        if accepts and node.id not in targets and _is_present(node) and node.description.in_routing_mesh:
            yield MeshPath(node, targets)


def explain_unreachable(snapshot: Snapshot, service: Service) -> str:
    """Return why some of the service's traffic can't arrive, or ""."""
    if not (reporters := _list_reporters(snapshot)):
        return ""
    if not (paths := [path for path in iter_mesh_paths(snapshot, service, reporters) if path.is_cut]):
        return ""
    sources = _describe_nodes([path.node for path in paths])
    targets = _describe_nodes([snapshot.nodes[key] for key in paths[0].targets])
    return (
        f"its traffic through {sources} is lost, because the connection to its tasks on {targets} is blocked"
    )


def find_serving_nodes(snapshot: Snapshot, service: Service) -> frozenset[Id]:
    tasks = snapshot.select_tasks(service.id, lambda task: task.is_desired and task.is_ready)
    return frozenset(task.node_id for task in tasks if is_serving(snapshot, task))


@cache_latest
def find_proxy_nodes(snapshot: Snapshot) -> frozenset[Id]:
    """Return the nodes that are serving hostnames."""
    if find_ingress_port_conflict(snapshot):
        return frozenset()
    failed = {node.id for nodes in group_failed_ingress_nodes(snapshot).values() for node in nodes}
    return frozenset(node.id for node in list_ingress_nodes(snapshot) if _is_present(node)) - failed


@cache_latest
def _list_reporters(snapshot: Snapshot) -> Sequence[Node]:
    return [node for node in snapshot.nodes.values() if node.description.unreachable]


def _is_present(node: Node) -> bool:
    return node.status.state is NodeState.READY and not is_marked_away(node)


def _listens(node: Node, port: PortConfig) -> bool:
    """Which node has any other address is unknown."""
    return port.host_ip in ("", node.status.addr) or port.host_ip.startswith("127.")


def _describe_nodes(nodes: Sequence[Node]) -> str:
    first, *others = sorted(node.called for node in nodes)
    return f"node {first} and {format_count(len(others), 'other')}" if others else f"node {first}"

"""`/nodes`: list, inspect, update and remove nodes.

State that is not in the store, such as the current leader, comes from the managers' live view of each other.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.filters import Filters
from node_agent.docker_api.http.listeners import describe_peer
from node_agent.docker_api.http.messages import ApiRequest, ApiResponse, json_response
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.cluster.setting_labels import keep_omitted_settings
from node_agent.docker_api.resources.cluster.swarm import issuer_info
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.lists import encode_list_response
from node_agent.docker_api.resources.requests import (
    convert_json,
    parse_version_param,
    reject_future_version,
    resolve_object,
    sort_by_creation,
)
from node_agent.docker_api.resources.views import views
from node_agent.docker_api.resources.views.node_topology import (
    nat_addresses_by_node,
    relays_to_json,
    wireguard_to_json,
)
from shoal_common.api.commands import RemoveNode, UpdateNode
from shoal_common.api.errors import InvalidArgument, InvalidValue, NotFound
from shoal_common.api.ids import Id
from shoal_common.api.labels import DRAIN_LABELS
from shoal_common.api.objects import Node
from shoal_common.api.specs import NodeSpec
from shoal_common.api.states import Availability, Kind, NodeMembership, Role

log = logging.getLogger(__name__)


class NodeHandlers:
    """Handlers for the `/nodes` endpoints."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm = swarm

    def routes(self) -> Sequence[Route]:
        return (
            Route("GET", "/nodes", self.list, role="view"),
            Route("GET", "/nodes/{id}", self.inspect, role="view"),
            Route("POST", "/nodes/{id}/update", self.update),
            Route("DELETE", "/nodes/{id}", self.remove),
        )

    async def list(self, request: ApiRequest) -> ApiResponse:
        """List the nodes that match Docker's filters, in creation order."""
        filters = request.query.get_filters("id", "label", "node.label", "membership", "name", "role")
        _validate_filter_values(filters.get("role"), Role, "role")
        _validate_filter_values(filters.get("membership"), NodeMembership, "membership")
        snapshot = await self._swarm.read()
        managers, issuer = self._swarm.managers(), _tls_info(snapshot)
        nat_addresses = nat_addresses_by_node(snapshot.nodes.values())
        matching = [node for node in sort_by_creation(snapshot.nodes.values()) if _matches(node, filters)]
        node_views = (
            views.node_to_json(
                node, managers, tls_info=issuer, wireguard=wireguard_to_json(node, nat_addresses)
            )
            for node in matching
        )
        return await encode_list_response(node_views, snapshot)

    async def inspect(self, request: ApiRequest) -> ApiResponse:
        """Inspect a node. `self` refers to the local node, as `docker node inspect self` expects."""
        snapshot = await self._swarm.read()
        reference = request.params["id"]
        if reference == "self":
            reference = self._swarm.node_id
        node: Node = resolve_object(snapshot, Kind.NODE, reference)
        wireguard = wireguard_to_json(node, nat_addresses_by_node(snapshot.nodes.values()))
        if wireguard is not None:
            wireguard["Relays"] = relays_to_json(node, snapshot)
        return json_response(
            views.node_to_json(
                node, self._swarm.managers(), tls_info=_tls_info(snapshot), wireguard=wireguard
            )
        )

    async def update(self, request: ApiRequest) -> ApiResponse:
        """Update a node's role, availability and labels.

        The leader rejects the update if the node has changed since `version`.
        """
        version = parse_version_param(request, "node")
        spec = parse_node_spec(await request.json(dict[str, Any]))
        node = await self._resolve_node(request)
        reject_future_version(version, node.version, f"node {node.id}")
        current = node.spec.labels
        if spec.availability is not Availability.DRAIN:
            current = {key: value for key, value in current.items() if key not in DRAIN_LABELS}
        spec = replace(spec, labels=keep_omitted_settings(request, spec.labels, current))
        # The leader deduplicates retries by request ID.
        request_id = self._swarm.generate_id()
        await self._swarm.execute(UpdateNode(request_id=request_id, id=node.id, version=version, spec=spec))
        return ApiResponse(status=200)

    async def remove(self, request: ApiRequest) -> ApiResponse:
        """Remove a node from the cluster. Removing a responsive node requires `force`."""
        node = await self._resolve_node(request, for_removal=True)
        outcome = await self._swarm.execute(RemoveNode(id=node.id, force=request.query.get_bool("force")))
        client, hostname = describe_peer(request.peer), node.description.hostname
        log.info("%s removed node %s (%s) from the swarm", client, hostname, node.id)
        # Docker's response has no body, and its clients ignore one.
        return (
            json_response({"Warnings": list(outcome.warnings)})
            if outcome.warnings
            else ApiResponse(status=200)
        )

    async def _resolve_node(self, request: ApiRequest, *, for_removal: bool = False) -> Node:
        """Resolve the node to modify. As in Docker, `self` is valid only for reads."""
        reference = request.params["id"]
        if reference == "self":
            raise NotFound("node self not found", code="not_found", kind="node", name="self")
        node: Node = resolve_object(await self._swarm.read(), Kind.NODE, reference, for_removal=for_removal)
        return node


class UnreachableNodeHandlers:
    """Lists the nodes that a change has not reached, by the names that the caller can see."""

    def __init__(self, swarm: Swarm, find: Callable[[bool], Awaitable[Collection[Id]]]) -> None:
        self._swarm, self._find = swarm, find

    def routes(self) -> Sequence[Route]:
        return (Route("GET", "/shoal/unreachable-nodes", self.list, role="view"),)

    async def list(self, request: ApiRequest) -> ApiResponse:
        unreachable = await self._find(request.query.get_bool("ping", default=True))
        snapshot = await self._swarm.read()
        # A node that left has stopped its tasks, and won't reconnect.
        nodes = [node for node in snapshot.nodes.values() if node.id in unreachable and not node.has_left]
        return json_response([{"ID": node.id, "Name": node.called} for node in sort_by_creation(nodes)])


def _matches(node: Node, filters: Filters) -> bool:
    return (
        filters.matches_prefix("id", node.id)
        and filters.matches_prefix("name", node.description.hostname)
        # Docker's `label` filter matches engine labels; `node.label` matches node spec labels.
        and filters.matches_labels(node.description.engine.labels)
        and filters.matches_labels(node.spec.labels, name="node.label")
        and filters.matches_exact("membership", node.membership.value)
        and filters.matches_exact("role", node.spec.role.value)
    )


def parse_node_spec(raw: Mapping[str, Any]) -> NodeSpec:
    """Parse a node spec.

    Role and availability are required, because defaults would demote a manager or reactivate a drained node.
    """
    # Go's JSON decoder matches field names case-insensitively, and some clients rely on that.
    fields = {name.lower(): value for name, value in raw.items()}
    for field_name, choices in (("Role", list[str](Role)), ("Availability", list[str](Availability))):
        choice = str(fields.get(field_name.lower()) or "").lower()
        if choice not in choices:
            raise InvalidValue(
                f'invalid {field_name}: "{choice}"; expected {", ".join(choices[:-1])} or {choices[-1]}',
                field_name,
                choice,
            )
        fields[field_name.lower()] = choice
    return convert_json(fields, NodeSpec)


def _validate_filter_values(values: Iterable[str], choices: Iterable[str], name: str) -> None:
    """Raise InvalidArgument if a filter has an unknown value.

    Otherwise the filter would match nothing, and the cluster would appear empty.
    """
    allowed = list(choices)
    for value in values:
        if value not in allowed:
            raise InvalidArgument(
                f"Invalid {name} filter: '{value}'; expected {' or '.join(allowed)}",
                code="invalid_filter",
                filter=name,
                value=value,
            )


def _tls_info(snapshot: Snapshot) -> dict[str, Any]:
    """Return the cluster's certificate issuer info.

    Clients report a node's TLS status as outdated if its issuer differs from the cluster's.
    """
    if snapshot.cluster is None:
        return {}
    return issuer_info(snapshot.cluster)

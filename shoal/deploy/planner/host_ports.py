"""Publishes a Compose project's `mode: host` ports on every node, as its other ports are.

Docker Compose ignores the mode, so projects use it freely. On a cluster, the port would open only on the node
that the scheduler happens to select. The routing mesh preserves the client's address, as host mode does.

A port stays in host mode if the file places the service itself, or if the mesh can't serve it. It also does
in a service that is already deployed that way, because a change of mode replaces the tasks.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from shoal.client.connection.client import Json, get_or_none
from shoal.deploy.manifest import Manifest
from shoal.deploy.planner.api import PlannerApi
from stack_specs.conversion.plan_note import PlanNote
from stack_specs.conversion.requests import ServiceRequest, copy_body

_HOST, _INGRESS = "host", "ingress"


def publish_host_ports(api: PlannerApi, manifest: Manifest, deployed: Mapping[str, Json]) -> Manifest:
    """Return the manifest with the ports converted, and with notes that say where they open."""
    candidates = [request for request in manifest.objects.services if _has_movable_host_ports(request.body)]
    # Docker's routing mesh hides the client's address.
    if not manifest.file.is_project or not candidates:
        return manifest
    converted, notes = {}, list[PlanNote]()
    for request in candidates:
        service = deployed.get(request.name)
        is_unchanged = (
            service is not None
            and _identify_host_ports(service["Spec"]) == _identify_host_ports(request.body)
            and request.stack_name not in manifest.policies.recreate
        )
        if is_unchanged or _requires_host_mode(request.body):
            notes += _describe_nodes(api, request, service)
        else:
            converted[request.name] = _convert(request)
            if len(_list_nodes(api)) != 1:
                text = "`mode: host` opens the port on every node. To limit it, add a placement constraint"
                notes.append(PlanNote(path=("services", request.stack_name, "ports"), text=text))
    services = tuple(converted.get(request.name, request) for request in manifest.objects.services)
    return replace(
        manifest, objects=replace(manifest.objects, services=services), notes=(*manifest.notes, *notes)
    )


def _list_host_ports(spec: Json) -> Sequence[dict[str, Any]]:
    ports = (spec.get("EndpointSpec") or {}).get("Ports") or ()
    return [port for port in ports if port.get("PublishMode") == _HOST]


def _identify_host_ports(spec: Json) -> set[tuple[str, int, int]]:
    return {
        (port.get("Protocol") or "tcp", port.get("PublishedPort") or 0, port.get("TargetPort") or 0)
        for port in _list_host_ports(spec)
    }


def _has_movable_host_ports(spec: Json) -> bool:
    """Return False for a global service, which runs on every node, and for ports that have no effect."""
    networks = {network["Target"] for network in spec["TaskTemplate"].get("Networks") or ()}
    is_global = (spec.get("Mode") or {}).keys() & {"Global", "GlobalJob"}
    return bool(_list_host_ports(spec)) and not is_global and not networks & {"host", "none"}


def _requires_host_mode(spec: Json) -> bool:
    """Return True for a service without a virtual IP, or one whose file selects its nodes.

    Such a port may be meant to stay closed elsewhere, or be shared with a service on another node.
    """
    constraints = (spec["TaskTemplate"].get("Placement") or {}).get("Constraints") or ()
    is_placed = any(not text.startswith("node.platform.") for text in constraints)
    return is_placed or str(spec["EndpointSpec"].get("Mode")).lower() == "dnsrr"


def _convert(request: ServiceRequest) -> ServiceRequest:
    body = copy_body(request)
    for port in _list_host_ports(body):
        port["PublishMode"] = _INGRESS
    return replace(request, body=body)


def _list_nodes(api: PlannerApi) -> Sequence[Json]:
    return get_or_none(api, "/nodes", not_found_statuses=(403, 404)) or ()


def _describe_nodes(api: PlannerApi, request: ServiceRequest, service: Json) -> Iterator[PlanNote]:
    """Yield a note that says where the ports are open, unless the cluster has a single node."""
    nodes = _list_nodes(api)
    if len(nodes) == 1:
        return
    tasks = api.list("/tasks", {"service": [service["ID"]], "desired-state": ["running"]}) if service else ()
    node_ids = {task.get("NodeID") for task in tasks}
    names = sorted(node["Description"]["Hostname"] for node in nodes if node["ID"] in node_ids)
    text = "`mode: host` opens a port only on the node that runs the container"
    if names:
        text += f", currently {', '.join(names)}"
    if not _requires_host_mode(request.body):
        text += ". Remove it to publish the port on every node"
    yield PlanNote(path=("services", request.stack_name, "ports"), text=text)

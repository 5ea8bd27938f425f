"""Builds the request for a one-off copy of a service, for `project run`.

The copy is not part of a revision, so the client plans the service itself and creates the copy directly. It
gets the same placement as the service, and the same image as its running containers unless a newer one was
pulled. It changes nothing that they use: where a local secret, config or file differs, it gets its own.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import NamedTuple

from msgspec.structs import replace

from shoal.client.connection.client import Json, escape_path_segment
from shoal.client.context import ClientContext
from shoal.client.errors import ApiError, CliError
from shoal.client.services.extensions import build_deploy_headers
from shoal.client.util.humanize import utc_now
from shoal.deploy.data import PlacementPlan
from shoal.deploy.deployed import TERMINAL_STATES, get_run_service
from shoal.deploy.pending import PendingDeployment, upload
from shoal.deploy.planner.api import HttpApi
from shoal.deploy.planner.data_locations import PIN_NODE_PREFIX
from shoal.deploy.planner.placement import apply_placement
from shoal.deploy.planner.plan import plan_deployment
from shoal.deploy.planner.prepare import PreparedStack, bind_plan_ids
from shoal.deploy.project.files.layout import add_path_digest
from shoal.deploy.project.files.resolve import Selection, prepare_files
from shoal.deploy.project.render import COMPOSE_POLICIES, UpOptions, render_project
from shoal_common.api.services.replicas import CONTAINER_NAME_LABEL, RUN_OF
from shoal_common.api.storage.sticky_paths import is_subpath
from stack_specs.compose.project import Project
from stack_specs.conversion.requests import ServiceRequest
from stack_specs.names import NAMESPACE_LABEL

_MAX_NAME_LENGTH = 64
_COPY_LIFETIME = timedelta(hours=1)
"""An unused copy of a secret or config is removed after this time. Its client was killed or detached."""


class OneOff(NamedTuple):
    spec: Json
    headers: Mapping[str, str]
    copies: Sequence[str] = ()
    """API paths of the secrets and configs that exist only for this container."""


def plan_one_off(
    context: ClientContext, project: Project, images: Mapping[str, str], name: str
) -> tuple[PendingDeployment, PreparedStack]:
    """Plan the service that is copied. The plan has only the warnings and rejections that affect the copy."""
    policies = replace(COMPOSE_POLICIES, only=(name,), restart_exited=False)
    files = prepare_files(context, project, Selection((name,), "run"))
    if obstacle := files.find_obstacle():
        raise CliError(obstacle)
    rendered = render_project(context, project, images, UpOptions(policies), files=files)
    for note in files.iter_notes():
        context.warn_once(f"! {note}")
    planned = plan_deployment(HttpApi(context), rendered.manifest, {})
    plan = replace(planned.plan, warnings=planned.prepared.warnings)
    if planned.prepared.plan.services:  # the managers validate the copy when it is created
        plan = replace(plan, rejection=None)
    return PendingDeployment(rendered, plan), planned.prepared


def prepare_one_off(
    context: ClientContext,
    pending: PendingDeployment,
    prepared: PreparedStack,
    transform: Callable[[ServiceRequest], ServiceRequest],
    flag_targets: Collection[str],
) -> OneOff:
    """Prepare the nodes, and return the request for the copy that `transform` makes.

    `flag_targets` has the targets of --volume. A host path that only those mounts use is not pinned, because
    the pin would outlive the container.
    """
    placement = pending.plan.placement
    (service,) = prepared.plan.services
    template: Json = service.body["TaskTemplate"]
    mounts = [mount for mount in template["ContainerSpec"].get("Mounts") or () if mount["Type"] == "bind"]
    borrowed = {
        path: node_id
        for path, node_id in placement.volumes.items()
        if (targets := {mount["Target"] for mount in mounts if is_subpath(mount["Source"], path)})
        and targets.issubset(flag_targets)
    }
    # A stack's replicas may share a volume that nothing pins, and must keep running without one.
    listed = context.client.list("/shoal/volumes") if placement.volumes else ()
    unpinned = {volume["Name"] for volume in listed if "Home" not in volume and volume.get("Copies")}
    borrowed |= {name: node_id for name, node_id in placement.volumes.items() if name in unpinned}
    pinned = {name: node_id for name, node_id in placement.volumes.items() if name not in borrowed}
    _place_data(context, replace(placement, volumes=pinned))
    upload(context, pending)
    (request,) = (transform(_replace_pins(item, borrowed)) for item in bind_plan_ids(prepared).services)
    container, copies = request.body["TaskTemplate"]["ContainerSpec"], []
    for kind, files in (("secret", prepared.plan.secrets), ("config", prepared.plan.configs)):
        own = [
            file
            for file in files
            if (kind, file.name) in prepared.rotated or file.name not in prepared.files[kind]
        ]
        if own:
            _remove_abandoned_copies(context, kind, pending.manifest.stack)
        for file in own:
            name = add_path_digest(f"{file.name}-run", f"{request.name}/{file.name}", _MAX_NAME_LENGTH)
            labels = {**file.body["Labels"], RUN_OF: request.stack_name}
            created = context.client.post(f"/{kind}s/create", {**file.body, "Name": name, "Labels": labels})
            copies.append(f"/{kind}s/{created['ID']}")
            for reference in container[f"{kind.title()}s"]:
                if reference[f"{kind.title()}Name"] == file.name:
                    reference.update({f"{kind.title()}Name": name, f"{kind.title()}ID": created["ID"]})
    headers = build_deploy_headers(request.extensions, request.stack_name, request.body["Labels"], None)
    auth = pending.manifest.registry_auth[request.stack_name]
    return OneOff(request.body, {**headers, "X-Registry-Auth": auth}, copies)


def _place_data(context: ClientContext, placement: PlacementPlan) -> None:
    """Create missing directories, and set the primary node of existing data."""
    # Create directories explicitly. If the mount did it, the engine could create an empty one on any node,
    # and the data would appear lost.
    for path, node in placement.directories.items():
        context.client.post(f"/shoal/nodes/{node}/folders", None, {"path": path})
    for name, node in placement.volumes.items():
        query = {"node": node}
        if name in placement.project_paths:
            query["beside"] = placement.project_paths[name]
        context.client.post(f"/shoal/volumes/{escape_path_segment(name)}/home", None, query)


def _replace_pins(request: ServiceRequest, nodes: Mapping[str, str]) -> ServiceRequest:
    """Constrain the request to the node of each given path, in place of making that path sticky."""
    if not nodes:
        return request
    extensions: Json = dict(request.extensions)
    sticky = tuple(path for path in extensions.pop("sticky_paths", ()) if path not in nodes)
    constraints = tuple(f"{PIN_NODE_PREFIX}{node_id}" for node_id in nodes.values())
    name = request.stack_name
    placement = PlacementPlan(sticky_paths={name: sticky}, constraints={name: constraints})
    return apply_placement(replace(request, extensions=extensions), placement)


def release_name(context: ClientContext, project: str, name: str) -> None:
    """Remove the project's exited one-off container with this name. Raises CliError if the name is in use."""
    for service in context.client.list("/services", {"label": [f"{CONTAINER_NAME_LABEL}={name}"]}):
        states = {
            task["Status"]["State"] for task in context.client.list("/tasks", {"service": [service["ID"]]})
        }
        is_own = get_run_service(service) and service["Spec"]["Labels"].get(NAMESPACE_LABEL) == project
        if not (is_own and states and states <= TERMINAL_STATES):
            raise CliError(f"container name {name} is already in use by service {service['Spec']['Name']}")
        context.client.delete(f"/services/{service['ID']}")


def remove_copies(context: ClientContext, paths: Iterable[str]) -> None:
    for path in paths:
        with suppress(ApiError):  # a container still uses it
            context.client.delete(path)


def _remove_abandoned_copies(context: ClientContext, kind: str, stack: str) -> None:
    copies = context.client.list(f"/{kind}s", {"label": [RUN_OF, f"{NAMESPACE_LABEL}={stack}"]})
    cutoff = utc_now() - _COPY_LIFETIME
    old = (copy for copy in copies if datetime.fromisoformat(copy["CreatedAt"]) < cutoff)
    remove_copies(context, (f"/{kind}s/{copy['ID']}" for copy in old))

"""Builds the request for a one-off copy of a service, for `project run`.

The copy is not part of a revision, so the client plans the service itself and creates the copy directly. It
gets the same placement as the service, and the same image as its running containers even if the tag has
moved.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from msgspec.structs import replace

from client.connection.client import Json
from client.context import ClientContext
from client.services.extensions import build_deploy_headers
from compose_specs.project import Project
from deploy import fallback
from deploy.pending import PendingDeployment
from deploy.planner.prepare import bind_plan_ids
from deploy.project.render import COMPOSE_POLICIES, UpOptions, render_project
from stack_specs.requests import ServiceRequest


def plan_one_off(
    context: ClientContext, project: Project, images: Mapping[str, str], name: str
) -> PendingDeployment:
    """Plan the service that is copied. The plan has only the warnings and rejections that affect the copy."""
    policies = replace(COMPOSE_POLICIES, only=(name,), pulled_images=False, restart_exited=False)
    rendered = render_project(context, project, images, UpOptions(policies))
    planned = fallback.plan_on_client(context, rendered.manifest, {})
    plan = replace(planned.plan, warnings=planned.prepared.warnings)
    if planned.prepared.plan.services:  # the managers validate the copy when it is created
        plan = replace(plan, rejection=None)
    return PendingDeployment(rendered, plan, fallback=planned)


def prepare_one_off(
    context: ClientContext, pending: PendingDeployment, transform: Callable[[ServiceRequest], ServiceRequest]
) -> tuple[Json, Mapping[str, str]]:
    """Prepare the nodes, and return the spec and request headers of the copy that `transform` makes."""
    assert pending.fallback is not None
    fallback.prepare_nodes(context, pending)
    (request,) = map(transform, bind_plan_ids(pending.fallback.prepared).services)
    headers = build_deploy_headers(request.extensions, request.stack_name, request.body["Labels"], None)
    return request.body, {**headers, "X-Registry-Auth": pending.manifest.registry_auth[request.stack_name]}

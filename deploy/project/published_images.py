"""Chooses between pulling and building for services that have both `image` and `build`.

As in Compose, the published image is used unless the service was built before or the registry lacks it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import cache

from msgspec.structs import replace

from client.connection.client import Json, get_or_none
from client.context import ClientContext
from client.images import registry_auth
from client.images.digests import is_nodes_only, resolve_digest, with_default_tag
from compose_specs.model import Service
from compose_specs.project import Project
from compose_specs.selecting import build_dependencies
from compose_specs.swarm.service import is_always_pulled
from deploy.project.deployed import fetch_deployed_project
from stack_specs.names import STACK_IMAGE_LABEL


def is_pullable(service: Service) -> bool:
    return bool(service.image) and service.pull_policy not in ("build", "never")


def use_published_images(
    context: ClientContext, project: Project, *, rebuild: Collection[str] = ()
) -> Project:
    """Return the project without the `build` sections of the services whose image is pulled.

    The services in `rebuild` are built regardless.
    """
    services = project.model.services
    fetch_deployed = cache(lambda: fetch_deployed_project(context, project.model.name).services)
    pulled = {
        name
        for name, service in services.items()
        if service.build is not None
        and name not in rebuild
        and is_pullable(service)
        and _should_pull(context, name, service, fetch_deployed)
    }
    # A build needs the builds that it uses as contexts.
    while needed := pulled & {
        base for name in services.keys() - pulled for base in build_dependencies(services[name])
    }:
        pulled -= needed
    services = {
        name: replace(service, build=None) if name in pulled else service
        for name, service in services.items()
    }
    return replace(project, model=replace(project.model, services=services))


def _should_pull(
    context: ClientContext, name: str, service: Service, fetch_deployed: Callable[[], Mapping[str, Json]]
) -> bool:
    if not is_always_pulled(service) and _has_local_build(context, service.image):
        return False
    deployed = fetch_deployed().get(name)
    # The build may have run on another node.
    if deployed is not None and is_nodes_only((deployed.get("Shoal") or {}).get("ImageFrom")):
        return is_always_pulled(service) and is_published(context, service.image)
    # An outage of the registry must not replace a published image with a build.
    if deployed is not None and deployed["Spec"]["Labels"].get(STACK_IMAGE_LABEL) == service.image:
        return True
    return is_published(context, service.image)


def is_published(context: ClientContext, image: str) -> bool:
    auth = registry_auth.load_auth_header(context, image)
    return resolve_digest(context.client, with_default_tag(image), auth) is not None


def _has_local_build(context: ClientContext, image: str) -> bool:
    """Return True if the connected node has the image, and did not get it from a registry."""
    local = get_or_none(context.client, f"/images/{image}/json", not_found_statuses=(403, 404))
    if local is None:
        return False
    build_tag = f":{local['Id'].removeprefix('sha256:')[:12]}"
    return not local.get("RepoDigests") or any(tag.endswith(build_tag) for tag in local.get("RepoTags") or ())

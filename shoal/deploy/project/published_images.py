"""Chooses between pulling and building for services that have both `image` and `build`.

As in Compose, the published image is used unless the service was built before or the registry lacks it. A
service that has only the `image` of another service's build follows that service.
"""

from collections.abc import Callable, Collection, Mapping
from functools import cache

from msgspec.structs import replace

from shoal.client.all_nodes import query_all_nodes
from shoal.client.builder.local_docker import builds_locally
from shoal.client.connection.client import Json, get_or_none
from shoal.client.context import ClientContext
from shoal.client.errors import ApiError, CliError
from shoal.client.images import registry_auth
from shoal.client.images.digests import is_nodes_only, resolve_digest, with_default_tag
from shoal.deploy.deployed import fetch_deployed_project
from shoal.deploy.project.build import get_image_name
from shoal.deploy.project.build_records import load_record
from shoal.deploy.project.build_tags import get_repository
from shoal_common.api.images.image_gc import normalize_image_name
from shoal_common.api.registry_logins import get_registry
from stack_specs.compose.model import Service
from stack_specs.compose.project import Project
from stack_specs.compose.selecting import build_dependencies
from stack_specs.compose.swarm.service import is_always_pulled
from stack_specs.names import STACK_IMAGE_LABEL


def is_pullable(service: Service) -> bool:
    return bool(service.image) and service.pull_policy not in ("build", "never")


def use_published_images(
    context: ClientContext, project: Project, *, rebuild: Collection[str] = ()
) -> Project:
    """Return the project without the `build` sections of the services whose image is pulled.

    The services in `rebuild` are built regardless.
    """
    sources = _find_build_sources(project)
    services = {
        **{name: project.disabled[name] for name in project.disabled.keys() & sources.values()},
        **project.model.services,
    }
    rebuild = {sources.get(name, name) for name in rebuild}
    fetch_deployed = cache(lambda: fetch_deployed_project(context, project.model.name).services)
    pulled = {
        name
        for name, service in services.items()
        if service.build is not None
        and name not in rebuild
        and is_pullable(service)
        and _should_pull(context, project, name, service, fetch_deployed)
    }
    # A build needs the builds that it uses as contexts.
    while needed := pulled & {
        base for name in services.keys() - pulled for base in build_dependencies(services[name])
    }:
        pulled -= needed
    return share_builds(project, pulled)


def share_builds(project: Project, pulled: Collection[str] = ()) -> Project:
    """Drop the `build` sections of the `pulled` services, and copy the others to the users of their images.

    Those services then get the same build tag. Under its name, the image could be anyone's build.
    """
    known = {**project.disabled, **project.model.services}
    builds = {name: None if name in pulled else service.build for name, service in known.items()}
    services = {
        name: replace(service, build=builds[name]) for name, service in project.model.services.items()
    }
    for name, source in _find_build_sources(project).items():
        if builds[source] is not None:
            platform = services[name].platform or known[source].platform
            services[name] = replace(services[name], build=builds[source], platform=platform)
    return replace(project, model=replace(project.model, services=services))


def _find_build_sources(project: Project) -> dict[str, str]:
    """Map each service that only names an image to the service that builds it, if there is one."""
    # A command that names services disables the others, and drops the secrets that only they use.
    unnamed = {
        name: service
        for name, service in project.disabled.items()
        if service.build is not None
        and not service.profiles
        and all(secret.source in project.model.secrets for secret in service.build.secrets)
    }
    builders = {
        normalize_image_name(get_image_name(project.model.name, name, service)): name
        for name, service in {**unnamed, **project.model.services}.items()
        if service.build is not None
    }
    return {
        name: builders[image]
        for name, service in project.model.services.items()
        if service.build is None
        and "@" not in service.image
        and not is_always_pulled(service)
        and (image := normalize_image_name(service.image)) in builders
    }


def _should_pull(
    context: ClientContext,
    project: Project,
    name: str,
    service: Service,
    fetch_deployed: Callable[[], Mapping[str, Json]],
) -> bool:
    if not is_always_pulled(service) and _has_local_build(context, project, service.image):
        return False
    deployed = fetch_deployed().get(name)
    # The build may have run on another node.
    if deployed is not None and is_nodes_only((deployed.get("Shoal") or {}).get("ImageFrom")):
        return is_always_pulled(service) and is_published(context, service.image)
    # An outage of the registry must not replace a published image with a build.
    if deployed is not None and deployed["Spec"]["Labels"].get(STACK_IMAGE_LABEL) == service.image:
        return True
    return is_published(context, service.image)


def require_present_images(context: ClientContext, project: Project, names: Collection[str]) -> None:
    """For `--pull never`, raise CliError if a node would have to pull the image of one of these services."""
    deployed = fetch_deployed_project(context, project.model.name).services.values()
    wanted = {
        service.image
        for name, service in project.model.services.items()
        if name in names and not service.build
    }
    for image in sorted(wanted - {service["Spec"]["Labels"].get(STACK_IMAGE_LABEL) for service in deployed}):
        try:
            context.client.get(f"/shoal/images/{image}/pinned")
        except ApiError as error:
            if error.status != 404:  # team members cannot ask, and nodes can have different images
                continue
            # Nodes pull by digest, so the image of an earlier deployment has no tag.
            listings = query_all_nodes(context, "/images/json")
            digests = (
                digest for _, items in listings for item in items for digest in item.get("RepoDigests") or ()
            )
            if not any(digest.startswith(f"{get_repository(image)}@") for digest in digests):
                raise CliError(f"no node has image {image}. Omit --pull never to pull it") from error
            context.warn(
                f"WARNING: no node has an image named {image}, so it may be pulled despite --pull never"
            )


def is_published(context: ClientContext, image: str) -> bool:
    auth = registry_auth.load_auth_header(context, image)
    logins = dict.fromkeys((auth, context.saved_logins.get(get_registry(image), auth)))
    return any(resolve_digest(context.client, with_default_tag(image), login) for login in logins)


def _has_local_build(context: ClientContext, project: Project, image: str) -> bool:
    """Return True if the connected node has the image, and did not get it from a registry.

    For a team member, only `project build` counts. A CI job that pushes with Docker expects a pull.
    """
    if (record := load_record(context, project, image)) and record.hold and builds_locally(context):
        return True
    local = get_or_none(context.client, f"/images/{image}/json", not_found_statuses=(403, 404))
    if local is None:
        return False
    build_tag = f":{local['Id'].removeprefix('sha256:')[:12]}"
    return not local.get("RepoDigests") or any(tag.endswith(build_tag) for tag in local.get("RepoTags") or ())

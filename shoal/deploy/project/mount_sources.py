"""Describes the files, directories and volumes that a project mounts, for the planner to place."""

from collections.abc import Mapping
from posixpath import normpath

from msgspec.structs import replace

from shoal.client.context import ClientContext
from shoal.deploy.data import AnonymousVolumes, DataRequirements, MountSource
from shoal_common.api.storage.system_paths import is_system_path
from stack_specs.compose.model import Model, Mount, Service
from stack_specs.compose.project import Project
from stack_specs.compose.swarm.mounts import SLOT_TEMPLATE, is_sticky, iter_mounts, volume_name
from stack_specs.compose.swarm.sidecars import find_main_service


def collect_mount_sources(model: Model, project_dir: str) -> tuple[MountSource, ...]:
    """Return the project's mount sources that can constrain placement."""
    by_name: dict[str, MountSource] = {}
    for name, service in model.services.items():
        main = find_main_service(model, name)
        for owner, mount in iter_mounts(model, name):
            source = _to_mount_source(model, owner, mount, project_dir)
            if source is None or (is_global(service) and not source.is_path):
                continue  # global services have a separate volume on each node
            previous = by_name.get(source.name)
            if previous is None:
                # Both flags start as True and are ANDed over all mounts.
                previous = replace(source, is_read_only=True, is_per_node=True)
            by_name[source.name] = replace(
                source,
                is_read_only=previous.is_read_only and mount.read_only,
                is_per_node=previous.is_per_node and is_global(service),
                can_create=previous.can_create and source.can_create,
                global_services=(*previous.global_services, *([name] if is_global(service) else ())),
                services=tuple(dict.fromkeys((*previous.services, name))),
                main_services=(*previous.main_services, main) if main else previous.main_services,
            )
    return tuple(by_name.values())


def is_global(service: Service) -> bool:
    return service.deploy is not None and service.deploy.mode in ("global", "global-job")


def _to_mount_source(model: Model, service: str, mount: Mount, project_dir: str) -> MountSource | None:
    """Return a mount's source, or None if it does not constrain placement, like an embedded file."""
    if mount.type == "volume":
        # The managers schedule each replica together with its own volume.
        if not is_sticky(model, mount) or SLOT_TEMPLATE in volume_name(model, service, mount):
            return None
        volume = model.volumes.get(mount.source)
        is_external = volume is not None and bool(volume.external)
        return MountSource(name=volume_name(model, service, mount), is_path=False, can_create=not is_external)
    if mount.type != "bind" or is_system_path(mount.source):
        return None
    return MountSource(
        name=mount.source,
        is_path=True,
        is_in_project_dir=f"{mount.source}/".startswith(f"{project_dir}/"),
        can_create=mount.bind is None or mount.bind.create_host_path,
    )


def get_local_node_id(session: ClientContext) -> str:
    """Return the ID of the node that the CLI runs on, or an empty string if the daemon is remote."""
    # A TCP or SSH endpoint can be on any host.
    if not session.endpoint.address.startswith("unix://"):
        return ""
    return str(session.swarm_info.get("NodeID") or "")


def describe_data(project: Project, local_node_id: str, origins: Mapping[str, str] = {}) -> DataRequirements:
    """Return the project's data requirements. `local_node_id` is empty if this host is not a node.

    `origins` has the project paths of the host paths and volumes that hold project files.
    """
    model = project.model
    sources = (
        replace(source, project_path=origins.get(source.name, ""))
        if source.is_path
        else replace(source, seed_directory=origins.get(source.name, ""))
        for source in collect_mount_sources(model, project.directory)
    )
    return DataRequirements(
        project=model.name,
        directory=project.directory,
        local_node_id=local_node_id,
        sources=tuple(sources),
        constraints={
            name: () if service.deploy is None else tuple(service.deploy.placement.constraints)
            for name, service in model.services.items()
        },
        anonymous_volumes={name: _describe_anonymous_volumes(model, name) for name in model.services},
    )


def _describe_anonymous_volumes(model: Model, name: str) -> AnonymousVolumes:
    service = model.services[name]
    return AnonymousVolumes(
        declared=tuple(volume_name(model, name, mount) for mount in service.volumes if not mount.source),
        replaced_targets=tuple(
            normpath(mount.target) for _, mount in iter_mounts(model, name) if mount.source
        ),
        replicas=(service.deploy and service.deploy.replicas) or service.scale or 1,
    )

"""Host groups: services of a Compose project that work together only if they run on the same node. Pure.

A Compose file assumes a single host. Networks and sticky volumes preserve that on a cluster, but the Docker
socket, the host's namespaces and its temporary files don't. Groups are derived from the specs and never
stored. The scheduler keeps a group's tasks together, and the planner does the same for its new data.
"""

from collections.abc import Iterator, Mapping, Set
from pathlib import PurePosixPath
from typing import NamedTuple

from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.sidecars import parse_main_service
from shoal_common.api.specs import Mode, Mount, ServiceSpec, replica_count, service_mode
from shoal_common.api.storage.sticky_paths import is_subpath
from shoal_common.api.storage.system_paths import ENGINE_SOCKETS, clean_path
from shoal_common.api.storage.volume_options import NETWORK_FILE_SYSTEMS

DOCKER_SOCKET = "the Docker socket"
_HOST_NETWORK = "the host network"
_SOCKET_PATHS = (*ENGINE_SOCKETS, "/var/run", "/run")
_SCRATCH_DIRECTORIES = ("/dev/shm", "/run", "/tmp", "/var/log", "/var/run", "/var/tmp")
"""Directories that every node has, and in which containers exchange sockets and files."""
_SWARM_PROVIDERS = ("providers.swarm", "providers_swarm", "swarmmode")
"""Traefik settings with which it discovers the services of all nodes."""

ProjectServices = Mapping[str, tuple[ServiceSpec, Extensions]]
"""A project's services by name."""


class HostGroup(NamedTuple):
    services: frozenset[str]
    shared: frozenset[str]
    """Descriptions of the host resources that tie the services together."""


def find_host_groups(services: ProjectServices) -> list[HostGroup]:
    """Return the disjoint groups of services that need the same host."""
    groups: list[HostGroup] = []
    for link in _iter_links(services):
        if len(link.services) > 1:
            joined = [link, *(group for group in groups if group.services & link.services)]
            groups = [group for group in groups if not group.services & link.services]
            groups.append(HostGroup(*(frozenset[str]().union(*sets) for sets in zip(*joined, strict=True))))
    return [group for group in groups if group.shared]


def watches_local_containers(spec: ServiceSpec) -> bool:
    """Return True if the service mounts the Docker socket, and isn't set up for a swarm."""
    container = spec.task_template.container
    if not any(
        mount.type == "bind" and clean_path(mount.source) in _SOCKET_PATHS for mount in container.mounts
    ):
        return False
    settings = (text.lower() for text in (*container.command, *container.args, *container.env))
    return not any(
        word in text and not text.endswith("=false") for text in settings for word in _SWARM_PROVIDERS
    )


def _iter_links(services: ProjectServices) -> Iterator[HostGroup]:
    """Yield the users of each host resource, and each sidecar with its main service."""
    movable = {name: service for name, service in services.items() if not _is_distributed(*service)}
    # Replicas stay spread, because a log viewer or a similar tool must not cost them their redundancy.
    single = frozenset(name for name, (spec, _) in movable.items() if replica_count(spec) <= 1)
    if any(watches_local_containers(movable[name][0]) for name in single):
        yield HostGroup(single, frozenset({DOCKER_SOCKET}))

    users: dict[str, set[str]] = {}
    provided = set[str]()
    scratch = {path for name in single for path, _ in _iter_scratch_paths(movable[name][0])}
    for name, (spec, extensions) in movable.items():
        if (main := parse_main_service(extensions.companion_of).name) in movable:
            yield HostGroup(frozenset({name, main}), frozenset())
        for resource, is_provider in _iter_resources(spec, extensions, scratch):
            users.setdefault(resource, set()).add(name)
            if is_provider:
                provided.add(resource)
    for resource in sorted(provided):
        yield HostGroup(frozenset(users[resource]), frozenset({resource}))


def _is_distributed(spec: ServiceSpec, extensions: Extensions) -> bool:
    """Return True if the service explicitly asks to run on several nodes."""
    if service_mode(spec) in (Mode.GLOBAL, Mode.GLOBAL_JOB):
        return True
    return extensions.stateful or bool(extensions.rebalance) or extensions.autoscale is not None


def _iter_resources(
    spec: ServiceSpec, extensions: Extensions, scratch: Set[str]
) -> Iterator[tuple[str, bool]]:
    """Yield each host resource that the service uses, and whether it can offer something through it.

    `scratch` has the scratch paths of all services. Nested paths count as the outermost one.
    """
    container = spec.task_template.container
    # Replicas on one host's network would compete for the same ports.
    if replica_count(spec) <= 1:
        if any(network.target == "host" for network in spec.task_template.networks):
            yield _HOST_NETWORK, True
        elif any(entry.startswith("host-gateway ") for entry in container.hosts):
            yield _HOST_NETWORK, False
        if extensions.run is not None and extensions.run.ipc == "host":
            yield "the host's IPC namespace", True
        for path, is_writable in _iter_scratch_paths(spec):
            yield min(scratch & {path, *map(str, PurePosixPath(path).parents)}, key=len), is_writable
    for mount in container.mounts:
        if _is_node_local_device(mount):
            yield f"volume {mount.source}", not mount.read_only


def _iter_scratch_paths(spec: ServiceSpec) -> Iterator[tuple[str, bool]]:
    """Yield each mounted path in a scratch directory, and whether the mount is writable."""
    for mount in spec.task_template.container.mounts:
        is_path = mount.type == "bind" and clean_path(mount.source) not in _SOCKET_PATHS
        if is_path and any(is_subpath(mount.source, directory) for directory in _SCRATCH_DIRECTORIES):
            yield mount.source, not mount.read_only


def _is_node_local_device(mount: Mount) -> bool:
    """Return True for a volume that its options back with a tmpfs, a directory or a disk of the node."""
    driver = mount.driver
    if mount.type != "volume" or driver is None or driver.name not in ("", "local") or not driver.options:
        return False
    return not driver.options.get("type", "").startswith(NETWORK_FILE_SYSTEMS)

"""Preflight checks of a container's volumes, run before the engine creates any that are missing."""

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from shlex import quote
from typing import NamedTuple

from shoal_common.api.access.host_paths import HostAccess, host_access_for_volume, is_host_access_allowed
from shoal_common.api.assignment import AssignedTask
from shoal_common.api.specs import DriverConfig, Mount
from shoal_common.api.storage.volume_options import (
    DriverOptions,
    collect_volume_options,
    describe_option_diff,
    local_volume_names,
)
from worker.tasks.container_plan import InvalidTaskError

FetchVolumeOptions = Callable[[str], Awaitable[DriverOptions | None]]
"""Returns a volume's driver options, or None if the volume does not exist."""


class VolumeCheckResult(NamedTuple):
    warning: str
    """Describes existing volumes whose options differ from the service spec, if any."""
    new_volumes: tuple[str, ...]
    """Local volumes that do not exist yet and will be created empty."""
    has_host_volumes: bool
    """Whether any existing volume grants access to the host."""


async def check_volumes(
    task: AssignedTask, mounts: Sequence[Mount], fetch_options: FetchVolumeOptions, *, node: str
) -> VolumeCheckResult:
    """Check the task's volumes on this node. Raises InvalidTaskError if the task must not use them."""
    warning = await _check_option_mismatches(mounts, fetch_options, node=node)
    new_volumes = await _find_new_volumes(mounts, fetch_options)
    _reject_missing_data(task, new_volumes, node=node)
    host_volumes = await _find_host_volumes(mounts, fetch_options)
    _reject_host_access(task, host_volumes, node=node)
    return VolumeCheckResult(warning, new_volumes, has_host_volumes=bool(host_volumes))


async def _check_option_mismatches(
    mounts: Iterable[Mount], fetch_options: FetchVolumeOptions, *, node: str
) -> str:
    """Return a warning about existing volumes whose options differ from the spec, or an empty string.

    The engine reuses an existing volume unchanged, so a task whose stack file names a new NFS server keeps
    writing to the old one. This is not an error, because the task's data is still there.
    """
    warnings = []
    for name, requested in collect_volume_options(mounts).items():
        existing = await fetch_options(name)
        diff = "" if existing is None else describe_option_diff(existing, requested)
        if diff:
            warnings.append(
                f"volume {name} already exists on {node} {diff}, and is reused unchanged. Use a different "
                "volume name, or back up the data and remove the volume on that node with `docker volume "
                f"rm {name}`"
            )
    return "; ".join(warnings)


def _reject_missing_data(task: AssignedTask, missing: Collection[str], *, node: str) -> None:
    """Reject the task if a pinned volume that held data is missing, rather than starting it empty."""
    for name, has_data in task.pinned_volumes.items():
        if has_data and name in missing:
            raise InvalidTaskError(
                f"volume {name} is missing on {node}, where its data was stored. Restore it on that node, "
                "or let the task start with an empty volume with `shoal volume rm --force --node "
                f"{quote(node)} {quote(name)}`"
            )


def _reject_host_access(task: AssignedTask, volumes: Mapping[str, HostAccess], *, node: str) -> None:
    """Reject the task if a volume grants host access that the task is not allowed."""
    if task.host_paths is None:
        return
    for name, access in volumes.items():
        if is_host_access_allowed(access, task.host_paths):
            continue
        hint = ""
        if access.path:
            hint = f", with `shoal swarm update --allow-host-path {quote(access.path)}`"
        raise InvalidTaskError(
            f"volume {name} on {node} is {access.description}, which grants host access. Only an "
            f"administrator can allow this{hint}"
        )


async def _find_host_volumes(
    mounts: Iterable[Mount], fetch_options: FetchVolumeOptions
) -> Mapping[str, HostAccess]:
    """Return the existing volumes that grant host access, with the access that each grants."""
    names = dict.fromkeys(mount.source for mount in mounts if mount.type == "volume" and mount.source)
    host_volumes = {}
    for name in names:
        access = host_access_for_volume(DriverConfig(options=await fetch_options(name) or {}))
        if access is not None:
            host_volumes[name] = access
    return host_volumes


async def _find_new_volumes(mounts: Iterable[Mount], fetch_options: FetchVolumeOptions) -> tuple[str, ...]:
    """Return the local volumes that do not exist on this node yet.

    They are created empty, which looks like data loss if the task previously ran on another node.
    """
    return tuple([name for name in local_volume_names(mounts) if await fetch_options(name) is None])

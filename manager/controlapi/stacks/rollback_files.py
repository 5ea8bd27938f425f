"""The part of a rollback that restores the files in a project's writable mounts.

Admission cannot ask nodes, so `preview_files` does that beforehand. It finds the mounts that change, whose
services restart, and the files that cannot be restored, which cause a warning.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress

from manager.controlapi.stacks.revisions import list_stack_services
from manager.data.file_deliveries import (
    build_delivery_request,
    get_tree_versions,
    is_awaiting_files,
    iter_tree_mounts,
)
from manager.queries.stacks.revisions import unpack_content
from manager.store.snapshot import Snapshot
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import ShoalError
from shoal_common.api.ids import Id
from shoal_common.api.stacks.deployments import Revision
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.file_deliveries import VERSION_MISSING, DeliveryResult, FileDelivery, TreeUpdate

PREVIEW_TIMEOUT = 8.0
ChangedMounts = Mapping[str, tuple[str, ...] | None]
"""See `RollbackStack.files`."""
AskNode = Callable[[Id, ops.PreviewFiles], Awaitable[DeliveryResult]]


def plan_tree_updates(snapshot: Snapshot, target: Revision, previews: ChangedMounts) -> Iterator[TreeUpdate]:
    """Yield the update of each volume that the revision has files in. Pure."""
    current = get_tree_versions(snapshot, snapshot.current_revision(target.stack))
    for name, version in sorted(get_tree_versions(snapshot, target).items()):
        volume = snapshot.volumes.get(name)
        if volume is None or not volume.has_data or previews.get(name, ()) is None:
            continue
        changed = previews.get(name)
        if changed is None and version == current.get(name) and volume.delivery is None:
            continue
        services = tuple(
            service.spec.name
            for service in list_stack_services(snapshot, target.stack)
            if any(
                mounted == name and (changed is None or subpath in changed)
                for mounted, subpath in iter_tree_mounts(service.spec)
            )
        )
        if services or version != current.get(name) or volume.delivery is not None:
            yield TreeUpdate(volume=name, version=version, is_rollback=True, services=services)


async def preview_files(
    snapshot: Snapshot, target: Revision, ask: AskNode, clock: Clock
) -> tuple[ChangedMounts, list[str]]:
    """Return the value for `RollbackStack.files`, and the warnings."""
    versions = get_tree_versions(snapshot, target)
    current = get_tree_versions(snapshot, snapshot.current_revision(target.stack))
    services = unpack_content(target).services.values()
    mounted = {name for service in services for name, _ in iter_tree_mounts(service.spec)}
    changed: dict[str, tuple[str, ...] | None] = {}
    warnings = [
        f"the files in volume {name} are not rolled back, because revision {target.number} lacks them"
        for name in (mounted & current.keys()) - versions.keys()
    ]

    async def preview(name: str) -> None:
        volume, result = snapshot.volumes[name], DeliveryResult(error="its node did not respond")
        delivery = FileDelivery(stack=target.stack, version=versions[name])
        request = ops.PreviewFiles(name=name, delivery=build_delivery_request(snapshot, name, delivery))
        with suppress(ShoalError, TimeoutError):
            async with clock.timeout(PREVIEW_TIMEOUT):
                result = await ask(volume.primary_node, request)
        if result.code == VERSION_MISSING:
            changed[name] = None
            if versions[name] != current.get(name):
                warnings.append(f"the files in volume {name} are not rolled back: {result.error}")
        elif result.error and versions[name] != current.get(name):
            warnings.append(f"the files in volume {name} were not verified: {result.error}")
        elif not result.error and not is_awaiting_files(volume):
            changed[name] = result.changed_mounts
        if result.conflicts:
            warnings.append(f"volume {name} keeps {result.conflicts}, which a container has changed")
        if result.missing:
            warnings.append(f"volume {name} no longer has the earlier content of {result.missing}")

    await asyncio.gather(*(preview(name) for name in versions if name in snapshot.volumes))
    return changed, warnings

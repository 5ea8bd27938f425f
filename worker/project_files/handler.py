"""Serves the leader's requests to deliver a revision's files to a volume on this node."""

import asyncio

from shoal_common.aio.clock import Clock
from shoal_common.api.errors import NotFound
from shoal_common.api.specs import SECOND
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.file_deliveries import DeliveryResult
from worker.interfaces import Engine, VolumeStore
from worker.project_files.volume import UploadedVolume


async def deliver_files(
    store: VolumeStore, engine: Engine, clock: Clock, request: ops.DeliverFiles | ops.PreviewFiles
) -> DeliveryResult:
    found = await store.find(request.name)
    if found is None:
        raise NotFound(f"volume {request.name} not found", kind="volume", name=request.name)
    volume = UploadedVolume(found.path, (await engine.info()).container_root)
    # The thread finishes even if the leader disconnects.
    if isinstance(request, ops.DeliverFiles):
        return await asyncio.to_thread(volume.deliver, request.delivery, clock.wall() / SECOND)
    return await asyncio.to_thread(volume.preview, request.delivery)

"""`/shoal/snapshot`: streams the full cluster state as a single file. A Shoal extension."""

import asyncio
import datetime
from collections.abc import AsyncGenerator, Sequence

from manager.store.frames import encode as snapshot_frames
from manager.store.manifest import build_manifest
from manager.store.snapshot import Snapshot
from node_agent.docker_api.http.messages import ApiRequest, Response, StreamingResponse
from node_agent.docker_api.http.routing import Route
from node_agent.docker_api.resources.interfaces import Swarm
from shoal_common.aio.clock import Clock
from shoal_common.api.errors import Unavailable
from shoal_common.api.specs import SECOND
from shoal_common.api.storage.snapshot_archive import Manifest, encode_archive

CONTENT_TYPE = "application/vnd.shoal.snapshot"


class ClusterResource:
    """Handler for cluster snapshots."""

    def __init__(self, swarm: Swarm, clock: Clock, *, product: str) -> None:
        self._swarm = swarm
        self._clock = clock
        self._product = product

    def routes(self) -> Sequence[Route]:
        return (Route("GET", "/shoal/snapshot", self.snapshot),)

    async def snapshot(self, _: ApiRequest) -> Response:
        """Stream a snapshot that includes every write acknowledged before the request."""
        snapshot = await self._swarm.read()
        if snapshot.cluster is None:
            raise Unavailable(
                "this manager is still loading the swarm state. Try again shortly",
                code="manager_starting",
            )
        created_at = datetime.datetime.fromtimestamp(self._clock.wall() / SECOND, datetime.UTC)
        manifest = build_manifest(snapshot, snapshot.cluster, product=self._product, created_at=created_at)
        return StreamingResponse(chunks=_stream_frames(snapshot, manifest), content_type=CONTENT_TYPE)


async def _stream_frames(snapshot: Snapshot, manifest: Manifest) -> AsyncGenerator[bytes]:
    """Encode frames lazily, yielding to the event loop after each one so that other requests can run."""
    for frame in encode_archive(manifest, snapshot_frames(snapshot)):
        yield frame
        await asyncio.sleep(0)

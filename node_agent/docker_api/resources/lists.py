"""List responses for swarm objects.

The `Shoal-Index` header carries the store index, from which a client can watch events (`live_events`).
"""

import asyncio
from collections.abc import Iterable, Mapping
from itertools import islice

import msgspec

from node_agent.docker_api.http.messages import ApiResponse, Json
lazy from manager.store.snapshot import Snapshot

ENCODE_BATCH_SIZE = 100
"""Rows encoded before yielding to the event loop. A batch takes milliseconds."""

_encoder = msgspec.json.Encoder()


def build_index_header(snapshot: Snapshot) -> Mapping[str, str]:
    return {"Shoal-Index": str(snapshot.version)}


async def encode_list_response(rows: Iterable[Json], snapshot: Snapshot) -> ApiResponse:
    """Encode `rows` as a JSON array in batches, so that long lists do not block other requests."""
    remaining, chunks = iter(rows), list[bytes]()
    while batch := list(islice(remaining, ENCODE_BATCH_SIZE)):
        chunks.append(_encoder.encode(batch)[1:-1])  # strip the brackets
        if len(batch) == ENCODE_BATCH_SIZE:
            await asyncio.sleep(0)
    return ApiResponse(body=b"[%b]\n" % b",".join(chunks), headers=build_index_header(snapshot))

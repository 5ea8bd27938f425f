"""`TaskImageProvider` for a worker without peers, which can only get images from its engine."""

from typing import Any

from shoal_common.aio.clock import Clock
from testkit.fakes.memory_images import MemoryImageStore
from worker.images import ImageFetcher, TaskImageProvider
from worker.interfaces import Engine
from worker.message_stream import make_stream_opener


def local_images(engine: Engine, clock: Clock) -> TaskImageProvider:
    store = MemoryImageStore()

    def no_other_node(address: str, _: object) -> Any:
        raise ConnectionRefusedError(address)

    fetcher = ImageFetcher(
        store,
        open_stream=make_stream_opener(no_other_node),
        get_manager_addr=lambda: "nowhere",
        clock=clock,
    )
    return TaskImageProvider(engine, store, fetcher, clock)

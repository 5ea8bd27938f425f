"""Conformance tests for the image store interface used to copy images between nodes.

They run against both the simulated store and the real ones.
"""

from collections.abc import AsyncIterator
from typing import Protocol

import pytest

from worker.interfaces import EngineError, ImageStore, LocalImage


class ImageRig(Protocol):
    store: ImageStore
    name: str
    """Name of a two-layer image whose base layer is shared with another image."""

    async def remove(self, image: LocalImage) -> None:
        """Remove the image, all its tags and its unshared layer."""
        ...


async def save_archive(rig: ImageRig, image: LocalImage, *, without: int = 0) -> list[bytes]:
    return [chunk async for chunk in rig.store.save(image, skip_layers=without)]


async def stream_chunks(chunks: list[bytes], *, error: Exception | None = None) -> AsyncIterator[bytes]:
    for chunk in chunks:
        yield chunk
    if error is not None:
        raise error


async def find_image(rig: ImageRig) -> LocalImage:
    image = await rig.store.find(rig.name)
    assert image is not None
    return image


class ImageStoreConformance:
    """Image store conformance suite. Subclasses provide a function-scoped `images` fixture."""

    async def test_an_image_is_found_by_its_name_by_its_id_and_by_both(self, images: ImageRig) -> None:
        image = await find_image(images)
        assert len(image.layers) == 2
        assert (
            await images.store.find(image.id) == await images.store.find(f"{images.name}@{image.id}") == image
        )
        assert await images.store.find(f"any.invalid/other:3@{image.id}") == image, (
            "what it is pinned to is what counts"
        )
        assert await images.store.find("nosuch.invalid/x:1") is None
        assert await images.store.find(f"{images.name}@sha256:{'0' * 64}") is None, (
            "the name means something else here"
        )

    async def test_image_survives_save_and_load(self, images: ImageRig) -> None:
        image = await find_image(images)
        chunks = await save_archive(images, image)
        await images.remove(image)
        assert await images.store.find(image.id) is None
        assert await images.store.load(stream_chunks(chunks)) == image.id
        assert (await images.store.find(image.id)) is not None
        assert await images.store.find(images.name) is None, "an archive moves no name"
        await images.store.tag(image, images.name)
        assert (await find_image(images)).id == image.id

    async def test_existing_layers_can_be_omitted_from_archive(self, images: ImageRig) -> None:
        image = await find_image(images)
        assert await images.store.count_shared_layers(image.layers) == 2
        full_archive, partial_archive = (
            await save_archive(images, image),
            await save_archive(images, image, without=1),
        )
        assert sum(map(len, partial_archive)) < sum(map(len, full_archive))
        await images.remove(image)
        assert await images.store.count_shared_layers(image.layers) == 1
        assert await images.store.load(stream_chunks(partial_archive)) == image.id
        reloaded = await images.store.find(image.id)
        assert reloaded is not None
        assert reloaded.layers == image.layers
        assert await images.store.count_shared_layers(image.layers) == 2

    async def test_interrupted_load_creates_no_image(self, images: ImageRig) -> None:
        image = await find_image(images)
        chunks = await save_archive(images, image)
        await images.remove(image)
        with pytest.raises(EngineError, match="the other node is gone"):
            await images.store.load(
                stream_chunks(chunks[: len(chunks) // 2], error=EngineError("the other node is gone"))
            )
        assert await images.store.find(image.id) is None

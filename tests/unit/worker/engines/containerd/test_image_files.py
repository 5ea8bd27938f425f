"""The files of an image are mounted for a look, and nothing stays of one that fails."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, cast

import pytest

from testkit.assertions import raises_code
from worker.engines.containerd.client import ContainerdClient
from worker.engines.containerd.images import ImageService
from worker.engines.containerd.manifests import ImageContent
from worker.engines.containerd.messages import (
    REMOVE_SNAPSHOT,
    VIEW,
    Descriptor,
    DigestRequest,
    Image,
    Method,
    Mount,
    MountsResponse,
    ReadContentResponse,
)
from worker.interfaces import EngineError, NoSuchImage


class Unmountable:
    """A containerd whose views are of a file system that this host does not know."""

    def __init__(self) -> None:
        self.removed = 0

    @asynccontextmanager
    async def lease(self, _: str) -> AsyncIterator[Unmountable]:
        yield self

    async def call(self, method: Method[Any, Any], _: object) -> object:
        self.removed += method == REMOVE_SNAPSHOT
        return MountsResponse(mounts=(Mount(type="nonesuch", source="none"),)) if method == VIEW else None


async def test_one_that_cannot_be_mounted_says_why(tmp_path: Path) -> None:
    containerd = Unmountable()
    images = ImageService(
        cast("ContainerdClient", containerd),
        generate_name=lambda: "x",
        snapshotter="overlayfs",
        mount_dir=tmp_path,
    )
    with pytest.raises(EngineError, match=r"^mount "):
        async with images.mount_readonly(ImageContent(id="i")):
            pass
    assert (os.listdir(tmp_path), containerd.removed) == ([], 1)


@pytest.mark.parametrize("config", [b"[]", b"<html>", b'{"rootfs": 5}', b'{"rootfs": {"diff_ids": 5}}'])
async def test_one_that_is_broken_is_none_and_spoils_no_list(tmp_path: Path, config: bytes) -> None:
    class Documents:
        async def stream(
            self, _: Method[Any, Any], asked: DigestRequest
        ) -> AsyncIterator[ReadContentResponse]:
            yield ReadContentResponse(data=b'{"config": {"digest": "c"}}' if asked.digest == "m" else config)

    images = ImageService(
        cast("ContainerdClient", Documents()),
        generate_name=lambda: "x",
        snapshotter="overlayfs",
        mount_dir=tmp_path,
    )
    with raises_code(NoSuchImage, "invalid_image", image="app"):
        await images.load_content(Image(name="app", target=Descriptor(digest="m")))

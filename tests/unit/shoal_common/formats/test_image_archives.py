"""An image's archive passes only if it has the files that its manifest lists."""

import json

import pytest

from shoal_common.formats.image_archives import IncompleteArchive, check_archive
from testkit.engines.image_archives import pack, pack_image
from testkit.engines.image_conformance import stream_chunks

LONG_NAME = f"blobs/sha512/{'a' * 128}"


def pack_listing(layers, files):
    return pack({**files, "manifest.json": json.dumps([{"Config": "config", "Layers": layers}]).encode()})


async def check(archive):
    chunks = [archive[start : start + 700] for start in range(0, len(archive), 700)]
    return b"".join([chunk async for chunk in check_archive(stream_chunks(chunks))])


@pytest.mark.parametrize(
    "archive",
    [
        pytest.param(pack_image([b"a" * 5000, "../0/layer.tar"]), id="repeated layer as a link"),
        pytest.param(pack_listing([LONG_NAME], {"./config": b"{}", LONG_NAME: b"a"}), id="unusual names"),
    ],
)
async def test_complete_archive_is_unchanged(archive):
    assert await check(archive) == archive


@pytest.mark.parametrize(
    "archive",
    [
        pytest.param(pack_listing(["a", "b"], {"index.json": b"{}"}), id="Docker 29"),
        pytest.param(pack_listing(["a", "b"], {"config": b"{}", "b": b"b"}), id="no base layer"),
        pytest.param(pack_listing(["a"], {"a": b"a"}), id="no config"),
        pytest.param(pack({"index.json": b"{}"}), id="no manifest"),
        pytest.param(pack({"manifest.json": b"[]"}), id="no image"),
        pytest.param(b"x" * 2000, id="no tar file"),
        pytest.param(b"", id="empty"),
    ],
)
async def test_incomplete_archive_is_rejected(archive):
    with pytest.raises(IncompleteArchive):
        await check(archive)

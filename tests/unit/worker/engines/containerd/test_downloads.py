"""What we fetch for containerd comes once, costs no pull that it need not, and is what its digest says."""

import asyncio
import base64
import hashlib
import json
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager
from typing import Any, cast

import pytest

from shoal_common.http.registry import Credentials, RegistryEndpoint
from testkit.assertions import raises_code
from testkit.servers.fake_registry import CannedResponse, FakeRegistry, fake_registry
from worker.engines.containerd.client import ContainerdClient, ContainerdError, ObjectExists, ObjectNotFound
from worker.engines.containerd.downloads import ImageDownloader
from worker.engines.containerd.images import ImageService
from worker.engines.containerd.manifests import ImageContent, parse_blob_descriptors
from worker.engines.containerd.messages import Descriptor, Image
from worker.engines.containerd.registry_hosts import RegistryEndpoints, decode_registry_auth
from worker.interfaces import EngineError


class Content:
    """containerd's store of content, and images without a snapshot: in the place of a `Link` and of
    `Images`.
    """

    def __init__(self) -> None:
        self.kept: dict[str, bytes] = {}
        self.writing: set[str] = set()
        self.names: dict[str, Image] = {}
        self.calls = 0

    @asynccontextmanager
    async def lease(self, _: str) -> AsyncIterator[Content]:
        self.calls += 1
        yield self

    async def write_content(
        self, part: Descriptor, pieces: AsyncIterator[bytes], *, labels: Mapping[str, str]
    ) -> None:
        assert part.digest not in self.writing, "containerd lets one write at a time"
        if part.digest in self.kept:
            raise ObjectExists(part.digest)
        self.writing.add(part.digest)
        try:
            text = b"".join([piece async for piece in pieces])
        finally:
            self.writing.remove(part.digest)
        if f"sha256:{hashlib.sha256(text).hexdigest()}" != part.digest:
            raise ContainerdError("unexpected commit digest")
        self.kept[part.digest] = text

    async def call(self, *_: object) -> None:
        """Labels."""

    async def read_blob(self, digest: str) -> AsyncIterator[bytes]:
        if digest not in self.kept:
            raise ObjectNotFound(digest)
        yield self.kept[digest]

    async def tag(self, image: Image, name: str) -> None:
        self.names[name] = image

    async def find(self, name: str) -> Image | None:
        return self.names.get(name)

    async def load_content(self, image: Image) -> ImageContent:
        assert image.target is not None
        manifest = json.loads(self.kept[image.target.digest])
        return ImageContent(id=image.target.digest, layers=tuple(parse_blob_descriptors(manifest)[1:]))

    async def unpack(self, _: ImageContent) -> None:
        """Done."""


@pytest.fixture
def registry() -> Iterator[FakeRegistry]:
    with fake_registry() as one:
        yield one


def downloads(content: Content) -> ImageDownloader:
    return ImageDownloader(
        cast("ContainerdClient", content), cast("ImageService", content), generate_name=lambda: "x"
    )


async def pull(content: ImageDownloader, *registries: FakeRegistry, name: str = "app:1") -> list[str]:
    """What is said of layers."""
    said = list[Any]()
    way = RegistryEndpoints(registries[-1].host, [RegistryEndpoint(one.url) for one in registries])
    await content.pull(f"{registries[-1].host}/{name}", way, Credentials(), said.append)
    return [one.event for one in said if one.name.startswith("layer")]


async def test_an_image_that_is_here_costs_no_pull(registry: FakeRegistry) -> None:
    registry.add_image("1", b"base", b"top")
    containerd = Content()
    content = downloads(containerd)
    assert (await pull(content, registry)).count("complete") == 2
    fetched = registry.count("GET", "")
    assert await pull(content, registry) == ["already exists"] * 2
    assert (registry.count("GET", ""), registry.count("HEAD", "manifests/1"), containerd.calls) == (
        fetched,
        2,
        1,
    )
    containerd.names.clear()
    assert (await pull(content, registry)).count("already exists") == 2
    assert registry.count("GET", "") == fetched


async def test_two_images_that_share_a_layer_fetch_it_once_at_the_same_time(registry: FakeRegistry) -> None:
    registry.add_image("1", b"base" * 1000, b"one")
    registry.add_image("2", b"base" * 1000, b"two")
    content = downloads(Content())
    await asyncio.gather(*(pull(content, registry, name=f"app:{tag}") for tag in (1, 2, 1)))
    blobs = [asked.path for asked in registry.asked if "blobs" in asked.path]
    assert len(blobs) == len(set(blobs)) == 5


async def test_a_mirror_that_lacks_a_layer_is_no_reason_to_fail(registry: FakeRegistry) -> None:
    registry.add_image("1", b"base")
    with fake_registry() as mirror:
        mirror.content = {path: text for path, text in registry.content.items() if text != b"base"}
        assert (await pull(downloads(Content()), mirror, registry)).count("complete") == 1


async def test_what_a_registry_says_of_content_is_not_believed(registry: FakeRegistry) -> None:
    digest = registry.add_image("1", b"layer")
    index = {"manifests": [{"digest": digest, "platform": {"os": "linux", "architecture": "amd64"}}]}
    registry.add_manifest("2", json.dumps(index).encode())
    right = registry.content[f"app/manifests/{digest}"]
    registry.content[f"app/manifests/{digest}"] = right.replace(b"layers", b"Layers")
    with pytest.raises(EngineError, match="sha256:"):
        await pull(downloads(Content()), registry, name="app:2")
    with pytest.raises(EngineError, match=f"sha256:.*{digest}"):
        await pull(downloads(Content()), registry, name=f"app@{digest}")
    registry.content[f"app/manifests/{digest}"] = right
    registry.content |= {path: b"liars" for path, text in registry.content.items() if text == b"layer"}
    with pytest.raises(EngineError, match="unexpected commit digest"):
        await pull(downloads(Content()), registry)


async def test_a_manifest_of_long_ago_is_refused_in_words(registry: FakeRegistry) -> None:
    registry.add_manifest("1", b'{"schemaVersion": 1, "fsLayers": []}')
    with raises_code(EngineError, "unsupported_manifest"):
        await pull(downloads(Content()), registry)


async def test_the_registrys_own_words_are_told(registry: FakeRegistry) -> None:
    with pytest.raises(EngineError, match=r"^manifest unknown: manifest unknown$"):
        await pull(downloads(Content()), registry)
    registry.fault_hook = lambda _: CannedResponse(
        403, body=b'{"errors": [{"code": "DENIED", "message": "not you"}]}'
    )
    with pytest.raises(EngineError, match=r"^denied: not you$"):
        await pull(downloads(Content()), registry)


def test_credentials_come_as_clients_send_them() -> None:
    sent = base64.urlsafe_b64encode(
        b'{"username":"u","password":"p?>","email":null,"serveraddress":"x"}'
    ).decode()
    assert decode_registry_auth(sent) == decode_registry_auth(sent.rstrip("=")) == Credentials("u", "p?>")
    others = base64.urlsafe_b64encode(b'{"username":null,"identitytoken":"i","registrytoken":"r"}').decode()
    assert decode_registry_auth(others) == Credentials(identity_token="i", registry_token="r")
    assert decode_registry_auth("") == Credentials()
    with raises_code(EngineError, "invalid_registry_auth"):
        decode_registry_auth("@@@")

"""containerd's images are given to other nodes and taken from them, as dockerd's are."""

import asyncio
import hashlib
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from shoal_common.http.registry import Credentials, RegistryEndpoint
from testkit.containerd_rig import Containerd, generate_id, isolated_containerd, load_image, needs_containerd
from testkit.engines.image_conformance import ImageStoreConformance
from testkit.images import saved_image
from testkit.servers.fake_registry import FakeRegistry, fake_registry
from worker.engines.containerd.client import ContainerdClient, ObjectExists
from worker.engines.containerd.downloads import ImageDownloader
from worker.engines.containerd.image_store import ContainerdImageStore
from worker.engines.containerd.images import ImageService
from worker.engines.containerd.messages import Descriptor
from worker.engines.containerd.registry_hosts import RegistryEndpoints
from worker.engines.containerd.transfer import TransferService
from worker.interfaces import EngineError, LocalImage

pytestmark = [pytest.mark.engine, pytest.mark.root, needs_containerd]


@pytest.fixture(scope="module")
def containerd() -> Iterator[Containerd]:
    with isolated_containerd() as one:
        asyncio.run(load_image(one))
        yield one


class ContainerdImages:
    name = "img.invalid/web:2"

    def __init__(self, containerd: Containerd) -> None:
        self.link = ContainerdClient(containerd.socket, namespace=containerd.namespace)
        self.images = ImageService(
            self.link,
            generate_name=generate_id,
            snapshotter="overlayfs",
            mount_dir=containerd.folder / "mounts",
        )
        self._transfers = TransferService(self.link, generate_name=generate_id, snapshotter="overlayfs")
        self.store = ContainerdImageStore(self.images, self._transfers, generate_name=generate_id)

    async def ensure_task(self, folder: Path) -> None:
        async def archive() -> AsyncIterator[bytes]:
            yield saved_image(folder, self.name, {}, on_top=Path(__file__)).read_bytes()

        for image in await self.images.list():
            if "web" in image.name or "loaded" in image.name:
                await self.images.remove(image.name)
        await self._transfers.load(archive(), prefix="made")

    async def remove(self, image: LocalImage) -> None:
        for one in await self.images.list():
            if one.target is not None and one.target.digest == image.id:
                await self.images.remove(one.name)

    async def close(self) -> None:
        await self.link.close()


async def test_a_look_that_was_cut_off_keeps_no_layers(containerd: Containerd) -> None:
    """As by a kill of the daemon: it is not ended properly."""
    before, after = ContainerdImages(containerd), ContainerdImages(containerd)
    (image, *_) = await before.images.list()
    content = await before.images.load_content(image)
    look = before.images.mount_readonly(content)
    await look.__aenter__()
    async with after.images.mount_readonly(content) as root:
        await after.images.remove_stale_mounts()
        assert (root / "bin").exists()
        assert len([*root.parent.iterdir()]) == 1
    assert containerd.ctr("snapshots", "ls").count("View") == 0
    assert containerd.ctr("leases", "ls", "--quiet") == ""
    await before.close()
    await after.close()


@pytest.fixture
async def fetching(
    containerd: Containerd,
) -> AsyncIterator[tuple[ContainerdImages, FakeRegistry, Callable[[str], Awaitable[None]]]]:
    """A registry, and how an image comes from it."""
    images = ContainerdImages(containerd)
    downloads = ImageDownloader(images.link, images.images, generate_name=generate_id)
    with fake_registry() as registry:
        ways = RegistryEndpoints(registry.host, [RegistryEndpoint(registry.url)])
        yield (
            images,
            registry,
            lambda name: downloads.pull(f"{registry.host}/{name}", ways, Credentials(), lambda _: None),
        )
    await images.close()


def layer(folder: Path, name: str, text: bytes) -> bytes:
    (folder / name).write_bytes(text)
    return subprocess.run(("tar", "-C", str(folder), "-c", name), capture_output=True, check=True).stdout


async def test_images_that_share_a_layer_come_at_the_same_time(fetching: Any, tmp_path: Path) -> None:
    """Also if another program is writing that very layer."""
    images, registry, pull = fetching
    base = layer(tmp_path, "base", bytes(1 << 20))
    for tag in ("1", "2", "3"):
        registry.add_image(tag, base, layer(tmp_path, "own", tag.encode()))
    held, may_end = asyncio.Event(), asyncio.Event()

    async def slowly() -> AsyncIterator[bytes]:
        held.set()
        await may_end.wait()
        yield base

    part = Descriptor(digest=f"sha256:{hashlib.sha256(base).hexdigest()}", size=len(base))
    writing = asyncio.create_task(images.link.write_content(part, slowly()))
    await held.wait()
    await asyncio.gather(*(pull(f"app:{tag}") for tag in ("1", "2", "3")))
    assert registry.count("GET", part.digest) == 1
    may_end.set()
    with pytest.raises(ObjectExists):
        await writing
    found = await images.images.find(f"{registry.host}/app:3")
    async with images.images.mount_readonly(await images.images.load_content(found)) as root:
        assert ((root / "base").stat().st_size, (root / "own").read_text()) == (1 << 20, "3")


async def test_an_image_that_claims_the_layer_of_another_is_refused(fetching: Any, tmp_path: Path) -> None:
    images, registry, pull = fetching
    good, bad = layer(tmp_path, "file", b"good"), layer(tmp_path, "file", b"bad")
    claimed = f"sha256:{hashlib.sha256(good).hexdigest()}"
    registry.add_image("liar", bad, config={"rootfs": {"diff_ids": [claimed]}})
    registry.add_image("right", good)
    with pytest.raises(EngineError, match=f"diff id.*{claimed}"):
        await pull("app:liar")
    await pull("app:right")
    found = await images.images.find(f"{registry.host}/app:right")
    async with images.images.mount_readonly(await images.images.load_content(found)) as root:
        assert (root / "file").read_text() == "good"


async def test_image_without_the_blob_of_a_layer_is_incomplete(fetching, containerd, tmp_path):
    images, registry, pull = fetching
    content = layer(tmp_path, "file", b"unpacked")
    registry.add_image("bare", content)
    await pull("app:bare")
    name = f"{registry.host}/app:bare"
    assert (await images.store.find(name)).is_complete
    containerd.ctr("content", "rm", f"sha256:{hashlib.sha256(content).hexdigest()}")
    assert await images.store.find(name) is None
    assert not (await images.store.find(name, allow_incomplete=True)).is_complete


class TestContainerdImages(ImageStoreConformance):
    """The same suite as the fake's."""

    @pytest.fixture
    async def images(self, containerd: Containerd, tmp_path: Path) -> AsyncIterator[ContainerdImages]:
        images = ContainerdImages(containerd)
        await images.ensure_task(tmp_path)
        yield images
        await images.close()

"""Registries are asked once for all services that are due, and what they have is taken at its time."""

from collections.abc import Sequence

from manager.image_updates.controller import ImageUpdater
from manager.image_updates.selection import ImageInfo
from manager.queries.services.image_versions import get_spec_image
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.errors import Unavailable
from shoal_common.api.images.image_updates import AUTO_UPDATE_AT
from shoal_common.api.objects import Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ContainerSpec, Platform, ServiceSpec, TaskSpec
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import new_cluster
from testkit.waits import eventually

ALWAYS = ClusterSpec(labels={AUTO_UPDATE_AT: "@every 1s"})
"""Each look of the loop finds that the registry is to be asked again."""


class Registry:
    """Has the versions 1.0 to 1.2 of `app`, and knows no other repository."""

    def __init__(self) -> None:
        self.asked: list[str] = []

    async def list_tags(self, repository: str, auth: str) -> Sequence[str]:
        self.asked.append(repository)
        if repository != "app":
            raise Unavailable("unauthorized")
        return ["1.0", "1.2", "1.1"]

    async def resolve_digest(self, image: str, auth: str) -> str:
        self.asked.append(image)
        return f"sha256:{image.rpartition('.')[2]:>064}"

    async def inspect(self, image: str, auth: str) -> ImageInfo:
        return ImageInfo((Platform(architecture="arm64", os="linux"),))


async def test_the_newest_version_is_found_and_taken() -> None:
    clock, store, registry = ManualClock(), Store(), Registry()
    proposer = MemoryProposer(store, clock)
    await proposer.propose([Put(object=new_cluster(spec=ALWAYS))])
    for name, image in (("a", "app:1.0"), ("b", "app:1.0"), ("c", "private:1.0")):
        spec = ServiceSpec(name=name, task_template=TaskSpec(container_spec=ContainerSpec(image=image)))
        service = Service(id=name, spec=spec, extensions=Extensions(auto_update="minor"))
        await proposer.propose([Put(object=service)])

    async def open_registry() -> Registry:
        return registry

    def images() -> list[str]:
        services = store.snapshot.services
        return [get_spec_image(services[name].spec).partition("@")[0] for name in ("a", "b", "c")]

    async def all_looked_up() -> bool:
        memories = [service.image_updates for service in store.snapshot.services.values()]
        return all(memory is not None and (memory.newer or memory.check_error) for memory in memories)

    async def updated() -> bool:
        await clock.advance(5)
        return images() == ["app:1.2", "app:1.2", "private:1.0"]

    ids = iter(range(100))
    updater = ImageUpdater(store, proposer, open_registry, clock, generate_id=lambda: f"r{next(ids)}")
    async with background(updater.run):
        await eventually(all_looked_up, what="all services are looked up")
        assert registry.asked.count("app") == registry.asked.count("app:1.2") == 1
        assert images() == ["app:1.0", "app:1.0", "private:1.0"]
        await eventually(updated, what="the version was taken")
    placement = store.snapshot.services["a"].spec.task_template.placement
    assert placement is not None
    assert placement.platforms == (Platform(architecture="arm64", os="linux"),)

"""The fake keeps the engine's promises; integration/engines/test_engine_dockerd.py holds the real thing to the
same.
"""

import pytest

from shoal_common.aio.clock import SystemClock
from shoal_common.api.specs import ContainerSpec
from testkit.engines.engine_conformance import EngineConformance
from testkit.engines.image_conformance import ImageStoreConformance
from testkit.fakes.memory_engine import ContainerBehavior, MemoryEngine
from testkit.fakes.memory_images import MemoryImageStore
from worker.interfaces import ContainerPlan, ContainerState, LocalImage


class MemoryRig:
    image = "app"

    def __init__(self) -> None:
        self._behaviours: dict[str, ContainerBehavior] = {}
        self.engine = MemoryEngine(SystemClock(), images=["app"], behave=self._behave)

    def spec_for(self, behaviour: ContainerBehavior) -> ContainerSpec:
        self._behaviours[str(behaviour)] = behaviour
        return ContainerSpec(image="app", args=(str(behaviour),))

    def _behave(self, plan: ContainerPlan) -> ContainerBehavior:
        return self._behaviours[plan.spec.args[0]]

    async def restart_from_outside(self, container_id: str) -> None:
        self.engine.exit(container_id, 137)
        self.engine.start_externally(container_id)

    def suspend(self) -> None:
        self.engine.hold()

    def resume(self) -> None:
        self.engine.go_on()

    def kill(self, container: ContainerState) -> None:
        self.engine.exit(container.id, 137)


class TestMemoryEngine(EngineConformance):
    @pytest.fixture
    def rig(self) -> MemoryRig:
        return MemoryRig()


class MemoryImages:
    name = "web:2"

    def __init__(self) -> None:
        lower, image = (
            LocalImage(id="sha256:1", layers=("a",)),
            LocalImage(id="sha256:2", layers=("a", "b"), created="2026-01-01T00:00:00Z"),
        )
        self.store = MemoryImageStore(lower, image, names={self.name: image.id})

    async def remove(self, image: LocalImage) -> None:
        del self.store.images[image.id]
        self.store.names.clear()


class TestMemoryImages(ImageStoreConformance):
    @pytest.fixture
    def images(self) -> MemoryImages:
        return MemoryImages()

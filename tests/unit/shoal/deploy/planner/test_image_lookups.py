"""The services of a stack share images and registries, which are asked once and at the same time."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from threading import Barrier
from typing import Any

import pytest

from shoal.client.errors import ApiError
from shoal.deploy.manifest import Manifest
from shoal.deploy.planner.api import HttpApi
from shoal.deploy.planner.existing import ExistingStack
from shoal.deploy.planner.images import ImageLookups, get_image
from shoal.deploy.planner.prepare import CHECK_PATH, prepare_stack
from tests.unit.stack_specs.compose.swarm.test_project import on_swarm

DIGEST = "sha256:" + "a" * 64


class Daemon:
    """Knows `app` from a registry, and answers about several images only when all are asked about."""

    def __init__(self, images: int = 1, *, shares_images: bool = False) -> None:
        self.shares_images = shares_images
        self.client, self.asked = self, Counter[str]()
        self._all_asked = Barrier(images)

    @contextmanager
    def open_client(self) -> Iterator[Daemon]:
        yield self

    def get(self, path: str, query: object = None, *, headers: object = None) -> dict[str, Any]:
        self.asked[path] += 1
        if path == CHECK_PATH:
            return {"SharesImages": self.shares_images}
        if path == "/shoal/images/own:latest/pinned":
            return {"Image": f"own:latest@{DIGEST}", "Platforms": []}
        self._all_asked.wait(timeout=10)
        if not path.startswith("/distribution/app"):
            raise ApiError(404, "no such image")
        return {"Descriptor": {"digest": DIGEST}}

    def list(self, path: str, filters: object = None) -> list[Any]:
        return []


def images_of(daemon: Daemon, text: str) -> list[str]:
    api, manifest = HttpApi(daemon), Manifest(stack="shop", objects=on_swarm(text).requests)
    prepared = prepare_stack(api, manifest, ExistingStack({}, {}, {}, {}, {}), ImageLookups(api, {}))
    specs: list[Any] = [request.body for request in prepared.plan.services]
    return [spec["TaskTemplate"]["ContainerSpec"]["Image"] for spec in specs]


def test_an_image_of_several_services_is_looked_up_once() -> None:
    daemon = Daemon()
    images = images_of(daemon, "services: {a: {image: app}, b: {image: app}, c: {image: app}}")
    assert images == [f"app:latest@{DIGEST}"] * 3
    assert daemon.asked == {"/distribution/app:latest/json": 1}


def test_different_images_are_looked_up_at_the_same_time() -> None:
    daemon = Daemon(images=3)
    images = images_of(daemon, "services: {a: {image: 'app:1'}, b: {image: 'app:2'}, c: {image: own}}")
    assert images == [f"app:1@{DIGEST}", f"app:2@{DIGEST}", "own:latest"]
    assert set(daemon.asked.values()) == {1}


@pytest.mark.parametrize(
    ("shares_images", "deployed", "image", "warns"),
    [
        (False, "", "own:latest", True),
        (True, "", "own:latest", False),
        (True, f"own:latest@{DIGEST}", f"own:latest@{DIGEST}", False),
        (True, f"own:1@{DIGEST}", "own:latest", False),
        (False, f"own:1@{DIGEST}", f"own:latest@{DIGEST}", False),
    ],
)
def test_a_new_shared_image_is_left_for_the_daemon_to_pin(shares_images, deployed, image, warns) -> None:
    api = HttpApi(Daemon(shares_images=shares_images))
    manifest = Manifest(stack="shop", objects=on_swarm("services: {a: {image: own}}").requests)
    spec = {"TaskTemplate": {"ContainerSpec": {"Image": deployed}}}
    service = {"ID": "a", "Spec": spec, "Shoal": {"ImageFrom": "found"}}
    services = {manifest.objects.services[0].name: service} if deployed else {}
    prepared = prepare_stack(api, manifest, ExistingStack({}, {}, {}, services, {}), ImageLookups(api, {}))
    assert get_image(prepared.plan.services[0].body) == image
    assert bool(prepared.warnings) is warns


def test_a_refusal_is_an_answer_too() -> None:
    daemon = Daemon()
    questions = ImageLookups(HttpApi(daemon), {})
    for _ in range(2):
        with pytest.raises(ApiError, match="no such image"):
            questions.get("/shoal/images/other:latest/pinned")
    assert daemon.asked.total() == 1

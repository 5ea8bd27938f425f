"""The services of a stack share images and registries, which are asked once and at the same time."""

from __future__ import annotations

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
from shoal.deploy.planner.images import ImageLookups
from shoal.deploy.planner.prepare import prepare_stack
from tests.unit.stack_specs.compose.swarm.test_project import on_swarm

DIGEST = "sha256:" + "a" * 64


class Daemon:
    """Knows `app` from a registry, and answers about several images only when all are asked about."""

    def __init__(self, images: int = 1) -> None:
        self.client, self.asked = self, Counter[str]()
        self._all_asked = Barrier(images)

    @contextmanager
    def open_client(self) -> Iterator[Daemon]:
        yield self

    def get(self, path: str, query: object = None, *, headers: object = None) -> dict[str, Any]:
        self.asked[path] += 1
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


def test_a_refusal_is_an_answer_too() -> None:
    daemon = Daemon()
    questions = ImageLookups(HttpApi(daemon), {})
    for _ in range(2):
        with pytest.raises(ApiError, match="no such image"):
            questions.get("/shoal/images/own:latest/pinned")
    assert daemon.asked.total() == 1

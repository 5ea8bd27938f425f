"""Which image a service means is said once, when it is made or changed: the one that nodes have, or the one
of a registry.
"""

import re
from collections.abc import AsyncIterator, Sequence
from types import SimpleNamespace
from typing import Any

import pytest

from manager.streams.image_broker import ImageLocation
from node_agent.docker_api.http.messages import Query, StreamingResponse
from node_agent.docker_api.resources.images.shared_images import SharedImages
from shoal_common.api.cluster_spec import SHARE_IMAGES_LABEL, ClusterSpec
from shoal_common.api.errors import Conflict, NotFound
from shoal_common.api.images.images import (
    FROM_NODES,
    FROM_NODES_AUTO,
    FROM_REGISTRY,
    ImageOffer,
    ImageProgress,
)
from shoal_common.api.objects import Node, Service
from shoal_common.api.reports import NodeDescription
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ContainerSpec, Placement, Platform, ServiceSpec, TaskSpec
from testkit.assertions import raises_code
from testkit.snapshots import new_cluster, snapshot_with

OURS, THEIRS, REMOTE = f"sha256:{'1' * 64}", f"sha256:{'2' * 64}", f"sha256:{'3' * 64}"


def found(node: str, image: str, layer: str = "a") -> ImageLocation:
    return ImageLocation(node, node, ImageOffer(id=image, layers=(layer,)))


def spec(image: str) -> ServiceSpec:
    return ServiceSpec(name="web", task_template=TaskSpec(container_spec=ContainerSpec(image=image)))


class World:
    """A manager `m1`, what nodes have, and what a registry knows."""

    def __init__(self, *have: ImageLocation, shares: bool = False, registry: bool = False) -> None:
        self.have, self.registry = have, registry
        labels = {SHARE_IMAGES_LABEL: "true"} if shares else {}
        self.now = SimpleNamespace(services={}, cluster=new_cluster(spec=ClusterSpec(labels=labels)))

    def local_snapshot(self) -> Any:
        return self.now

    async def find_image(self, _: str, *, everywhere: bool) -> Sequence[ImageLocation]:
        return [one for one in self.have if everywhere or one.node_id == "m1"]

    async def choose(self, image: str, wished: str = "", *, had: str = "", came: str = "") -> tuple[str, str]:
        images = SharedImages(self, None)  # type: ignore[arg-type] # the registry is ours, below

        async def knows(*_: str) -> bool:
            return self.registry

        images.exists_in_registry = knows  # type: ignore[method-assign]
        before = Service(id="s", spec=spec(had), extensions=Extensions(image_from=came)) if had else None
        chosen = await images.resolve(spec(image), Extensions(image_from=wished), "", current_service=before)
        container = chosen.spec.task_template.container_spec
        assert container is not None
        return container.image, chosen.extensions.image_from


async def test_nodes_are_asked_where_the_service_says_so_this_one_first() -> None:
    assert await World(found("w1", THEIRS), found("m1", OURS, "b")).choose("web:1", FROM_NODES) == (
        f"web:1@{OURS}",
        FROM_NODES,
    )
    assert await World(found("w1", THEIRS)).choose("web:1", FROM_NODES) == (f"web:1@{THEIRS}", FROM_NODES)
    with raises_code(NotFound, "not_found", kind="image", name="web:1"):
        await World().choose("web:1", FROM_NODES)


async def test_nodes_that_have_different_ones_are_named() -> None:
    with pytest.raises(Conflict, match=rf"web:1@{OURS} \(node w1\), web:1@{THEIRS}"):
        await World(found("w1", OURS), found("w2", THEIRS, "b")).choose("web:1", FROM_NODES)
    alike = World(found("w1", OURS), found("w2", THEIRS))
    assert await alike.choose("web:1", FROM_NODES) == (f"web:1@{OURS}", FROM_NODES), (
        "another kind of image store has another id for it"
    )


async def test_a_swarm_that_shares_looks_where_no_registry_knows_it() -> None:
    have = found("w1", OURS)
    assert await World(have).choose("web:1") == ("web:1", "")
    assert await World(have, shares=True).choose("web:1") == (f"web:1@{OURS}", FROM_NODES_AUTO)
    assert await World(have, shares=True, registry=True).choose("web:1") == ("web:1", "")
    assert await World(have, shares=True).choose("web:1", FROM_REGISTRY) == ("web:1", FROM_REGISTRY)
    assert await World(shares=True).choose("web:1") == ("web:1", "")


@pytest.mark.parametrize(
    ("image", "wished", "came", "result"),
    [
        pytest.param(
            f"web:1@{OURS}",
            FROM_NODES,
            FROM_NODES,
            (f"web:1@{OURS}", FROM_NODES),
            id="what a client posts back stays",
        ),
        pytest.param(
            f"web:1@{OURS}",
            FROM_NODES_AUTO,
            FROM_NODES_AUTO,
            (f"web:1@{OURS}", FROM_NODES_AUTO),
            id="also where the swarm chose it",
        ),
        pytest.param(
            "web:1",
            FROM_NODES,
            FROM_NODES,
            (f"web:1@{THEIRS}", FROM_NODES),
            id="named again: what it means now",
        ),
        pytest.param(
            "web:1",
            FROM_NODES_AUTO,
            FROM_NODES_AUTO,
            (f"web:1@{THEIRS}", FROM_NODES_AUTO),
            id="looked for anew",
        ),
        pytest.param(
            f"web:2@{REMOTE}",
            FROM_NODES_AUTO,
            FROM_NODES_AUTO,
            (f"web:2@{REMOTE}", ""),
            id="a registry has the next one",
        ),
        pytest.param(
            f"web:1@{OURS}",
            FROM_REGISTRY,
            FROM_NODES,
            ("web:1", FROM_REGISTRY),
            id="our id means nothing to a registry",
        ),
        pytest.param(f"web:1@{OURS}", "", "", (f"web:1@{OURS}", ""), id="a registry's digest"),
    ],
)
async def test_an_update_keeps_what_runs_unless_it_names_an_image(
    image: str, wished: str, came: str, result: tuple[str, str]
) -> None:
    assert (
        await World(found("m1", THEIRS), shares=True).choose(image, wished, had=f"web:1@{OURS}", came=came)
        == result
    )


async def test_tasks_go_where_the_image_can_run() -> None:
    offer = ImageOffer(id=OURS, layers=("a",), os="linux", architecture="arm64")
    images = SharedImages(World(ImageLocation("m1", "m1", offer)), None)  # type: ignore[arg-type]
    chosen = await images.resolve(spec("web:1"), Extensions(image_from=FROM_NODES), "")
    assert chosen.spec.task_template.placement == Placement(
        platforms=(Platform(os="linux", architecture="arm64"),)
    )


async def test_a_defect_while_nodes_get_an_image_ends_the_answer() -> None:
    class Broken(World):
        async def transfer_image(self, *_: str) -> AsyncIterator[Any]:
            yield SimpleNamespace(error="", status="sent", current=0, total=0)
            raise RuntimeError("a defect")

    lines = SharedImages(Broken(), None)._push("web", [Node(id="w1")], found("m1", OURS))  # type: ignore[arg-type]
    with pytest.raises(RuntimeError):
        assert [line async for line in lines]


async def test_nodes_that_could_not_run_an_image_do_not_get_it_and_are_told() -> None:
    asked = []

    class Swarm(World):
        async def read(self) -> Any:
            return SimpleNamespace(nodes={node.id: node for node in nodes})

        async def transfer_image(self, _: str, node_id: str) -> AsyncIterator[ImageProgress]:
            asked.append(node_id)
            yield ImageProgress(status="has it", done=True)

    platforms = {"m1": "aarch64", "w1": "x86_64", "w2": "aarch64"}
    nodes = [
        Node(id=name, description=NodeDescription(platform=Platform(architecture=one, os="linux")))
        for name, one in platforms.items()
    ]
    images = SharedImages(
        Swarm(ImageLocation("m1", "m1", ImageOffer(id=OURS, os="linux", architecture="arm64"))), None
    )  # type: ignore[arg-type]
    answer = await images.push(SimpleNamespace(params={"name": "web:1"}, query=Query("")))  # type: ignore[arg-type]
    assert isinstance(answer, StreamingResponse)
    said = b"".join([chunk async for chunk in answer.chunks]).decode()
    assert asked == ["w2"]
    assert re.search(r"x86_64.*arm64", said)


async def test_digest_of_a_visible_service_is_reused_only_in_an_outage() -> None:
    world = World()
    pinned = snapshot_with(Service(id="a", spec=spec(f"web:1@{REMOTE}")))

    async def resolve(status, image="web:1", visible=pinned, **options):
        async def query(*_):
            return status

        images = SharedImages(world, None)
        images._query_registry = query
        resolved = await images.resolve(spec(image), Extensions(), "", visible=visible, **options)
        return resolved.spec.task_template.container.image

    assert await resolve(500) == await resolve(429, "docker.io/library/web:1") == f"web:1@{REMOTE}"
    assert {await resolve(status) for status in (200, 401, 404)} == {"web:1"}
    assert await resolve(500, "web:2") == "web:2"
    assert await resolve(500, visible=snapshot_with()) == "web:1"
    assert await resolve(500, current_service=Service(id="b", spec=spec("web:1"))) == "web:1"
    world.have = (found("w1", OURS),)
    assert await resolve(500) == "web:1"

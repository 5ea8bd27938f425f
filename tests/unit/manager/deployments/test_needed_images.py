"""A node must keep the images that a service or a rollback needs, unless it can pull them again."""

import pytest
from msgspec.structs import replace

from manager.deployments.images import NeededImages
from manager.store.snapshot import EMPTY_SNAPSHOT
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.images.image_gc import NodeImage, RetentionRequest
from shoal_common.api.images.images import FROM_NODES
from shoal_common.api.objects import Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.hooks import Hook
from shoal_common.api.specs import ContainerSpec, ServiceSpec, TaskSpec
from testkit.samples.swarm_flags import labels_after
from testkit.snapshots import apply_changes, new_cluster


def spec(image):
    return ServiceSpec(name="web", task_template=TaskSpec(container_spec=ContainerSpec(image=image)))


async def check(service, *, from_registry=True, setting="--image-gc"):
    # An upgraded cluster lacks the initial settings.
    cluster = replace(new_cluster(), spec=ClusterSpec(labels=labels_after(f"swarm update {setting}")))

    async def read():
        return apply_changes(EMPTY_SNAPSHOT, Put(object=cluster), Put(object=service))

    image = NodeImage(
        id="sha256:abcdef12", names=("app:latest", "app@sha256:d"), is_from_registry=from_registry
    )
    return await NeededImages(read).check(None, RetentionRequest(images=(image,)))


@pytest.mark.parametrize(
    ("fields", "from_registry", "is_needed"),
    [
        ({"spec": spec("docker.io/library/app")}, True, True),
        ({"spec": spec("abcdef")}, True, True),
        ({"spec": spec("app:2")}, False, False),
        ({"spec": spec("app:1@sha256:d")}, True, False),
        ({"spec": spec("app:1@sha256:d")}, False, True),
        ({"spec": spec("x@sha256:abcdef12"), "extensions": Extensions(image_from=FROM_NODES)}, True, True),
        ({"spec": spec("other"), "previous_spec": spec("app")}, True, True),
        ({"spec": spec("other"), "extensions": Extensions(pre_start=(Hook(image="app"),))}, True, True),
    ],
)
async def test_needed_images(fields, from_registry, is_needed):
    response = await check(Service(id="s", **fields), from_registry=from_registry)
    assert (response.is_enabled, bool(response.needed)) == (True, is_needed)


@pytest.mark.parametrize("setting", ["", "--image-gc=false"])
async def test_collection_is_off_without_the_setting(setting):
    assert not (await check(Service(id="s", spec=spec("app")), setting=setting)).is_enabled

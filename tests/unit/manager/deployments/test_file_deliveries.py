"""A revision's files reach their volume after the commit and before any new task, also across failures."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from manager.controlapi.stacks.rollback_files import preview_files
from manager.volumes.deliveries import DeliveryController
from shoal_common.api.changes import Put
from shoal_common.api.commands import RollbackStack
from shoal_common.api.errors import InvalidArgument, NotSupported, Unavailable
from shoal_common.api.objects import Volume
from shoal_common.api.specs import ContainerSpec, Mount, VolumeOptions
from shoal_common.api.storage.file_deliveries import VERSION_MISSING, DeliveryResult, TreeUpdate
from shoal_common.api.storage.volumes import STICKY_LABEL
from testkit.assertions import mentions, raises_code
from tests.unit.manager.deployments.rig import background, service, with_rig

VOLUME = "shop_folder-."
V1, V2, UPLOAD = ("1" * 32, "2" * 32, "a" * 32)
EDIT = TreeUpdate(volume=VOLUME, version=V2, upload=UPLOAD, previous=V1, services=("shop_web",))


def mounting(name, image="v1", subpath=""):
    options = VolumeOptions(subpath=subpath, labels={STICKY_LABEL: "true"})
    mount = Mount(type="volume", source=VOLUME, target="/app", volume_options=options)
    return service(name, container=ContainerSpec(image=image, mounts=(mount,)))


class Node:
    def __init__(self):
        self.version, self.is_up, self.errors = V1, True, {}

    async def deliver_files(self, node_id, request):
        if not self.is_up or node_id != "n1":
            raise Unavailable("no session")
        if error := self.errors.get(request.delivery.version):
            if isinstance(error, Exception):
                raise error
            return DeliveryResult(error=error)
        self.version = request.delivery.version
        return DeliveryResult()


@asynccontextmanager
async def deployed(rig, trees=(TreeUpdate(volume=VOLUME, version=V1),)):  # noqa: B008
    await rig.proposer.propose([Put(object=Volume(id=VOLUME, primary_node="n1", has_data=True))])
    node = Node()
    async with background(DeliveryController(rig.store, rig.proposer, node, rig.clock, term=1).run):
        await rig.deploy(mounting("web"), mounting("db", subpath="data"), trees=trees)
        await asyncio.sleep(100)
        yield node


@with_rig
async def test_no_new_task_starts_and_nothing_succeeds_before_the_files_arrive(rig):
    async with deployed(rig) as node:
        node.is_up = False
        await rig.deploy(mounting("web", "v2"), trees=(EDIT,))
        await asyncio.sleep(30)
        await rig.change_leader()
        assert ("v2" in rig.serving("web"), rig.states[-1]) == (False, "running")
        node.is_up = True
        await asyncio.sleep(30)
        assert (node.version, rig.serving("web"), rig.states[-1]) == (V2, ["v2"], "successful")


@pytest.mark.parametrize("case", ["No space left on device", NotSupported("node n1 has no such operation")])
@with_rig
async def test_failed_delivery_is_rolled_back(rig, case):
    async with deployed(rig) as node:
        node.errors[V2] = case
        await rig.deploy(mounting("web", "v2"), trees=(EDIT,), rollback_on_failure=True)
        await asyncio.sleep(100)
        assert (node.version, rig.serving("web")) == (V1, ["v1"])
        assert rig.states == ["successful", "failed", "successful"]
        assert mentions(rig.snapshot.deployments["shop/2"].message, VOLUME, "n1", str(case))


@with_rig
async def test_rollback_restarts_only_the_services_whose_files_change(rig):
    # An older release recorded the first revision, without its files.
    async with deployed(rig, trees=()) as node:
        await rig.deploy(trees=(EDIT,))
        await asyncio.sleep(100)
        assert (node.version, rig.restarts("web")) == (V2, 0)
        await rig.execute(RollbackStack(request_id="r", name="shop", files={VOLUME: ("",)}))
        await asyncio.sleep(100)
        assert (node.version, rig.restarts("web"), rig.restarts("db")) == (V1, 1, 0)


@with_rig
async def test_rollback_warns_if_the_node_lacks_the_files(rig):
    async def ask(*_):
        return DeliveryResult(error="gone", code=VERSION_MISSING)

    async with deployed(rig):
        await rig.deploy(trees=(EDIT,))
        await asyncio.sleep(100)
        files, (warning,) = await preview_files(
            rig.snapshot, rig.snapshot.revisions["shop/1"], ask, rig.clock
        )
        assert files == {VOLUME: None}
        assert mentions(warning, VOLUME, "not rolled back")


@with_rig
async def test_stack_cannot_deliver_to_another_stacks_volume(rig):
    await rig.proposer.propose([Put(object=Volume(id="bank_folder-.", primary_node="n1", has_data=True))])
    with raises_code(InvalidArgument, "invalid_value"):
        await rig.deploy(
            service("web"), trees=(TreeUpdate(volume="bank_folder-.", version=V1, upload=UPLOAD),)
        )

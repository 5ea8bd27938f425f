"""A file server that doesn't answer holds up only the tasks that use it, which name their volume."""

import asyncio

import pytest
from msgspec.structs import replace

from shoal_common.api.specs import ContainerSpec, DriverConfig, Mount, VolumeOptions
from shoal_common.api.states import TaskState
from testkit.fakes.memory_mounts import MemoryMounts
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage

NFS = {"type": "nfs", "o": "addr=nas", "device": ":/media"}


def volume(source, **driver):
    options = VolumeOptions(driver_config=DriverConfig(**driver)) if driver else None
    return Mount(type="volume", source=source, target="/data", volume_options=options)


REMOTE = {
    "options": volume("media", options=NFS),
    "read-only": replace(volume("media", options=NFS), read_only=True),
    "templated": volume("media{{.Task.Slot}}", options=NFS),
    "plugin": volume("media", name="disk"),
    "external": volume("media-external"),
    "host path": Mount(type="bind", source="/nas/media", target="/data", read_only=True),
}


class BlockingStage(Stage):
    """The engine's `call` blocks for the tasks whose IDs begin with `web`, until `answers` is set."""

    def __init__(self, folder, call):
        super().__init__(folder)
        self.host_mounts = MemoryMounts()
        self.host_mounts.shares.add("/nas")
        self.engine.volumes["media-external"] = NFS
        self.answers, self.blocked = asyncio.Event(), 0
        proceed = getattr(self.engine, call)

        async def block(subject):
            plan = subject if call == "create" else await self.engine.inspect(subject)
            if plan.name.rpartition(".")[2].startswith("web"):
                self.blocked += 1
                await self.answers.wait()
            return await proceed(subject)

        setattr(self.engine, call, block)


def replicas(name, count, *mounts):
    spec = ContainerSpec(image="app", mounts=mounts)
    return [replace(assigned(spec=spec), id=f"{name}{slot}", slot=slot) for slot in range(1, count + 1)]


@pytest.mark.parametrize("call", ["create", "start"])
@pytest.mark.parametrize("mount", REMOTE.values(), ids=REMOTE)
async def test_other_tasks_start_and_the_blocked_ones_name_their_storage(tmp_path, call, mount):
    stage, web = BlockingStage(tmp_path, call), replicas("web", 20, mount)
    async with stage.daemon() as daemon:
        await daemon.complete(*web)
        await daemon.step(*replicas("api", 1), *replicas("wiki", 1, volume("pages", options=NFS)), settle=4)
        assert stage.last("api1").state is stage.last("wiki1").state is TaskState.RUNNING
        assert stage.blocked <= 8

        await stage.clock.advance(10)
        assert all("media" in stage.last(task.id).err and stage.last(task.id).mount_wait for task in web)
        stage.answers.set()
        for _ in range(10):
            await stage.clock.advance(1)
    statuses = [stage.last(task.id) for task in web]
    assert {(one.state, one.err, one.mount_wait) for one in statuses} == {(TaskState.RUNNING, "", None)}


async def test_an_engine_that_is_merely_slow_gets_no_further_calls(tmp_path):
    stage = BlockingStage(tmp_path, "create")
    async with stage.daemon() as daemon:
        tasks = [replicas(f"web{number}-", 1, volume(f"local{number}"))[0] for number in range(9)]
        await daemon.complete(*tasks, settle=60)
        assert stage.blocked == 4
        assert not any(stage.last(task.id).mount_wait for task in tasks)


async def test_a_read_only_path_that_hangs_never_reaches_the_engine(tmp_path):
    stage = BlockingStage(tmp_path, "create")
    stage.host_mounts.hangs = True
    async with stage.daemon() as daemon:
        await daemon.complete(*replicas("web", 1, REMOTE["host path"]), settle=7)
    assert (stage.blocked, stage.last("web1").mount_wait.path) == (0, "/nas/media")

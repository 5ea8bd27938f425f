"""Containers on containerd itself: what is promised of them when daemons, shims and calls end at the wrong
moment.
"""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from shoal_common.aio.clock import SystemClock
from testkit.containerd_rig import (
    IMAGE,
    Containerd,
    generate_id,
    isolated_containerd,
    load_image,
    needs_containerd,
)
from testkit.waits import WAIT_TIMEOUT, eventually, wait_until
from worker.engines.containerd.client import ContainerdClient, ContainerdError
from worker.engines.containerd.images import ImageService
from worker.engines.containerd.orphans import OrphanReaper
from worker.engines.containerd.run_records import RunRecordStore
from worker.engines.containerd.shims import ShimPool
from worker.engines.containerd.tasks import Stdio, TaskService
from worker.interfaces import EngineUnavailable, RemovedExternally

pytestmark = [pytest.mark.engine, pytest.mark.root, needs_containerd]
FOREVER = "trap 'exit 3' TERM; touch /ready; while :; do sleep 0.1; done"


class Rig:
    """A daemon's part of it, that can be created again as after a kill -9."""

    def __init__(self, containerd: Containerd) -> None:
        self.containerd = containerd
        self.link = ContainerdClient(containerd.socket, namespace=containerd.namespace)
        self.runs = RunRecordStore(containerd.folder / "containers")
        self.leftovers = OrphanReaper(containerd.runc, containerd.namespace)
        self.tasks = TaskService(self.link, self.runs, self.leftovers, SystemClock())
        self.images = ImageService(
            self.link,
            generate_name=generate_id,
            snapshotter="overlayfs",
            mount_dir=containerd.folder / "mounts",
        )
        self.shims = ShimPool(
            self.tasks, containerd.folder / "shims", SystemClock(), max_shims=4, generate_id=generate_id
        )
        self.has_committed: list[str] = []

    async def answers(self) -> bool:
        """A lost connection is made again within a second."""
        try:
            return bool(await self.link.fetch_version())
        except EngineUnavailable:
            return False

    async def create(self, script: str, *, shim: str = "") -> str:
        image = await self.images.find(IMAGE)
        assert image is not None
        parent = await self.images.unpack(await self.images.load_content(image))
        container_id = generate_id()
        await self.tasks.prepare_rootfs(container_id, parent)
        await self.tasks.create(container_id, spec(container_id, script), shim=shim)
        self.has_committed.append(container_id)
        return container_id

    async def run(self, script: str, *, shim: str = "") -> str:
        container_id = await self.create(script, shim=shim)
        await self.tasks.start(container_id, Stdio())
        return container_id


def spec(container_id: str, script: str) -> dict[str, object]:
    return {
        "ociVersion": "1.0.2",
        "process": {
            "args": ["sh", "-c", script],
            "env": ["PATH=/bin"],
            "cwd": "/",
            "user": {"uid": 0, "gid": 0},
        },
        "root": {"path": "rootfs"},
        "mounts": [{"destination": "/proc", "type": "proc", "source": "proc"}],
        "linux": {
            "cgroupsPath": f"/shoal/{container_id}",
            "namespaces": [{"type": kind} for kind in ("mount", "pid", "ipc", "network")],
        },
    }


@pytest.fixture(scope="module")
def containerd() -> Iterator[Containerd]:
    with isolated_containerd() as one:
        asyncio.run(load_image(one))
        yield one


@pytest.fixture
async def rig(containerd: Containerd) -> AsyncIterator[Rig]:
    rig = Rig(containerd)
    yield rig
    for container_id in rig.has_committed:
        await rig.tasks.remove(container_id)
    await rig.link.close()


async def test_a_container_runs_stops_and_leaves_nothing(rig: Rig) -> None:
    container_id = await rig.run(FOREVER)
    process = await rig.tasks.get_process(container_id)
    assert process is not None
    await asyncio.to_thread(
        wait_until, Path(f"/proc/{process.pid}/root/ready").exists, what="it listens to signals"
    )
    await rig.tasks.stop(container_id, signal.SIGTERM, grace=WAIT_TIMEOUT)
    assert await rig.tasks.wait(container_id) == 3
    await rig.tasks.remove(container_id)
    assert await rig.tasks.get_process(container_id) is None
    assert container_id not in rig.leftovers.list_runc_containers()
    assert container_id not in rig.containerd.shims()


async def test_a_missing_program_is_said_in_runcs_words_and_the_container_can_be_started_again(
    rig: Rig,
) -> None:
    container_id = await rig.create("")
    await rig.tasks.remove(container_id)
    image = await rig.images.find(IMAGE)
    assert image is not None
    wrong = spec(container_id, "")
    wrong["process"] = {"args": ["nosuch"], "cwd": "/", "user": {"uid": 0, "gid": 0}}
    await rig.tasks.prepare_rootfs(container_id, (await rig.images.load_content(image)).chain_id)
    await rig.tasks.create(container_id, wrong)
    for _ in range(2):
        with pytest.raises(ContainerdError, match="executable file not found"):
            await rig.tasks.start(container_id, Stdio())


async def test_a_container_that_a_killed_daemon_left_without_files_is_to_be_made_anew(rig: Rig) -> None:
    container_id = generate_id()
    await rig.tasks.create(container_id, spec(container_id, FOREVER))
    rig.has_committed.append(container_id)
    with pytest.raises(RemovedExternally):
        await rig.tasks.start(container_id, Stdio())


async def test_an_exit_code_is_known_though_containerd_was_away(rig: Rig) -> None:
    keeper = await rig.shims.choose()
    folder = rig.containerd.folder
    ids = [
        await rig.run("while [ ! -e /proc/1/root/end ]; do sleep 0.1; done; exit 7", shim=shim)
        for shim in ("", keeper)
    ]
    processes = [await rig.tasks.get_process(one) for one in ids]
    rig.containerd.kill()
    for process in processes:
        assert process is not None
        Path(f"/proc/{process.pid}/root/end").touch()
    await eventually(lambda: ended(*(process.pid for process in processes if process)), what="both ended")
    with pytest.raises(EngineUnavailable, match=rf"{folder}/containerd.sock.*Connection refused"):
        await rig.tasks.get_process(ids[0])
    await asyncio.to_thread(rig.containerd.start)
    await eventually(rig.answers, what="containerd answers")
    assert [await rig.tasks.wait(one) for one in ids] == [7, 7]


async def ended(*pids: int) -> bool:
    return not any(
        Path(f"/proc/{pid}/exe").exists() and os.path.exists(f"/proc/{pid}/root/bin") for pid in pids
    )


async def test_a_start_that_is_cancelled_is_made_to_its_end_and_can_be_taken_up(rig: Rig) -> None:
    container_id = await eventually(
        lambda: cancelled_in_time(rig), what="a start is cancelled before its answer"
    )
    assert await rig.tasks.reap_orphans() == []
    pid = await rig.tasks.start(container_id, Stdio())
    process = await rig.tasks.get_process(container_id)
    assert process is not None
    assert process.pid == pid


async def cancelled_in_time(rig: Rig) -> str:
    """Its container, or nothing if containerd was quicker."""
    container_id = await rig.create(FOREVER)
    starting = asyncio.ensure_future(rig.tasks.start(container_id, Stdio()))
    await eventually(lambda: known(rig, container_id), what="runc has begun", every=0.001)
    starting.cancel()
    await asyncio.wait([starting])
    return container_id if starting.cancelled() else ""


async def test_a_start_that_was_cancelled_too_late_can_be_taken_up(rig: Rig) -> None:
    container_id = await rig.create(FOREVER)
    pid = await rig.tasks.start(container_id, Stdio())
    assert await rig.tasks.start(container_id, Stdio()) == pid
    process = await rig.tasks.get_process(container_id)
    assert process is not None
    assert process.pid == pid


async def known(rig: Rig, container_id: str) -> bool:
    return container_id in rig.leftovers.list_runc_containers()


async def test_a_start_that_was_cut_off_leaves_nothing_and_its_id_is_not_used_again(rig: Rig) -> None:
    container_id = await eventually(
        lambda: cut_off(rig), what="a start is cut off before containerd knows of it"
    )
    await rig.tasks.reap_orphans()
    assert container_id not in rig.leftovers.list_runc_containers()
    with pytest.raises(RemovedExternally, match="interrupted"):
        await rig.tasks.start(container_id, Stdio())


async def cut_off(rig: Rig) -> str:
    """Its container, or nothing if containerd was quicker."""
    container_id = await rig.create(FOREVER)
    making = asyncio.ensure_future(rig.tasks._create_task(container_id, Stdio(), has_snapshot=True))
    await eventually(lambda: known(rig, container_id), what="runc has begun", every=0.001)
    making.cancel()  # as the death of the daemon does
    await asyncio.wait([making])
    return container_id if making.cancelled() and await rig.tasks.get_process(container_id) is None else ""


async def test_tasks_share_shims_and_when_one_dies_its_tasks_are_found_and_ended(rig: Rig) -> None:
    await rig.shims.fill()
    first, second = await rig.shims.choose(), await rig.shims.choose()
    assert first != second
    ids = [await rig.run(FOREVER, shim=shim) for shim in (first, first, second)]
    shims = rig.containerd.shims()
    assert shims.keys() >= {first, second}
    assert not shims.keys() & set(ids)
    processes = await rig.tasks.list_processes()
    os.kill(shims[first], signal.SIGKILL)
    await eventually(lambda: unlisted(rig, ids[0]), what="containerd has noticed")
    assert Path(f"/proc/{processes[ids[0]].pid}").exists(), "it runs on unseen"
    assert set(await rig.tasks.reap_orphans()) >= set(ids[:2])
    assert not any(Path(f"/proc/{processes[one].pid}/root/bin").exists() for one in ids[:2])
    assert [await rig.tasks.wait(one) for one in ids[:2]] == [137, 137]
    assert ids[2] in await rig.tasks.list_processes()
    again = ShimPool(
        rig.tasks, rig.containerd.folder / "shims", SystemClock(), max_shims=4, generate_id=generate_id
    )
    await again.adopt()
    assert (again.is_placeholder(first), again.is_placeholder(second)) == (False, True)
    ids.append(await rig.run(FOREVER, shim=await again.choose()))
    assert ids[-1] in await rig.tasks.list_processes()


async def test_there_are_more_shims_once_more_tasks_are_made_at_a_time(rig: Rig) -> None:
    await rig.shims.fill()
    before = rig.containerd.shims().keys()
    with ExitStack() as tasks:
        for _ in range(3):
            tasks.enter_context(rig.shims.track_creation())
    await rig.shims.fill()
    assert len(rig.containerd.shims().keys() - before) == 1


async def unlisted(rig: Rig, container_id: str) -> bool:
    return await rig.tasks.get_process(container_id) is None

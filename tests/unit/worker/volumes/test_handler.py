"""A node does with a volume what the present leader orders, and nothing that could harm data in use."""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from msgspec import Raw, msgpack

from shoal_common.aio.byte_stream import ByteStream
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.json_lines import JsonLineReader, encode_json_line
from shoal_common.api.errors import Conflict, NotSupported, ShoalError
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.volume_backups import BackupList, BackupProgress, BackupStore
from shoal_common.api.storage.volume_transfer import CopyProgress, OperationResult, Proceed, VolumeInfo
from testkit.assertions import GoldenTable, raises_code
from worker.interfaces import (
    CopyOptions,
    DirectoryInfo,
    EngineError,
    EngineInfo,
    ExecResult,
    LocalVolume,
    VolumeUser,
)
from worker.project_files.history import History
from worker.volumes.backup.handler import BackupRequestHandler
from worker.volumes.backup.restic import Restic
from worker.volumes.freeze_tracker import FreezeTracker
from worker.volumes.handler import VolumeRequestHandler
from worker.volumes.snapshot_runner import VolumeSnapshotter

GOLDEN = GoldenTable("volume_orders")
STORE = BackupStore(url="unused", environment={})


class Node:
    """An engine with volumes, and a copier that copies when the test says so."""

    def __init__(self) -> None:
        self.volumes = {"data": LocalVolume(name="data", path="/v/data")}
        self.using: list[VolumeUser] = []
        self.is_copying, self.copied = asyncio.Event(), asyncio.Event()
        self.did: list[str] = []
        self.why_not = ""
        clock = ManualClock()
        restic = Restic(node_id="n1", hostname="w1", cache_dir=Path("unused"), clock=clock)
        parts: Any = self
        stills = VolumeSnapshotter(parts, parts, FreezeTracker(clock), clock)
        backups = BackupRequestHandler(
            parts, parts, parts, restic, stills, run_command=self.exec, get_container_id={}.get, clock=clock
        )
        self.orders = VolumeRequestHandler(
            parts,
            parts,
            parts,
            backups,
            stills,
            cluster_backups=None,
            get_container_id={"t1": "c1"}.get,
            clock=clock,
        )

    async def info(self) -> EngineInfo:
        return EngineInfo()

    async def exec(self, container_id: str, command: Sequence[str]) -> ExecResult:
        return ExecResult(exit_code=int(command != ("true",)), output=f"{container_id} says no")

    async def find(self, name: str) -> LocalVolume | None:
        return self.volumes.get(name)

    async def create(self, name: str, labels: object = None) -> LocalVolume:
        return self.volumes.setdefault(name, LocalVolume(name=name, path=f"/v/{name}"))

    async def remove(self, name: str) -> None:
        del self.volumes[name]

    async def list_users(self, _: str) -> Sequence[VolumeUser]:
        return self.using

    def explain_unavailable(self) -> str:
        return self.why_not

    async def inspect(self, _: str) -> DirectoryInfo:
        return DirectoryInfo(size=10, apparent_size=10, free=100, is_empty=False)

    async def send(
        self, _: str, there: ByteStream, tell: Callable[[int, int], None], __: CopyOptions
    ) -> None:
        tell(5, 3)
        self.is_copying.set()
        await self.copied.wait()

    async def receive(self, folder: str, _: ByteStream, __: CopyOptions) -> None:
        self.is_copying.set()
        try:
            await self.copied.wait()
        except asyncio.CancelledError:
            self.did.append(f"ended {folder}")
            raise

    async def flush(self, folder: str) -> None:
        self.did.append(f"wrote {folder}")

    async def find_changed_file(self, folder: str, since: int) -> str:
        return f"{folder}/new" if since < 5 else ""

    async def invalidate_mtimes(self, folder: str, since: float) -> None:
        self.did.append(f"distrusts {folder}")

    def open(self, request: ops.VolumeRequest):
        return self.orders.open(ops.encode_request(request))

    async def ask(self, does: type[Any], kind: type[Any], name: str = "data", **more: Any) -> Any:
        async with self.open(does(name=name, **more)) as there:
            await there.send(encode_json_line(Proceed()))
            return await JsonLineReader(there).read_message(kind)


async def test_both_nodes_tell_what_would_stop_a_move() -> None:
    node = Node()
    assert await node.ask(ops.Inspect, VolumeInfo) == VolumeInfo(size=10, apparent_size=10, free=100)
    assert "volume other not found" in (await node.ask(ops.Inspect, VolumeInfo, "other")).problem
    assert (await node.ask(ops.Inspect, VolumeInfo, since=4)).changed_file.endswith("/new"), (
        "its old copy was changed"
    )
    assert not (await node.ask(ops.Inspect, VolumeInfo, since=5)).changed_file
    assert (await node.ask(ops.Prepare, VolumeInfo, "other")).is_new
    node.using = [VolumeUser(name="db.1")]
    assert not (await node.ask(ops.Inspect, VolumeInfo)).problem
    assert "volume data is in use by container db.1" in (await node.ask(ops.Prepare, VolumeInfo)).problem
    node.using = [VolumeUser(name="backup", is_task=False)]
    GOLDEN.check("used by a container", (await node.ask(ops.Inspect, VolumeInfo)).problem)
    node.using, node.why_not = [], "rsync is not installed"
    assert (await node.ask(ops.Inspect, VolumeInfo)).problem == "rsync is not installed"
    node.volumes["data"] = LocalVolume(name="data", path="", options={"type": "nfs"})
    GOLDEN.check("network volume", (await node.ask(ops.Inspect, VolumeInfo)).problem)


async def test_nothing_is_written_to_a_volume_in_use_nor_copied_last_from_it() -> None:
    node = Node()
    node.using = [VolumeUser(name="db.1")]
    for order in (
        ops.Receive(name="data"),
        ops.Send(name="data", require_idle=True),
    ):
        with raises_code(Conflict, "in_use", kind="volume", users=["db.1"]):
            async with node.open(order):
                pytest.fail("it was opened")


async def test_a_new_copy_ends_the_one_before_and_an_earlier_leader_is_refused() -> None:
    node = Node()
    async with node.open(ops.Receive(name="data", term=2)):
        await asyncio.sleep(0)
        async with node.open(ops.Receive(name="data", term=3)):
            assert node.did == ["ended /v/data"]
            with raises_code(Conflict, "leader_changed"):
                async with node.open(ops.Remove(name="data", term=2)):
                    pytest.fail("it was opened")
            node.copied.set()
            assert await node.ask(ops.Flush, OperationResult, term=3, since=1) == OperationResult()
    assert node.did == ["ended /v/data", "distrusts /v/data", "wrote /v/data"]


async def test_history_transfer_uses_the_history_directory(tmp_path: Path) -> None:
    node, data = Node(), tmp_path / "_data"
    data.mkdir()
    node.volumes["data"] = LocalVolume(name="data", path=str(data))
    history = History(str(data)).directory
    for operation, expected in ((ops.Send, f"wrote {history}"), (ops.Receive, f"ended {history}")):
        node.is_copying.clear()
        async with node.open(operation(name="data", is_history=True)):
            await node.is_copying.wait()
        assert node.did[-1] == expected


async def test_a_copy_that_was_cut_off_never_counts_as_done() -> None:
    node = Node()
    async with node.open(ops.Send(name="data")):
        assert await node.ask(ops.WatchProgress, CopyProgress) == CopyProgress(
            since=ManualClock().wall(), done=5, sent=3
        )
    ended = await node.ask(ops.WatchProgress, CopyProgress)
    assert ended.ended
    GOLDEN.check("canceled", ended.error)
    async with node.open(ops.Receive(name="data")):
        await asyncio.sleep(0)
    assert (await node.ask(ops.Flush, OperationResult)).code == "transfer_canceled"
    GOLDEN.check("unknown transfer", (await node.ask(ops.Flush, OperationResult, "other")).error)


async def test_what_a_manager_has_given_up_is_not_done_late() -> None:
    node = Node()
    async with node.open(ops.Remove(name="data")) as there:
        there.write_eof()
        await asyncio.sleep(0)
    assert "data" in node.volumes
    await node.ask(ops.Remove, OperationResult)
    assert "data" not in node.volumes


async def test_a_command_runs_in_the_tasks_container() -> None:
    node = Node()
    assert await node.ask(ops.Exec, OperationResult, task_id="t1", command=("true",)) == OperationResult()
    assert await node.ask(ops.Exec, OperationResult, task_id="t1", command=("false",)) == OperationResult(
        error="exit code 1: c1 says no"
    )
    GOLDEN.check(
        "no container", (await node.ask(ops.Exec, OperationResult, task_id="t2", command=("true",))).error
    )


async def test_an_order_of_a_later_version_is_refused_in_words() -> None:
    with raises_code(NotSupported, "node_too_old", operation="compress"):
        async with Node().orders.open(Raw(msgpack.encode({"name": "data", "does": "compress"}))):
            pytest.fail("it was opened")


async def test_an_engines_refusal_is_the_answer() -> None:
    node = Node()

    async def refuse(_: str) -> None:
        raise EngineError("volume is in use")

    node.remove = refuse  # type: ignore[method-assign]
    assert (await node.ask(ops.Remove, OperationResult)).error == "volume is in use"
    assert issubclass(EngineError, ShoalError)


async def test_command_timeout_is_reported_as_a_failure(monkeypatch):
    node = Node()
    monkeypatch.setattr("worker.volumes.handler.EXEC_TIMEOUT", 0.01)
    monkeypatch.setattr(node, "exec", lambda *_: asyncio.Event().wait())
    result = await node.ask(ops.Exec, OperationResult, task_id="t1", command=("checkpoint",))
    assert result.error == "timed out after 0.01 s"


@pytest.mark.parametrize(
    ("order", "response_type", "field"),
    [
        (ops.Remove(name="data"), OperationResult, "error"),
        (ops.Inspect(name="data"), VolumeInfo, "problem"),
        (ops.BackUp(name="data", store=STORE, swarm="s1"), BackupProgress, "error"),
        (ops.ListBackups(name="data", store=STORE, swarm="s1"), BackupList, "error"),
    ],
)
async def test_error_without_a_message_is_reported_as_a_failure(monkeypatch, order, response_type, field):
    async def fail(_):
        raise ConnectionResetError

    node = Node()
    monkeypatch.setattr(node, "find", fail)
    monkeypatch.setattr(Restic, "check_version", fail)
    async with node.open(order) as stream:
        await stream.send(encode_json_line(Proceed()))
        reader = JsonLineReader(stream)
        while (response := await reader.read_message(response_type)) is not None:
            last = response
    assert getattr(last, field) == "ConnectionResetError"

"""A node does with a volume what the present leader orders, and nothing that could harm data in use."""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from shoal_common.aio.byte_stream import ByteStream
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.json_lines import JsonLineReader, encode_json_line
from shoal_common.api.errors import Conflict, NotSupported, ShoalError
from shoal_common.api.storage.volume_backups import OP_BACKUP, OP_LIST_BACKUPS, BackupList, BackupProgress
from shoal_common.api.storage.volume_transfer import (
    OP_EXEC,
    OP_FLUSH,
    OP_INSPECT,
    OP_PREPARE,
    OP_RECEIVE,
    OP_REMOVE,
    OP_SEND,
    OP_WATCH_PROGRESS,
    CopyProgress,
    OperationResult,
    Proceed,
    VolumeInfo,
    VolumeRequest,
)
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
            parts, parts, parts, backups, stills, get_container_id={"t1": "c1"}.get, clock=clock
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

    async def ask(self, does: str, kind: type[Any], name: str = "data", **more: Any) -> Any:
        async with self.orders.open(VolumeRequest(name=name, operation=does, **more)) as there:
            await there.send(encode_json_line(Proceed()))
            return await JsonLineReader(there).read_message(kind)


async def test_both_nodes_tell_what_would_stop_a_move() -> None:
    node = Node()
    assert await node.ask(OP_INSPECT, VolumeInfo) == VolumeInfo(size=10, apparent_size=10, free=100)
    assert "volume other not found" in (await node.ask(OP_INSPECT, VolumeInfo, "other")).problem
    assert (await node.ask(OP_INSPECT, VolumeInfo, since=4)).changed_file.endswith("/new"), (
        "its old copy was changed"
    )
    assert not (await node.ask(OP_INSPECT, VolumeInfo, since=5)).changed_file
    assert (await node.ask(OP_PREPARE, VolumeInfo, "other")).is_new
    node.using = [VolumeUser(name="db.1")]
    assert not (await node.ask(OP_INSPECT, VolumeInfo)).problem
    assert "volume data is in use by container db.1" in (await node.ask(OP_PREPARE, VolumeInfo)).problem
    node.using = [VolumeUser(name="backup", is_task=False)]
    GOLDEN.check("used by a container", (await node.ask(OP_INSPECT, VolumeInfo)).problem)
    node.using, node.why_not = [], "rsync is not installed"
    assert (await node.ask(OP_INSPECT, VolumeInfo)).problem == "rsync is not installed"
    node.volumes["data"] = LocalVolume(name="data", path="", options={"type": "nfs"})
    GOLDEN.check("network volume", (await node.ask(OP_INSPECT, VolumeInfo)).problem)


async def test_nothing_is_written_to_a_volume_in_use_nor_copied_last_from_it() -> None:
    node = Node()
    node.using = [VolumeUser(name="db.1")]
    for order in (
        VolumeRequest(name="data", operation=OP_RECEIVE),
        VolumeRequest(name="data", operation=OP_SEND, require_idle=True),
    ):
        with raises_code(Conflict, "in_use", kind="volume", users=["db.1"]):
            async with node.orders.open(order):
                pytest.fail("it was opened")


async def test_a_new_copy_ends_the_one_before_and_an_earlier_leader_is_refused() -> None:
    node = Node()
    async with node.orders.open(VolumeRequest(name="data", operation=OP_RECEIVE, term=2)):
        await asyncio.sleep(0)
        async with node.orders.open(VolumeRequest(name="data", operation=OP_RECEIVE, term=3)):
            assert node.did == ["ended /v/data"]
            with raises_code(Conflict, "leader_changed"):
                async with node.orders.open(VolumeRequest(name="data", operation=OP_REMOVE, term=2)):
                    pytest.fail("it was opened")
            node.copied.set()
            assert await node.ask(OP_FLUSH, OperationResult, term=3, since=1) == OperationResult()
    assert node.did == ["ended /v/data", "distrusts /v/data", "wrote /v/data"]


async def test_history_transfer_uses_the_history_directory(tmp_path: Path) -> None:
    node, data = Node(), tmp_path / "_data"
    data.mkdir()
    node.volumes["data"] = LocalVolume(name="data", path=str(data))
    history = History(str(data)).directory
    for operation, expected in ((OP_SEND, f"wrote {history}"), (OP_RECEIVE, f"ended {history}")):
        node.is_copying.clear()
        async with node.orders.open(VolumeRequest(name="data", operation=operation, is_history=True)):
            await node.is_copying.wait()
        assert node.did[-1] == expected


async def test_a_copy_that_was_cut_off_never_counts_as_done() -> None:
    node = Node()
    async with node.orders.open(VolumeRequest(name="data", operation=OP_SEND)):
        assert await node.ask(OP_WATCH_PROGRESS, CopyProgress) == CopyProgress(
            since=ManualClock().wall(), done=5, sent=3
        )
    ended = await node.ask(OP_WATCH_PROGRESS, CopyProgress)
    assert ended.ended
    GOLDEN.check("canceled", ended.error)
    async with node.orders.open(VolumeRequest(name="data", operation=OP_RECEIVE)):
        await asyncio.sleep(0)
    assert (await node.ask(OP_FLUSH, OperationResult)).code == "transfer_canceled"
    GOLDEN.check("unknown transfer", (await node.ask(OP_FLUSH, OperationResult, "other")).error)


async def test_what_a_manager_has_given_up_is_not_done_late() -> None:
    node = Node()
    async with node.orders.open(VolumeRequest(name="data", operation=OP_REMOVE)) as there:
        there.write_eof()
        await asyncio.sleep(0)
    assert "data" in node.volumes
    await node.ask(OP_REMOVE, OperationResult)
    assert "data" not in node.volumes


async def test_a_command_runs_in_the_tasks_container() -> None:
    node = Node()
    assert await node.ask(OP_EXEC, OperationResult, task_id="t1", command=("true",)) == OperationResult()
    assert await node.ask(OP_EXEC, OperationResult, task_id="t1", command=("false",)) == OperationResult(
        error="exit code 1: c1 says no"
    )
    GOLDEN.check(
        "no container", (await node.ask(OP_EXEC, OperationResult, task_id="t2", command=("true",))).error
    )


async def test_an_order_of_a_later_version_is_refused_in_words() -> None:
    with raises_code(NotSupported, "node_too_old", operation="compress"):
        await Node().ask("compress", OperationResult)


async def test_an_engines_refusal_is_the_answer() -> None:
    node = Node()

    async def refuse(_: str) -> None:
        raise EngineError("volume is in use")

    node.remove = refuse  # type: ignore[method-assign]
    assert (await node.ask(OP_REMOVE, OperationResult)).error == "volume is in use"
    assert issubclass(EngineError, ShoalError)


async def test_command_timeout_is_reported_as_a_failure(monkeypatch):
    node = Node()
    monkeypatch.setattr("worker.volumes.handler.EXEC_TIMEOUT", 0.01)
    monkeypatch.setattr(node, "exec", lambda *_: asyncio.Event().wait())
    result = await node.ask(OP_EXEC, OperationResult, task_id="t1", command=("checkpoint",))
    assert result.error == "timed out after 0.01 s"


@pytest.mark.parametrize(
    ("operation", "response_type", "field"),
    [
        (OP_REMOVE, OperationResult, "error"),
        (OP_INSPECT, VolumeInfo, "problem"),
        (OP_BACKUP, BackupProgress, "error"),
        (OP_LIST_BACKUPS, BackupList, "error"),
    ],
)
async def test_error_without_a_message_is_reported_as_a_failure(monkeypatch, operation, response_type, field):
    async def fail(_):
        raise ConnectionResetError

    node = Node()
    monkeypatch.setattr(node, "find", fail)
    monkeypatch.setattr(Restic, "check_version", fail)
    async with node.orders.open(VolumeRequest(name="data", operation=operation)) as stream:
        await stream.send(encode_json_line(Proceed()))
        reader = JsonLineReader(stream)
        while (response := await reader.read_message(response_type)) is not None:
            last = response
    assert getattr(last, field) == "ConnectionResetError"

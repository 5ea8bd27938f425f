"""A transfer between two nodes includes a project's file history, and reports the root cause of a failure."""

import asyncio
from contextlib import nullcontext
from types import SimpleNamespace

import pytest

from manager.volumes.moves.transfer import VolumeTransferClient, find_root_cause
from shoal_common.aio.json_lines import encode_json_line
from shoal_common.api.storage import volume_operations as ops
from shoal_common.api.storage.volume_transfer import CopyProgress, OperationResult
from tests.unit.manager.orchestrator.conftest import World

FULL = 'rsync: [receiver] write failed on "/v/big": No space left on device (28)'
UNREADABLE = 'rsync: [sender] read errors mapping "/v/big": Input/output error (5)'


@pytest.mark.parametrize(
    ("target", "home", "said"),
    [
        (FULL, "rsync: [sender] write error: Broken pipe (32)", f"node w3: {FULL}"),
        ("", UNREADABLE, f"node w1: {UNREADABLE}"),
        ("it broke off", "", "node w3: it broke off"),
    ],
)
def test_root_cause_from_the_output_of_rsync(target: str, home: str, said: str) -> None:
    assert find_root_cause(("w3", OperationResult(error=target)), ("w1", CopyProgress(error=home))) == said


@pytest.mark.parametrize(
    ("message", "code", "node"),
    [
        ("any message", "rsync_exited", "w1"),
        ("any message", "stream_interrupted", "w1"),
        ("any message", "transfer_canceled", "w1"),
        ("rsync: [receiver] write error: Broken pipe (32)", "rsync_failed", "w1"),
        ("a message that mentions an exit code", "rsync_failed", "w3"),
    ],
)
def test_root_cause_is_chosen_by_code(message, code, node):
    source = CopyProgress(error=UNREADABLE, code="rsync_failed")
    assert find_root_cause(("w3", OperationResult(error=message, code=code)), ("w1", source)).startswith(
        f"node {node}: "
    )


class Nodes:
    """Two nodes on which every request succeeds. Records the transfers between them."""

    def __init__(self):
        self.pairs = []

    def connect_pair(self, pair):
        self.pairs.append(pair)
        return nullcontext("")

    async def connect(self, _, stream, *, node_id, transfer):
        is_watch = isinstance(ops.decode_request(transfer), ops.WatchProgress)
        response = CopyProgress(ended=True) if is_watch else OperationResult()
        await stream.send(encode_json_line(response))

    async def raise_on_node_loss(self, _):
        await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("copy", "send"),
    [(VolumeTransferClient.copy, ops.Send), (VolumeTransferClient.copy_snapshot, ops.SendSnapshot)],
)
@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("shop_folder-src", [True, False]),
        ("shop_data", [False]),
    ],
)
async def test_moves_and_replicas_copy_the_history_of_project_files_first(copy, send, name, expected):
    world, nodes = World(), Nodes()
    client = VolumeTransferClient(SimpleNamespace(snapshot=world.now), nodes, None, nodes.connect_pair)
    await copy(client, send(name=name, term=3, require_idle=True), "n1", "n2", lambda _: None)
    for ends in zip(*((pair.source_request, pair.target_request) for pair in nodes.pairs), strict=True):
        requests = [ops.decode_request(end) for end in ends]
        assert [getattr(request, "is_history", False) for request in requests] == expected
        assert {(request.name, request.term, request.require_idle) for request in requests} == {
            (name, 3, True)
        }

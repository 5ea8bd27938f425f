"""Error codes and details survive every transport."""

from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest

from manager.leader.command_batches import CommandBatcher
from manager.leader.gateway import _execute_command
from shoal_common.api.commands import RemoveNode
from shoal_common.api.contracts import CommandBatch, CommandResult, ControlAPI, NodeJoinRequest
from shoal_common.api.errors import Conflict, FailedPrecondition, FeatureLevelTooLow, ShoalError
from shoal_common.api.truncate import MAX_WORD_LENGTH
from shoal_common.rpc import framed_client
from shoal_common.rpc.bootstrap_client import request_join
from shoal_common.rpc.client import RpcClient
from testkit.servers.https_rig import manager_address, manager_identity, serve_bootstrap
from testkit.waits import WAIT_TIMEOUT
from tests.unit.shoal_common.rpc.test_framed_transport import Manager, identity, manager

MESSAGE = "volume dätä is in use"
DETAILS = {"name": "dätä", "users": ["web", "db"], "count": 2, "ratio": 0.5, "forced": False, "node": None}
ERROR = Conflict(MESSAGE, code="in_use", **DETAILS)


async def catch(call):
    with pytest.raises(ShoalError) as caught:
        await call
    return caught.value


def summarize(error):
    return type(error), str(error), error.code, dict(error.details)


async def forward(call_leader):
    await CommandBatcher(call_leader, poll_interval=0).submit("m1:2377", RemoveNode(id="n1"))


@asynccontextmanager
async def failing_manager(monkeypatch, error, *, has_lanes):
    async def execute(self, caller, request):
        assert caller.peer.startswith("ipv4") != has_lanes, "the call used the wrong transport"
        raise error

    monkeypatch.setattr(Manager, "execute", execute)
    monkeypatch.setattr(framed_client, "OPEN_TIMEOUT", WAIT_TIMEOUT)
    async with manager(has_lanes=has_lanes) as server:
        yield server


async def send_by_rpc(monkeypatch, error, *, has_lanes):
    async with (
        failing_manager(monkeypatch, error, has_lanes=has_lanes) as server,
        RpcClient(server.address, identity(server.authority)) as remote,
    ):
        return await catch(remote.unary(ControlAPI.execute, CommandBatch(()), timeout=WAIT_TIMEOUT))


async def send_by_bootstrap(monkeypatch, error):
    async def join(request):
        raise error

    server = manager_identity()
    async with serve_bootstrap(server, join=join) as port:
        request = NodeJoinRequest(node_id="n", secret="s", csr="")
        return await catch(request_join(manager_address(port), server.roots, request, timeout=WAIT_TIMEOUT))


async def send_by_forwarding(monkeypatch, error):
    async def execute(caller, command):
        raise error

    async def call_leader(address, commands):
        answers = [
            await _execute_command(SimpleNamespace(execute=execute), None, one) for one in commands.encoded
        ]
        return transcode(answers, tuple[CommandResult, ...])

    return await catch(forward(call_leader))


def transcode(message, into, codec=msgspec.msgpack):
    return codec.decode(codec.encode(message), type=into)


each_transport = pytest.mark.parametrize(
    "send",
    [
        pytest.param(partial(send_by_rpc, has_lanes=False), id="grpc"),
        pytest.param(partial(send_by_rpc, has_lanes=True), id="lane"),
        pytest.param(send_by_bootstrap, id="bootstrap"),
        pytest.param(send_by_forwarding, id="forwarded"),
    ],
)


@each_transport
async def test_class_message_code_and_details_survive(monkeypatch, send):
    assert summarize(await send(monkeypatch, ERROR)) == (Conflict, MESSAGE, "in_use", DETAILS)


@each_transport
async def test_class_without_a_wire_name_keeps_its_code(monkeypatch, send):
    received = await send(monkeypatch, FeatureLevelTooLow(MESSAGE))
    assert summarize(received) == (FailedPrecondition, MESSAGE, "feature_level_too_low", {})


async def test_grpc_drops_oversized_details_but_keeps_the_code(monkeypatch):
    error = Conflict(MESSAGE, code="in_use", users=["x" * MAX_WORD_LENGTH] * 20)
    received = await send_by_rpc(monkeypatch, error, has_lanes=False)
    assert summarize(received) == (Conflict, MESSAGE, "in_use", {})

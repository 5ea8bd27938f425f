"""A release's new readiness check withholds the last task only if the previous check agrees."""

import errno

import msgspec
import pytest
from msgspec.structs import replace

from shoal_common.api.reports import Standby
from shoal_common.api.services.extensions import Readiness
from tests.unit.worker.worker_fixtures import assigned
from tests.unit.worker.worker_harness import Stage

NEW, OLD = (Readiness(test=("HTTP", f"{port}/up")) for port in (81, 80))
TASK = replace(assigned(connected=True, listens=(80,)), readiness=NEW, previous_check=Readiness())
REFUSED = ConnectionRefusedError(errno.ECONNREFUSED, "Connect call failed ('10.0.0.2', 81)")
OK, MISSING, BUSY = (f"HTTP/1.1 {code} X".encode() for code in (200, 404, 503))


@pytest.mark.parametrize(
    ("previous", "old", "new", "standby"),
    [
        (None, OK, MISSING, None),
        (Readiness(), OK, MISSING, Standby()),
        (Readiness(), OK, REFUSED, Standby()),
        (Readiness(), REFUSED, REFUSED, Standby()),
        (Readiness(), OK, BUSY, Standby()),
        (OLD, OK, MISSING, Standby()),
        (OLD, MISSING, MISSING, Standby()),
        (OLD, BUSY, MISSING, None),
    ],
)
async def test_task_that_fails_a_new_check_is_on_standby_unless_the_previous_check_agrees(
    tmp_path, previous, old, new, standby
):
    stage = Stage(tmp_path)
    stage.ports["t1"] = frozenset(() if old is REFUSED else {80})
    async with stage.daemon() as daemon:
        daemon.sandbox.answers |= {80: old, 81: new}
        await daemon.complete(replace(TASK, previous_check=previous), settle=10)
        assert (stage.last("t1").ready, stage.last("t1").standby) == (False, standby)
        assert ("connection refused" in stage.last("t1").err) == (new is REFUSED)


async def test_new_check_that_fails_after_passing_withholds_traffic(tmp_path):
    stage = Stage(tmp_path)
    async with stage.daemon() as daemon:
        daemon.sandbox.answers[81] = OK
        await daemon.complete(TASK, settle=2)
        daemon.sandbox.answers[81] = MISSING
        await stage.clock.advance(20)
        assert not stage.last("t1").may_get_traffic


@pytest.mark.parametrize(("host", "is_ready"), [("", True), ("other.test", False)])
async def test_hostname_replaces_a_rejected_default_host(tmp_path, host, is_ready):
    stage, rejected = Stage(tmp_path), []

    async def respond(_task, _container, _port, request):
        if b"Host: shop.test" in request:
            return OK
        rejected.append(request)
        return b"HTTP/1.1 400 Bad Request"

    async with stage.daemon() as daemon:
        daemon.sandbox.probe = respond
        task = replace(TASK, readiness=replace(NEW, host=host), route_hosts=("shop.test",))
        await daemon.complete(task, settle=20)
        assert (stage.last("t1").ready, len(rejected) == 1) == (is_ready, is_ready)


def test_stored_standby_with_a_rejected_check_still_opens():
    stored = msgspec.msgpack.encode({"RejectedCheck": NEW})
    assert msgspec.msgpack.decode(stored, type=Standby) == Standby()

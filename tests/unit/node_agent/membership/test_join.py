"""A host that joins says which node it was.

If it cannot join because of a clock, the error names the clocks, not firewalls.
"""

import re
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import NoReturn

import pytest
from msgspec.structs import replace

from manager.ca.authority import create_root_ca, issue_node_certificate
from node_agent.membership.join import find_previous_node_ids, get_nat_warnings, request_join
from shoal_common.aio.clock import ManualClock, SystemClock
from shoal_common.aio.supervise import background
from shoal_common.api.errors import Unavailable
from shoal_common.api.ids import id_from_bytes
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Role
from shoal_common.rpc.bootstrap import BOOTSTRAP_PORT_OFFSET
from shoal_common.rpc.bootstrap_server import BootstrapServer
from shoal_common.rpc.cert_validity import describe_clock_skew
from shoal_common.rpc.identity import Identity, create_csr, generate_private_key
from shoal_common.rpc.tokens import JoinToken, ca_digest
from shoal_common.text.humanize import format_utc_time
from testkit.assertions import assert_code, mentions
from tests.unit.worker.worker_fixtures import HOST, assigned
from tests.unit.worker.worker_harness import Stage

CLUSTER, MANAGER = id_from_bytes(b"cluster-id-bytes"), id_from_bytes(b"manager-id-bytes")
HOUR = 3600


async def refuse(_: object) -> NoReturn:
    raise AssertionError("nobody gets so far")


@pytest.fixture
async def ahead() -> AsyncIterator[tuple[str, JoinToken]]:
    """A manager whose clock was three hours ahead when its swarm was founded: its address, and the token to
    join it.
    """
    then = time.time() + 3 * HOUR
    root, key = (
        create_root_ca(generate_private_key(), cluster_id=CLUSTER, now=then, serial=1),
        generate_private_key(),
    )
    certificate = issue_node_certificate(
        root,
        create_csr(key),
        node_id=MANAGER,
        role=Role.MANAGER,
        cluster_id=CLUSTER,
        now=then,
        lifetime=HOUR,
        serial=2,
    )
    identity = Identity(key=key, certificate=certificate, roots=root.certificate)
    server = BootstrapServer(identity=lambda: identity, join=refuse, renew=refuse, clock=SystemClock())
    port = await server.start("127.0.0.1", 0)
    async with background(server.run):
        yield f"127.0.0.1:{port - BOOTSTRAP_PORT_OFFSET}", JoinToken(ca_digest(root.certificate), "s" * 25)
    await server.stop()


async def test_both_clocks_are_named_when_they_keep_a_host_from_joining(ahead: tuple[str, JoinToken]) -> None:
    (address, token), here = ahead, time.time() - 3 * HOUR
    asked = request_join(
        [address],
        token,
        resolve_addresses=lambda _: ("0.0.0.0:1", "127.0.0.1:1", ""),
        prepare=lambda _: pytest.fail("there is no tunnel"),
        clock=ManualClock(wall=int(here) * SECOND),
    )
    with pytest.raises(Unavailable) as refused:
        await asked
    assert_code(refused.value, "clock_skew", address=address)
    assert re.search(f"{format_utc_time(int(here))}.*{format_utc_time(time.time())[:13]}", str(refused.value))


def test_a_host_is_told_of_the_router_that_replaces_its_address() -> None:
    assert get_nat_warnings("10.0.0.5", "10.0.0.5") == ()
    assert get_nat_warnings("", "10.0.0.5") == (), "an older manager does not say what it sees"
    [warning] = get_nat_warnings("203.0.113.9", "192.168.1.10")
    assert mentions(warning, "203.0.113.9")


def test_clocks_that_do_no_harm_are_not_spoken_of() -> None:
    assert describe_clock_skew("m", local_time=1000.0, manager_time=1000.0 + HOUR - 1) == ""
    assert describe_clock_skew("m", local_time=1000.0 + HOUR, manager_time=1000.0) != ""


async def test_a_host_knows_which_node_it_was_by_its_journal_and_its_containers(tmp_path: Path) -> None:
    """A manager may have had no task, and a repaired disk no journal."""
    stage = Stage(tmp_path)
    assert await find_previous_node_ids(stage.engine, tmp_path / "worker") == ()
    async with stage.daemon() as daemon:
        await daemon.complete(replace(assigned("t1"), node_id="node0"))
        assert await find_previous_node_ids(stage.engine, tmp_path / "worker") == (HOST.node_id, "node0")
    (tmp_path / "worker" / "tasks.journal").unlink()
    assert await find_previous_node_ids(stage.engine, tmp_path / "worker") == ("node0",)

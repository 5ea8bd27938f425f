"""Founding: what a swarm can be founded with, and what is refused before anything is written."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from node_agent.membership.init_cluster import force_new_cluster
from node_agent.state.directory import NodeMetadata
from shoal_common.aio.supervise import background
from shoal_common.api.errors import FailedPrecondition, InvalidArgument
from shoal_common.api.network.address_pools import parse_address_pools
from shoal_common.api.operations.membership import InitRequest
from shoal_common.api.states import Role
from testkit.assertions import raises_code
from tests.unit.node_agent.host_tools.recovery.test_offline import founded
from tests.unit.node_agent.membership.test_lifecycle import Host


def test_the_pools_of_networks_have_a_default() -> None:
    assert parse_address_pools((), 0) == (("10.72.0.0/13",), 24)


def test_default_pool_avoids_the_neighbors_of_host_networks() -> None:
    assert parse_address_pools((), 0, ["10.72.16.0/20"])[0] == ("10.56.0.0/13",)
    assert parse_address_pools((), 0, ["10.0.0.0/8"])[0] == ("198.18.0.0/15",)


def test_pools_are_kept_as_networks() -> None:
    assert parse_address_pools(("10.20.1.0/16", "10.30.0.0/16"), 26) == (("10.20.0.0/16", "10.30.0.0/16"), 26)


@pytest.mark.parametrize(
    ("pools", "size", "code", "details"),
    [
        (("zig",), 0, "invalid_value", {"field": "DefaultAddrPool", "value": "zig"}),
        (("fd00::/64",), 0, "invalid_value", {"field": "DefaultAddrPool", "value": "fd00::/64"}),
        (("10.0.0.0/25",), 24, "address_pool_too_small", {"pool": "10.0.0.0/25"}),
        (("10.0.0.0/8", "10.1.0.0/16"), 24, "address_pool_overlap", {"other": "10.0.0.0/8"}),
        ((), 40, "invalid_value", {"field": "SubnetSize", "value": 40}),
        ((), 30, "invalid_value", {"field": "SubnetSize", "value": 30}),
    ],
)
def test_pools_that_no_network_could_use_are_refused(
    pools: tuple[str, ...], size: int, code, details
) -> None:
    with raises_code(InvalidArgument, code, **details):
        parse_address_pools(pools, size)


@pytest.fixture
async def manager(tmp_path: Path) -> AsyncIterator[Host]:
    """The only manager of a cluster, with its log."""
    founded(tmp_path)
    host = Host(tmp_path, Role.MANAGER)
    async with background(host.life.run):
        await host.clock.advance(0.1)
        yield host
    host.state.close()


def at(host: Host) -> NodeMetadata:
    assert host.life.enrollment is not None
    return host.life.enrollment.metadata


async def test_a_forced_manager_starts_again_at_its_new_address(manager: Host) -> None:
    before = at(manager)
    forcing = asyncio.ensure_future(
        force_new_cluster(manager.life, InitRequest(advertise_addr="10.0.0.7"), clock=manager.clock)
    )
    await manager.started_again()
    manager.runs[1].manager = object()
    manager.runs[1].active.set(True)
    await manager.clock.advance(0.1)
    assert await forcing == before.node_id
    assert (at(manager).advertise_addr, before.advertise_addr) == ("10.0.0.7:2377", "10.0.0.1:2377")


async def test_one_that_cannot_be_forced_is_the_manager_that_it_was(manager: Host) -> None:
    shutil.rmtree(manager.state.raft_dir)
    with raises_code(FailedPrecondition, "not_a_manager"):
        await force_new_cluster(manager.life, InitRequest(), clock=manager.clock)
    await manager.started_again()
    assert at(manager).advertise_addr == "10.0.0.1:2377"

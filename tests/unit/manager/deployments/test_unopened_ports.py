"""A deployment is not successful while its service has opened none of its published ports."""

import asyncio

import pytest
from msgspec.structs import replace

from shoal_common.api.commands import CreateNetwork
from shoal_common.api.network.port_mismatch import PortMismatch
from shoal_common.api.services.progress import ProgressState
from shoal_common.api.specs import SECOND, EndpointSpec, NetworkSpec, PortConfig
from shoal_common.api.stacks.deployments import DeploymentState
from shoal_common.api.states import TaskState
from testkit.assertions import mentions
from tests.unit.manager.deployments.rig import Rig, service, with_rig

TCP, UDP = PortConfig(target_port=80), PortConfig(target_port=80, protocol="udp")
STARTING = PortMismatch(closed=(80,), all_closed=True, never_opened=True)
OVERDUE = replace(STARTING, is_overdue=True)


async def deploy(rig: Rig, mismatch: PortMismatch, ports=(TCP,), **fields) -> None:
    """Deploy a service, one of whose tasks becomes ready with the mismatch."""
    await rig.execute(
        CreateNetwork(id="ingress", spec=NetworkSpec(name="ingress", driver="overlay", ingress=True))
    )
    await rig.deploy(service("web", endpoint_spec=EndpointSpec(ports=ports), **fields))
    await rig.store.latest.wait_until(lambda _: len(rig.serving("web")) == fields.get("replicas", 1))
    await report(rig, mismatch)


async def report(rig: Rig, mismatch: PortMismatch | None) -> None:
    await rig.report("web", TaskState.RUNNING, "", port_mismatch=mismatch)
    await asyncio.sleep(10)


@pytest.mark.parametrize("case", [None, OVERDUE])
@with_rig
async def test_deployment_waits_for_the_first_port(rig, case):
    await deploy(rig, STARTING)
    assert rig.deployment.state is DeploymentState.RUNNING
    assert mentions(rig.progress("web").message, 80, "refused")
    await report(rig, case)
    assert (rig.states, rig.deployment.code) == (
        (["failed"], "port_not_listening") if case else (["successful"], "")
    )
    assert (rig.progress("web").state is ProgressState.HEALTHY) is (case is None)


@pytest.mark.parametrize("case", [{"ports": (TCP, UDP)}, {"replicas": 2}], ids=["udp", "standby"])
@with_rig
async def test_service_that_serves_in_another_way_is_healthy(rig, case):
    await deploy(rig, OVERDUE, **case)
    assert rig.states == ["successful"]


@with_rig
async def test_progress_deadline_of_the_service_replaces_the_timeout(rig):
    await deploy(rig, OVERDUE, update_progress_deadline=300 * SECOND)
    assert rig.deployment.state is DeploymentState.RUNNING
    await asyncio.sleep(300)
    assert (rig.states, mentions(rig.deployment.message, 80, "refused")) == (["failed"], True)

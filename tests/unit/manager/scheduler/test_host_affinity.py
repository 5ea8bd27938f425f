"""The services of a Compose project stay on one node exactly if they share something of the host."""

import json

import msgspec
import pytest

from shoal_common.api.changes import Put
from shoal_common.api.objects import Service, Stack, Task
from shoal_common.api.reports import ContainerStatus, TaskStatus
from shoal_common.api.specs import ServiceSpec, StackSpec
from shoal_common.api.states import TaskState
from tests.unit.manager.scheduler.scheduler_helpers import after, node, placed, places, waiting
from tests.unit.stack_specs.compose.swarm.test_project import on_swarm

HOST = {"network_mode": "host"}
SOCKET = {"volumes": ["/var/run/docker.sock:/docker.sock:ro"]}
VOLUMES = {kind: {"driver_opts": {"type": kind, "device": "x"}} for kind in ("tmpfs", "nfs4")}


def on(node_id):
    return {"deploy": {"placement": {"constraints": [f"node.id == {node_id}"]}}}


def define(services):
    return {
        f"s{index}": {"image": "x", "network_mode": "none", **keys} for index, keys in enumerate(services)
    }


def deploy(keys, *, is_project):
    requests = on_swarm(json.dumps({"services": keys, "volumes": VOLUMES})).requests.services
    return after(
        *map(node, ("n1", "n2", "n3")),
        Put(object=Stack(id="shop", spec=StackSpec(name="shop", is_project=is_project))),
        *(
            Put(object=Service(id=item.stack_name, spec=msgspec.convert(item.body, ServiceSpec)))
            for item in requests
        ),
    )


def schedule(*services, is_project=True, at_once=False):
    """Return the nodes of each service."""
    keys = define(services)
    snapshot = deploy(keys, is_project=is_project)
    for key, service in keys.items():
        snapshot = waiting(snapshot, service.get("scale", 1), key)
        snapshot = snapshot if at_once else placed(snapshot)
    return [sorted(places(placed(snapshot), key)) for key in keys]


@pytest.mark.parametrize("at_once", [False, True])
@pytest.mark.parametrize(
    ("first", "second", "is_together"),
    [
        (HOST, HOST, True),
        (HOST, {"extra_hosts": ["host.docker.internal:host-gateway"]}, True),
        ({}, SOCKET, True),
        ({}, SOCKET | on("n3"), True),
        ({"volumes": ["tmpfs:/a"]}, {"volumes": ["tmpfs:/b:ro"]}, True),
        ({"volumes": ["/run/php:/a"]}, {"volumes": ["/run/php/fpm.sock:/b:ro"]}, True),
        (HOST, {}, False),
        ({"volumes": ["/var/log/nginx:/a"]}, {"volumes": ["/var/log/app:/a"]}, False),
        (HOST | on("n1"), HOST | on("n2"), False),
        ({}, SOCKET | {"command": "--providers.swarm"}, False),
        ({"volumes": ["nfs4:/a"]}, {"volumes": ["nfs4:/b"]}, False),
        ({"volumes": ["/etc/localtime:/a"]}, {"volumes": ["/etc/localtime:/a"]}, False),
    ],
)
def test_shared_host_resources_keep_services_together(first, second, is_together, at_once):
    [first_node], [second_node] = schedule(first, second, at_once=at_once)
    assert (first_node == second_node) is is_together


def test_replicas_and_stacks_are_still_spread():
    assert len(schedule(SOCKET, {}, {"scale": 3})[2]) == 3
    first, second = schedule(HOST, HOST, is_project=False)
    assert first != second


@pytest.mark.parametrize("state", [TaskState.RUNNING, TaskState.SHUTDOWN])
@pytest.mark.parametrize("previous", ["n1", "n2", "n3"])
@pytest.mark.parametrize(
    "services", [[{"ports": [{"target": 80, "published": "80", "mode": "host"}]}], [HOST], [HOST, HOST]]
)
def test_replacement_keeps_the_address_of_its_node(services, previous, state):
    snapshot = deploy(define(services), is_project=True)
    common = {"service_id": "s0", "slot": 1, "template_version": snapshot.services["s0"].template_version}
    status = TaskStatus(state=state, container=ContainerStatus(container_id="c"))
    old = Task(id="old", node_id=previous, desired_state=state, status=status, **common)
    new = Task(id="new", desired_state=TaskState.READY, status=TaskStatus(state=TaskState.PENDING), **common)
    assert placed(after(Put(object=old), Put(object=new), snapshot=snapshot)).tasks["new"].node_id == previous

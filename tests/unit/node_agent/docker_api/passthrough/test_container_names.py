"""A replica's Compose name and hostname lead to its running container, and never to another service's."""

import json
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from manager.dispatcher.assign import build_assigned_task
from node_agent.docker_api.http.messages import EnginePassthrough
from node_agent.docker_api.passthrough.container_names import ContainerNames
from node_agent.docker_api.passthrough.remote_containers import RemoteContainers
from shoal_common.api.assignment import AssignedTask
from shoal_common.api.objects import Service, Stack, Task
from shoal_common.api.reports import ContainerStatus, TaskStatus
from shoal_common.api.specs import STACK_LABEL, ServiceSpec, StackSpec, TaskSpec
from shoal_common.api.states import TaskState
from shoal_common.http.protocol import Headers
from testkit.snapshots import snapshot_with
from worker.engines.docker.responses import EngineResponse

NAME = "shop-eu-web-1"
TASK = AssignedTask(
    id="t1",
    service_id="local",
    service_name="shop_eu-web",
    slot=1,
    node_id="n1",
    spec=TaskSpec(),
    desired_state=TaskState.RUNNING,
    compose_name=NAME,
    replica_hostname="db-1",
)


class Engine:
    """Has a container for each task, which runs unless the task is `waiting`, and one named `db-1`."""

    async def request(self, method, path, *, query=""):
        name = path.split("/")[2]
        task_id = name.rpartition(".")[2]
        details = {"Id": task_id, "Created": task_id, "State": {"Running": task_id != "waiting"}}
        body = json.dumps([] if name == "json" else details).encode()
        return EngineResponse(status=404 if name == NAME else 200, headers=Headers(), body=body)


def build_remote_replica(*, confined=False):
    status = TaskStatus(state=TaskState.RUNNING, container=ContainerStatus(container_id="c" * 64))
    return snapshot_with(
        Service(
            id="s", spec=ServiceSpec(name="shop-eu_web", labels={STACK_LABEL: "shop-eu"}), confined=confined
        ),
        Stack(id="shop-eu", spec=StackSpec(name="shop-eu", is_project=True)),
        Task(
            id="t", service_id="s", template_version=1, slot=1, node_id="n2", status=status, hostname="db-1"
        ),
    )


@pytest.mark.parametrize("name", [NAME, "db-1"])
@pytest.mark.parametrize(
    ("other", "expected"),
    [({"id": "t2"}, "t2"), ({"id": "waiting"}, "t1"), ({"id": "t2", "service_id": "other"}, "")],
)
async def test_name_resolves_to_the_newest_running_container_of_one_replica(name, other, expected):
    assert await ContainerNames(Engine(), lambda: [TASK, replace(TASK, **other)]).find(name) == expected


async def test_container_that_really_has_the_name_takes_precedence():
    names = ContainerNames(Engine(), lambda: [TASK])
    translated = await names.translate_host_config({"VolumesFrom": ["db-1", f"{NAME}:ro"]})
    assert translated == {"VolumesFrom": ["db-1", "t1:ro"]}


async def test_local_replica_does_not_take_over_the_name_of_a_remote_one():
    assert await ContainerNames(Engine(), lambda: [TASK], build_remote_replica).find(NAME) == ""


@pytest.mark.parametrize(("confined", "hostname"), [(False, "db-1"), (True, "")])
def test_hostname_of_a_team_service_is_no_container_name(confined, hostname):
    snapshot = build_remote_replica(confined=confined)
    task = build_assigned_task(snapshot, snapshot.tasks["t"], previous=None, version=1)
    assert (task.compose_name, task.replica_hostname) == (NAME, hostname)


async def test_resolver_for_teams_ignores_compose_names():
    nodes = SimpleNamespace(node_id="n1", local_snapshot=build_remote_replica)
    request = ("POST", f"/containers/{NAME}/stop", EnginePassthrough())
    assert await RemoteContainers(nodes).resolve(*request) is None
    assert await RemoteContainers(nodes, compose_names=True).resolve(*request) is not None

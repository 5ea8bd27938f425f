"""The container that is meant is found, on a node that has a dockerd beside the containerd of its tasks,
too.
"""

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from node_agent.containerd_api.containers import ContainerHandlers
from node_agent.docker_api.http.messages import (
    ApiRequest,
    EnginePassthrough,
    Peer,
    Query,
    Response,
    no_content,
)
from shoal_common.aio.clock import ManualClock
from shoal_common.api.errors import InvalidArgument, NotSupported
from shoal_common.http.protocol import Headers
from testkit.assertions import raises_code
from worker.engines.containerd.details import ContainerDetails
from worker.engines.docker.responses import EngineDown
from worker.engines.docker.versions import MAX_API_VERSION
from worker.interfaces import ContainerState

TASK = "db" + "7" * 62


class Dockerd:
    """One that has a container."""

    def __init__(self, container_id: str, name: str) -> None:
        self._id, self._name = container_id, name

    async def request(self, method: str, path: str, **_: object) -> Any:
        assert method == "GET"
        asked = path.split("/")[2]
        return SimpleNamespace(
            ok=asked == self._name or self._id.startswith(asked),
            json=lambda: {"Id": self._id, "Name": f"/{self._name}"},
        )


class Silent:
    async def request(self, *_: object, **__: object) -> Any:
        raise EngineDown("docker.sock", "it does not run")


class Tasks:
    async def list_names(self) -> dict[str, str]:
        return {TASK: "db.1.x"}

    async def get(self, container_id: str) -> ContainerDetails:
        return ContainerDetails(state=ContainerState(id=container_id), spec={}, image="db")


def request_for(name: str, query: str = "stdout=1") -> ApiRequest:
    body = cast("Any", None)
    return ApiRequest(
        method="POST",
        path="",
        query=Query(query),
        headers=Headers(),
        version=MAX_API_VERSION,
        peer=Peer(),
        body=body,
        params={"id": name},
    )


async def asked(name: str, docker: object) -> object:
    """The id of the task's container that was found; None for dockerd's."""
    found = list[str]()

    async def note(_: ApiRequest, one: ContainerDetails) -> Response:
        found.append(one.state.id)
        return no_content()

    engine = SimpleNamespace(details=Tasks())
    handler = ContainerHandlers(cast("Any", engine), cast("Any", docker), ManualClock()).with_container(note)
    answer = await handler(request_for(name))
    assert isinstance(answer, EnginePassthrough) is not bool(found)
    return found[0] if found else None


@pytest.mark.parametrize("name", [TASK, "db.1.x", "/db.1.x", "db7"])
async def test_a_task_goes_by_id_name_and_the_beginning_of_its_id(name: str) -> None:
    for docker in (Dockerd("e" * 64, "db"), Silent(), None):
        assert await asked(name, docker) == TASK


async def test_a_container_of_dockerd_that_has_the_name_is_meant_by_it() -> None:
    assert await asked("db", Dockerd("e" * 64, "db")) is None
    assert await asked("db", None) == TASK


async def test_an_id_that_two_containers_begin_with_says_nothing() -> None:
    with raises_code(InvalidArgument, "ambiguous_name", kind="container"):
        await asked("db", Dockerd("db" + "8" * 62, "web"))


async def test_a_log_that_is_not_kept_is_no_empty_one() -> None:
    nothing, one = (
        cast("Any", None),
        ContainerDetails(state=ContainerState(id=TASK), spec={}, image="db", log_driver="none"),
    )
    with raises_code(NotSupported, "logs_not_readable"):
        await ContainerHandlers(nothing, None, ManualClock()).logs(request_for(TASK), one)


@pytest.mark.parametrize(
    ("configured", "query", "grace"), [(None, "", 10), (60, "", 60), (0, "", 0), (60, "t=3", 3)]
)
async def test_stop_defaults_to_the_grace_period(configured: int | None, query: str, grace: int) -> None:
    engine = AsyncMock()
    state = ContainerState(id=TASK, running=True)
    container = ContainerDetails(state=state, spec={}, image="db", stop_timeout=configured)
    await ContainerHandlers(engine, None, ManualClock()).stop(request_for(TASK, query), container)
    engine.stop.assert_awaited_once_with(TASK, grace=grace, signal="")

"""A command that was made with `docker exec` runs once."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from node_agent.containerd_api.execs import ExecHandlers
from node_agent.docker_api.http.messages import ApiRequest, HijackedResponse, Peer, Query
from shoal_common.api.errors import Conflict
from shoal_common.http.protocol import Headers
from testkit.assertions import raises_code
from worker.engines.containerd.bundle.users import User, resolve_user
from worker.engines.containerd.details import ContainerDetails
from worker.engines.containerd.execs import ExecProcess, ExecRequest
from worker.engines.docker.versions import MAX_API_VERSION
from worker.interfaces import ContainerState


class Body:
    """One that is still on its way."""

    cached = None

    def __init__(self, text: bytes) -> None:
        self._text = text

    async def read(self, at_most: int) -> bytes:
        await asyncio.sleep(0)
        return self._text[:at_most]


@pytest.mark.slow
async def test_of_two_who_start_it_at_once_one_is_refused(tmp_path: Path) -> None:
    nobody = cast("Any", None)
    process = ExecProcess("e1", ExecRequest(container_id="c1", command=("sh",)), nobody, nobody, tmp_path)
    execs = ExecHandlers(
        cast("Any", SimpleNamespace(exec_processes=SimpleNamespace(find=lambda _: process))), nobody
    )

    async def start() -> object:
        request = ApiRequest(
            method="POST",
            path="",
            query=Query(""),
            headers=Headers(),
            version=MAX_API_VERSION,
            peer=Peer(),
            body=cast("Any", Body(b"{}")),
            params={"id": "e1"},
        )
        return await execs.start(request)

    first, second = asyncio.ensure_future(start()), asyncio.ensure_future(start())
    assert isinstance(await first, HijackedResponse)
    with raises_code(Conflict, "exec_already_started"):
        await second


async def test_another_user_is_in_the_groups_of_the_container_too() -> None:
    asked = list[ExecRequest]()

    async def user_of(image: str, name: str, groups: tuple[str, ...]) -> User:
        return resolve_user(name, groups, passwd="", group=f"{image}:x:7:")

    def create(request: ExecRequest) -> object:
        asked.append(request)
        return SimpleNamespace(id="e1")

    engine = SimpleNamespace(resolve_user=user_of, exec_processes=SimpleNamespace(create=create))
    one = ContainerDetails(
        state=ContainerState(id="c1", running=True), spec={}, image="web", groups=("web", "9")
    )
    body = cast("Any", Body(b'{"User": "3:4", "Cmd": ["id"]}'))
    request = ApiRequest(
        method="POST",
        path="",
        query=Query(""),
        headers=Headers(),
        version=MAX_API_VERSION,
        peer=Peer(),
        body=body,
    )
    await ExecHandlers(cast("Any", engine), cast("Any", None)).create(request, one)
    assert [one.user for one in asked] == [User(uid=3, gid=4, groups=(4, 7, 9))]

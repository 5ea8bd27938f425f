"""Events of a real engine and of a scripted swarm as one stream, across an engine's death."""

import asyncio
import json
import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from integration.proxy.conftest import Docker
from integration.proxy.front import front
from integration.proxy.scripted import Client, ScriptedEngine
from node_agent.docker_api.http.listeners import bind_unix
from node_agent.docker_api.http.server import ApiServer
from node_agent.docker_api.passthrough.engine_proxy import EngineProxy
from node_agent.docker_api.resources.events.event_merge import Actor, Event
from node_agent.docker_api.resources.events.events import EventsResource
from shoal_common.aio.clock import SystemClock
from shoal_common.aio.supervise import background
from testkit.assertions import mentions
from testkit.netlab import Engine
from testkit.waits import WAIT_TIMEOUT
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient

pytestmark = [pytest.mark.root, pytest.mark.engine]


class ScriptedSwarm:
    """Tells the events it was given, then those that come."""

    def __init__(self) -> None:
        self.told: list[Event] = []
        self._more = asyncio.Event()

    def happen(self, action: str, *, at: int | None = None, kind: str = "service") -> None:
        moment = time.time_ns() if at is None else at
        self.told.append(
            Event(
                type=kind,
                action=action,
                actor=Actor(id="s1", attributes={"name": "web"}),
                time_nano=moment,
                time=moment // 10**9,
            )
        )
        self._more.set()

    async def stream_since(self, time_nano: int) -> AsyncGenerator[Event]:
        told = 0
        while True:
            for event in self.told[told:]:
                if event.time_nano >= time_nano:
                    yield event
            told = len(self.told)
            self._more.clear()
            await self._more.wait()


class Listener:
    """A client of /events."""

    def __init__(self, reader: asyncio.StreamReader) -> None:
        self._reader = reader

    async def next(self) -> dict[str, Any]:
        """The next event; each comes as one chunk or several in one."""
        while True:
            line = await self._reader.readline()
            assert line, "the stream ended"
            if line.startswith(b"{"):
                return dict(json.loads(line))

    async def all(self) -> list[dict[str, Any]]:
        """Those to the end of the stream."""
        rest = await self._reader.readuntil(b"0\r\n\r\n")
        return [json.loads(line) for line in rest.splitlines() if line.startswith(b"{")]


@asynccontextmanager
async def listening(
    engine: Engine, swarm: ScriptedSwarm, home: Path, query: str = ""
) -> AsyncGenerator[Listener]:
    link, path = EngineClient(parse_engine_address(f"unix://{engine.socket}")), str(home / "events.sock")
    server = ApiServer(EventsResource(link, swarm, SystemClock()).routes(), EngineProxy(link))
    sockets = [bind_unix(path)]
    async with asyncio.timeout(WAIT_TIMEOUT), background(lambda: server.run(sockets)):
        reader, writer = await asyncio.open_unix_connection(path)
        writer.write(f"GET /v1.51/events?{query} HTTP/1.1\r\nHost: d\r\n\r\n".encode())
        head = await reader.readuntil(b"\r\n\r\n")
        assert b" 200 " in head, head + await reader.read(1000)
        try:
            yield Listener(reader)
        finally:
            writer.close()
    link.close()


def create(engine: Engine, name: str) -> None:
    engine.docker("create", "--name", name, "bb", "true")
    engine.docker("rm", name)


def filters(**asked: Sequence[str]) -> str:
    return "filters=" + quote(
        json.dumps({name: dict.fromkeys(values, True) for name, values in asked.items()})
    )


async def test_the_past_of_both_is_told_in_order_of_time(engine: Engine, tmp_path: Path) -> None:
    swarm, since = ScriptedSwarm(), time.time_ns() // 10**9
    swarm.happen("create")
    await asyncio.to_thread(create, engine, "past-one")
    swarm.happen("update")
    await asyncio.to_thread(create, engine, "past-two")
    swarm.happen("remove")
    until = time.time_ns() / 10**9
    async with listening(
        engine, swarm, tmp_path, f"since={since}&until={until:.6f}&{filters(type=['container', 'service'])}"
    ) as client:
        told = [
            event
            for event in await client.all()
            if event["Actor"]["Attributes"]["name"] in {"web", "past-one", "past-two"}
        ]
    assert [(event["Type"], event["Action"], event["scope"]) for event in told] == [
        ("service", "create", "swarm"),
        *[("container", action, "local") for action in ("create", "destroy")],
        ("service", "update", "swarm"),
        *[("container", action, "local") for action in ("create", "destroy")],
        ("service", "remove", "swarm"),
    ]
    assert [event["timeNano"] for event in told] == sorted(event["timeNano"] for event in told)


async def test_filters_choose_between_the_two(engine: Engine, tmp_path: Path) -> None:
    swarm = ScriptedSwarm()
    async with listening(engine, swarm, tmp_path, filters(service=["web"], event=["update"])) as client:
        await asyncio.to_thread(create, engine, "unheard")
        swarm.happen("create")
        swarm.happen("update")
        assert (await client.next())["Action"] == "update"


async def test_an_engine_that_dies_costs_no_event_of_the_swarm_and_doubles_none(
    engine: Engine, tmp_path: Path
) -> None:
    swarm = ScriptedSwarm()
    async with listening(engine, swarm, tmp_path, filters(type=["container", "service"])) as client:
        await asyncio.to_thread(create, engine, "before")
        assert [(await client.next())["Action"] for _ in range(2)] == ["create", "destroy"]
        await asyncio.to_thread(engine.stop)
        swarm.happen("create")
        assert (await client.next())["Action"] == "create"
        await asyncio.to_thread(engine.start)
        await asyncio.to_thread(create, engine, "after")
        told = [await client.next() for _ in range(2)]
    assert [(event["Action"], event["Actor"]["Attributes"]["name"]) for event in told] == [
        ("create", "after"),
        ("destroy", "after"),
    ]


def test_the_daemon_answers_while_the_engine_is_dead_and_goes_on_when_it_is_back(
    engine: Engine, docker: Docker
) -> None:
    engine.stop()
    try:
        assert mentions(docker.refused("ps"), "engine", "unix://")
        assert mentions(docker("version", "--format", "{{.Server.Platform.Name}}"), "engine", "unix://")
        assert docker("info", "--format", "{{.Swarm.LocalNodeState}}") == "inactive"
        assert mentions(
            docker("info", "--format", '{{join .Warnings "\\n"}}'), "WARNING", "engine", "unix://"
        )
    finally:
        engine.start()
    assert docker("run", "--rm", "bb", "echo", "again") == "again"


async def test_an_old_client_hears_of_the_engine_in_its_own_version(tmp_path: Path) -> None:
    """Asked in a newer one, the engine leaves members out of info that old clients warn about, and tells
    events that they don't know.
    """
    engine, ours = ScriptedEngine(str(tmp_path / "engine.sock")), str(tmp_path / "our.sock")
    engine.version = "1.52"  # newer than any that we speak
    await engine.start()
    sockets = [bind_unix(ours)]
    try:
        async with asyncio.timeout(WAIT_TIMEOUT), background(lambda: front(engine.path, ours).run(sockets)):
            for asked in ("/v1.41/info", "/v1.41/events?until=1", "/info", "/events?until=1"):
                client = Client(*await asyncio.open_unix_connection(ours))
                await client.ask(f"GET {asked} HTTP/1.1\nConnection: close")
                client.hang_up()
    finally:
        await engine.stop()
    told = [head.split()[1].partition("?")[0] for head in engine.requests]
    assert told == ["/v1.41/info", "/v1.41/events", "/v1.51/info", "/v1.51/events"]

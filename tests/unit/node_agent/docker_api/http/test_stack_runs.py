"""Only the requests of `docker stack deploy` make a run, which ends with its connection or its activity."""

import asyncio
import json
from contextlib import asynccontextmanager, closing
from itertools import count
from urllib.parse import quote

import pytest

from node_agent.docker_api.http.messages import ApiRequest, Peer, Query
from node_agent.docker_api.http.stack_runs import StackRunTracker
from shoal_common.api.errors import Unavailable
from shoal_common.api.stacks.runs import IDLE_TIMEOUT, LEASE
from shoal_common.http.protocol import Headers
from tests.sim import virtual_time

L = "filters=" + quote(json.dumps({"label": {"com.docker.stack.namespace=shop": True}}))
OTHER = L.replace("shop", "blog")
NETWORKS, SERVICES = f"GET /networks?{L}", f"GET /services?{L}"
UPDATE, CREATE, REMOVE = "POST /services/a/update", "POST /services/create", "DELETE /services/a"
LOOKUP = "GET /distribution/registry/app:2/json"
BEGIN = ("HEAD /_ping", "GET /info", NETWORKS, SERVICES)


class Client:
    def __init__(self, tracker, clock):
        self.tracker, self.clock, self.agent = tracker, clock, "Docker-Client/28.2.2 (linux)"
        self.parts, self.renewals, self.finished, self.error = [], [], [], None
        self._ids = count(1)

    async def send(self, *lines, seconds=0.0):
        for line in lines:
            method, target = line.split()
            path, _, query = target.partition("?")
            request = ApiRequest(
                method=method,
                path=path,
                query=Query(query),
                headers=Headers([("user-agent", self.agent)]),
                version=(1, 51),
                peer=Peer(),
                body=None,
            )
            await self.tracker.begin_request(request)
            if request.join_run is not None and method != "GET":
                self.parts.append(request.join_run(lambda: str(next(self._ids)), self._renew).id)
            await asyncio.sleep(seconds)
            self.tracker.end_request()

    async def _renew(self, run, is_finished):
        await asyncio.sleep(0.1)
        if self.error:
            raise self.error
        self.finished.append(run.id) if is_finished else self.renewals.append(self.clock.monotonic())


@asynccontextmanager
async def connect():
    async with asyncio.TaskGroup() as group:
        with closing(StackRunTracker(group, clock := virtual_time.LoopClock())) as tracker:
            yield Client(tracker, clock)


def play(script):
    async def run():
        async with connect() as client:
            await script(client)
        return client

    return virtual_time.run(run(), at_most=3600)


@pytest.mark.parametrize(
    ("lines", "parts"),
    [
        pytest.param((*BEGIN, LOOKUP, UPDATE, LOOKUP, CREATE), 2, id="stack deploy"),
        pytest.param(
            (NETWORKS, "POST /networks/create", "GET /secrets/a", "POST /configs/b/update", SERVICES, UPDATE),
            1,
            id="with other objects",
        ),
        pytest.param(
            ("GET /info", SERVICES, REMOVE, REMOVE, "GET /networks/proxy", NETWORKS, SERVICES, UPDATE),
            3,
            id="with --prune",
        ),
        pytest.param(("GET /info", "GET /services/a", LOOKUP, UPDATE), 0, id="service update"),
        pytest.param(("GET /info", LOOKUP, CREATE), 0, id="service create"),
        pytest.param((SERVICES, NETWORKS, f"GET /secrets?{L}", REMOVE), 0, id="stack rm"),
        pytest.param((SERVICES, UPDATE, REMOVE), 0, id="a script that lists a stack"),
        pytest.param(("GET /info", SERVICES, UPDATE), 0, id="a script that checks the daemon first"),
        pytest.param((*BEGIN, "GET /services/a", UPDATE), 0, id="a dashboard that inspects first"),
        pytest.param((*BEGIN, "GET /tasks", UPDATE), 0, id="a dashboard that lists tasks"),
        pytest.param(("GET /networks", "GET /services", UPDATE), 0, id="no filter"),
        pytest.param((f"GET /networks?{OTHER}", SERVICES, UPDATE), 0, id="two stacks"),
        pytest.param((f"{NETWORKS}x", f"{SERVICES}x", UPDATE), 0, id="invalid filter"),
    ],
)
def test_recognizes_only_the_requests_of_a_deployment(lines, parts):
    client = play(lambda client: client.send(*lines))
    assert (client.parts, client.finished) == (["1"] * parts, ["1"] if parts else [])


def test_shoals_clients_make_no_run():
    async def script(client):
        client.agent = "shoal"
        await client.send(*BEGIN, UPDATE)

    assert play(script).parts == []


def test_first_poll_waits_for_the_end_of_the_run():
    async def script(client):
        await client.send(*BEGIN, UPDATE, "GET /services/a")
        assert client.finished == ["1"]
        await client.send(UPDATE)

    assert play(script).parts == ["1"]


def test_slow_lookup_is_not_idle_time_and_keeps_the_lease():
    async def script(client):
        await client.send(*BEGIN, UPDATE)
        await client.send(LOOKUP, seconds=25)
        await asyncio.sleep(IDLE_TIMEOUT - 1)
        await client.send(UPDATE)
        assert client.finished == []

    client = play(script)
    assert client.parts == ["1", "1"]
    assert len(client.renewals) > 34 / (LEASE / 3)


def test_idle_client_ends_its_run_and_begins_another():
    async def script(client):
        await client.send(*BEGIN, UPDATE)
        await asyncio.sleep(IDLE_TIMEOUT + 0.2)
        assert client.finished == ["1"]
        await client.send(UPDATE)

    assert play(script).finished == ["1", "2"]


def test_update_long_after_the_lists_is_no_run():
    async def script(client):
        await client.send(*BEGIN)
        await asyncio.sleep(IDLE_TIMEOUT)
        await client.send(UPDATE)

    assert play(script).parts == []


def test_run_outlasts_a_failed_renewal():
    async def script(client):
        client.error = Unavailable("no leader")
        await client.send(*BEGIN, UPDATE, seconds=6)
        client.error = None
        await client.send(UPDATE)

    assert play(script).finished == ["1"]

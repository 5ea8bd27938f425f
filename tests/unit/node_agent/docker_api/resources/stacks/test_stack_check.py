"""The promise: a stack's requests are refused beforehand for what they would be refused for, and nothing is
changed.
"""

import asyncio
import json
from typing import Any, cast

from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from node_agent.docker_api.http.messages import ApiRequest, Peer, Query
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.stack_check import StackCheckHandlers
from shoal_common.api.errors import Conflict
from shoal_common.http.protocol import Headers
from worker.engines.docker.versions import MAX_API_VERSION


class Reads:
    """All that the handler may do with a swarm."""

    async def read(self) -> Snapshot:
        return EMPTY_SNAPSHOT


class Sent:
    cached = None

    def __init__(self, wishes: list[dict[str, Any]]) -> None:
        self._raw = json.dumps(wishes).encode()

    async def read(self, max_bytes: int) -> bytes:
        assert len(self._raw) <= max_bytes
        return self._raw

    def stream(self) -> Any:
        raise AssertionError("it is read whole")


async def of_the_engine(name: str) -> None:
    if name == "bridge0":
        raise Conflict(
            "network with name bridge0 already exists on this node's engine", code="already_exists"
        )


def refusals(*wishes: dict[str, Any], query: str = "") -> list[dict[str, Any]]:
    request = ApiRequest(
        method="POST",
        path="",
        query=Query(query),
        headers=Headers([]),
        version=MAX_API_VERSION,
        peer=Peer(),
        body=Sent(list(wishes)),
    )
    answer = asyncio.run(StackCheckHandlers(cast("Swarm", Reads()), of_the_engine).check(request))
    return cast("list[dict[str, Any]]", json.loads(answer.body))


def service(name: str, network: str, **container: object) -> dict[str, Any]:
    task = {"ContainerSpec": {"Image": "x", **container}, "Networks": [{"Target": network}]}
    return {"Kind": "service", "ID": f"new {name}", "Spec": {"Name": name, "TaskTemplate": task}}


NETWORK = {"Kind": "network", "ID": "new net", "Spec": {"Name": "net", "Driver": "overlay", "Scope": ""}}
SECRET = {"Kind": "secret", "ID": "new key", "Spec": {"Name": "key", "Data": "YQ=="}}
REFERENCE = {
    "SecretID": "new key",
    "SecretName": "key",
    "File": {"Name": "key", "UID": "0", "GID": "0", "Mode": 292},
}


def test_what_is_made_first_is_there_for_what_comes_after() -> None:
    assert refusals(NETWORK, SECRET, service("web", "net", Secrets=[REFERENCE])) == []


def test_a_name_that_the_node_s_own_engine_has_is_refused() -> None:
    (refused,) = refusals(NETWORK | {"Spec": {"Name": "bridge0"}})
    assert refused["Code"] == "already_exists"


def test_each_refusal_names_its_request() -> None:
    long, twice = service("w" * 70, "net"), service("web", "net")
    found = refusals(
        NETWORK,
        long,
        twice,
        twice | {"ID": "new other"},
        service("lost", "nowhere"),
        {"Kind": "floppy", "ID": "x"},
    )
    assert [one["Request"] for one in found] == [1, 3, 4, 5]
    assert [one["Code"] for one in found] == [
        "limit_exceeded",
        "already_exists",
        "not_found",
        "invalid_value",
    ]
    assert [one["Details"].get("name") for one in found[1:3]] == ["web", "nowhere"]
    assert found[0]["Details"] == {"field": "Name", "limit": 63}
    assert found[3]["Details"] == {"field": "Kind", "value": "floppy"}


def test_warnings_are_told_to_clients_that_know_them() -> None:
    """Others take every entry for a refusal."""
    labelled = service("web", "net")
    labelled["Spec"]["Labels"] = {"traefik.http.routers.web.rule": "Host(`a.example`)"}
    assert refusals(NETWORK, labelled) == []
    [warning] = refusals(NETWORK, labelled, query="warnings=1")
    assert (warning["Request"], warning["Warning"]) == (1, True)
    assert "shoal swarm update --traefik-labels" in warning["Message"]

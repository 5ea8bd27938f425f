"""A deploy is carried out as a whole or not at all, on the versions that its plan was made from."""

import asyncio
import itertools
import json
from typing import Any, cast

import pytest

from manager.controlapi.control import admit
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from node_agent.docker_api.http.audit_context import AUDIT_ACTOR
from node_agent.docker_api.http.messages import ApiRequest, Peer, Query
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.stacks.stack_deploys import StackDeployHandlers
from shoal_common.api.commands import Command, Outcome
from shoal_common.api.errors import InvalidArgument, OutOfSequence
from shoal_common.api.specs import STACK_LABEL
from shoal_common.http.protocol import Headers
from testkit.snapshots import apply_changes
from worker.engines.docker.versions import MAX_API_VERSION


class DecidingSwarm:
    """A swarm that admits commands, and keeps their results."""

    node_id = "n1"

    def __init__(self) -> None:
        self.now = EMPTY_SNAPSHOT
        self._numbers = itertools.count()

    async def read(self) -> Snapshot:
        return self.now

    async def execute(self, command: Command) -> Outcome:
        admission = admit(self.now, command)
        self.now = apply_changes(self.now, *admission.changes)
        return Outcome(id=admission.id, version=self.now.version, warnings=admission.warnings)

    def generate_id(self) -> str:
        return f"id{next(self._numbers)}"


class Body:
    cached = None

    def __init__(self, content: object) -> None:
        self._raw = json.dumps(content).encode()

    async def read(self, max_bytes: int) -> bytes:
        return self._raw

    def stream(self) -> Any:
        raise AssertionError("it is read whole")


def deploy(swarm: DecidingSwarm, *requests: dict[str, Any], **members: object) -> dict[str, Any]:
    request = ApiRequest(
        method="POST",
        path="",
        query=Query(""),
        headers=Headers([]),
        version=MAX_API_VERSION,
        peer=Peer(),
        body=Body({"Text": "services: {}", "Requests": requests, **members}),
        params={"name": "shop"},
    )
    answer = asyncio.run(StackDeployHandlers(cast("Swarm", swarm)).deploy(request))
    return cast("dict[str, Any]", json.loads(answer.body))


SECRET = {"Kind": "secret", "ID": "new key", "Spec": {"Name": "shop_key", "Data": "YQ=="}}


def service(name: str, image: str = "nginx", **request: object) -> dict[str, Any]:
    key = {
        "SecretID": "new key",
        "SecretName": "shop_key",
        "File": {"Name": "key", "UID": "0", "GID": "0", "Mode": 292},
    }
    container = {"Image": image, "Secrets": [key]}
    spec = {
        "Name": f"shop_{name}",
        "Labels": {STACK_LABEL: "shop"},
        "TaskTemplate": {"ContainerSpec": container},
    }
    return {"Kind": "service", "ID": f"new {name}", "Spec": spec, **request}


def test_everything_is_created_in_one_change_and_refers_to_one_another() -> None:
    swarm = DecidingSwarm()
    answer = deploy(swarm, SECRET, service("web"), service("db"), Version=0, Author="ann@laptop")
    assert swarm.now.version == EMPTY_SNAPSHOT.version + 1
    assert set(answer["Services"]) == {"shop_web", "shop_db"}
    web = swarm.now.services[answer["Services"]["shop_web"]]
    container = web.spec.task_template.container_spec
    assert container is not None
    assert [reference.secret_id for reference in container.secrets] == list(swarm.now.secrets)
    assert swarm.now.stacks["shop"].spec.author == "ann@laptop"
    assert answer["Version"] == swarm.now.stacks["shop"].version


def test_who_comes_by_a_name_is_the_author_by_that_name() -> None:
    swarm, before = DecidingSwarm(), AUDIT_ACTOR.set("ann from 10.0.0.9")
    try:
        deploy(swarm, SECRET, service("web"))
    finally:
        AUDIT_ACTOR.reset(before)
    assert swarm.now.stacks["shop"].spec.author == "ann"


def test_a_refusal_of_one_part_changes_nothing() -> None:
    swarm = DecidingSwarm()
    with pytest.raises(InvalidArgument):
        deploy(swarm, SECRET, service("web"), service("not a name"))
    assert swarm.now is EMPTY_SNAPSHOT


def test_of_two_people_the_second_gets_no_mixture() -> None:
    swarm = DecidingSwarm()
    first = deploy(swarm, SECRET, service("web"), Version=0)
    with pytest.raises(OutOfSequence, match="shop"):
        deploy(swarm, service("db"), Version=0)
    secret = next(iter(swarm.now.secrets))
    web = service("web", "nginx:2", ID=first["Services"]["shop_web"], Version=1)
    web["Spec"]["TaskTemplate"]["ContainerSpec"]["Secrets"][0]["SecretID"] = secret
    again = deploy(swarm, web, Version=first["Version"])
    assert again["Services"] == first["Services"]

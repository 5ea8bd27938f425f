"""Volume prune spares what the cluster keeps, and never deletes more than the engine would."""

import json

import pytest

from node_agent.docker_api.http.messages import ApiRequest, EnginePassthrough, Peer, Query
from node_agent.docker_api.passthrough.prune import make_volume_prune_handler
from shoal_common.api.errors import Unavailable
from shoal_common.api.storage.volumes import STICKY_LABEL
from shoal_common.http.protocol import Headers
from worker.engines.docker.responses import EngineResponse
from worker.engines.docker.versions import ApiVersion

ANONYMOUS, ADOPTED = "a" * 64, "b" * 64
VOLUMES = [
    *({"Name": name, "Driver": "local"} for name in ("scratch", "late", ANONYMOUS, ADOPTED)),
    {"Name": "labeled", "Driver": "local", "Labels": {STICKY_LABEL: "true"}},
    {"Name": "nfs", "Driver": "local", "Options": {"type": "nfs"}},
    *({"Name": name, "Driver": "local", "Options": {"size": "0"}} for name in ("guarded", "busy")),
    {"Name": "cloud", "Driver": "plugin"},
]
ALL = 'filters={"all":["true"]}'


class Engine:
    def __init__(self):
        self.deleted = []

    async def is_local(self):
        return False

    async def request(self, method, path, **_):
        if path == "/containers/json":
            return EngineResponse(status=200, headers=Headers(), body=b'[{"Mounts": [{"Name": "busy"}]}]')
        if method == "DELETE":
            self.deleted.append(path.removeprefix("/volumes/"))
        return EngineResponse(status=200, headers=Headers(), body=json.dumps({"Volumes": VOLUMES}).encode())


async def prune(engine, sticky, version, query):
    request = ApiRequest(
        method="POST",
        path="/volumes/prune",
        query=Query(query),
        headers=Headers(),
        version=ApiVersion.parse(version),
        peer=Peer(),
        body=None,
    )
    return await make_volume_prune_handler(engine, sticky)(request)


@pytest.mark.parametrize(
    ("version", "query", "deleted"),
    [
        ("1.44", ALL, ["scratch", ANONYMOUS, "guarded"]),
        ("1.41", "", ["scratch", ANONYMOUS, "guarded"]),
        ("1.44", "", [ANONYMOUS]),
    ],
)
async def test_sticky_volumes_need_no_label(version, query, deleted):
    async def sticky(names):
        return {"late", ADOPTED} & set(names)

    engine = Engine()
    assert not isinstance(await prune(engine, sticky, version, query), EnginePassthrough)
    assert engine.deleted == deleted


async def test_only_anonymous_volumes_are_pruned_without_managers():
    async def unreachable(_):
        raise Unavailable("no manager is known")

    engine = Engine()
    with pytest.raises(Unavailable):
        await prune(engine, unreachable, "1.44", ALL)
    assert engine.deleted == []
    assert isinstance(await prune(engine, unreachable, "1.44", ""), EnginePassthrough)

"""What a node without dockerd says of requests that nothing on it answers."""

from typing import Any, cast

import pytest

from node_agent.containerd_api.server import NoDockerUpstream
from node_agent.docker_api.http.messages import ApiRequest, EnginePassthrough, Peer, Query
from shoal_common.api.errors import NotFound, NotSupported, ShoalError
from shoal_common.http.protocol import Headers
from worker.engines.docker.versions import MAX_API_VERSION


@pytest.mark.parametrize(
    ("method", "path", "error", "words"),
    [
        ("GET", "/containers/nobody/json", NotFound, "No such container: nobody"),
        ("GET", "/plugins/nobody/json", NotFound, 'plugin "nobody" not found'),
        ("GET", "/plugins/some/body/json", NotFound, 'plugin "some/body" not found'),
        ("POST", "/containers/create", NotSupported, "requires_docker"),
        ("POST", "/plugins/pull", NotSupported, "requires_docker"),
    ],
)
async def test_what_is_not_there_is_told_from_what_cannot_be_done(
    method: str, path: str, error: type[ShoalError], words: str
) -> None:
    nothing = cast("Any", None)
    request = ApiRequest(
        method=method,
        path=path,
        query=Query(""),
        headers=Headers(),
        version=MAX_API_VERSION,
        peer=Peer(),
        body=nothing,
    )
    with pytest.raises(error) as caught:
        await NoDockerUpstream().forward(nothing, request, EnginePassthrough())
    assert words in (caught.value.code, str(caught.value))

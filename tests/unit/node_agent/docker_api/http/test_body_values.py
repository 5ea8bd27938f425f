"""A JSON body's values are counted before it is decoded, whatever its strings contain."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node_agent.docker_api.http.messages import ApiRequest, Peer, Query
from shoal_common.api.errors import TooLarge
from shoal_common.http.protocol import Headers


class Body:
    def __init__(self, content):
        self._content = content

    async def read(self, _):
        return self._content


async def decode(text, **limits):
    request = ApiRequest(
        method="POST",
        path="/",
        query=Query(""),
        headers=Headers(()),
        version=(1, 44),
        peer=Peer(),
        body=Body(text.encode()),
    )
    return await request.json(list, **limits)


@given(
    texts=st.lists(st.text('\\",[{a', max_size=8), min_size=2, max_size=20),
    repeats=st.sampled_from([1, 9000]),
)
async def test_strings_count_once(texts, repeats):
    values = [text * repeats for text in texts]
    assert await decode(json.dumps(values), max_values=len(values)) == values
    with pytest.raises(TooLarge):
        await decode(json.dumps(values), max_values=len(values) - 1)


async def test_default_limit_applies_before_the_end_of_the_body_is_parsed():
    with pytest.raises(TooLarge):
        await decode("[" + "{}," * 600_000 + "invalid")

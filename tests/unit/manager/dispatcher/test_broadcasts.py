"""A broadcast shares the event loop, and carries only what has changed."""

import asyncio
from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from manager.dispatcher.affected_sessions import find_affected_objects
from manager.dispatcher.endpoint_cache import EndpointCache
from manager.dispatcher.endpoints import build_full_update, build_incremental_update
from manager.dispatcher.send_turns import COST_PER_ITERATION, SendTurns
from manager.dispatcher.service_endpoints import diff_endpoints
from shoal_common.api.changes import Put
from shoal_common.api.network.endpoint import Backend, ServiceEndpoint, sort_backends
from shoal_common.api.specs import PortConfig
from shoal_common.rpc.response_encoder import ResponseEncoder
from testkit.snapshots import apply_changes
from tests.unit.manager.dispatcher.test_endpoints import FRONT, task


async def test_sessions_take_turns_in_order_even_if_some_close() -> None:
    turns, served, iteration = SendTurns(), {}, 0

    async def send(number: int) -> None:
        await turns.wait()
        served[number] = iteration
        turns.charge(COST_PER_ITERATION // 4)

    sessions = [asyncio.create_task(send(number)) for number in range(300)]
    await asyncio.sleep(0)
    for session in sessions[10:250]:
        session.cancel()
    while iteration < 100:
        iteration += 1
        await asyncio.sleep(0)
    assert list(served) == [*range(10), *range(250, 300)]
    assert max(Counter(served.values()).values()) == 4


def test_new_port_resends_no_backends() -> None:
    before = apply_changes(FRONT, *(task(f"t{number}", "s1", "n1", "net1") for number in range(1, 7)))
    cache, service = EndpointCache(before), before.services["s1"]
    sent, _ = build_full_update(cache, "n1")
    endpoint = replace(
        service.endpoint, ports=(PortConfig(protocol="tcp", target_port=80, published_port=81),)
    )
    after = apply_changes(before, Put(object=replace(service, endpoint=endpoint), base=service.version))
    cache.advance(after, find_affected_objects(before, after, after.changes_since(before)))
    _, update = build_incremental_update(cache, "n1", sent, ["s1"], networks_changed=False)

    expected = EndpointCache(after).get_endpoint("s1")
    assert update.awaited is True
    [delta] = update.backend_changes
    assert update.services == delta.backends == delta.settings.backends == ()
    assert delta.apply_to(sent.services["s1"]) == expected


@pytest.mark.parametrize("seed", range(20))
def test_delta_has_exactly_the_changed_backends(seed: int) -> None:
    random = Random(seed)
    backends = [Backend(task_id=f"t{number}", node_id="n1", slot=number // 2) for number in range(400)]

    def draw() -> ServiceEndpoint:
        kept = random.sample(backends[: 400 - random.randrange(3)], 398 - seed)
        changed = (replace(backend, ready=random.random() > seed / 400) for backend in kept)
        return ServiceEndpoint(service_id="s1", name="web", version=1, backends=sort_backends(changed))

    before, after = draw(), draw()
    delta = diff_endpoints(before, after)
    assert delta.apply_to(before) == after
    assert not any(backend in before.backends for backend in delta.backends)


def test_large_response_is_encoded_once() -> None:
    encode, response = ResponseEncoder(), bytes(3 << 20)
    assert encode(response) is encode(response)

"""The leader keeps each live node's latest resource usage in memory, and serves it in pages."""

import msgspec

from manager.dispatcher.usages import MAX_TASKS_PER_PAGE, UsageCache
from shoal_common.api.assignment import NodeHeartbeat, NodeUsage, TaskLoad, TaskUsage
from shoal_common.api.contracts import Caller, UsageRequest
from shoal_common.api.states import Role
from tests.unit.manager.dispatcher.sessions import Swarm

USED = NodeUsage(nano_cpus=5, memory_bytes=6, tasks=(TaskUsage("t1", 1, 2),))
ASKING = Caller(node_id="m2", role=Role.MANAGER)


async def test_latest_usage_is_served_until_the_node_goes_silent(swarm: Swarm) -> None:
    async with swarm.dispatching("n1", "n2") as [first, other]:
        version = swarm.store.snapshot.version
        first.say(NodeHeartbeat(usage=NodeUsage(nano_cpus=1, memory_bytes=1)), NodeHeartbeat(usage=USED))
        await swarm.pass_time(2, first, other)
        page = await swarm.dispatcher.usage(ASKING, UsageRequest())
        assert [(one.node_id, one.usage, one.age_ms) for one in page.nodes] == [("n1", USED, 2000)]
        assert swarm.store.snapshot.version == version, "nothing of it is logged"
        await swarm.pass_time(5, other)
        assert (await swarm.dispatcher.usage(ASKING, UsageRequest())).nodes == ()


def test_large_usage_response_is_paginated() -> None:
    usages = UsageCache()
    many = NodeUsage(nano_cpus=1, memory_bytes=1, tasks=(TaskUsage("t", 1, 1),) * (MAX_TASKS_PER_PAGE // 2))
    for node_id in ("c", "a", "b", "d", "e"):
        usages.record(node_id, many, now=1.0)
    pages, after = [], ""
    while page := usages.get_page(after, now=2.0).nodes:
        pages.append([one.node_id for one in page])
        after = page[-1].node_id
    assert pages == [["a", "b"], ["c", "d"], ["e"]]


def test_load_probe_errors_count_toward_the_page_size() -> None:
    usages, loads = (
        UsageCache(),
        tuple(TaskLoad(task_id=f"{number:025}", problem="x" * 200) for number in range(500)),
    )
    for number in range(20):
        usages.record(f"n{number:02}", NodeUsage(nano_cpus=1, memory_bytes=1, loads=loads), now=1.0)
    page = usages.get_page("", now=2.0)
    assert 1 < len(page.nodes) < 20
    assert len(msgspec.msgpack.encode(page)) < 2**20

"""Consumers of `Store.watch_all` are independent of each other."""

import asyncio

from manager.store.store import Store
from shoal_common.api.changes import ChangeSet, Put, encode_entry
from testkit.snapshots import new_cluster


async def test_closing_one_watcher_leaves_the_other() -> None:
    store = Store()
    first, second = store.watch_all(), store.watch_all()
    await anext(first)
    await anext(second)
    await second.aclose()
    store.apply(1, encode_entry(ChangeSet(at=1, changes=(Put(object=new_cluster(id="c1")),))))
    assert await asyncio.wait_for(anext(first), 30) is store.snapshot
    await first.aclose()

"""What was removed can be brought back in every browser, until it is back or its time is over."""

import asyncio
from contextlib import aclosing
from typing import Any, cast

from shoal.console.undo import MAX_UNDO_ENTRIES, UNDO_TTL, UndoStore
from shoal_common.aio.clock import ManualClock


async def test_each_browser_is_told_at_once_and_also_what_was_removed_before() -> None:
    removed = UndoStore(ManualClock())
    first = removed.add({"name": "shop"})
    async with aclosing(removed.watch(cast("Any", None), {})) as told:
        assert _names(await anext(told)) == ["shop"]
        waiting = asyncio.ensure_future(anext(told))
        await asyncio.sleep(0)
        removed.add({"name": "mail"})
        assert _names(await waiting) == ["shop", "mail"]
        removed.discard(first)
        assert _names(await anext(told)) == ["mail"]


async def test_what_a_page_is_bringing_back_is_offered_for_longer() -> None:
    clock = ManualClock()
    removed = UndoStore(clock)
    number = removed.add({"name": "shop"})
    async with aclosing(removed.watch(cast("Any", None), {})) as told:
        ((first,),) = await anext(told)
        await clock.advance(UNDO_TTL / 2)
        removed.extend_ttl(number)
        ((later,),) = await anext(told)
    assert (first["left"], later["left"]) == (UNDO_TTL, UNDO_TTL)
    removed.discard(number)
    removed.extend_ttl(number)
    async with aclosing(removed.watch(cast("Any", None), {})) as told:
        assert await anext(told) == [[]]


async def test_only_the_last_ones_are_kept() -> None:
    removed = UndoStore(ManualClock())
    for number in range(MAX_UNDO_ENTRIES + 5):
        removed.add({"name": str(number)})
    async with aclosing(removed.watch(cast("Any", None), {})) as told:
        assert _names(await anext(told)) == [str(number) for number in range(5, MAX_UNDO_ENTRIES + 5)]


def _names(items: list[Any]) -> list[str]:
    return [one["name"] for one in items[-1]]

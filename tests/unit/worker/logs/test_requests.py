"""The request log is bounded, survives a restart, and reports its gaps."""

import random
from contextlib import aclosing

from shoal_common.aio.clock import ManualClock
from shoal_common.api.assignment import LogRange
from worker.interfaces import RequestBatch
from worker.logs import requests
from worker.logs.requests import RequestLogs


def batch(clock, **lines):
    return RequestBatch(lines={key: [(clock.wall(), text) for text in texts] for key, texts in lines.items()})


async def read(logs, *services, **options):
    batches = logs.query(services, LogRange(**options))
    return [
        "gap" if line.source == 2 else line.line.decode().strip() async for lines in batches for line in lines
    ]


async def test_lines_are_selected_by_service_and_range_after_a_restart(tmp_path):
    clock = ManualClock()
    logs, start = RequestLogs(tmp_path, clock), clock.wall()
    for lines in ({"a": "12", "b": "3"}, {"a": "4"}):
        await logs.add(batch(clock, **lines))
        await clock.advance(100)
    logs = RequestLogs(tmp_path, clock)
    assert await read(logs, "a", "b") == list("1234")
    assert await read(logs, "a", tail=2) == await read(logs, "a", since=start + 1) == list("24")
    assert await read(logs, "a", until=start + 10, tail=1) == ["2"]
    assert await read(logs, "a", tail=0) == await read(logs, "c") == []
    async with aclosing(logs.query(["a"], LogRange(follow=True, tail=1))) as followed:
        for number in range(4, 7):
            assert [int(line.line) for line in await anext(followed)] == [number]
            await logs.add(batch(clock, a=[str(number + 1)], b="0"))


async def test_a_flood_stays_within_the_limit_and_evicts_no_other_service(tmp_path, monkeypatch):
    monkeypatch.setattr(requests, "MAX_NODE_BYTES", 200_000)
    clock, noise = ManualClock(), random.Random(1)
    logs = RequestLogs(tmp_path, clock)
    await logs.add(batch(clock, quiet=["kept"]))
    for _ in range(100):
        await clock.advance(1)
        await logs.add(batch(clock, flooded=[last := noise.randbytes(4000).hex()]))
    assert sum(path.stat().st_size for path in tmp_path.glob("flooded/*")) <= 100_000
    assert (await read(logs, "quiet"), await read(logs, "flooded", tail=1)) == (["kept"], [last])


async def test_skipped_and_unwritable_lines_are_reported_as_gaps(tmp_path):
    clock, directory = ManualClock(), tmp_path / "logs"
    logs = RequestLogs(directory, clock)
    directory.symlink_to("missing")
    await logs.add(batch(clock, a="1"))
    assert await read(logs, "a") == ["gap"]
    directory.unlink()
    await logs.add(batch(clock, a="2"))
    for _ in range(2):
        await logs.add(RequestBatch(skipped=frozenset("a")))
    assert (await read(logs, "a"), await read(logs, "b")) == (["gap", "2", "gap"], ["gap"])

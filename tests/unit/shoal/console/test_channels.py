"""Streams of the daemon taken apart for the page."""

import asyncio
import re
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import web

import shoal.console
from shoal.client.connection.endpoint import parse_endpoint
from shoal.client.log_decoder import LineAssembler
from shoal.console.api_client import DaemonClient, DaemonError
from shoal.console.channels import (
    CHANNELS,
    CONTEXT_LINES,
    build_grep_pattern,
    decode_log_frame,
    pop_log_frames,
    read_log_context,
    read_logs_before,
    search_logs,
    stream_events,
    stream_logs,
    summarize_stats,
)

OWN = b"com.docker.swarm.node.id=n1,com.docker.swarm.service.id=s1,com.docker.swarm.task.id=t1"


def test_frames_are_taken_once_they_are_whole() -> None:
    frame = b"\x02\0\0\0\0\0\0\x03abc"
    pending = bytearray(frame + frame[:9])
    assert list(pop_log_frames(pending)) == [(2, b"abc")]
    assert bytes(pending) == frame[:9]
    pending += frame[9:]
    assert list(pop_log_frames(pending)) == [(2, b"abc")]


def test_a_log_line_says_whose_it_is_and_stays_what_was_written() -> None:
    line = decode_log_frame(
        LineAssembler(has_timestamps=True), 2, b"2026-01-01T00:00:00Z " + OWN + b" <b>\x1b[31mred\xff\r\n"
    )
    assert line == {
        "at": "2026-01-01T00:00:00Z",
        "task": "t1",
        "node": "n1",
        "error": True,
        "text": "<b>\x1b[31mred\ufffd",
    }


def test_a_line_about_what_is_missing_has_no_time() -> None:
    line = decode_log_frame(
        LineAssembler(has_timestamps=True), 2, b"1970-01-01T00:00:00.000000000Z " + OWN + b" w1 is away\n"
    )
    assert line is not None
    assert (line["at"], line["text"]) == ("", "w1 is away")


def test_a_line_of_the_daemon_is_nobodys() -> None:
    line = decode_log_frame(LineAssembler(has_timestamps=True), 3, b"some lines are missing: w1 is down\n")
    assert line == {
        "at": "",
        "task": "",
        "node": "",
        "error": True,
        "text": "some lines are missing: w1 is down",
    }


def test_a_line_that_comes_in_pieces_is_one() -> None:
    whole, head = LineAssembler(has_timestamps=True), b"2026-01-01T00:00:00Z " + OWN + b" "
    assert decode_log_frame(whole, 1, head + b"x" * 16384) is None
    line = decode_log_frame(whole, 1, head + b"y\n")
    assert line is not None
    assert line["text"] == "x" * 16384 + "y"


def test_processors_are_counted_between_two_samples() -> None:
    now = {"cpu_usage": {"total_usage": 300}, "system_cpu_usage": 2000, "online_cpus": 2}
    before = {"cpu_usage": {"total_usage": 200}, "system_cpu_usage": 1000}
    memory = {"usage": 100, "limit": 1000, "stats": {"inactive_file": 30}}
    sample = {"read": "x", "cpu_stats": now, "precpu_stats": before, "memory_stats": memory}
    assert summarize_stats(sample) == {"at": "x", "processors": 0.2, "memory": 70, "limit": 1000}
    assert summarize_stats({**sample, "precpu_stats": {}})["processors"] == 0.0


class Eventful(DaemonClient):
    """A daemon that always has one more event."""

    is_left = False
    head = SimpleNamespace(headers={})

    async def stream(self, *_: object, **__: object) -> Any:
        return self

    async def iter_chunks(self) -> AsyncIterator[bytes]:
        while True:
            yield b"{}\n"

    def close(self) -> None:
        self.is_left = True


async def test_a_page_that_leaves_between_two_events_ends_their_stream_at_once() -> None:
    daemon = Eventful(parse_endpoint("unix:///nonexistent"))
    batches = stream_events(daemon, {})
    assert await anext(batches) == [{}]
    await batches.aclose()
    assert daemon.is_left


@asynccontextmanager
async def writing(
    folder: Path, lines: Sequence[tuple[float, bytes]], asked: list[Mapping[str, str]]
) -> AsyncIterator[DaemonClient]:
    """A daemon whose tasks wrote these, each at a second of 1970; what is asked of it is kept."""

    async def answer(request: web.Request) -> web.Response:
        if request.path == "/tasks/removed/logs":
            return web.json_response({"message": "task removed not found"}, status=404)
        asked.append(dict(request.query))
        since, until = (
            moment(request.query.get(name, default)) for name, default in (("since", "0"), ("until", "inf"))
        )
        texts = [
            b"%s %s %s\n" % (stamp(at).encode(), OWN, text) for at, text in lines if since <= at <= until
        ]
        frames = b"".join(b"\1\0\0\0" + len(text).to_bytes(4, "big") + text for text in texts)
        return web.Response(body=frames, content_type="application/vnd.docker.multiplexed-stream")

    application = web.Application()
    application.router.add_get("/{kind}/{id}/logs", answer)
    runner = web.AppRunner(application)
    await runner.setup()
    daemon = DaemonClient(parse_endpoint(f"unix://{folder}/sock"))
    try:
        await web.UnixSite(runner, f"{folder}/sock").start()
        yield daemon
    finally:
        daemon.close()
        await runner.cleanup()


def moment(text: str) -> float:
    return datetime.fromisoformat(text).timestamp() if "T" in text else float(text)


def stamp(second: float) -> str:
    return f"{datetime.fromtimestamp(second, UTC):%Y-%m-%dT%H:%M:%S.%f}000Z"


async def test_older_lines_are_looked_through_where_they_are_kept(tmp_path: Path) -> None:
    asked = list[Mapping[str, str]]()
    async with writing(tmp_path, [(1, b"the Needle"), (2, b"hay"), (3, b"hay")], asked) as daemon:
        wanted = {"service": "s1", "words": ["needle"], "until": "9"}
        found = [line async for lines in search_logs(daemon, wanted) for line in lines]
    assert [line["text"] for line in found] == ["the Needle"]
    assert asked == [
        {"stdout": "1", "stderr": "1", "timestamps": "1", "details": "1"}
        | {"follow": "0", "tail": "all", "until": "9", "kept": "1", "grep": "[nN][eE][eE][dD][lL][eE]"}
    ]


@pytest.mark.parametrize(("apart", "reaches"), [(0.25, 1), (30, 2), (86_400, 3)])
async def test_the_lines_around_one_are_found_however_far_apart(
    tmp_path: Path, apart: float, reaches: int
) -> None:
    asked, middle = list[Mapping[str, str]](), 10**7
    written = [(middle + (number - 50) * apart, b"%d" % number) for number in range(100)]
    async with writing(tmp_path, written, asked) as daemon:
        found = [
            line["text"]
            async for lines in read_log_context(daemon, {"task": "t1", "at": stamp(middle)})
            for line in lines
        ]
    assert len(asked) == reaches
    assert found == [str(number) for number in range(50 - CONTEXT_LINES, 51 + CONTEXT_LINES)]


@pytest.mark.parametrize(("span", "reaches"), [(5, 1), (0, 2)])
async def test_older_lines_come_page_by_page_to_the_first_one(
    tmp_path: Path, span: float, reaches: int
) -> None:
    asked, written = list[Mapping[str, str]](), [(1000 + 10 * number, b"%d" % number) for number in range(10)]
    async with writing(tmp_path, [*written[5:], *written[:5]], asked) as daemon:  # of two tasks

        async def page(until: float) -> list[str]:
            wanted = {"service": "s1", "until": stamp(until), "span": span, "most": 4}
            return [line["text"] async for lines in read_logs_before(daemon, wanted) for line in lines]

        assert await page(1090) == ["6", "7", "8", "9"]
        assert len(asked) == reaches
        assert await page(1015) == ["0", "1"]  # fewer than were asked for: these are the first


async def test_lines_of_one_moment_stay_together(tmp_path: Path) -> None:
    async with writing(
        tmp_path, [(1, b"a"), *((2, b"%d" % number) for number in range(50)), (3, b"z")], []
    ) as daemon:
        found = [
            line["text"]
            async for lines in read_log_context(daemon, {"task": "t1", "at": stamp(2)})
            for line in lines
        ]
    assert found == ["a", *map(str, range(50)), "z"]


async def test_around_the_first_line_there_are_only_later_ones(tmp_path: Path) -> None:
    async with writing(tmp_path, [(1, b"begin"), (2, b"go on")], []) as daemon:
        assert [
            [line["text"] for line in lines]
            async for lines in read_log_context(daemon, {"task": "t1", "at": stamp(1)})
        ] == [["begin", "go on"]]


async def test_the_lines_of_a_removed_task_are_asked_for_among_the_kept_ones(tmp_path: Path) -> None:
    async with writing(tmp_path, [(1, b"begin"), (2, b"go on")], []) as daemon:
        wanted = {"task": "removed", "at": stamp(1)}
        found = [line["text"] async for lines in read_log_context(daemon, wanted) for line in lines]
    assert found == ["begin", "go on"]


def test_what_is_looked_for_is_no_pattern() -> None:
    assert build_grep_pattern("a.b*[ß]1") == r"[aA]\.[bB]\*\[ß\]1"


def test_each_channel_that_the_page_opens_exists() -> None:
    page = Path(shoal.console.__file__).parent / "page"
    opened = {
        name
        for file in page.rglob("*.js")
        for name in re.findall(r'\.subscribe\(\s*"(\w+)"', file.read_text(encoding="utf-8"))
    }
    assert opened == {*CHANNELS, "removed"}


async def test_combined_log_skips_a_removed_service_and_closes_every_stream() -> None:
    closed = []

    async def stream(_method: str, target: str) -> Any:
        name = target.split("/")[2]
        if name == "removed":
            raise DaemonError(404, "no such service")

        async def iter_chunks() -> AsyncIterator[bytes]:
            yield b"2026-01-01T00:00:00Z " + OWN + f" {name}\n".encode()
            await asyncio.Event().wait()

        head = SimpleNamespace(headers={"content-type": "raw"})
        return SimpleNamespace(head=head, iter_chunks=iter_chunks, close=lambda: closed.append(name))

    batches = stream_logs(SimpleNamespace(stream=stream), {"services": ["web", "removed", "db"]})
    assert {(await anext(batches))[0]["text"] for _ in range(2)} == {"web", "db"}
    await batches.aclose()
    assert sorted(closed) == ["db", "web"]

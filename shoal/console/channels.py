"""`/live` channels for events, logs and container stats.

Each channel reads a daemon API stream and yields batches of items, with one WebSocket message per batch. The
API selects log lines only by time. The `before` and `around` channels need a line count, so they query a
short window first and widen it if necessary.
"""

import asyncio
import json
import re
from collections import deque
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, aclosing
from datetime import datetime
from math import inf
from typing import Any
from urllib.parse import quote, urlencode

from shoal.client.container_stats import calculate_cpu_usage, calculate_memory_usage
from shoal.client.errors import CliError
from shoal.client.log_decoder import NODE_ID_KEY, TASK_ID_KEY, LineAssembler
from shoal.client.util.grep_patterns import make_case_insensitive
from shoal.console.api_client import DaemonClient, DaemonError, StreamingResponse

Items = AsyncGenerator[list[Any]]
Parameters = Mapping[str, Any]
Channel = Callable[[DaemonClient, Parameters], Items]


async def stream_events(daemon: DaemonClient, parameters: Parameters) -> Items:
    """Stream cluster events after the index `after`, or from now.

    A heartbeat item reports every second whether there is a leader.
    """
    query = {"scope": "swarm", "alive": "1"}
    if parameters.get("after"):
        query["after"] = str(parameters["after"])
    stream = await daemon.stream("GET", f"/events?{urlencode(query)}")
    async with aclosing(_iter_line_batches(stream)) as batches:
        async for lines in batches:
            yield [json.loads(line) for line in lines]


async def stream_logs(daemon: DaemonClient, parameters: Parameters) -> Items:
    """Follow the logs of a `task`, a `service` or several `services`.

    Starts with each task's last `tail` lines, or at `since`, and stops at `until` if set. `pattern` is a
    `grep -E` expression that the nodes filter by. `removed` reads the retained log of a removed service.
    `requests` reads the service's HTTP request log instead.
    """
    is_combined = "services" in parameters and not parameters.get("task")
    async with aclosing((_combine_logs if is_combined else _stream_log)(daemon, parameters)) as batches:
        async for lines in batches:
            yield lines


async def _combine_logs(daemon: DaemonClient, parameters: Parameters) -> Items:
    """Yield the lines of all `services` as they arrive. A service without a readable log is only reported."""
    reads: dict[asyncio.Future[list[Any] | None], Items] = {}
    async with AsyncExitStack() as streams:
        try:
            for service in parameters["services"][:MAX_COMBINED_SERVICES]:
                stream = _stream_log(daemon, {**parameters, "service": service})
                await streams.enter_async_context(aclosing(stream))
                reads[asyncio.ensure_future(anext(stream, None))] = stream
            while reads:
                done, _ = await asyncio.wait(reads, return_when=asyncio.FIRST_COMPLETED)
                for read in done:
                    stream = reads.pop(read)
                    try:
                        lines = read.result()
                    except DaemonError as error:
                        if error.status in (401, 403, 502, 503):
                            raise
                        if error.status != 404:
                            yield [{"at": "", "task": "", "node": "", "error": True, "text": error.message}]
                        continue
                    if lines is not None:
                        reads[asyncio.ensure_future(anext(stream, None))] = stream
                        yield lines
        finally:
            # A generator cannot be closed while a read is running in it.
            for read in reads:
                read.cancel()
            await asyncio.gather(*reads, return_exceptions=True)


async def _stream_log(daemon: DaemonClient, parameters: Parameters) -> Items:
    kind = "service" if parameters.get("service") else "task"
    path = f"/{kind}s/{quote(str(parameters[kind]), safe='')}/logs"
    query = {
        "stdout": "1",
        "stderr": "1",
        "timestamps": "1",
        "details": "1",
        "follow": "1",
        "tail": str(parameters.get("tail", 500)),
    }
    if parameters.get("removed"):
        query |= {"follow": "0", "kept": "1"}
    # Disable `tail`, which would drop the oldest lines in the time range.
    if parameters.get("since"):
        query |= {"since": str(parameters["since"]), "tail": "all"}
    if parameters.get("until"):
        # Include retained logs, because older lines may come from removed tasks.
        query |= {"until": str(parameters["until"]), "tail": "all", "follow": "0", "kept": "1"}
    decode = decode_log_frame
    if parameters.get("requests"):
        query["requests"], decode = "1", decode_request_frame
    if parameters.get("pattern"):
        query["grep"] = str(parameters["pattern"])
    try:
        stream = await daemon.stream("GET", f"{path}?{urlencode(query)}")
    except DaemonError as error:
        if kind == "service" or error.status != 404 or "kept" not in query:
            raise
        # The service logs endpoint also looks up a removed task's retained log by ID.
        stream = await daemon.stream("GET", f"{path.replace('/tasks/', '/services/', 1)}?{urlencode(query)}")
    if "raw" in stream.head.headers.get("content-type"):  # TTY logs are not multiplexed
        assembler = LineAssembler(has_timestamps=True)
        async with aclosing(_iter_line_batches(stream, max_bytes=MAX_LINE_BYTES)) as batches:
            async for lines in batches:
                yield [decode_log_frame(assembler, 1, line + b"\n") for line in lines]
        return
    pending, assembler = bytearray(), LineAssembler(has_timestamps=True)
    async with aclosing(_iter_chunks_and_close(stream)) as chunks:
        async for chunk in chunks:
            # Chunk boundaries can fall inside a frame.
            pending += chunk
            items = [decode(assembler, source, content) for source, content in pop_log_frames(pending)]
            # None marks a partial line that continues in a later frame.
            if any(items):
                yield [line for line in items if line is not None]


async def stream_stats(daemon: DaemonClient, parameters: Parameters) -> Items:
    """Stream the CPU and memory usage of a task's container on any node, once per second."""
    task = await daemon.request_json("GET", f"/tasks/{quote(str(parameters['task']), safe='')}")
    # Docker omits these fields until the task has a container.
    container = ((task.get("Status") or {}).get("ContainerStatus") or {}).get("ContainerID")
    if not container:
        raise DaemonError(409, "This task has no running container.")
    stream = await daemon.stream("GET", f"/containers/{container}/stats?stream=1")
    async with aclosing(_iter_line_batches(stream)) as batches:
        async for lines in batches:
            yield [summarize_stats(json.loads(line)) for line in lines]


# -- log search and pagination -------------------------------------------------------------------------------
async def search_logs(daemon: DaemonClient, parameters: Parameters) -> Items:
    """Search the log up to `until` for lines that contain all of `words`.

    The log may be too large for the browser. Nodes prefilter by the longest word to reduce network traffic.
    Node error messages are always included.
    """
    words = [str(word).lower() for word in parameters["words"]]
    pattern = build_grep_pattern(max(words, key=len))
    async with aclosing(stream_logs(daemon, {**parameters, "pattern": pattern})) as batches:
        async for lines in batches:
            matching = [line for line in lines if not line["task"] or _has_all_words(line["text"], words)]
            if matching:
                yield matching


def _has_all_words(text: str, words: Sequence[str]) -> bool:
    text = text.lower()
    return all(word in text for word in words)


async def read_logs_before(daemon: DaemonClient, parameters: Parameters) -> Items:
    """Yield the last `most` lines before `until`, oldest first.

    `span` is the frontend's estimate of how many seconds those lines cover.
    """
    until, limit = datetime.fromisoformat(str(parameters["until"])).timestamp(), parameters["most"]
    # Log rates are bursty, so query 20 times the estimated span.
    estimated_since = max(1, until - 20 * max(1, float(parameters["span"])))
    try:
        newest = await _fetch_last_lines(daemon, {**parameters, "since": f"{estimated_since:.6f}"}, limit)
    except DaemonError as error:
        # For a removed service, 404 can also mean that the time range is empty.
        if error.status != 404:
            raise
        newest = []
    # Too few lines in the window: fall back to the entire log before `until`.
    if len(newest) < limit:
        newest = await _fetch_last_lines(daemon, parameters, limit)
    yield newest


async def read_logs_after(daemon: DaemonClient, parameters: Parameters) -> Items:
    """Yield the first `most` lines from `since` on, oldest first."""
    since, limit = datetime.fromisoformat(str(parameters["since"])).timestamp(), parameters["most"]
    # Lines from different tasks arrive out of order, so each window must be read to its end.
    for window in PAGE_WINDOWS:
        oldest = list[Any]()
        try:
            async with aclosing(
                stream_logs(daemon, {**parameters, "until": f"{since + window:.6f}"})
            ) as batches:
                async for lines in batches:
                    oldest = sorted([*oldest, *lines], key=lambda line: line["at"])[:limit]
        except DaemonError as error:
            # For a removed service, 404 can also mean that the time range is empty.
            if error.status != 404:
                raise
        if len(oldest) == limit or window == PAGE_WINDOWS[-1]:
            yield oldest
            return


async def _fetch_last_lines(daemon: DaemonClient, parameters: Parameters, limit: int) -> list[Any]:
    """Return the last `limit` lines of a log."""
    newest = list[Any]()
    async with aclosing(stream_logs(daemon, parameters)) as batches:
        async for lines in batches:
            newest += lines
            # Lines from different tasks arrive out of order, so sort before trimming.
            if len(newest) > 4 * limit:
                newest = _take_last_lines(newest, limit)
    return _take_last_lines(newest, limit)


def _take_last_lines(lines: list[Any], limit: int) -> list[Any]:
    return sorted(lines, key=lambda line: line["at"])[-limit:]


async def read_log_context(daemon: DaemonClient, parameters: Parameters) -> Items:
    """Yield a task's log lines with the exact timestamp `at`, plus surrounding context lines."""
    at = str(parameters["at"])
    target_time = datetime.fromisoformat(at).timestamp()
    for window in CONTEXT_WINDOWS:
        earlier_lines, later_lines = deque[Any](maxlen=CONTEXT_LINES), list[Any]()
        same_time = list[Any]()
        since, until = f"{max(1, target_time - window):.6f}", f"{target_time + window:.6f}"
        log_parameters = {**parameters, "since": since, "until": until}
        async with aclosing(stream_logs(daemon, log_parameters)) as batches:
            async for batch in batches:
                lines = [
                    line
                    for line in batch
                    if not parameters.get("requests") or line["task"] == parameters["task"]
                ]
                earlier_lines += [line for line in lines if line["at"] < at]
                same_time += [line for line in lines if line["at"] == at]
                later_lines += [line for line in lines if line["at"] > at]
                # A single task's lines are ordered, so no earlier line can follow.
                if len(later_lines) >= CONTEXT_LINES:
                    break
        # After the widest window, return whatever was found.
        if window == CONTEXT_WINDOWS[-1] or (
            len(earlier_lines) == CONTEXT_LINES and len(later_lines) >= CONTEXT_LINES
        ):
            yield [*earlier_lines, *same_time, *later_lines[:CONTEXT_LINES]]
            return


def build_grep_pattern(word: str) -> str:
    """Return a `grep -E` pattern that matches the literal word case-insensitively."""
    return make_case_insensitive(re.sub(r"[\\.\[\]{}()*+?^$|]", r"\\\g<0>", word))


MAX_COMBINED_SERVICES = 100
"""Each service in a combined log takes a connection to the daemon."""
PAGE_WINDOWS = (60, 3600, 86_400, 100 * 365 * 86_400)
"""Seconds after the requested time in which to look for a page of lines."""
CONTEXT_LINES = 8
"""Number of lines shown before and after a match."""
CONTEXT_WINDOWS = (5, 600, 366 * 86_400)
"""Seconds to search on each side of a match, tried in order until there is enough context."""
EPOCH_TIMESTAMP = "1970-01-01T00:00:00"
"""Timestamp prefix of the lines in which managers report gaps in a log."""
MAX_LINE_BYTES = 1 << 20
"""Approximate length at which log lines are truncated."""
CHANNELS: Mapping[str, Channel] = {
    "events": stream_events,
    "logs": stream_logs,
    "earlier": search_logs,
    "before": read_logs_before,
    "after": read_logs_after,
    "around": read_log_context,
    "stats": stream_stats,
}


# -- stream decoding -----------------------------------------------------------------------------------------
def pop_log_frames(pending: bytearray) -> Iterator[tuple[int, bytes]]:
    """Remove and yield the complete frames of Docker's multiplexed log format from `pending`.

    Each frame is (stream, payload), where stream is 1 for stdout or 2 for stderr.
    """
    # The header has the stream type, three zero bytes and the payload length.
    while len(pending) >= 8 and len(pending) >= (end := 8 + int.from_bytes(pending[4:8])):
        yield pending[0], bytes(pending[8:end])
        del pending[:end]


def decode_log_frame(assembler: LineAssembler, stream_type: int, content: bytes) -> dict[str, Any] | None:
    """Decode a frame into a line with its timestamp, task and node. Returns None for a partial line.

    A frame without that context is an error from the daemon, such as an unreachable node.
    """
    try:
        line = assembler.add(stream_type, content)
    except CliError:
        text = content.decode("utf-8", "replace").removesuffix("\n")
        return {"at": "", "task": "", "node": "", "error": True, "text": text}
    if line is None:
        return None
    # TTY output uses CRLF line endings.
    text = line.text.decode("utf-8", "replace").removesuffix("\n").removesuffix("\r")
    timestamp = line.timestamp.decode()
    return {
        "at": "" if timestamp.startswith(EPOCH_TIMESTAMP) else timestamp,
        "task": line.details[TASK_ID_KEY],
        "node": line.details[NODE_ID_KEY],
        "error": stream_type == 2,
        "text": text,
    }


def decode_request_frame(assembler: LineAssembler, stream_type: int, content: bytes) -> dict[str, Any] | None:
    """Decode a frame of a request log, in which the node takes the place of the task. Gaps have no task."""
    line = decode_log_frame(assembler, stream_type, content)
    if line is None or line["error"]:
        return line
    return line | {"task": line["node"], "error": " status=5" in line["text"]}


def summarize_stats(sample: Mapping[str, Any]) -> dict[str, Any]:
    """Return the CPU and memory usage from a Docker stats sample.

    CPU time is cumulative, so the first sample has no baseline and reports 0.
    """
    is_first = not (sample.get("precpu_stats") or {}).get("system_cpu_usage")
    limit = (sample.get("memory_stats") or {}).get("limit", 0)
    return {
        "at": sample.get("read", ""),
        "processors": 0.0 if is_first else calculate_cpu_usage(sample),
        "memory": calculate_memory_usage(sample),
        "limit": limit,
    }


async def _iter_line_batches(
    stream: StreamingResponse, *, max_bytes: float = inf
) -> AsyncGenerator[list[bytes]]:
    """Yield the complete lines in each received chunk.

    Lines longer than about `max_bytes` are truncated.
    """
    pending = bytearray()
    async with aclosing(_iter_chunks_and_close(stream)) as chunks:
        async for chunk in chunks:
            complete, newline, rest = chunk.rpartition(b"\n")
            if newline:
                lines = [line for line in (bytes(pending) + complete).split(b"\n") if line.strip()]
                pending = bytearray(rest)
                if lines:
                    yield lines
            elif len(pending) < max_bytes:
                pending += chunk


async def _iter_chunks_and_close(stream: StreamingResponse) -> AsyncGenerator[bytes]:
    try:
        async for chunk in stream.iter_chunks():
            yield chunk
    finally:
        # Close the stream if the browser disconnects early, or the daemon would keep sending.
        stream.close()

"""Merged log output for a project's services.

As in Compose, each line is prefixed with its container name: `web-1  | GET /`.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import cycle, groupby
from operator import attrgetter
from threading import Lock
from typing import NamedTuple

from shoal.cli.project.streams import merge_streams
from shoal.cli.session import Session
from shoal.client import log_decoder
from shoal.client.connection.client import Client, Json, get_or_none, iter_frame_batches, iter_frames
from shoal.client.errors import CliError
from shoal.client.log_decoder import NODE_ID_KEY, TASK_ID_KEY, LineAssembler, parse_log_context
from shoal.deploy.deployed import (
    TERMINAL_STATES,
    DeployedProject,
    ProjectTarget,
    ProjectTask,
    format_slot,
    label_overlapping_tasks,
    select_current_tasks,
)
from shoal_common.formats.docker_logs import SLOT_KEY
from shoal_common.text.escape import escape_control_chars

_COLORS = (36, 33, 32, 35, 34, 96, 93, 92, 95, 94)
"""ANSI color codes, assigned to services round-robin."""
_LABEL_LIFETIME = 1.0
"""Seconds after which the labels of overlapping tasks are fetched again."""
_STACK_FRAME = re.compile(rb"\s+(at|from) ")
"""A line of a stack trace in Node.js, Java, .NET or Ruby, which print the error before the trace."""
_MAX_STACK_FRAMES = 3
_MAX_OMITTED_LINES = 300


class LogOptions(NamedTuple):
    """Options for selecting and formatting log lines."""

    follow: bool = False
    tail: str = "all"
    """Number of lines to show from the end of each container's log."""
    timestamps: bool = False
    show_prefix: bool = True
    use_color: bool = True
    time_range: Mapping[str, str] = {}
    """The `since` and `until` query parameters."""
    hidden: Collection[str] = ()
    """Services to exclude."""
    pattern: str = ""
    """The value of --grep."""


class LogLine(NamedTuple):
    """One line of a container's log. `stream` is 2 for stderr."""

    service: str
    slot: str
    stream: int
    text: bytes
    label: str = ""
    """See `label_overlapping_tasks`."""
    task_id: str = ""
    timestamp: bytes = b""
    """Empty if it was not requested. Like `task_id`, it is unknown for a service with a TTY."""


type LogBatches = Iterator[Sequence[LogLine]]
"""Lines that arrive together stay together, because a thread switch and a write for each would dominate."""
_get_origin = attrgetter("service", "slot", "label", "stream")


class LogPosition:
    """Records how far followed logs were printed, so that a final read can print the rest.

    A followed stream never ends, and so cannot show that a container's last line has arrived. A position is a
    timestamp, which survives log rotation, and the number of lines that have it.
    """

    def __init__(self) -> None:
        self._printed: dict[tuple[str, str, int], tuple[bytes, int]] = {}
        self._lock, self._is_following = Lock(), True

    def record(self, batches: LogBatches) -> LogBatches:
        """Yield the followed lines, until another thread starts the final read."""
        for lines in batches:
            with self._lock:
                if not self._is_following:
                    return
                for line in lines:
                    key = line.service, line.task_id, line.stream
                    timestamp, count = self._printed.get(key, (b"", 0))
                    self._printed[key] = line.timestamp, count + 1 if line.timestamp == timestamp else 1
                yield lines  # with the lock held, so that the final read waits until they are printed

    def skip_printed(self, batches: LogBatches) -> LogBatches:
        """Yield the lines of the final read that `record` has not yielded."""
        with self._lock:
            self._is_following = False
        for lines in batches:
            yield [*self._select_unprinted(lines)]

    def _select_unprinted(self, lines: Iterable[LogLine]) -> Iterator[LogLine]:
        for line in lines:
            key = line.service, line.task_id, line.stream
            timestamp, count = self._printed.get(key, (b"", 0))
            if line.timestamp == timestamp and count:
                self._printed[key] = timestamp, count - 1
            elif line.timestamp >= timestamp:
                yield line


def show_logs(
    session: Session,
    project: DeployedProject,
    targets: Sequence[ProjectTarget],
    options: LogOptions,
    select: Callable[[LogBatches], LogBatches] = iter,
) -> None:
    """Print the log lines that `select` yields. With `follow`, continue until the streams end."""
    by_service: dict[str, set[str]] = {}
    for target in targets:
        if target.service not in options.hidden:
            by_service.setdefault(target.service, set()).add(target.slot)
    colors = dict(zip(by_service, cycle(_COLORS), strict=False))
    use_color = options.use_color and session.use_color
    # Allow for the slot suffix, as in `web-1`.
    width = max((len(name) + 2 for name in by_service), default=0)

    replaced = (
        _fetch_replaced_task_ids(session, project, by_service) if options.tail != "all" else frozenset()
    )
    readers = [
        partial(_stream_service_logs, project.services[name], name, options, replaced) for name in by_service
    ]
    for lines in select(merge_streams(session, readers)):
        for (service, slot, label, stream), group in groupby(lines, _get_origin):
            slots = by_service[service]
            # The API cannot filter logs by slot, so filter client-side.
            if "" not in slots and slot not in slots:
                continue
            prefix = ""
            if options.show_prefix:
                name = f"{service}-{slot}" if slot else service
                width = max(width, len(name))
                name += f" ({label})" if label else ""
                prefix = f"{escape_control_chars(name):<{width}}  | "
                if use_color:
                    prefix = f"\x1b[{colors[service]}m{prefix}\x1b[0m"
            _write_lines(session, stream, [line.text for line in group], prefix)


def _fetch_replaced_task_ids(
    session: Session, project: DeployedProject, names: Iterable[str]
) -> frozenset[str]:
    """Fetch the IDs of tasks that have been replaced.

    The swarm retains their logs, which often explain a failure, but --tail should only cover the current
    containers. In a crash loop, the last task that exited counts as current until its replacement has output.
    """
    services = [project.services[name] for name in names]
    if not services:
        return frozenset()
    tasks = session.client.list("/tasks", {"service": [service["ID"] for service in services]})
    # A pending task has no logs yet, so its predecessor still counts as current.
    started = [task for task in tasks if task["Status"]["State"] in ("starting", "running", *TERMINAL_STATES)]
    current = select_current_tasks(started, services, with_predecessors=True)
    shown = {str(task["ID"]) for task in current}
    for task in current:
        if (exited := find_exited_predecessor(task, started)) and not _has_output(session, task):
            shown.add(exited["ID"])
    return frozenset(str(task["ID"]) for task in started) - shown


def find_exited_predecessor(task: Json, tasks: Iterable[Json]) -> Json | None:
    """Return the previous task of the slot if it exited by itself, and None if it was stopped."""

    def slot_of(item: Json) -> tuple[str, object]:
        return item["ServiceID"], item.get("Slot") or item.get("NodeID")

    earlier = (
        item for item in tasks if slot_of(item) == slot_of(task) and item["CreatedAt"] < task["CreatedAt"]
    )
    previous = max(earlier, key=lambda item: str(item["CreatedAt"]), default=None)
    return previous if previous and previous["Status"]["State"] in ("failed", "complete") else None


def _has_output(session: Session, task: Json) -> bool:
    query = {"stdout": True, "stderr": True, "tail": 1}
    with suppress(CliError), session.client.stream(f"/tasks/{task['ID']}/logs", query) as response:
        return bool(response.read1())
    return False


def print_log_tail(session: Session, task: Json, name: str, count: int) -> None:
    """Print the last `count` lines of a task's log, prefixed with `name`. Stack traces are shortened."""
    has_tty = bool(((task.get("Spec") or {}).get("ContainerSpec") or {}).get("TTY"))
    query = {"stdout": True, "stderr": True, "tail": count + _MAX_OMITTED_LINES}
    with session.client.stream(f"/tasks/{task['ID']}/logs", query) as response:
        if has_tty:
            lines = [(1, line) for line in response.read().splitlines()]
        else:
            lines = [(stream, line) for stream, frame in iter_frames(response) for line in frame.splitlines()]
        for stream, text in [*_shorten_stack_traces(lines)][-count:]:
            _write_lines(session, stream, [text + b"\n"], f"{escape_control_chars(name)}  | ")


def _shorten_stack_traces(lines: Iterable[tuple[int, bytes]]) -> Iterator[tuple[int, bytes]]:
    """Keep only the first frames of each trace, so that they do not displace the error message."""
    for is_trace, group in groupby(lines, key=lambda line: bool(_STACK_FRAME.match(line[1]))):
        run = [*group]
        if is_trace and (omitted := len(run) - _MAX_STACK_FRAMES) > 1:
            run[_MAX_STACK_FRAMES:] = [(run[-1][0], b"    (%d more stack frames)" % omitted)]
        yield from run


def _write_lines(session: Session, stream: int, lines: Sequence[bytes], prefix: str) -> None:
    """Print log lines with a single write, escaping control characters on a terminal."""
    target = session.err if stream == 2 else session.out
    if target.isatty():
        texts = (line.decode("utf-8", "replace").rstrip("\r\n") for line in lines)
        target.write("".join(prefix + escape_control_chars(text, keep="\t") + "\n" for text in texts))
        target.flush()
        return
    # Flush the text layer before writing to the underlying buffer.
    target.flush()
    target.buffer.write(prefix.encode().join([b"", *lines]))
    target.flush()
    session.flush()


def _stream_service_logs(
    service: Json, name: str, options: LogOptions, replaced: Collection[str], client: Client
) -> LogBatches:
    """Yield a service's log lines, excluding those of `replaced` tasks."""
    has_tty = bool(service["Spec"]["TaskTemplate"]["ContainerSpec"].get("TTY"))
    query: dict[str, object] = {"stdout": True, "stderr": True, "tail": options.tail, **options.time_range}
    if not has_tty:
        query["details"] = True  # the details identify the task
    if options.time_range:
        query["kept"] = True  # include retained logs of removed containers
    if options.pattern:
        query["grep"] = options.pattern
    if options.follow:
        query["follow"] = True
    # The timestamps also give `up`, which always has a time range, its `LogPosition`.
    has_timestamps = options.timestamps or (bool(options.time_range) and not has_tty)
    if has_timestamps:
        query["timestamps"] = True
    with client.stream(f"/services/{service['ID']}/logs", query) as response:
        if has_tty:
            # TTY output is not multiplexed, so lines cannot be attributed to a task.
            pending = b""
            while chunk := response.read1():
                # The last element may be a partial line.
                *lines, pending = (pending + chunk).split(b"\n")
                yield [LogLine(name, "", 1, text + b"\n") for text in lines]
            if pending:
                yield [LogLine(name, "", 1, pending + b"\n")]
            return
        assembler = LineAssembler(has_timestamps=has_timestamps)
        slots, labels = _SlotCache(client, service), _LabelCache(client, service)

        def attribute(lines: Iterable[tuple[int, log_decoder.LogLine | None]]) -> Iterator[LogLine]:
            for stream, line in lines:
                if line is not None and (task_id := line.details[TASK_ID_KEY]) not in replaced:
                    text = line.timestamp + b" " + line.text if options.timestamps else line.text
                    slot, label = slots.lookup(line.context), labels.lookup(task_id)
                    yield LogLine(name, slot, stream, text, label, task_id, line.timestamp)

        for frames in iter_frame_batches(response):
            yield [*attribute((stream, assembler.add(stream, frame)) for stream, frame in frames)]
        yield [*attribute(assembler.flush())]


class _LabelCache:
    """Caches the labels of a service's overlapping tasks, which would otherwise have the same prefix."""

    def __init__(self, client: Client, service: Json) -> None:
        self._client, self._service = client, service
        self._known: set[str] = set()
        self._labels: Mapping[str, str] = {}
        self._expires_at = 0.0

    def lookup(self, task_id: str) -> str:
        """Return the task's label. Asks the managers only about a new task, or while tasks overlap."""
        if task_id not in self._known or (self._labels and time.monotonic() >= self._expires_at):
            self._known.add(task_id)
            with suppress(CliError):  # The service may be gone, and its logs still have to be shown.
                self._refresh()
        return self._labels.get(task_id, "")

    def _refresh(self) -> None:
        self._labels, self._expires_at = {}, time.monotonic() + _LABEL_LIFETIME
        tasks = self._client.list("/tasks", {"service": [self._service["ID"]]})
        self._known.update(task["ID"] for task in tasks)
        self._labels = label_overlapping_tasks(
            ProjectTask("", format_slot(self._service, task) or task.get("NodeID", ""), task)
            for task in select_current_tasks(tasks, [self._service], with_predecessors=True)
        )


class _SlotCache:
    """Caches each task's slot, or its node's hostname for a global service."""

    def __init__(self, client: Client, service: Json) -> None:
        self._client, self._service = client, service
        self._cache: dict[bytes, str] = {}

    def lookup(self, context: bytes) -> str:
        """Return the slot of the task identified by a log line's context."""
        if context not in self._cache:
            details = parse_log_context(context)
            if SLOT_KEY in details:
                task = {"Slot": details[SLOT_KEY]}  # the task was removed
            else:
                task = get_or_none(self._client, f"/tasks/{details[TASK_ID_KEY]}") or {}
            self._cache[context] = format_slot(self._service, task) or self._fetch_hostname(
                details[NODE_ID_KEY]
            )
        return self._cache[context]

    def _fetch_hostname(self, node_id: str) -> str:
        node = get_or_none(self._client, f"/nodes/{node_id}") or {}
        return str((node.get("Description") or {}).get("Hostname") or node_id)

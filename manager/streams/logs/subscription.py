"""State machine for one client's log subscription: which tasks are read from which nodes, and how far.

It has no clock and performs no I/O.

Every selected task's log terminates, either with the node's end marker or with an error line if the node
times out, fails or is down, so a client never hangs on a dead node. When a failed node returns, its logs
resume after the last line received. With `--follow`, the subscription waits for that indefinitely.
"""

from collections import deque
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from manager.store.snapshot import Snapshot
from manager.streams.logs.selection import (
    LogRequest,
    find_log_retention_nodes,
    find_request_log_nodes,
    may_have_lines,
)
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.assignment import LogChunk, LogStreamRequest, TaskLogOptions
from shoal_common.api.errors import Forbidden, TooLarge
from shoal_common.api.ids import Id
from shoal_common.api.objects import Task
from shoal_common.api.states import NodeState
from shoal_common.formats import docker_logs

STREAM_OPEN_TIMEOUT = 5.0
"""Seconds that a node has to open its stream, measured from the first request."""
REQUEST_RETRY_INTERVAL, MAX_REQUEST_RETRY_INTERVAL = 1.0, 30.0
"""Seconds between retries of an unanswered request. The node may not have had a session yet."""
WINDOW_BYTES = 1 << 20
"""Flow control window of a node's stream. Must match the value in `worker.logs.publisher`."""
MIN_CREDIT_BYTES = WINDOW_BYTES // 4
"""Credit is granted in batches, because a message per line would cost more than the line itself."""


class NodeLogStream:
    """Flow control state of one node's stream within a subscription."""

    def __init__(self, node_id: Id) -> None:
        self.node_id = node_id
        self.activity = WatchedValue(0)
        self.is_stopped = False
        self._buffered_bytes = 0
        self._pending_credit = 0

    def record_received(self, size: int) -> None:
        self._buffered_bytes += size
        if self._buffered_bytes > 2 * WINDOW_BYTES:
            raise TooLarge(
                f"node {self.node_id} exceeded the flow control window of the log stream",
                code="flow_control_violation",
                node=self.node_id,
            )

    def record_consumed(self, size: int) -> None:
        self._buffered_bytes -= size
        self._pending_credit += size
        if self._pending_credit >= MIN_CREDIT_BYTES:
            self.activity.set(self.activity.value + 1)

    def take_credit(self) -> int:
        """Return and reset the accumulated credit, or return 0 if it is below MIN_CREDIT_BYTES."""
        credit = self._pending_credit if self._pending_credit >= MIN_CREDIT_BYTES else 0
        self._pending_credit -= credit
        return credit

    def stop(self) -> None:
        self.is_stopped = True
        self.activity.set(self.activity.value + 1)


class _LogCursor:
    """Read position in one task's log, or in one node's request log or retained logs of removed tasks."""

    __slots__ = (
        "attempts",
        "first_requested_at",
        "has_ended",
        "has_received",
        "is_acknowledged",
        "is_lost",
        "is_relevant",
        "last_requested_at",
        "last_timestamp",
        "lines_at_timestamp",
        "node_id",
        "prefix",
        "retained_id",
    )

    def __init__(self, node_id: Id, prefix: str, retained_id: str = "", *, is_relevant: bool = True) -> None:
        self.node_id = node_id
        self.is_relevant = is_relevant
        """False if the log lies outside the requested period. It is still read, because clocks can differ."""
        self.prefix = prefix
        self.retained_id = retained_id
        """For retained logs, the service name or task ID to read."""
        self.last_timestamp = 0
        """Timestamp of the last line received."""
        self.lines_at_timestamp = 0
        """Number of lines received with that timestamp."""
        self.has_ended = False
        self.last_requested_at = 0.0
        self.attempts = 0
        """Number of unanswered requests."""
        self.reset()

    def reset(self) -> None:
        """Prepare to request the log again, resuming after the last line received."""
        self.is_acknowledged = False
        """True once the node has confirmed that it is streaming this log."""
        self.is_lost = False
        """True if the node failed or timed out."""
        self.has_received = False
        """True if any lines have arrived since the request."""
        self.first_requested_at: float | None = None

    @property
    def is_open(self) -> bool:
        """True if more lines may arrive."""
        return not self.has_ended and not self.is_lost

    def record_request(self, at: float) -> None:
        if self.first_requested_at is None:
            self.first_requested_at = at
        self.last_requested_at = at
        self.attempts += 1

    def record_ack(self) -> None:
        self.is_acknowledged, self.is_lost, self.attempts = True, False, 1

    def advance(self, chunk: LogChunk) -> None:
        self.has_ended = chunk.end
        self.has_received = self.has_received or bool(chunk.content)
        if chunk.seen:
            self.last_timestamp, self.lines_at_timestamp = chunk.timestamp, chunk.seen

    def build_options(self) -> TaskLogOptions:
        """Return the options that request the whole log, or the remainder after the last line received."""
        if not self.last_timestamp:
            return TaskLogOptions(prefix=self.prefix, retained_id=self.retained_id)
        return TaskLogOptions(prefix=self.prefix, since=self.last_timestamp, seen=self.lines_at_timestamp)

    def is_request_due(self, at: float, *, has_stream: bool) -> bool:
        """Return True if the request should be sent or resent.

        A node that streams other logs but not this one is reachable, so retries back off.
        """
        if self.has_ended or self.is_acknowledged:
            return False
        if not self.attempts:
            return True
        delay = REQUEST_RETRY_INTERVAL
        if has_stream and self.attempts > 1:
            delay = min(REQUEST_RETRY_INTERVAL * 2 ** min(self.attempts, 10), MAX_REQUEST_RETRY_INTERVAL)
        return at - self.last_requested_at >= delay


class Subscription:
    def __init__(self, stream_id: Id, request: LogRequest, *, addr: str) -> None:
        self.activity = WatchedValue(0)
        """Incremented when there is more to read."""
        self._request = request
        self._base_request = LogStreamRequest(
            stream=stream_id,
            addr=addr,
            tasks=(),
            follow=request.follow,
            tail=request.tail,
            since=request.since,
            until=request.until,
            stdout=request.stdout,
            stderr=request.stderr,
            format=request.format,
        )
        self._cursors: dict[Id, _LogCursor] = {}
        self._node_streams: dict[Id, NodeLogStream] = {}
        self._chunks: deque[tuple[LogChunk, NodeLogStream | None]] = deque()
        self._last_snapshot: Snapshot | None = None
        self._last_scan_at = 0.0
        self._is_dirty = False
        """True if a log was restarted, first acknowledged or finished since the last scan."""
        self._is_awaiting_ack = self._has_open_logs = True
        """Cached by the last scan: whether a node has yet to respond, and whether more lines may arrive."""

    # -- requests to nodes -----------------------------------------------------------------------------------
    def poll(self, snapshot: Snapshot, *, at: float) -> list[LogStreamRequest]:
        """Pick up new tasks, fail the logs of unreachable nodes, and return the requests to send.

        Called for every chunk and every store change, so it scans all cursors only if the result may differ.
        """
        has_changes = self._has_relevant_changes(snapshot)
        if self._last_snapshot is None:
            self._report_unavailable_nodes(snapshot)
        self._last_snapshot = snapshot
        is_retry_due = self._is_awaiting_ack and at - self._last_scan_at >= REQUEST_RETRY_INTERVAL
        if not has_changes and not self._is_dirty and not is_retry_due:
            return []
        self._last_scan_at, self._is_dirty = at, False
        requests = self._build_requests(snapshot, at)
        self._is_awaiting_ack = any(
            not cursor.has_ended and not cursor.is_acknowledged for cursor in self._cursors.values()
        )
        self._has_open_logs = any(cursor.is_open for cursor in self._cursors.values())
        return requests

    def _report_unavailable_nodes(self, snapshot: Snapshot) -> None:
        """Report the nodes whose stored logs cannot be read, and may hold the lines the user wants.

        The chunk is marked as the end of that node's log, not as a failure, because the node may stay down.
        """
        problems: dict[Id, str] = {}
        if self._request.retained_id:
            down = find_log_retention_nodes(snapshot, NodeState.DOWN)
            problems = dict.fromkeys(down, "is down: its retained logs of removed tasks are unavailable")
        elif self._request.requests_of:
            problems = {
                node_id: f"{reason}: its request log is unavailable"
                for node_id, reason in find_request_log_nodes(snapshot).items()
                if reason
            }
        for node_id, problem in problems.items():
            message = f"node {_format_node(snapshot, node_id)} {problem}"
            chunk = LogChunk(
                stream=self._base_request.stream, task_id=node_id, source=2, error=message, end=True
            )
            self._enqueue(chunk, None)

    def _has_relevant_changes(self, snapshot: Snapshot) -> bool:
        changes = None if self._last_snapshot is None else snapshot.changes_since(self._last_snapshot)
        return (
            changes is None or bool(changes.nodes) or self._request.selector.is_affected_by(snapshot, changes)
        )

    def _build_requests(self, snapshot: Snapshot, at: float) -> list[LogStreamRequest]:
        # Without `--follow`, the set of tasks is fixed by the first poll.
        is_first = not self._cursors
        if is_first and self._request.retained_id:
            for node_id in find_log_retention_nodes(snapshot):
                self._cursors[node_id] = _LogCursor(
                    node_id, self._format_prefix(node_id), retained_id=self._request.retained_id
                )
        if self._request.requests_of and (self._request.follow or is_first):
            for node_id, problem in find_request_log_nodes(snapshot).items():
                if not problem and node_id not in self._cursors:
                    self._cursors[node_id] = _LogCursor(node_id, self._format_prefix(node_id))
        elif self._request.follow or is_first:
            for task_id in self._request.selector.tasks(snapshot):
                if task_id not in self._cursors:
                    task = snapshot.tasks[task_id]
                    self._cursors[task_id] = _LogCursor(
                        task.node_id,
                        self._format_prefix(task.node_id, task),
                        is_relevant=may_have_lines(task, self._request),
                    )
        self._fail_unresponsive_nodes(snapshot, at)

        new: dict[Id, TaskLogOptions] = {}
        resumed: dict[Id, TaskLogOptions] = {}
        for task_id, cursor in self._cursors.items():
            if not _is_node_up(snapshot, cursor.node_id) or not cursor.is_request_due(
                at, has_stream=cursor.node_id in self._node_streams
            ):
                continue
            cursor.record_request(at)
            options = replace(cursor.build_options(), requests_of=self._request.requests_of)
            if cursor.last_timestamp:
                # Do not resend lines that the client has already received.
                resumed[task_id] = options
            else:
                new[task_id] = options
        requests = []
        if new:
            new = _link_successive_tasks(snapshot, new)
            requests.append(replace(self._base_request, tasks=tuple(new), task_options=new))
        if resumed:
            requests.append(replace(self._base_request, tasks=tuple(resumed), task_options=resumed, tail=-1))
        return requests

    def _format_prefix(self, node_id: Id, task: Task | None = None) -> str:
        """Return the details prefix for a task's lines, or for a node's retained logs."""
        if not self._request.details:
            return ""
        service_id, task_id = ("", "") if task is None else (task.service_id, task.id)
        return docker_logs.format_log_context(node_id=node_id, service_id=service_id, task_id=task_id)

    def _fail_unresponsive_nodes(self, snapshot: Snapshot, at: float) -> None:
        """Fail the logs of nodes that are down or have timed out."""
        open_by_node = {cursor.node_id: cursor for cursor in self._cursors.values() if cursor.is_open}
        will_resume = self._request.follow and self._request.selector.may_grow(snapshot)
        for node_id, cursor in open_by_node.items():
            outcome = (
                "will resume when the node reconnects"
                if will_resume and node_id in snapshot.nodes
                else "are missing"
            )
            name = _format_node(snapshot, node_id)
            if not _is_node_up(snapshot, node_id):
                self._fail_node_logs(node_id, f"node {name} is not available", outcome)
            elif node_id in self._node_streams or cursor.first_requested_at is None:
                continue
            elif at - cursor.first_requested_at >= STREAM_OPEN_TIMEOUT:
                self._fail_node_logs(
                    node_id, f"node {name} did not respond within {STREAM_OPEN_TIMEOUT:g} s", outcome
                )

    def _fail_node_logs(self, node_id: Id, reason: str, outcome: str = "are missing") -> None:
        """Mark the node's open logs as lost, and enqueue one error line for the relevant ones."""
        task_ids = []
        for task_id, cursor in self._cursors.items():
            if cursor.node_id == node_id and cursor.is_open:
                cursor.is_lost = True
                cursor.has_ended = not self._request.follow
                if cursor.is_relevant:
                    task_ids.append(task_id)
        if task_ids:
            self._enqueue_error(task_ids, f"{reason}; logs of {self._format_tasks(task_ids)} {outcome}")

    def _format_tasks(self, task_ids: Sequence[Id]) -> str:
        """Format a list of tasks for an error message."""
        if self._request.requests_of:
            return "its requests"
        tasks = [task_id for task_id in task_ids if not self._cursors[task_id].retained_id]
        if not tasks:
            return "removed tasks"
        names = ", ".join(tasks[:3])
        others = " and others" if len(task_ids) > len(tasks[:3]) else ""
        return f"{'task' if len(task_ids) == 1 else 'tasks'} {names}{others}"

    def _enqueue_error(self, task_ids: Sequence[Id], message: str) -> None:
        text = f"incomplete log stream: {message}"
        self._enqueue(
            LogChunk(stream=self._base_request.stream, task_id=task_ids[0], source=2, error=text), None
        )

    def next_poll_delay(self) -> float | None:
        """Return the seconds until the next poll, or None to wait for events only."""
        return REQUEST_RETRY_INTERVAL if self._is_awaiting_ack else None

    def is_complete(self, snapshot: Snapshot) -> bool:
        """Return True if every chunk has been consumed and no more can arrive."""
        # Unlike the log of a task, a request log that is being followed never ends by itself.
        is_endless = self._request.follow and bool(self._request.requests_of)
        if self._chunks or self._is_dirty or (self._has_open_logs and not is_endless):
            return False
        return not (self._request.follow and self._request.selector.may_grow(snapshot))

    # -- streams from nodes ----------------------------------------------------------------------------------
    def register_stream(self, node_id: Id) -> NodeLogStream:
        """Register a node's stream, replacing any previous one."""
        # Any node can call this RPC, so prevent it from injecting lines into unrelated subscriptions.
        if node_id not in {cursor.node_id for cursor in self._cursors.values()}:
            raise Forbidden(
                f"node {node_id} has no task in this log stream", code="permission_denied", node=node_id
            )
        previous = self._node_streams.get(node_id)
        if previous is not None:
            previous.stop()
        node_stream = self._node_streams[node_id] = NodeLogStream(node_id)
        return node_stream

    def receive_chunk(self, node_stream: NodeLogStream, chunk: LogChunk) -> None:
        """Queue a chunk for the client.

        Raises Forbidden if the task is on another node, or TooLarge if the node exceeds its window.
        """
        if not chunk.task_id:
            return
        cursor = self._cursors.get(chunk.task_id)
        if cursor is None or cursor.node_id != node_stream.node_id:
            raise Forbidden(
                f"task {chunk.task_id} in this log stream is not assigned to node {node_stream.node_id}",
                code="permission_denied",
                node=node_stream.node_id,
                task=chunk.task_id,
            )
        self._is_dirty = self._is_dirty or not cursor.is_acknowledged or (chunk.end and not cursor.has_ended)
        cursor.record_ack()
        # Drop the chunk, but return its credit to the node.
        if cursor.has_ended:
            node_stream.record_consumed(chunk.cost)
            return
        node_stream.record_received(chunk.cost)
        cursor.advance(chunk)
        self._enqueue(chunk, node_stream)

    def _unfinished_cursors(self, node_id: Id) -> list[_LogCursor]:
        return [
            cursor for cursor in self._cursors.values() if cursor.node_id == node_id and not cursor.has_ended
        ]

    def unregister_stream(self, node_stream: NodeLogStream) -> None:
        """Handle the closing of a node's stream.

        The node's daemon may be restarting, so unfinished logs are requested again. With `--follow` this
        repeats indefinitely. Otherwise, a node that disconnects without sending a new line is abandoned.
        """
        if self._node_streams.get(node_stream.node_id) is node_stream:
            del self._node_streams[node_stream.node_id]
            self._is_dirty = True
            # Retained logs of removed tasks have no global order, so they cannot be resumed.
            retained = self._cursors.get(node_stream.node_id) if self._request.retained_id else None
            if retained is not None and retained.has_received and not retained.has_ended:
                retained.has_ended = True
                message = (
                    f"node {self._format_stream_node(node_stream)} disconnected; logs of removed tasks are "
                    "missing"
                )
                self._enqueue_error([node_stream.node_id], message)
            unfinished = self._unfinished_cursors(node_stream.node_id)
            if self._request.follow or any(cursor.has_received for cursor in unfinished):
                for cursor in unfinished:
                    cursor.reset()
            else:
                self._fail_node_logs(
                    node_stream.node_id, f"node {self._format_stream_node(node_stream)} disconnected"
                )
        self.activity.set(self.activity.value + 1)

    def _format_stream_node(self, node_stream: NodeLogStream) -> str:
        if self._last_snapshot is None:
            return node_stream.node_id
        return _format_node(self._last_snapshot, node_stream.node_id)

    def stop(self) -> None:
        """Stop all node streams after the client disconnects."""
        for node_stream in self._node_streams.values():
            node_stream.stop()

    def _enqueue(self, chunk: LogChunk, node_stream: NodeLogStream | None) -> None:
        self._chunks.append((chunk, node_stream))
        self.activity.set(self.activity.value + 1)

    # -- client side -----------------------------------------------------------------------------------------
    def pop_chunk(self) -> tuple[LogChunk, NodeLogStream | None] | None:
        return self._chunks.popleft() if self._chunks else None


def _link_successive_tasks(
    snapshot: Snapshot, options: Mapping[Id, TaskLogOptions]
) -> dict[Id, TaskLogOptions]:
    """Set each task's `after` to the previous task of its replica on the same node."""
    linked, latest = dict(options), dict[tuple[Id, int, Id], Id]()
    tasks = (snapshot.tasks[task_id] for task_id in options if task_id in snapshot.tasks)
    for task in sorted(tasks, key=lambda task: task.created_at):
        replica = task.service_id, task.slot, task.node_id
        linked[task.id] = replace(options[task.id], after=latest.get(replica, ""))
        latest[replica] = task.id
    return linked


def _is_node_up(snapshot: Snapshot, node_id: Id) -> bool:
    node = snapshot.nodes.get(node_id)
    return node is not None and node.status.state is not NodeState.DOWN


def _format_node(snapshot: Snapshot, node_id: Id) -> str:
    hostname = snapshot.hostname_of(node_id)
    return f"{hostname} ({node_id})" if hostname else node_id

"""Log retention for removed tasks.

The engine deletes a container's log along with the container, so the log is first copied through the engine's
API, whatever the log driver. Only container removal waits for the copy.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing
from datetime import UTC, datetime
from pathlib import Path

from shoal_common.aio.clock import Clock
from shoal_common.api.assignment import AssignedTask, LogRange
from shoal_common.api.ids import Id
from shoal_common.api.services.log_retention import UNKNOWN_FILE, LogLimits, LogOrigin, parse_log_limits
from shoal_common.api.specs import SECOND, STACK_LABEL
from shoal_common.formats.docker_logs import SERVICE_NAME_KEY, SLOT_KEY, SYSTEM_ERROR, format_log_context
from worker.interfaces import Engine, EngineError, EngineUnavailable, LogLine
from worker.logs.gaps import LogGap, LogGapStore
from worker.logs.retention_files import BlockHeader, LogFileStore, StoredLine, is_block_match

MAX_RETAINED_LINES = 1_000_000
"""Only the tail of a log is retained, because copying more would delay removal by minutes."""
READ_TIMEOUT = 300.0
"""Seconds allowed for copying one log. The remainder is dropped."""
_BLOCK_BYTES = 1 << 20
"""Uncompressed size of a compression block."""
_READ_BATCH_BYTES = 1 << 20
_PRUNE_INTERVAL = 3600.0
_DEFAULT_GAP_TTL = 14 * 86_400
"""Seconds for which a gap is reported if the retention policy has no age limit."""
_log = logging.getLogger(__name__)

RetainedBatch = tuple[LogOrigin, Sequence[LogLine]]


class RetainedLogs:
    """This node's retained logs. `configure` sets the retention policy, and `run` prunes expired logs."""

    def __init__(self, directory: Path, engine: Engine, clock: Clock) -> None:
        self._files = LogFileStore(directory / "lines")
        self._gaps = LogGapStore(directory / "losses")
        self._setting_path = directory / "limits"
        self._engine = engine
        self._clock = clock
        self._lock = asyncio.Lock()
        """Serializes log copies, because many tasks may be removed at the same time."""
        self._unreadable_services = set[Id]()
        """Services already logged as having unreadable logs."""
        self._setting = self._last_enabled_setting = ""
        """The current setting, and the last one with retention enabled, which still expires existing logs."""
        # The setting is persisted because a restarted daemon removes containers before it reaches a manager.
        if self._setting_path.is_file():
            saved = self._setting_path.read_text("utf-8", "replace")
            self._setting, _, self._last_enabled_setting = saved.partition("\n")
            self._gaps.save()

    def configure(self, setting: str) -> None:
        """Apply and persist the cluster's retention setting."""
        if setting == self._setting:
            return
        self._setting = setting
        if _parse_limits(setting) is not None:
            self._last_enabled_setting = setting
        try:
            self._setting_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._setting_path.write_text(f"{setting}\n{self._last_enabled_setting}", "utf-8")
            self._gaps.save()  # preallocate the gap file
        except OSError as error:
            _log.warning("cannot save log retention settings: %s", error)

    async def run(self) -> None:
        """Prune expired logs periodically until cancelled."""
        while True:
            limits = _parse_limits(self._last_enabled_setting)
            if limits is not None:
                try:
                    await asyncio.to_thread(self._files.prune, limits, now=self._now())
                except OSError as error:
                    _log.warning("cannot prune retained logs: %s", error)
            await self._clock.sleep(_PRUNE_INTERVAL)

    def _now(self) -> float:
        return self._clock.wall() / 1e9

    # -- retention -------------------------------------------------------------------------------------------
    async def retain(self, task: AssignedTask, container_id: str) -> None:
        """Retain the log of a container that is about to be removed.

        Raises EngineUnavailable, after which the call can be retried. The runner ignores any other error.
        """
        limits = _parse_limits(self._setting)
        service_limits = _parse_limits(task.keep_logs)
        if limits is None or not task.service_name or (task.keep_logs and service_limits is None):
            return
        try:
            async with self._lock, self._clock.timeout(READ_TIMEOUT):  # the timeout excludes the lock wait
                await self._copy_log(task, container_id, limits, service_limits)
        except EngineUnavailable:
            raise
        except EngineError as engine_error:
            # Usually the log driver does not support reading, which affects all of the service's tasks.
            if task.service_id not in self._unreadable_services:
                self._unreadable_services.add(task.service_id)
                _log.info("cannot retain logs of service %s: %s", task.service_name, engine_error)
        except TimeoutError:
            _log.warning("timed out reading logs of task %s; the remaining lines are not retained", task.name)
            await self._record_gap(task, container_id, "read timed out")
        except OSError as error:
            _log.warning("cannot retain logs of task %s: %s", task.name, error)
            await self._record_gap(task, container_id, error.strerror or str(error))

    async def _record_gap(self, task: AssignedTask, container_id: str, cause: str) -> None:
        # The timestamps of the lost lines are unknown, so the gap covers everything up to now.
        block = BlockHeader(build_log_origin(task), container_id, 0, 0, self._clock.wall())
        async with self._lock:
            await asyncio.to_thread(self._gaps.add, LogGap(block, cause))

    async def _copy_log(
        self, task: AssignedTask, container_id: str, limits: LogLimits, service_limits: LogLimits | None
    ) -> None:
        """Copy a container's log into compressed blocks.

        Block boundaries depend only on line sizes, so a retry produces identical blocks.
        """
        origin = build_log_origin(task)
        lines, size, block_number = list[StoredLine](), 0, 0

        async def write_block() -> None:
            timestamps = [timestamp for _, timestamp, _ in lines if timestamp] or [self._clock.wall()]
            block = BlockHeader(origin, container_id, block_number, min(timestamps), max(timestamps))
            await asyncio.to_thread(
                self._files.write, block, lines, limits, now=self._now(), service_limits=service_limits
            )

        async with aclosing(self._engine.tail_logs(container_id, MAX_RETAINED_LINES)) as log:
            async for batch in log:
                for line in batch:
                    lines.append((line.source, line.timestamp, line.line))
                    size += len(line.line)
                    if size >= _BLOCK_BYTES:
                        await write_block()
                        lines, size, block_number = [], 0, block_number + 1
        if lines:
            await write_block()

    # -- queries ---------------------------------------------------------------------------------------------
    async def query(
        self, name: str, log_range: LogRange, *, has_container: Callable[[Id], bool]
    ) -> AsyncGenerator[RetainedBatch]:
        """Yield the requested lines of a service's removed tasks, in batches with their origin.

        Skips tasks for which `has_container` is true, because their logs are read from the engine.
        """
        skip_count = 0
        if log_range.tail >= 0:
            count = 0
            async for _, lines in self._scan(name, log_range, has_container):
                count += len(lines)
            skip_count = max(0, count - log_range.tail)
        async for origin, lines in self._scan(name, log_range, has_container):
            remaining = lines[skip_count:]
            skip_count = max(0, skip_count - len(lines))
            if remaining:
                yield origin, remaining
        for origin, text in self._describe_gaps(name, log_range):
            yield origin, (LogLine(source=SYSTEM_ERROR, timestamp=0, line=text.encode()),)

    def _describe_gaps(self, name: str, log_range: LogRange) -> Iterator[tuple[LogOrigin, str]]:
        """Yield one warning per service whose requested lines may be incomplete."""
        limits = _parse_limits(self._last_enabled_setting)
        cutoff = self._clock.wall() - ((limits and limits.seconds) or _DEFAULT_GAP_TTL) * SECOND
        by_service = dict[Id, list[LogGap]]()
        for gap in self._gaps.gaps:
            if _is_requested(gap.block, name) and gap.block.last >= max(log_range.since, cutoff):
                by_service.setdefault(gap.block.origin.service_id, []).append(gap)
        for *earlier, gap in by_service.values():
            origin, removed_at = gap.block.origin, datetime.fromtimestamp(gap.block.last // SECOND, UTC)
            others = f"; earlier tasks also affected: {len(earlier)}" if earlier else ""
            text = (
                f"logs of {origin.service_name} are incomplete: the log of task {origin.task_id}, removed "
                f"at {removed_at:%Y-%m-%dT%H:%M:%SZ}, was not fully retained ({gap.cause}){others}\n"
            )
            yield origin, text

    async def _scan(
        self, name: str, log_range: LogRange, has_container: Callable[[Id], bool]
    ) -> AsyncGenerator[RetainedBatch]:
        """Yield all retained lines in the requested time range and streams."""
        blocks = self._files.read_blocks(name, since=log_range.since, until=log_range.until)
        while batches := await asyncio.to_thread(_read_batch, blocks, log_range):
            for origin, lines in batches:
                if not has_container(origin.task_id):
                    yield origin, lines


def is_task_requested(task: AssignedTask, container_id: str, name: str) -> bool:
    """Return True if a query for `name` covers the task's log."""
    return _is_requested(BlockHeader(build_log_origin(task), container_id, 0, 0, 0), name)


def _is_requested(block: BlockHeader, name: str) -> bool:
    return name in (block.origin.service_id, block.origin.service_name) or is_block_match(block, name)


def _parse_limits(setting: str) -> LogLimits | None:
    """Parse a retention setting. Return None if retention is disabled or this version cannot parse it."""
    try:
        return parse_log_limits(setting)
    except ValueError:
        return None


def _read_batch(
    blocks: Iterator[tuple[BlockHeader, Sequence[StoredLine]]], log_range: LogRange
) -> list[RetainedBatch]:
    """Read matching lines from the next blocks, or return an empty list at the end.

    Small blocks, such as those left by a crash loop, are read in one batch.
    """
    batches, size = list[RetainedBatch](), 0
    for block, lines in blocks:
        selected = [
            LogLine(source=source, timestamp=timestamp, line=text)
            for source, timestamp, text in lines
            if _is_in_range(source, timestamp, log_range)
        ]
        if selected:
            batches.append((block.origin, selected))
            size += sum(len(line.line) for line in selected)
        if size >= _READ_BATCH_BYTES:
            break
    return batches


def _is_in_range(source: int, timestamp: int, log_range: LogRange) -> bool:
    """Return True if a line is in the requested time range and streams."""
    if source == 1 and not log_range.stdout:
        return False
    if source == 2 and not log_range.stderr:
        return False
    return timestamp >= log_range.since and (not log_range.until or timestamp <= log_range.until)


def build_log_origin(task: AssignedTask) -> LogOrigin:
    """Return the task metadata that managers need after the task has been removed."""
    container = task.spec.container_spec
    if container is None:
        # Only the container's labels are known, so it may have had access to any secret.
        return LogOrigin(task.id, task.service_id, task.service_name, task.slot, files=(UNKNOWN_FILE,))
    secrets = [
        ("secret", _strip_version(secret.secret_id), secret.secret_name) for secret in container.secrets
    ]
    configs = [
        ("config", _strip_version(config.config_id), config.config_name) for config in container.configs
    ]
    return LogOrigin(
        task_id=task.id,
        service_id=task.service_id,
        service_name=task.service_name,
        slot=task.slot,
        stack=task.service_labels.get(STACK_LABEL, ""),
        files=(*secrets, *configs),
    )


def format_retained_prefix(origin: LogOrigin, node_id: str) -> str:
    """Return the line prefix for a removed task, including names that can no longer be resolved."""
    ids = format_log_context(node_id=node_id, service_id=origin.service_id, task_id=origin.task_id)
    return f"{ids},{SERVICE_NAME_KEY}={origin.service_name},{SLOT_KEY}={origin.slot}"


def _strip_version(versioned_id: Id) -> Id:
    """Strip the version suffix from a secret or config ID as sent to nodes."""
    return versioned_id.partition(".")[0]

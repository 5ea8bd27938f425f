"""An engine that runs each task as a plain process.

A task's command is the path of a Python script, followed by its arguments. The script must listen only on the
address in `ADDRESS_VARIABLE`, and finds its secrets and configs below its working directory, for example in
`run/secrets`. There are no images, mounts, resource limits, health checks or execs.

Like containers, the processes outlive the daemon. The next daemon adopts them from their records.
"""

import asyncio
import os
import secrets
import shutil
import subprocess
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv4Network
from pathlib import Path
from signal import Signals

import msgspec
from msgspec.structs import replace

from shoal_common.aio.clock import Clock
from shoal_common.aio.supervise import wait_first
from shoal_common.api.assignment import LogRange
from shoal_common.system.python import build_python_command
from testkit.loopback import ADDRESS_VARIABLE, IMAGE
from worker.engines.processes import identify_process, wait_for_exit
from worker.interfaces import (
    SUBSCRIBED_EVENT,
    ContainerPlan,
    ContainerState,
    EngineError,
    EngineEvent,
    EngineInfo,
    ExecResult,
    LogLine,
    NoSuchImage,
    Process,
    RemovedExternally,
)

_POLL_INTERVAL = 0.2
_UNKNOWN_EXIT_CODE = 255
"""Reported for an adopted process, because only a process's parent learns its exit code."""


class _Record(msgspec.Struct, frozen=True):
    plan: ContainerPlan
    state: ContainerState
    address: str
    process: Process | None = None


class ProcessEngine:
    """Implements `worker.interfaces.Engine`. Each task gets a subdirectory, and an address in `subnet`."""

    def __init__(self, directory: Path, subnet: IPv4Network, clock: Clock) -> None:
        self._directory, self._subnet, self._clock = directory, subnet, clock
        self._records = {
            path.parent.name: msgspec.json.decode(path.read_bytes(), type=_Record)
            for path in directory.glob("*/record.json")
        }
        self._children: dict[str, subprocess.Popen[bytes]] = {}
        self._subscribers = set[asyncio.Queue[EngineEvent]]()

    async def run(self) -> None:
        """Report the processes that exit, until canceled."""
        while True:
            self._record_exits()
            await self._clock.sleep(_POLL_INTERVAL)

    async def info(self) -> EngineInfo:
        return EngineInfo(
            name="processes",
            architecture=os.uname().machine,
            cpus=os.cpu_count() or 1,
            memory_bytes=os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"),
            id=str(self._subnet),
            container_root=(os.geteuid(), os.getegid()),
        )

    async def ping(self) -> None:
        """Return at once, because the engine is part of the daemon."""

    async def pull(self, image: str, *, registry_auth: str) -> None:
        del registry_auth
        if image.partition("@")[0] != IMAGE:
            raise NoSuchImage(f"No such image: {image}")

    async def create(self, plan: ContainerPlan) -> str:
        if plan.spec.mounts or plan.spec.healthcheck or plan.host_ports:
            raise EngineError("the process engine has no mounts, health checks or host ports")
        if not (command := (*plan.spec.command, *plan.spec.args)):
            raise EngineError("no command specified")
        if leftover := await self.inspect(plan.name):
            await self.remove(leftover.id)
        container_id = secrets.token_hex(32)
        # `find_processes` recognizes a task by the path of this link in its command line.
        for source, target, _ in ((command[0], "main.py", True), *plan.files):
            link = self._directory / container_id / target.lstrip("/")
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(source)
        used = {str(self._subnet[1]), *(record.address for record in self._records.values())}
        address = next(host for host in map(str, self._subnet.hosts()) if host not in used)
        state = ContainerState(
            id=container_id,
            name=plan.name,
            labels=plan.labels,
            created_only=True,
            addresses={network.name: address for network in plan.sandbox.networks},
        )
        self._save(_Record(plan, state, address), "create")
        return container_id

    async def start(self, container_id: str) -> None:
        if container_id not in self._records:
            raise RemovedExternally(f"No such container: {container_id}")
        if not self._records[container_id].state.running:
            self._spawn(self._records[container_id])

    async def stop(self, container_id: str, *, grace: float, signal: str) -> None:
        record = self._records.get(container_id)
        if record is None or (process := record.process) is None:
            return
        await self.signal(container_id, signal or "SIGTERM")
        await wait_first(lambda: self.wait_exit(process), lambda: self._clock.sleep(grace))
        await self.signal(container_id, "SIGKILL")
        await self.wait_exit(process)

    async def signal(self, container_id: str, name: str) -> None:
        if (state := await self.inspect(container_id)) and state.running:
            with suppress(ProcessLookupError):
                os.kill(state.pid, Signals[name])

    async def remove(self, container_id: str, *, keep_volumes: bool = False) -> None:
        del keep_volumes
        await self.stop(container_id, grace=0, signal="SIGKILL")
        self._record_exits()
        if record := self._records.pop(container_id, None):
            shutil.rmtree(self._directory / container_id)
            self._publish(record.state, "destroy")

    async def inspect(self, container_id: str) -> ContainerState | None:
        return next((state for state in await self.list({}) if container_id in (state.id, state.name)), None)

    async def list(self, labels: Mapping[str, str]) -> Sequence[ContainerState]:
        self._record_exits()
        states = (record.state for record in self._records.values())
        return [state for state in states if labels.items() <= state.labels.items()]

    def find_process(self, container: ContainerState) -> Process | None:
        record = self._records.get(container.id)
        return None if record is None else record.process

    async def wait_exit(self, process: Process) -> None:
        await wait_for_exit(process, self._clock)

    async def events(self) -> AsyncGenerator[EngineEvent]:
        queue = asyncio.Queue[EngineEvent]()
        self._subscribers.add(queue)
        try:
            yield EngineEvent(container_id="", kind=SUBSCRIBED_EVENT)
            while True:
                yield await queue.get()
        finally:
            self._subscribers.remove(queue)

    def logs(self, container_id: str, log_range: LogRange) -> AsyncGenerator[Sequence[LogLine]]:
        """Yield the output so far. It can't be followed or filtered, because lines have no timestamps."""
        return self.tail_logs(container_id, log_range.tail)

    async def tail_logs(self, container_id: str, count: int) -> AsyncGenerator[Sequence[LogLine]]:
        del count
        log = self._directory / container_id / "log"
        if log.exists() and (lines := log.read_bytes().splitlines(keepends=True)):
            yield [LogLine(source=1, timestamp=log.stat().st_mtime_ns, line=line) for line in lines]

    async def exec(self, container_id: str, command: Sequence[str], *, user: str = "") -> ExecResult:
        del user
        raise EngineError(f"the process engine can't run {command[0]} in {container_id}")

    async def get_volume_options(self, name: str) -> Mapping[str, str] | None:
        del name
        return None

    async def is_volume_remote(self, name: str) -> bool:
        return bool(await self.get_volume_options(name))

    async def get_image_volumes(self, image: str) -> Sequence[str]:
        del image
        return ()

    async def adopt_volumes(self, container_id: str) -> Mapping[str, str]:
        del container_id
        return {}

    def _spawn(self, record: _Record) -> None:
        spec, directory = record.plan.spec, self._directory / record.state.id
        _, *arguments = (*spec.command, *spec.args)
        variables = dict(entry.partition("=")[::2] for entry in spec.env)
        with (directory / "log").open("ab") as log:
            child = self._children[record.state.id] = subprocess.Popen(
                build_python_command(str(directory / "main.py"), *arguments, isolated=True),
                cwd=directory,
                env={**os.environ, **variables, ADDRESS_VARIABLE: record.address},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        state = replace(
            record.state, running=True, created_only=False, pid=child.pid, started_at=str(self._clock.wall())
        )
        self._save(replace(record, state=state, process=identify_process(child.pid)), "start")

    def _record_exits(self) -> None:
        for record in tuple(self._records.values()):
            is_alive = record.process is not None and identify_process(record.process.pid) == record.process
            if record.state.running and not is_alive:
                child = self._children.pop(record.state.id, None)
                code = _UNKNOWN_EXIT_CODE if child is None else child.wait()
                state = replace(
                    record.state, running=False, pid=0, exit_code=128 - code if code < 0 else code
                )
                self._save(replace(record, state=state, process=None), "die")

    def _save(self, record: _Record, event: str) -> None:
        self._records[record.state.id] = record
        draft = self._directory / record.state.id / "record.new"
        draft.write_bytes(msgspec.json.encode(record))
        draft.replace(draft.with_suffix(".json"))
        self._publish(record.state, event)

    def _publish(self, state: ContainerState, kind: str) -> None:
        code = state.exit_code if kind == "die" else None
        for queue in self._subscribers:
            queue.put_nowait(
                EngineEvent(container_id=state.id, kind=kind, labels=state.labels, exit_code=code)
            )

"""Exec support: internal commands such as health checks, and client exec sessions with an optional TTY.

An internal command returns its exit code and truncated output, and is killed on cancellation. As in Docker, a
client's command keeps running after the client disconnects. Its output is then discarded, so that it never
blocks.
"""

import asyncio
import json
import os
import shutil
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any as AnyValue
from typing import NamedTuple, Protocol

import msgspec

from shoal_common.aio.clock import Clock
from worker.engines.containerd import fifos
from worker.engines.containerd.bundle.apparmor import ensure_profile_loaded
from worker.engines.containerd.bundle.host import read_host_properties
from worker.engines.containerd.bundle.security import resolve_capabilities
from worker.engines.containerd.bundle.users import User
from worker.engines.containerd.client import ContainerdClient, ObjectNotFound
from worker.engines.containerd.logs.segments import STDERR, STDOUT
from worker.engines.containerd.messages import (
    CLOSE_IO,
    DELETE_PROCESS,
    EXEC,
    GET_CONTAINER,
    RESIZE,
    START,
    Any,
    CloseIORequest,
    ExecProcessRequest,
    IdRequest,
    ProcessRef,
    ResizePtyRequest,
)
from worker.engines.containerd.tasks import SIGKILL_EXIT_CODE, Stdio, TaskService
from worker.engines.kill_tree import kill_command
from worker.engines.processes import find_container_process
from worker.interfaces import EngineError, EngineUnavailable, ExecResult

MAX_OUTPUT_BYTES = 4096
"""Limit on the captured output of an internal command."""
PROCESS_TYPE_URL = "types.containerd.io/opencontainers/runtime-spec/1/Process"
"""Type URL of an OCI process spec."""
_READ_SIZE = 64 << 10
_CANCEL_TIMEOUT = 10.0
"""Seconds allowed, after cancellation, for a command to finish starting and be killed."""


class EventLogger(Protocol):
    """Callback that records exec events."""

    def __call__(self, container_id: str, action: str, **attributes: str) -> None: ...


def format_exec_action(action: str, command: Sequence[str]) -> str:
    """Format an exec event's action like dockerd, including the trailing space if there are no arguments."""
    return f"{action}: {command[0]} {' '.join(command[1:])}"


# -- internal commands ---------------------------------------------------------------------------------------
class ExecRunner:
    """Runs internal commands, such as health checks, in containers."""

    def __init__(
        self,
        containerd: ContainerdClient,
        tasks: TaskService,
        directory: Path,
        clock: Clock,
        *,
        generate_name: Callable[[], str],
        log_event: EventLogger,
    ) -> None:
        self._containerd = containerd
        self._clock = clock
        self._tasks = tasks
        self._directory = directory
        self._generate_name = generate_name
        self._log_event = log_event

    async def run(self, container_id: str, command: Sequence[str], *, user: User | None = None) -> ExecResult:
        """Run a command with the main process's working directory, environment and, by default, user.

        Cancellation kills the command and its descendants. Raises EngineError. Host failures raise
        EngineUnavailable, because they do not reflect on the container.
        """
        process = {**await self.load_process_spec(container_id), "args": list(command), "terminal": False}
        if user is not None:
            process["user"] = _user_to_oci(user)
        process_ref = ProcessRef(container_id=container_id, exec_id=self._generate_name())
        output = bytearray()
        # dockerd emits these events for health checks too.
        for action in ("exec_create", "exec_start"):
            self._log_event(container_id, format_exec_action(action, command), execID=process_ref.exec_id)
        async with self._capture_output(process_ref.exec_id, output) as pipe:
            spec = Any(type_url=PROCESS_TYPE_URL, value=json.dumps(process).encode())
            try:
                await self._containerd.call(
                    EXEC,
                    ExecProcessRequest(
                        container_id=container_id,
                        exec_id=process_ref.exec_id,
                        stdout=pipe,
                        stderr=pipe,
                        spec=spec,
                    ),
                )
                code = await self._start_and_wait(process_ref)
            except ObjectNotFound as error:
                raise EngineError(
                    f"container {container_id} is not running",
                    code="container_not_running",
                    container=container_id,
                ) from error
        self._log_event(container_id, "exec_die", execID=process_ref.exec_id, exitCode=str(code))
        return ExecResult(exit_code=code, output=output.decode(errors="replace").strip())

    async def _start_and_wait(self, process_ref: ProcessRef) -> int:
        """Start the command and return its exit code."""
        starting = asyncio.ensure_future(self._containerd.call(START, process_ref))
        try:
            await asyncio.shield(starting)  # the PID is needed to kill it after cancellation
            return await self._tasks.wait(process_ref.container_id, exec_id=process_ref.exec_id)
        except asyncio.CancelledError:
            with suppress(EngineError, TimeoutError):
                async with self._clock.timeout(_CANCEL_TIMEOUT):
                    process = find_container_process((await starting).pid, process_ref.container_id)
                    if process is not None:
                        await kill_command(process, process_ref.container_id, self._clock)
            raise
        finally:
            await self._kill_and_delete(process_ref)

    async def _kill_and_delete(self, process_ref: ProcessRef) -> None:
        """Kill and delete the process. Once it is deleted, the shim has flushed all output to the FIFO."""
        try:
            await self._tasks.kill(process_ref.container_id, signal.SIGKILL, exec_id=process_ref.exec_id)
            await self._containerd.call(DELETE_PROCESS, process_ref)
        except EngineError:
            return  # the process or its container has already exited

    async def load_process_spec(self, container_id: str) -> Mapping[str, object]:
        """Fetch the OCI spec of the container's main process. Raises EngineError."""
        try:
            container = (await self._containerd.call(GET_CONTAINER, IdRequest(id=container_id))).container
        except ObjectNotFound as error:
            raise EngineError(
                f"No such container: {container_id}", code="not_found", kind="container", name=container_id
            ) from error
        spec = (
            json.loads(container.spec.value) if container is not None and container.spec is not None else {}
        )
        process: Mapping[str, object] = spec["process"]
        # AppArmor upgrades unload Shoal's profiles, which would make every exec fail.
        if profile := process.get("apparmorProfile"):
            await asyncio.to_thread(
                ensure_profile_loaded, str(profile), Path("/"), shutil.which("apparmor_parser")
            )
        return process

    @asynccontextmanager
    async def _capture_output(self, name: str, output: bytearray) -> AsyncIterator[str]:
        """Yield the path of a FIFO that is read into `output` during the block.

        Output beyond MAX_OUTPUT_BYTES is discarded, so that the command never blocks.
        """
        path = self._directory / name
        try:
            self._directory.mkdir(parents=True, exist_ok=True, mode=0o700)
            os.mkfifo(path, 0o600)
            # O_RDWR prevents EOF until this descriptor is closed.
            pipe = os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
        except OSError as error:
            with suppress(OSError):
                path.unlink()
            # A plain EngineError would count as a failed health check.
            raise EngineUnavailable(f"cannot exec in containers on this node: {error}") from error

        def read() -> bool:
            try:
                received = os.read(pipe, _READ_SIZE)
            except BlockingIOError:
                return False
            output.extend(received[: MAX_OUTPUT_BYTES - len(output)])
            return True

        loop = asyncio.get_running_loop()
        loop.add_reader(pipe, read)
        try:
            yield str(path)
            # Drain output that the event loop has not read yet.
            while read():
                pass
        finally:
            loop.remove_reader(pipe)
            os.close(pipe)
            path.unlink()


# -- client exec sessions ------------------------------------------------------------------------------------
MAX_EXEC_INSTANCES = 1000
"""Number of exec instances retained so that clients can inspect their results."""
_DRAIN_IDLE_TIMEOUT = 1.0
"""Seconds without output, after exit, before draining stops. A background process may hold the pipe open."""
_EXIT_NOT_FOUND, _EXIT_CANNOT_INVOKE = 127, 126
"""Docker's exit codes for a command that is not found or cannot be invoked."""
_NOT_FOUND_MESSAGES = ("executable file not found", "no such file or directory")
"""Matched in lowercase, because runc and crun capitalize them differently."""
_STREAM_NAMES = {STDOUT: "stdout", STDERR: "stderr"}

ProcessSpecLoader = Callable[[str], Awaitable[Mapping[str, AnyValue]]]
"""Returns the OCI spec of a container's main process. Raises EngineError."""


class ExecRequest(msgspec.Struct, frozen=True, kw_only=True):
    """Options for a client exec. Unset options are inherited from the container's main process."""

    container_id: str
    command: tuple[str, ...]
    env: tuple[str, ...] = ()
    working_dir: str = ""
    user: User | None = None
    privileged: bool = False
    """Grant all capabilities."""
    terminal: bool = False
    size: tuple[int, int] | None = None
    """TTY size as (rows, columns)."""
    stdin: bool = False
    outputs: tuple[int, ...] = ()
    """Output streams that the client attaches to."""
    detach_keys: bytes = b""
    """Key sequence that detaches the client and leaves the process running."""


class StreamClient(Protocol):
    """A client attached to a process's standard streams."""

    async def read(self) -> bytes:
        """Return the next chunk of input, or empty bytes at EOF."""

    async def write_output(self, source: int, data: bytes) -> None:
        """Send output to the client. Raises ConnectionError if it has disconnected."""


def build_exec_spec(
    main_process: Mapping[str, AnyValue], request: ExecRequest, *, host_capabilities: int
) -> Mapping[str, AnyValue]:
    """Build the OCI process spec for an exec, based on the spec of the main process."""
    terminal = ("TERM=xterm",) if request.terminal else ()
    # The last definition of a variable wins.
    env = {
        entry.partition("=")[0]: entry for entry in (*terminal, *main_process.get("env", ()), *request.env)
    }
    spec = {
        **main_process,
        "args": list(request.command),
        "env": list(env.values()),
        "terminal": request.terminal,
    }
    if request.working_dir:
        spec["cwd"] = request.working_dir
    if request.size is not None:
        spec["consoleSize"] = {"height": request.size[0], "width": request.size[1]}
    if request.user is not None:
        spec["user"] = _user_to_oci(request.user)
    if request.privileged:
        all_capabilities = resolve_capabilities((), (), privileged=True, available=host_capabilities)
        spec["capabilities"] = {
            "bounding": all_capabilities,
            "effective": all_capabilities,
            "permitted": all_capabilities,
        }
    return spec


def _user_to_oci(user: User) -> Mapping[str, AnyValue]:
    return {"uid": user.uid, "gid": user.gid, "additionalGids": list(user.groups)}


# -- exec instance -------------------------------------------------------------------------------------------
class ExecProcess:
    """A client's exec instance. Call `run` only once."""

    def __init__(
        self,
        exec_id: str,
        request: ExecRequest,
        containerd: ContainerdClient,
        tasks: TaskService,
        directory: Path,
    ) -> None:
        self.id = exec_id
        self.request = request
        self.is_start_requested = False
        """Set this before calling `run`, so that a concurrent request cannot start it again."""
        self.pid = 0
        self.exit_code: int | None = None
        self.start_error = ""
        self.started, self.exited = asyncio.Event(), asyncio.Event()
        self._chunks_read = 0
        self._pending_writes = 0
        """Number of output chunks currently being sent to the client."""
        self._process_ref = ProcessRef(container_id=request.container_id, exec_id=exec_id)
        self._containerd = containerd
        self._tasks = tasks
        self._directory = directory / exec_id

    async def run(self, load_process_spec: ProcessSpecLoader, client: StreamClient | None) -> None:
        """Run the command until it exits or fails to start."""
        try:
            spec = build_exec_spec(
                await load_process_spec(self.request.container_id),
                self.request,
                host_capabilities=read_host_properties().capabilities,
            )
            with _open_pipes(self._directory, self.request) as pipes:
                await self._start(pipes.stdio, spec)
                self.started.set()
                await self._relay_streams(pipes, client)
            await self._delete()
        except (EngineError, OSError) as error:  # OSError if the disk is full
            self.start_error = str(error)
            self.exit_code = (
                _EXIT_NOT_FOUND
                if any(message in self.start_error.lower() for message in _NOT_FOUND_MESSAGES)
                else _EXIT_CANNOT_INVOKE
            )
        finally:
            # Wake waiting requests even after a failure.
            self.started.set()
            self.exited.set()

    async def resize(self, rows: int, columns: int) -> None:
        """Resize the command's TTY."""
        await self._containerd.call(
            RESIZE,
            ResizePtyRequest(
                container_id=self._process_ref.container_id, exec_id=self.id, width=columns, height=rows
            ),
        )

    async def _relay_streams(self, pipes: _Pipes, client: StreamClient | None) -> None:
        """Relay I/O until the command has exited and its output pipes are closed.

        Background processes may inherit the pipes, so reading continues after the exit.
        """
        output_tasks = [
            asyncio.ensure_future(self._copy_output(source, pipe, client))
            for source, pipe in pipes.output_fds.items()
        ]
        input_tasks = (
            [asyncio.ensure_future(self._copy_input(pipes.stdin_fds, client))]
            if client is not None and self.request.stdin
            else []
        )
        try:
            code = await self._wait_exit(is_attached=client is not None)
            # Let the pipes reach EOF once no other process has them open.
            pipes.keepalive_fds.close()
            await self._drain_output(output_tasks)
            self.exit_code = code
            self.exited.set()
            if output_tasks:
                await asyncio.wait(output_tasks)
        finally:
            # A client with stdin still open would block this forever.
            for task in (*output_tasks, *input_tasks):
                task.cancel()
            if output_tasks or input_tasks:
                await asyncio.wait([*output_tasks, *input_tasks])

    async def _drain_output(self, output_tasks: Collection[asyncio.Future[None]]) -> None:
        """Wait until the remaining output is delivered.

        Background processes extend the wait only while they keep writing.
        """
        pending = set(output_tasks)
        while pending:
            chunks_read = self._chunks_read
            _, pending = await asyncio.wait(pending, timeout=_DRAIN_IDLE_TIMEOUT)
            # A slow client may still be receiving the last chunk.
            if self._chunks_read == chunks_read and not self._pending_writes:
                return

    async def _start(self, stdio: Stdio, spec: Mapping[str, AnyValue]) -> None:
        """Create and start the exec process in containerd."""
        request = ExecProcessRequest(
            container_id=self._process_ref.container_id,
            exec_id=self.id,
            stdin=stdio.stdin,
            stdout=stdio.stdout,
            stderr=stdio.stderr,
            terminal=stdio.terminal,
            spec=Any(type_url=PROCESS_TYPE_URL, value=msgspec.json.encode(spec)),
        )
        await self._containerd.call(EXEC, request)
        try:
            self.pid = (await self._containerd.call(START, self._process_ref)).pid
        except EngineError:
            await self._delete()
            raise

    async def _wait_exit(self, *, is_attached: bool) -> int:
        """Return the exit code. If canceled by a daemon shutdown, kill the command unless it is detached."""
        try:
            return await self._tasks.wait(self._process_ref.container_id, exec_id=self.id)
        except EngineError:
            return (
                SIGKILL_EXIT_CODE  # the container was removed or containerd is down, so the exit code is lost
            )
        except asyncio.CancelledError:
            if is_attached:
                with suppress(EngineError):
                    await self._tasks.kill(self._process_ref.container_id, signal.SIGKILL, exec_id=self.id)
            raise

    async def _delete(self) -> None:
        """Delete the exec process from containerd."""
        with suppress(EngineError):
            await self._containerd.call(DELETE_PROCESS, self._process_ref)

    async def _copy_output(self, source: int, pipe: int, client: StreamClient | None) -> None:
        """Read an output stream to EOF, forwarding it while the client is connected."""
        while data := await fifos.read(pipe):
            self._chunks_read += 1
            if client is not None:
                self._pending_writes += 1
                try:
                    await client.write_output(source, data)
                except ConnectionError:
                    client = None
                finally:
                    self._pending_writes -= 1

    async def _copy_input(self, stdin_fds: _FdGroup, client: StreamClient) -> None:
        """Forward the client's input, and close stdin at EOF unless it is a TTY."""
        while data := await client.read():
            await fifos.write(stdin_fds.fds[0], data)
        if not self.request.terminal:
            stdin_fds.close()
            with suppress(EngineError):
                await self._containerd.call(
                    CLOSE_IO,
                    CloseIORequest(container_id=self._process_ref.container_id, exec_id=self.id, stdin=True),
                )


# -- exec FIFOs ----------------------------------------------------------------------------------------------
class _FdGroup:
    """File descriptors that are closed together."""

    def __init__(self) -> None:
        self.fds: list[int] = []

    def open(self, path: str, flags: int) -> int:
        """Open a FIFO without blocking on its other end."""
        self.fds.append(os.open(path, flags | os.O_NONBLOCK | os.O_CLOEXEC))
        return self.fds[-1]

    def close(self) -> None:
        while self.fds:
            os.close(self.fds.pop())


class _Pipes(NamedTuple):
    """The FIFOs of an exec instance."""

    stdio: Stdio
    output_fds: Mapping[int, int]
    """Read ends, keyed by stream."""
    keepalive_fds: _FdGroup
    """Write ends that prevent EOF until the command exits."""
    stdin_fds: _FdGroup


@contextmanager
def _open_pipes(directory: Path, request: ExecRequest) -> Iterator[_Pipes]:
    """Create and open the FIFOs, and remove them after the block."""
    outputs = (
        [STDOUT] if request.terminal else [source for source in _STREAM_NAMES if source in request.outputs]
    )
    names = [*(_STREAM_NAMES[source] for source in outputs), *(["stdin"] if request.stdin else [])]
    paths = {name: str(directory / name) for name in names}
    reader_fds, keepalive_fds, stdin_fds = _FdGroup(), _FdGroup(), _FdGroup()
    directory.mkdir(parents=True, mode=0o700)
    try:
        for path in paths.values():
            os.mkfifo(path, 0o600)
        output_fds = {
            source: reader_fds.open(paths[_STREAM_NAMES[source]], os.O_RDONLY) for source in outputs
        }
        for source in outputs:
            # Prevent a premature EOF before the shim opens the FIFO.
            keepalive_fds.open(paths[_STREAM_NAMES[source]], os.O_WRONLY)
        if request.stdin:
            # O_WRONLY would fail while the FIFO has no reader.
            stdin_fds.open(paths["stdin"], os.O_RDWR)
        yield _Pipes(Stdio(**paths, terminal=request.terminal), output_fds, keepalive_fds, stdin_fds)
    finally:
        for files in (reader_fds, keepalive_fds, stdin_fds):
            files.close()
        shutil.rmtree(directory, ignore_errors=True)


# -- exec store ----------------------------------------------------------------------------------------------
class ExecStore:
    """Tracks recent exec instances. Starting one requires `run` to be active."""

    def __init__(
        self,
        containerd: ContainerdClient,
        tasks: TaskService,
        directory: Path,
        *,
        generate_id: Callable[[], str],
        load_process_spec: ProcessSpecLoader,
        log_event: EventLogger,
    ) -> None:
        self._containerd = containerd
        self._tasks = tasks
        self._directory = directory
        self._generate_id = generate_id
        self._load_process_spec = load_process_spec
        self._log_event = log_event
        self._processes: dict[str, ExecProcess] = {}
        self._task_group = asyncio.TaskGroup()

    async def run(self) -> None:
        """Run the task group that owns all exec instances, until canceled."""
        # Remove stale FIFOs left by a previous daemon.
        shutil.rmtree(self._directory, ignore_errors=True)
        async with self._task_group:
            await asyncio.get_running_loop().create_future()

    def create(self, request: ExecRequest) -> ExecProcess:
        """Register an exec instance. Above the limit, evict the oldest one that is not running."""
        process = ExecProcess(self._generate_id(), request, self._containerd, self._tasks, self._directory)
        self._processes[process.id] = process
        if len(self._processes) > MAX_EXEC_INSTANCES:
            idle = (
                candidate.id
                for candidate in self._processes.values()
                if candidate.exited.is_set() or not candidate.is_start_requested
            )
            self._processes.pop(next(idle, ""), None)
        self._log_event(
            request.container_id, format_exec_action("exec_create", request.command), execID=process.id
        )
        return process

    def find(self, exec_id: str) -> ExecProcess | None:
        return self._processes.get(exec_id)

    async def start(self, process: ExecProcess, client: StreamClient | None) -> None:
        """Start an exec instance, and wait until it is running or has set `start_error`."""
        self._log_event(
            process.request.container_id,
            format_exec_action("exec_start", process.request.command),
            execID=process.id,
        )
        self._task_group.create_task(self._run(process, client), name=f"exec {process.id[:12]}")
        await process.started.wait()

    async def _run(self, process: ExecProcess, client: StreamClient | None) -> None:
        """Run an exec instance and log its `exec_die` event."""
        await process.run(self._load_process_spec, client)
        if not process.start_error:
            self._log_event(
                process.request.container_id, "exec_die", execID=process.id, exitCode=str(process.exit_code)
            )

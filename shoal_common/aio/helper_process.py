"""Client and lifecycle management for helper processes, such as those for DNS and encryption.

The daemon connects to a running helper or starts one, then sends updates as length-prefixed MessagePack over
a root-only Unix socket. A helper outlives the daemon, and keeps its last state until the next daemon
connects.
"""

import asyncio
import os
import select
import signal
import socket
import struct
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import msgspec

from shoal_common.aio.detached_process import DetachedProcess
from shoal_common.kernel.syscalls import pidfd_getfd, pidfd_open, pidfd_send_signal
from shoal_common.system.python import build_python_command, build_python_environment
from shoal_common.system.replaced_code import list_replaced_libraries

BUILD_VARIABLE = "SHOAL_HELPER_BUILD"
_START_TIMEOUT = 10.0
_RESPONSE_TIMEOUT = 5.0
_MAX_FRAME_SIZE = 64 * 1024 * 1024
_RETRYABLE_ERRORS = (EOFError, OSError, TimeoutError, ValueError)


class HelperHello(msgspec.Struct, frozen=True, kw_only=True, tag="standing"):
    """Handshake message that a helper sends on each new connection.

    The daemon replaces a helper whose protocol version differs. The tags are part of the wire format.
    """

    protocol: int
    pid: int
    build: str = ""
    """The value of `BUILD_VARIABLE` that the helper was started with."""


class Stop(msgspec.Struct, frozen=True, kw_only=True, tag="stop"):
    """Shutdown request, sent when the node leaves the cluster or the helper is upgraded."""

    is_final: bool = False
    """Always sent as true. Otherwise, a DNS server of 2.0.0 would wait for a successor."""


_hello_decoder = msgspec.msgpack.Decoder(HelperHello)
_STOP = msgspec.msgpack.encode(Stop(is_final=True))


def write_frame(writer: asyncio.StreamWriter, content: bytes) -> None:
    writer.write(struct.pack("!I", len(content)) + content)


async def read_frame(reader: asyncio.StreamReader) -> bytes:
    """Read one frame and return its payload.

    Raises EOFError if the connection is closed, or ValueError for an invalid frame.
    """
    try:
        (length,) = struct.unpack("!I", await reader.readexactly(4))
        if length > _MAX_FRAME_SIZE:
            raise ValueError(f"message too large: {length} bytes")
        return await reader.readexactly(length)
    except (asyncio.IncompleteReadError, ConnectionError) as error:
        raise EOFError(str(error)) from error


@contextmanager
def _duplicate_listeners(pid: int, ports: Collection[int]) -> Iterator[tuple[int, list[int]]]:
    """Yield a process's pidfd and duplicates of its listeners on `ports`, or none if access is denied."""
    pidfd, listeners = -1, list[int]()
    with ExitStack() as stack:
        with suppress(OSError):
            pidfd = pidfd_open(pid)
            stack.callback(os.close, pidfd)
            for link in Path(f"/proc/{pid}/fd").iterdir():
                if not ports or not link.is_socket():
                    continue
                # The process may close a socket at any time.
                with suppress(OSError), socket.socket(fileno=pidfd_getfd(pidfd, int(link.name))) as sock:
                    if _is_listener(sock) and sock.getsockname()[1] in ports:
                        # `sock.dup` would make the socket blocking, also in the process that still reads it.
                        listeners.append(os.dup(sock.fileno()))
                        stack.callback(os.close, listeners[-1])
        yield pidfd, listeners


def _is_listener(sock: socket.socket) -> bool:
    return sock.family == socket.AF_INET and (
        sock.type == socket.SOCK_DGRAM or bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
    )


class HelperUnavailable(Exception):
    """The helper process did not respond, even after a retry."""


class HelperProcess:
    """Daemon-side handle to a helper process. Not safe for concurrent use."""

    def __init__(
        self,
        *,
        name: str,
        module: str,
        protocol: int,
        control: Path,
        prefix: tuple[str, ...] = (),
        arguments: tuple[str, ...] = (),
        start_timeout: float = _START_TIMEOUT,
        inherited_ports: Collection[int] = (),
        build: str = "",
    ):
        """The helper runs as `PREFIX python -m MODULE --control CONTROL ARGUMENTS`.

        `name` appears in error messages. `start_timeout` is the seconds each attempt waits for a new process.
        Set `build` if the helper can be replaced without an outage. It is then replaced after any update.
        """
        self._name = name
        self._module = module
        self._protocol = protocol
        self._build = build
        self._control_path = control
        self._prefix = prefix
        self._arguments = arguments
        self._inherited_ports = inherited_ports
        """Ports whose listeners a helper inherits, by `--listen-fd`, from the version that it replaces.

        That version keeps serving, and the new helper ends it through `--predecessor-fd`.
        """
        self._predecessor_pid = 0
        self._predecessor_fds: dict[int, int] = {}
        """The pidfds of replaced helpers by PID, in case a successor dies before it has ended them."""
        self._reader: asyncio.StreamReader | None = None
        self._writer: asyncio.StreamWriter | None = None
        self._start_timeout = start_timeout
        self._process = DetachedProcess()
        self._is_starting = False
        """True from spawning the process until its handshake arrives."""

    async def wait_for_exit(self) -> None:
        """Wait for the connected helper to exit. Blocks forever if none is connected."""
        await self._process.wait_for_exit()

    async def connect(self) -> bool:
        """Connect to the helper, starting it if necessary.

        Returns True for a new connection, in which case the caller must send the full state.
        """
        if self._process.is_alive and self._reader is not None and not self._reader.at_eof():
            return False
        await self.close()
        self._process.reap()
        try:
            hello = await self._open()
        except TimeoutError:
            # The helper is busy. It still holds the socket, so a replacement could not bind.
            raise
        except OSError, EOFError:
            # No helper is running, or the socket is stale.
            hello = await self._start()
        if hello.protocol != self._protocol or self._is_outdated(hello):
            if not (self._is_starting and self._process.has_child):
                await self._spawn_successor(hello.pid)
            hello = await self._start()
        self._predecessor_pid = 0
        self._process.watch(hello.pid)
        return True

    async def adopt(self) -> bool:
        """Return True if a helper with this protocol is running. Stop one with any other protocol."""
        try:
            if (await self._open()).protocol == self._protocol:
                return True
            await self.stop()
        except (OSError, EOFError) as error:
            return isinstance(error, TimeoutError)  # It is busy, and `connect` will find out what it is.
        finally:
            await self.close()
        return False

    async def _spawn_successor(self, pid: int) -> None:
        with _duplicate_listeners(pid, self._inherited_ports) as (pidfd, listeners):
            if listeners:
                self._predecessor_pid = pid
                if pid in self._predecessor_fds:
                    os.close(self._predecessor_fds.pop(pid))
                self._predecessor_fds[pid] = os.dup(pidfd)
                arguments = (f"--predecessor-fd={pidfd}", *(f"--listen-fd={fd}" for fd in listeners))
                self._spawn(arguments, pass_fds=(pidfd, *listeners))
            else:
                await self.stop()
                self._spawn()

    async def _end_predecessors(self) -> None:
        """Kill the replaced helpers that still run, and wait until their ports are free."""
        while self._predecessor_fds:
            _, pidfd = self._predecessor_fds.popitem()
            exit_poll = select.poll()
            exit_poll.register(pidfd, select.POLLIN)
            try:
                with suppress(ProcessLookupError, TimeoutError):
                    pidfd_send_signal(pidfd, signal.SIGKILL)
                    async with asyncio.timeout(_RESPONSE_TIMEOUT):
                        while not exit_poll.poll(0):  # noqa: ASYNC110
                            await asyncio.sleep(0.01)
            finally:
                os.close(pidfd)

    def _is_outdated(self, hello: HelperHello) -> bool:
        if not self._build:
            return False
        # Only a daemon that has started with the new libraries proves that a new helper can.
        return hello.build != self._build or bool(
            list_replaced_libraries(hello.pid) and not list_replaced_libraries(os.getpid())
        )

    async def exchange(self, content: bytes) -> bytes:
        """Send a message and return the response.

        The caller must reconnect after EOFError, OSError, TimeoutError or ValueError.
        """
        if self._writer is None or self._reader is None:
            raise EOFError("not connected")
        write_frame(self._writer, content)
        try:
            async with asyncio.timeout(_RESPONSE_TIMEOUT):
                await self._writer.drain()
                return await read_frame(self._reader)
        except BaseException:  # a late response would be matched to the next request
            self._writer.close()
            self._reader = self._writer = None
            raise

    async def call_with_retry[T](self, operation: Callable[[], Awaitable[T]]) -> T:
        """Call `operation`, which connects and exchanges messages, and retry once on failure.

        Raises HelperUnavailable if both attempts fail.
        """
        try:
            return await operation()
        except _RETRYABLE_ERRORS:
            await self.close()
        try:
            # The retry reconnects, and restarts the helper if it has exited.
            return await operation()
        except _RETRYABLE_ERRORS as error:
            await self.close()
            raise HelperUnavailable(f"{self._name} is not responding: {error}") from error

    async def _open(self) -> HelperHello:
        self._reader, self._writer = await asyncio.open_unix_connection(str(self._control_path))
        async with asyncio.timeout(_RESPONSE_TIMEOUT):
            frame = await read_frame(self._reader)
        try:
            hello = _hello_decoder.decode(frame)
        except msgspec.DecodeError as error:
            raise EOFError(f"invalid handshake from {self._name}") from error
        self._is_starting &= hello.pid == self._predecessor_pid
        return hello

    async def _start(self) -> HelperHello:
        """Start the helper and return its handshake.

        After a timeout, the next call waits for the same process. Spawning another would only add load to a
        slow host.
        """
        if not (self._is_starting and self._process.has_child):
            await self._end_predecessors()
            self._spawn()
        log = self._control_path.with_suffix(".log")
        async with asyncio.timeout(self._start_timeout):
            while True:
                await self.close()
                with suppress(OSError, EOFError):
                    if (hello := await self._open()).pid != self._predecessor_pid:
                        return hello
                if self._process.reap():
                    raise OSError(f"{self._name} exited during startup. See {log}")
                await asyncio.sleep(0.02)

    def _spawn(self, arguments: Sequence[str] = (), *, pass_fds: Sequence[int] = ()) -> None:
        self._control_path.parent.mkdir(parents=True, exist_ok=True)
        python_command = build_python_command("-m", self._module)
        command = (*self._prefix, *python_command, "--control", str(self._control_path), *self._arguments)
        command += tuple(arguments)
        log = self._control_path.with_suffix(".log")
        environment = {**build_python_environment(os.environ), BUILD_VARIABLE: self._build}
        self._process.start(command, log=log, environment=environment, pass_fds=pass_fds)
        self._is_starting = True

    async def stop(self) -> None:
        """Stop the helper if it is running, and any that it has replaced."""
        await self._request_stop()
        await self._end_predecessors()

    async def _request_stop(self) -> None:
        if self._writer is None:
            try:
                await self._open()
            except OSError, EOFError:
                await self.close()
                return
        if self._writer is not None and self._reader is not None:
            write_frame(self._writer, _STOP)
            with suppress(TimeoutError, OSError):
                async with asyncio.timeout(_RESPONSE_TIMEOUT):
                    # The connection closes when the process exits.
                    await self._reader.read()
        await self.close()
        await self._wait_for_shutdown()

    async def _wait_for_shutdown(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(_RESPONSE_TIMEOUT):
                while self._is_running():  # noqa: ASYNC110 - no exit event is available for this process
                    await asyncio.sleep(0.02)

    def _is_running(self) -> bool:
        # The helper unlinks its socket last, and may hold its ports until then.
        return self._control_path.exists() or (self._process.has_child and not self._process.reap())

    async def close(self) -> None:
        """Disconnect, and leave the helper running."""
        self._process.unwatch()
        writer, self._reader, self._writer = self._writer, None, None
        if writer is not None:
            writer.close()
            with suppress(OSError):
                await writer.wait_closed()

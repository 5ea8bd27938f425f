"""Directory transfer between nodes using rsync, tunneled over a node-to-node stream.

rsync's remote shell is `rsync_shell.py` instead of ssh. It passes rsync's pipes to the daemon, which relays
the data.

The receiver builds its own rsync command line, and accepts only the capability flags from the sender. Both
rsync processes are killed when the stream closes, so a failed transfer cannot write afterward.

The receiver alone decides whether to update files in place, because the safety of that depends on its rsync
and its files. The sender always produces changes that can be applied either way.
"""

import asyncio
import os
import re
import shutil
import socket
import subprocess
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path

from shoal_common.aio.byte_stream import MAX_CHUNK_SIZE, ByteStream
from shoal_common.aio.json_lines import JsonLineReader, encode_json_line
from shoal_common.aio.supervise import scoped_task
from shoal_common.api.errors import Unavailable
from shoal_common.api.storage.volume_transfer import SenderGreeting
from shoal_common.http.connection import AsyncConnection
from shoal_common.system.python import build_python_command
from worker.interfaces import CopyOptions, DirectoryInfo, EngineError
from worker.subprocesses import check_installed, run_subprocess, spawn_subprocess
from worker.volumes.host_paths import find_changed_file, measure_changed_size

_CAPABILITIES_PATTERN = re.compile(r"-[a-zA-Z]*e\.([a-zA-Z]*)")
"""Extracts the capability flags from the arguments that rsync passes to its remote shell."""
_PROGRESS_PATTERN = re.compile(rb"(?<!\d)(\d+)\s+\d+%")
_EXACT_MTIME_FLAG = "--modify-window=-1"
"""Compare mtimes to the nanosecond. By default, rsync misses a second change within the same second."""
_SMALL_BLOCK_SIZE = 8192
"""PostgreSQL's page size. Other databases use multiples of it."""
_LOST_AND_FOUND = "lost+found"
"""Excluded from transfers, because each filesystem has its own."""
_EXIT_FILES_VANISHED = 24
"""Source files were deleted during the transfer, which is normal while a task is running."""
_SPARSE_IN_PLACE_VERSION = (3, 3)
"""With `--sparse --inplace`, earlier versions keep the old data where a file now ends with zeros."""
_RSYNC_WRITE_SIZE = 32_000
"""rsync writes at least this much at a time while it streams data."""
_BATCH_SIZE = MAX_CHUNK_SIZE - 4 * _RSYNC_WRITE_SIZE
_BATCH_PAUSE = 0.002
"""Seconds without output after which a smaller batch is sent."""
_ENVIRONMENT = {"RSYNC_PROTECT_ARGS": "0"}
_MTIME_GRANULARITY = 0.02
"""Seconds by which an mtime can lag the wall clock, because the kernel uses a coarse clock."""


class RsyncCopier:
    """A `worker.interfaces.DirectoryCopier` that uses rsync."""

    def explain_unavailable(self) -> str:
        return check_installed("rsync")

    async def inspect(self, directory: str) -> DirectoryInfo:
        is_empty, free = await asyncio.to_thread(_stat_directory, directory)
        size, apparent_size = await asyncio.gather(
            _run_du((directory,)), _run_du((directory,), "--apparent-size")
        )
        # With many small files, disk usage exceeds the apparent size.
        return DirectoryInfo(size=size, apparent_size=max(size, apparent_size), free=free, is_empty=is_empty)

    async def measure_free_space(self, directory: str) -> int:
        return (await asyncio.to_thread(shutil.disk_usage, directory)).free

    async def measure_disk_usage(self, *directories: str) -> int:
        return await _run_du(directories) if directories else 0

    async def send(
        self,
        directory: str,
        peer: ByteStream,
        on_progress: Callable[[int, int], None],
        options: CopyOptions,
        *,
        command_prefix: Sequence[str] = (),
    ) -> None:
        await _send(directory, peer, on_progress, options, command_prefix)

    async def receive(
        self, directory: str, peer: ByteStream, options: CopyOptions, *, basis_dirs: Sequence[str] = ()
    ) -> None:
        await _receive(directory, peer, options, basis_dirs)

    async def flush(self, directory: str) -> None:
        await run_subprocess("sync", "-f", directory)

    async def find_changed_file(self, directory: str, since: int) -> str:
        return await find_changed_file(directory, since)

    async def measure_changed_size(self, directory: str, since: int) -> int:
        return await measure_changed_size(directory, since)

    async def invalidate_mtimes(self, directory: str, since: float) -> None:
        # A different mtime makes rsync compare the file's content.
        find_filter = ("-type", "f", "-newermt", f"@{since - _MTIME_GRANULARITY:.3f}")
        touch = ("-exec", "touch", "-c", "-d", "@0", "{}", "+")
        await run_subprocess("find", "-H", directory, *find_filter, *touch)

    async def nudge_mtimes(self, directory: str, since: float) -> None:
        await asyncio.to_thread(_nudge_mtimes, directory, since)


def _nudge_mtimes(directory: str, since: float) -> None:
    """Add 1 ns to the mtime of recently modified files, so that rsync compares their content."""
    command = ("find", directory, "-type", "f", "-newermt", f"@{since - _MTIME_GRANULARITY:.3f}", "-print0")
    for path in subprocess.run(command, capture_output=True, check=True).stdout.split(b"\0")[:-1]:
        status = os.lstat(path)
        os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns + 1))


async def _run_du(directories: Sequence[str], *options: str) -> int:
    """Return the total size of the directories in bytes, ignoring files deleted during the scan."""
    async with spawn_subprocess(("du", "-sxc", "--block-size=1", *options, "--", *directories)) as child:
        lines = (await child.stdout.read()).splitlines()
    return int(lines[-1].partition(b"\t")[0]) if lines else 0


def _stat_directory(directory: str) -> tuple[bool, int]:
    """Return whether the directory is empty, and the free bytes on its filesystem."""
    fs_stats = os.statvfs(directory)
    free = fs_stats.f_bavail * fs_stats.f_frsize
    if os.path.isfile(directory):
        return not os.path.getsize(directory), free
    return set(os.listdir(directory)) <= {_LOST_AND_FOUND}, free


# -- in-place updates ----------------------------------------------------------------------------------------
async def _can_update_in_place(directory: str, greeting: Awaitable[SenderGreeting]) -> bool:
    """Return True if `--inplace` gives an exact copy. Scans the directory while the sender scans its own.

    It writes only the changed blocks, and needs no space for a second copy of a large file. However, it also
    writes through hard links that the source no longer has.
    """
    async with spawn_subprocess(_build_find_command(directory, "-links", "+1", "-print", "-quit")) as child:
        if await child.stdout.read():
            return False
    return not (await greeting).has_holes or await _read_version() >= _SPARSE_IN_PLACE_VERSION


async def _read_version() -> tuple[int, ...]:
    async with spawn_subprocess(("rsync", "--version")) as child:
        match = re.search(rb"version v?(\d+)\.(\d+)", await child.stdout.read())
    return tuple(map(int, match.groups())) if match else ()


async def _has_holes(directory: str) -> bool:
    """Return True if a file over 1 MiB occupies less space than its size."""
    async with spawn_subprocess(
        _build_find_command(directory, "-size", "+1M", "-printf", "%b %s\n")
    ) as child:
        sizes = [line.split() for line in (await child.stdout.read()).splitlines()]
    return any(int(blocks) * 512 < int(size) for blocks, size in sizes)


def _build_find_command(directory: str, *expression: str) -> Sequence[str]:
    return ("find", "-H", directory, "-type", "f", *expression)


# -- command lines -------------------------------------------------------------------------------------------
def build_sender_command(directory: str, remote_shell: Sequence[str], options: CopyOptions) -> Sequence[str]:
    """Build the rsync command that sends the directory's contents through `remote_shell`."""
    # rsync splits this string itself. Inside quotes, a doubled quote is a literal one.
    quoted = " ".join("'" + argument.replace("'", "''") + "'" for argument in remote_shell)
    mirror_flags = ("-aHAX", "--numeric-ids", "--sparse", "--delete-during", "--no-inc-recursive")
    progress_flags = ("--info=progress2", "--no-human-readable", "--outbuf=N")
    return (
        *_nice_prefix(options),
        "rsync",
        *mirror_flags,
        _EXACT_MTIME_FLAG,
        *(() if options.is_new else ("--inplace",)),
        *_comparison_flags(options),
        *progress_flags,
        "-e",
        quoted,
        f"--exclude=/{_LOST_AND_FOUND}",
        _format_path_arg(directory),
        "peer:",
    )


def build_receiver_command(
    directory: str,
    greeting: SenderGreeting,
    options: CopyOptions,
    basis_dirs: Sequence[str] = (),
    *,
    in_place: bool = False,
) -> Sequence[str]:
    """Build the `rsync --server` command that matches `build_sender_command`."""
    sanitized = "".join(letter for letter in greeting.capabilities if letter.isascii() and letter.isalpha())
    link_dest_flags = (f"--link-dest={basis_dir}" for basis_dir in basis_dirs)
    long_flags = (
        "--delete-during",
        "--numeric-ids",
        _EXACT_MTIME_FLAG,
        *(("--inplace",) if in_place else ()),
        *(("--sparse",) if greeting.has_holes else ()),
        *(("--ignore-times",) if options.compares_all else ()),
        *_comparison_flags(options),
        *link_dest_flags,
    )
    flags = f"-logDtpHAXre.{sanitized}"
    return (*_nice_prefix(options), "rsync", "--server", flags, *long_flags, ".", _format_path_arg(directory))


def _format_path_arg(path: str) -> str:
    """Return the rsync argument for a file, or for a directory's contents (with a trailing slash)."""
    return path if os.path.isfile(path) else f"{path}/"


def _nice_prefix(options: CopyOptions) -> Sequence[str]:
    """Return a `nice` prefix: high priority if tasks are waiting for the transfer, otherwise low."""
    return ("nice", "-n", "-10" if options.is_urgent else "10")


def _comparison_flags(options: CopyOptions) -> Sequence[str]:
    """Return the flags that the sender and the receiver must both have."""
    block_size = (f"-B{_SMALL_BLOCK_SIZE}",) if options.has_small_blocks else ()
    return (*block_size, *(("--checksum",) if options.uses_checksums else ()))


# -- sender --------------------------------------------------------------------------------------------------
async def _send(
    directory: str,
    peer: ByteStream,
    on_progress: Callable[[int, int], None],
    options: CopyOptions,
    wrapper: Sequence[str],
) -> None:
    """Send a directory to the peer. Raises EngineError.

    `on_progress` receives the bytes compared and the bytes sent.
    """
    # A new copy is never updated in place, so it can always be sparse.
    has_holes = options.is_new or await _has_holes(directory)
    local_socket, child_socket = socket.socketpair()
    local_socket.setblocking(False)
    done = sent = 0

    def add_sent(size: int) -> None:
        nonlocal sent
        sent += size
        on_progress(done, sent)

    with local_socket, child_socket:
        remote_shell = build_python_command(
            str(Path(__file__).with_name("rsync_shell.py")), str(child_socket.fileno()), isolated=True
        )
        async with spawn_subprocess(
            (*wrapper, *build_sender_command(directory, remote_shell, options)),
            environment=_ENVIRONMENT,
            pass_fds=(child_socket.fileno(),),
            is_background=not options.is_urgent,
        ) as child:
            child_socket.close()  # close our copy, so that rsync's exit causes EOF
            async with scoped_task(_relay(local_socket, peer, add_sent, has_holes=has_holes)):
                while output := await child.stdout.read(4096):
                    counts = _PROGRESS_PATTERN.findall(output.replace(b"\r", b"\n"))
                    if counts:
                        done = int(counts[-1])
                        on_progress(done, sent)
                if (exit_code := await child.wait()) not in (0, _EXIT_FILES_VANISHED):
                    raise _build_error(child.stderr_tail, exit_code)


async def _relay(
    shell_socket: socket.socket, peer: ByteStream, on_bytes: Callable[[int], None], *, has_holes: bool
) -> None:
    """Relay data between rsync and the peer until the peer closes the stream."""
    arguments, pipes = await _receive_pipes(shell_socket)
    if len(pipes) != 2:
        return  # rsync exited early and reports its own error
    loop = asyncio.get_running_loop()
    (_, from_rsync), (_, to_rsync) = [
        await loop.connect_accepted_socket(AsyncConnection, socket.socket(fileno=pipe)) for pipe in pipes
    ]
    try:
        greeting = SenderGreeting(capabilities=parse_capabilities(arguments), has_holes=has_holes)
        await peer.send(encode_json_line(greeting))
        async with scoped_task(_pump(from_rsync, peer, on_bytes)):
            while data := await peer.read():
                await to_rsync.send(data)
            await to_rsync.flush()
    finally:
        from_rsync.abort()
        to_rsync.abort()
        # `rsync_shell.py` is waiting for its exit code.
        with suppress(OSError):
            shell_socket.send(b"0")


async def _receive_pipes(shell_socket: socket.socket) -> tuple[str, Sequence[int]]:
    """Receive rsync's remote arguments and its two pipe descriptors from `rsync_shell.py`."""
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[None] = loop.create_future()
    # asyncio cannot receive descriptors, so only use it to wait for readability.
    loop.add_reader(shell_socket, lambda: None if ready.done() else ready.set_result(None))
    try:
        await ready
    finally:
        loop.remove_reader(shell_socket)
    arguments, pipes, *_ = socket.recv_fds(shell_socket, 1 << 16, 2, socket.MSG_CMSG_CLOEXEC)
    return arguments.decode("utf-8", "replace"), pipes


def parse_capabilities(arguments: str) -> str:
    """Extract the capability flags from the sender's remote arguments."""
    for argument in arguments.split(" "):
        if match := _CAPABILITIES_PATTERN.fullmatch(argument):
            return match[1]
    return ""


# -- receiver ------------------------------------------------------------------------------------------------
async def _receive(directory: str, peer: ByteStream, options: CopyOptions, basis_dirs: Sequence[str]) -> None:
    """Mirror the peer's directory into `directory`.

    Raises Unavailable if the stream is interrupted, or EngineError.
    """
    reader = JsonLineReader(peer)
    async with scoped_task(_read_greeting(reader)) as reading:
        in_place = not options.is_new and await _can_update_in_place(directory, reading)
        greeting = await reading
    local_socket, child_socket = socket.socketpair()
    # A whole chunk then takes one write.
    local_socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 2 * MAX_CHUNK_SIZE)
    _, connection = await asyncio.get_running_loop().connect_accepted_socket(AsyncConnection, local_socket)

    async def forward_input() -> None:
        async for data in reader.iter_remaining():
            await connection.send(data)
        connection.write_eof()

    try:
        with child_socket:
            async with spawn_subprocess(
                build_receiver_command(directory, greeting, options, basis_dirs, in_place=in_place),
                environment=_ENVIRONMENT,
                stdin=child_socket.fileno(),
                stdout=child_socket.fileno(),
                is_background=not options.is_urgent,
            ) as child:
                # Close our copy, so that rsync's exit causes EOF.
                child_socket.close()
                async with scoped_task(forward_input()):
                    await _pump(connection, peer, lambda _: None)
                    if (exit_code := await child.wait()) not in (0, _EXIT_FILES_VANISHED):
                        raise _build_error(child.stderr_tail, exit_code)
    finally:
        connection.abort()


async def _read_greeting(reader: JsonLineReader) -> SenderGreeting:
    if (greeting := await reader.read_message(SenderGreeting)) is None:
        raise Unavailable("transfer was interrupted", code="stream_interrupted")
    return greeting


async def _pump(source: AsyncConnection, sink: ByteStream, on_bytes: Callable[[int], None]) -> None:
    while source.buffer or await source.fill():
        # rsync lets only two writes queue up, and each message costs three daemons some fixed work.
        with suppress(TimeoutError):
            while _RSYNC_WRITE_SIZE <= len(source.buffer) < _BATCH_SIZE:
                if not await source.fill(timeout=_BATCH_PAUSE):
                    break
        data = await source.read()
        await sink.send(data)
        on_bytes(len(data))


def _build_error(output: Sequence[str], exit_code: int) -> EngineError:
    return EngineError(
        extract_rsync_error(output, exit_code), code="rsync_failed" if output else "rsync_exited"
    )


def extract_rsync_error(stderr_lines: Sequence[str], exit_code: int) -> str:
    """Return the most specific error from rsync's stderr.

    The first line names the file and the cause. The last only gives a location in rsync's source.
    """
    # Without CAP_SYS_NICE, `nice` prints a warning and still runs rsync.
    stderr_lines = [line for line in stderr_lines if not line.startswith("nice: cannot set niceness")]
    errors = [line for line in stderr_lines if line and not line.startswith("rsync error:")]
    if errors:
        return errors[0]
    return stderr_lines[-1] if stderr_lines else f"exit code {exit_code}"

"""Log helper process, run as `python -m worker.engines.containerd.logs`.

A container blocks if its output is not read, so the helper runs separately from the daemon and keeps logging
during daemon restarts and upgrades. Most output is moved by the kernel without copying.
"""

import argparse
import asyncio
import fcntl
import os
import resource
import sys
import time
from pathlib import Path

import msgspec

from shoal_common.aio.helper_control import ControlSocket
from shoal_common.aio.helper_process import Stop
from worker.engines.containerd.logs import pipes
from worker.engines.containerd.logs.pipes import (
    PROTOCOL_VERSION,
    AttachRequest,
    FinishRequest,
    LogHelperResponse,
)
from worker.engines.containerd.logs.recorder import Recorder

_decoder = msgspec.msgpack.Decoder(AttachRequest | FinishRequest | Stop)


class LogHelper:
    """Manages one recorder per container."""

    def __init__(self, *, pipes_dir: Path, logs_dir: Path) -> None:
        self._pipes = pipes_dir
        self._logs = logs_dir
        self._recorders: dict[str, tuple[Recorder, dict[int, int]]] = {}

    def attach_all(self) -> None:
        """Start recording every container whose FIFOs exist at startup."""
        for directory in pipes.list_fifo_dirs(self._pipes):
            try:
                self.attach(directory.name)
            except OSError as error:  # one failure must not affect other containers
                _log_error(directory.name, str(error))

    def attach(self, container_id: str) -> None:
        """Start recording a container's output. Idempotent."""
        directory = self._pipes / container_id
        if container_id in self._recorders or not directory.exists():
            return
        pipe_fds = pipes.open_fifos(directory)
        try:
            recorder = Recorder(self._logs / container_id, pipes.read_retention(directory), now=time.time_ns)
        except OSError:
            for pipe in pipe_fds.values():
                os.close(pipe)
            raise
        self._recorders[container_id] = recorder, pipe_fds
        for stream, pipe in pipe_fds.items():
            asyncio.get_running_loop().add_reader(pipe, recorder.drain, pipe, stream)

    def finish(self, container_id: str) -> None:
        """Drain and remove the FIFOs of an exited container."""
        self.attach(container_id)
        recorder, pipe_fds = self._recorders.pop(container_id, (None, {}))
        if recorder is None:
            return
        for stream, pipe in pipe_fds.items():
            asyncio.get_running_loop().remove_reader(pipe)
            while recorder.drain(pipe, stream):
                pass
            os.close(pipe)
        recorder.close()
        pipes.remove_fifos(self._pipes / container_id)
        if recorder.dropped_bytes:
            _log_error(
                container_id,
                f"dropped {recorder.dropped_bytes} bytes of log output because of write errors",
            )


def _log_error(container_id: str, message: str) -> None:
    """Write an error to stderr, which is forwarded to the daemon's log."""
    print(f"{container_id}: {message}", file=sys.stderr, flush=True)  # noqa: T201


async def serve(control: Path, helper: LogHelper) -> None:
    """Serve control requests until a stop request or SIGTERM arrives."""

    async def answer(content: bytes) -> bytes | None:
        request: AttachRequest | FinishRequest | Stop = _decoder.decode(content)
        if isinstance(request, Stop):
            return None
        try:
            (helper.attach if isinstance(request, AttachRequest) else helper.finish)(request.container_id)
        except OSError as error:
            return msgspec.msgpack.encode(LogHelperResponse(problem=str(error)))
        return msgspec.msgpack.encode(LogHelperResponse())

    listener = ControlSocket(control, protocol=PROTOCOL_VERSION, handler=answer)
    async with listener.open():  # bind first: this fails if another helper is running
        helper.attach_all()
        await listener.wait_stopped()


def main() -> None:
    """Parse the arguments and run the helper. A file lock ensures a single instance."""
    parser = argparse.ArgumentParser(
        prog="shoal-logs", description="Container log collector for a Shoal node. Started by shoald."
    )
    parser.add_argument(
        "--control", type=Path, required=True, help="Unix socket for requests from the daemon"
    )
    parser.add_argument("--pipes", type=Path, required=True, help="Directory for container output FIFOs")
    parser.add_argument("--logs", type=Path, required=True, help="Directory for log files")
    options = parser.parse_args()
    # Each container needs several file descriptors.
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    # Container output must be readable only by root.
    options.pipes.mkdir(parents=True, exist_ok=True, mode=0o700)
    lock_fd = os.open(options.pipes, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(lock_fd, fcntl.LOCK_EX | fcntl.LOCK_NB)  # works even if the socket file was deleted
        asyncio.run(serve(options.control, LogHelper(pipes_dir=options.pipes, logs_dir=options.logs)))
    except OSError as error:
        sys.exit(f"shoal-logs: {error}")
    options.control.unlink(missing_ok=True)


if __name__ == "__main__":
    main()

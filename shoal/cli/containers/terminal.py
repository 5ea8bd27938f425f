"""Stream local stdio to and from a remote process over a hijacked connection.

A background thread sends input. Output is handled on the main thread, because Python only runs signal
handlers there.

If the remote process has a TTY, the local terminal is put in raw mode, so that every keystroke is forwarded,
including Ctrl-C. Window size changes are forwarded as well.
"""

import os
import signal
import sys
import termios
import threading
import tty
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress

from shoal.cli.containers.detach_keys import DetachKeyFilter
from shoal.client.connection.client import iter_output
from shoal.client.connection.http import Response
from shoal.client.errors import CliError

CHUNK_SIZE = 65536


def get_tty_size() -> tuple[int, int]:
    """Return the terminal size as (rows, columns), or (0, 0) if stdout is not a terminal."""
    try:
        columns, rows = os.get_terminal_size(sys.stdout.fileno())
    except OSError, ValueError:
        return 0, 0
    return rows, columns


@contextmanager
def raw_mode(fd: int) -> Iterator[None]:
    """Put the terminal in raw mode for the duration of the block. No-op if `fd` is not a terminal.

    The terminal is also restored on SIGTERM and SIGHUP, so that the user's shell is not left without echo.
    """
    if not os.isatty(fd):
        yield
        return
    saved_attrs = termios.tcgetattr(fd)
    previous_handlers = {
        number: signal.signal(number, lambda number, _: sys.exit(128 + number))
        for number in (signal.SIGTERM, signal.SIGHUP)
    }
    tty.setraw(fd, termios.TCSADRAIN)  # TCSADRAIN preserves typeahead
    try:
        yield
    finally:
        termios.tcsetattr(fd, termios.TCSADRAIN, saved_attrs)
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


@contextmanager
def watch_resize(on_resize: Callable[[], None]) -> Iterator[None]:
    """Call `on_resize` on entry and on every SIGWINCH."""
    previous_handler = signal.signal(signal.SIGWINCH, lambda *_: on_resize())
    try:
        on_resize()
        yield
    finally:
        signal.signal(signal.SIGWINCH, previous_handler)


def start_input_thread(response: Response, fd: int, keys: DetachKeyFilter | None = None) -> None:
    """Forward input from `fd` on a background thread.

    EOF half-closes the connection, and the detach sequence closes it. The thread is never joined, because it
    can block in `read` indefinitely.
    """

    def send() -> None:
        # A signal delivered to this thread would not wake the main thread.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        with suppress(OSError):  # the reader detects a closed connection
            while chunk := os.read(fd, CHUNK_SIZE):
                response.send(chunk if keys is None else keys.filter_input(chunk))
                if keys is not None and keys.detached:
                    response.shutdown()
                    return
        # Send EOF even if stdin is closed or unreadable, or the process would wait forever.
        with suppress(OSError):
            response.write_eof()

    threading.Thread(target=send, daemon=True).start()


def copy_output(response: Response, *, framed: bool) -> None:
    """Copy the process's output to stdout and stderr until EOF.

    `framed` demultiplexes the two streams, as required when there is no TTY.
    """
    if framed:
        for stream, chunk in iter_output(response):
            _write_output(2 if stream == 2 else 1, chunk)
        return
    while chunk := response.read1():
        _write_output(1, chunk)


def stream_stdio(
    response: Response,
    *,
    tty: bool,
    stdin_fd: int | None,
    resize: Callable[[int, int], None],
    keys: DetachKeyFilter | None = None,
) -> None:
    """Stream stdio until the process exits or the user detaches.

    If `stdin_fd` is None, no input is sent.
    """

    def send_size() -> None:
        rows, columns = get_tty_size()
        if rows:
            with suppress(CliError):  # the process may have exited
                resize(rows, columns)

    with ExitStack() as stack:
        stack.callback(response.close)
        if tty:
            stack.enter_context(watch_resize(send_size))
        if tty and stdin_fd is not None:
            stack.enter_context(raw_mode(stdin_fd))
        if stdin_fd is not None:
            # Piped input could contain the detach sequence by accident.
            start_input_thread(response, stdin_fd, keys if tty else None)
        # The caller checks the process's status next. BrokenPipeError refers to local output, so it
        # propagates.
        with suppress(ConnectionResetError, ConnectionAbortedError):
            copy_output(response, framed=not tty)


def _write_output(stream: int, chunk: bytes) -> None:
    """Write to stdout or stderr without escaping, since terminal applications rely on control characters."""
    target = sys.stderr.buffer if stream == 2 else sys.stdout.buffer
    target.write(chunk)
    target.flush()

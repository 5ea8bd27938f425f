"""Attach to a container's main process, for `run`, `start --attach` and `attach`.

The order is attach, wait, start. Otherwise a short-lived process could exit before the client is listening,
losing its output or exit code. Signals sent to the CLI are forwarded to the container.
"""

from __future__ import annotations

import json
import os
import re
import signal
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import NamedTuple

from shoal.cli.containers import terminal
from shoal.cli.containers.detach_keys import DEFAULT_DETACH_KEYS, DetachKeyFilter, parse_key_sequence
from shoal.cli.session import Session
from shoal.client.connection.http import HttpError, Response
from shoal.client.errors import CliError
from shoal.client.flags.parser import Flags

EXIT_NOT_FOUND, EXIT_NOT_EXECUTABLE, EXIT_RUN_FAILED = 127, 126, 125
"""Exit codes for command not found, command not executable, and a failure of `run` itself."""
MAX_FORWARDED_INTERRUPTS = 3
"""Number of SIGINT or SIGTERM signals to forward. The next one exits the CLI, on the assumption that the
container ignores them.
"""
FORWARDED_SIGNALS = ("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2", "SIGCONT")
"""Signals proxied to the container. Others, such as SIGWINCH, apply only to the CLI."""


class AttachOptions(NamedTuple):
    """Stdio, TTY and signal settings for attaching to a container."""

    stream_names: Collection[str]
    """A subset of stdin, stdout and stderr."""
    tty: bool
    detach_keys: str = DEFAULT_DETACH_KEYS
    forward_signals: bool = True
    signals: Collection[str] = FORWARDED_SIGNALS
    forward_stdin: bool = True
    """If False, close the container's stdin immediately without reading local stdin."""


def resolve_detach_keys(flags: Flags) -> str:
    """Return the --detach-keys value or the default. Raises CliError for an invalid sequence."""
    keys = flags.text("detach-keys") or DEFAULT_DETACH_KEYS
    try:
        parse_key_sequence(keys)
    except ValueError as error:
        raise CliError(f"invalid detach keys ({keys}): {error}") from None
    return keys


def check_tty_input(session: Session, options: AttachOptions) -> None:
    """Raise CliError if stdin is attached with --tty but is not a terminal."""
    if "stdin" in options.stream_names and options.tty and not os.isatty(session.stdin.fileno()):
        raise CliError("the input device is not a TTY; remove --tty")


def attach_and_wait(
    session: Session,
    container: str,
    options: AttachOptions,
    *,
    start: Callable[[], None] = lambda: None,
    auto_remove: bool = False,
) -> int:
    """Stay attached until the process exits or the user detaches. Return the exit code, or 0 on detach.

    `start` is called once attached, so that no output is missed. With `auto_remove` (`run --rm`), the exit
    code is collected on container removal.
    """
    keys = DetachKeyFilter(parse_key_sequence(options.detach_keys))
    query: dict[str, object] = {
        "stream": True,
        **dict.fromkeys(options.stream_names, True),
        "detachKeys": options.detach_keys,
    }
    attach_response = session.client.hijack(f"/containers/{container}/attach", query=query)
    # `next-exit` also works for a container that has not started yet.
    condition = "removed" if auto_remove else "next-exit"
    wait_response = session.client.stream(
        f"/containers/{container}/wait", {"condition": condition}, method="POST"
    )
    with ExitStack() as stack:
        stack.callback(attach_response.close)
        stack.callback(wait_response.close)
        if options.forward_signals and not options.tty:
            stack.enter_context(_forward_signals(session, container, options.signals))
        start()
        session.out.flush()
        session.err.flush()
        if not options.forward_stdin and not options.tty:
            attach_response.write_eof()
        terminal.stream_stdio(
            attach_response,
            tty=options.tty,
            stdin_fd=session.stdin.fileno()
            if "stdin" in options.stream_names and options.forward_stdin
            else None,
            resize=lambda rows, columns: resize_tty(session, container, rows, columns),
            keys=keys,
        )
        return 0 if keys.detached else _read_exit_code(wait_response)


def resize_tty(session: Session, container: str, rows: int, columns: int) -> None:
    """Resize the container's TTY."""
    session.client.post(f"/containers/{container}/resize", query={"h": rows, "w": columns})


def _read_exit_code(wait_response: Response) -> int:
    """Block on the `wait` response and return the container's exit code."""
    try:
        result = json.loads(wait_response.read() or b"{}")
    except HttpError as error:
        raise CliError(f"{error.message} The container may still be running", code=125) from error
    if message := (result.get("Error") or {}).get("Message"):
        raise CliError(f"Error response from daemon: {message}", code=125)
    if result.get("StatusCode") is None:
        raise CliError("the daemon sent no exit code. The container may still be running", code=125)
    return int(result["StatusCode"])


@contextmanager
def _forward_signals(session: Session, container: str, names: Collection[str]) -> Iterator[None]:
    """Forward signals to the container for the duration of the block.

    Not needed with a TTY, where Ctrl-C is sent as input.
    """
    interrupts = 0

    def forward(number: int, _: object) -> None:
        nonlocal interrupts
        interrupts += number in (signal.SIGINT, signal.SIGTERM)
        if interrupts > MAX_FORWARDED_INTERRUPTS:
            raise KeyboardInterrupt
        with suppress(CliError), session.open_client() as client:  # the container may not be running
            client.post(f"/containers/{container}/kill", query={"signal": signal.Signals(number).name})

    previous_handlers = {name: signal.signal(getattr(signal, name), forward) for name in names}
    try:
        yield
    finally:
        for name, handler in previous_handlers.items():
            signal.signal(getattr(signal, name), handler)


def exit_code_for_start_error(message: str) -> int:
    """Map a container start error to a shell-style exit code.

    Matches on the runtime's message, because the API provides no structured cause.
    """
    if re.search("executable file not found|no such file or directory", message, re.IGNORECASE):
        return EXIT_NOT_FOUND
    if re.search("permission denied|is a directory|exec format error", message, re.IGNORECASE):
        return EXIT_NOT_EXECUTABLE
    return EXIT_RUN_FAILED

"""Standard stream handling with deferred write errors.

A failed write must not interrupt a command: `stack deploy` must not leave a stack half-deployed because its
log file is on a full disk. The first error is recorded, and `main` reports it on exit.

A broken pipe is the exception. It terminates the command as usual, as in `shoal events | head`.
"""

import codecs
import errno
import io
import os
import sys
from collections.abc import Buffer
from typing import Any

lazy from shoal.cli.text_width import wrap_prose

_RAW_BYTES_HANDLER = "bytes-as-they-were"


class _DeferredErrorFile(io.FileIO):
    """File that records the first write error and discards all later writes.

    With `raise_on_broken_pipe`, BrokenPipeError propagates instead. This is disabled for stderr, so that a
    command continues if nothing reads its messages.
    """

    def __init__(self, fd: int, *, raise_on_broken_pipe: bool) -> None:
        super().__init__(fd, "wb", closefd=False)
        self.error: OSError | None = None
        self._raise_on_broken_pipe = raise_on_broken_pipe

    def write(self, data: Buffer, /) -> int:
        """Write data. After an error, report a full write so that the buffer does not retry forever."""
        if self.error is None:
            try:
                return super().write(data)
            except OSError as error:
                if self._raise_on_broken_pipe and isinstance(error, BrokenPipeError):
                    raise
                self.error = error
        return memoryview(data).nbytes


class OutputStream(io.TextIOWrapper):
    """Text stream that writes UTF-8 with LF line endings, regardless of locale.

    Terminals are line-buffered; files and pipes are block-buffered.
    """

    def __init__(self, fd: int, *, raise_on_broken_pipe: bool = True) -> None:
        self._file = _DeferredErrorFile(fd, raise_on_broken_pipe=raise_on_broken_pipe)
        is_terminal = self._file.isatty()
        super().__init__(
            io.BufferedWriter(self._file),
            encoding="utf-8",
            errors=_RAW_BYTES_HANDLER,
            newline="\n",
            line_buffering=is_terminal,
        )

    @property
    def write_error(self) -> str:
        """Description of the first write error, or an empty string."""
        error = self._file.error
        return "" if error is None else describe_os_error(error)


def describe_os_error(error: OSError) -> str:
    if error.errno == errno.EBADF:
        return "stream is closed"
    return error.strerror or str(error)


def _restore_raw_bytes(error: UnicodeError) -> tuple[str | bytes, int]:
    """Codec error handler that restores the original bytes of non-UTF-8 arguments and file names.

    Python represents such bytes as the lone surrogates U+DC80 to U+DCFF. Other lone surrogates come from
    malformed JSON and are replaced with U+FFFD.
    """
    assert isinstance(error, UnicodeEncodeError), "this error handler only supports encoding"
    raw = b""
    for code in map(ord, error.object[error.start : error.end]):
        raw += bytes([code - 0xDC00]) if 0xDC80 <= code < 0xDD00 else b"\xef\xbf\xbd"
    return raw, error.end


def ensure_utf8_mode() -> None:
    """Re-exec in Python's UTF-8 mode if the locale uses another encoding.

    This makes file names and environment variables UTF-8. The mode is fixed at interpreter startup and cannot
    be changed later.
    """
    if sys.getfilesystemencoding() != "utf-8":
        os.execv(sys.executable, [sys.executable, "-X", "utf8", *sys.orig_argv[1:]])


def init_standard_streams() -> None:
    """Set up stdin, stdout and stderr.

    Closed descriptors (`shoal ps >&-`) are reopened first. Otherwise the next socket would reuse the number,
    and output would be sent to the daemon. They are opened in the opposite mode, so that using them still
    fails and is reported.
    """
    for fd, opposite_mode in ((0, os.O_WRONLY), (1, os.O_RDONLY), (2, os.O_RDONLY)):
        try:
            os.fstat(fd)
        except OSError:
            os.open(os.devnull, opposite_mode)
    codecs.register_error(_RAW_BYTES_HANDLER, _restore_raw_bytes)
    # Python sets a stream to None if it was closed at startup.
    sys.stdin = sys.stdin or io.TextIOWrapper(io.BufferedReader(io.FileIO(0, closefd=False)))
    sys.stdout, sys.stderr = OutputStream(1), OutputStream(2, raise_on_broken_pipe=False)


def flush_and_get_error(stream: Any) -> str:
    """Flush a stream and return a description of its deferred write error, or an empty string.

    Streams used by tests and the console never have one.
    """
    stream.flush()
    return stream.write_error if isinstance(stream, OutputStream) else ""


def format_write_error(reason: str) -> str:
    return f"shoal: cannot write to standard output: {reason}"


def get_terminal_width() -> int:
    """Return $COLUMNS, the width of the terminal on stdout, or 80.

    Avoids importing `shutil`, which loads three compression libraries.
    """
    columns = os.environ.get("COLUMNS", "").strip()
    if columns.isdecimal() and int(columns):
        return int(columns)
    try:
        return os.get_terminal_size(1).columns or 80
    except OSError:
        return 80


def wrap_for(stream: Any, message: str) -> str:
    """Wrap a message at words if the stream is a terminal, which would break it anywhere."""
    if not stream.isatty():
        return message
    return wrap_prose(message, get_terminal_width())


def redirect_to_devnull(fd: int) -> None:
    """Discard further output to a descriptor, so that the interpreter's flush at exit does not fail."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), fd)


def as_utf8(text: str) -> str:
    """Decode an argument or environment variable as UTF-8, regardless of locale."""
    if text.isascii():
        return text
    return os.fsencode(text).decode("utf-8", "surrogateescape")

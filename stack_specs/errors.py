"""Stack file errors, formatted as one line: file, line number, key path, problem and remedy.

Most modules have no file context and raise `FieldError`. The loader looks up the key's source location and
converts it to `StackError`.
"""

KeyPath = tuple[str | int, ...]
"""Path from the document root to a value, such as ("services", "web", "ports", 0)."""


QUOTE_HINT = "quote the value"
"""Hint for a number where a string is expected. The document appends the value's source text."""
UNQUOTE_HINT = "remove the quotes"
"""Hint for a string where a number or boolean is expected. The document checks whether it is quoted."""


def format_key_path(path: KeyPath) -> str:
    """Format a path as services.web.ports.0, escaping unprintable characters."""
    return ".".join(map(_format_key, path))


def _format_key(key: str | int) -> str:
    if isinstance(key, str) and key and key.isprintable():
        return key
    return repr(key)


def format_field_error(path: KeyPath, problem: str, remedy: str) -> str:
    """Join the path, problem and remedy into one message, omitting empty parts.

    services.web.ports.0: '80:x' is not a valid port; write it like 8080:80
    """
    message = f"{problem}; {remedy}" if remedy else problem
    return f"{format_key_path(path)}: {message}" if path else message


class FieldError(Exception):
    """An error at a key path, without a source location."""

    def __init__(self, path: KeyPath, problem: str, remedy: str = "") -> None:
        super().__init__(format_field_error(path, problem, remedy))
        self.path, self.problem, self.remedy = path, problem, remedy


class StackError(Exception):
    """A user-facing, one-line error with its source location."""

    def __init__(
        self, *, file: str | None, line: int | None, path: KeyPath, problem: str, remedy: str = ""
    ) -> None:
        location = ""
        if file:
            location = f"{file}:{line}: " if line else f"{file}: "
        super().__init__(location + format_field_error(path, problem, remedy))
        self.file, self.line, self.path, self.problem, self.remedy = file, line, path, problem, remedy

"""Parser for env files, used by `env_file` in stacks and by `service create --env-file`.

Lines are NAME=value or comments. As in Docker, quotes and spaces are part of the value.
"""

from collections.abc import Iterable, Mapping

from shoal_common.text.decoding import decode_text
from stack_specs.syntax.encrypted_files import reject_encrypted_env_file
from stack_specs.syntax.limits import check_env_file_size

_MAX_LINE_BYTES = 64 * 1024


def parse_env_file(source: bytes, env: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the variables in file order. Raises ValueError with the line number and a hint.

        # a comment
        A=1             A is 1
        B='x' # y       the quotes and the comment are part of the value
        HOME            taken from `env`, or omitted if unset

    Lines end with LF or CRLF.
    """
    check_env_file_size(source)
    reject_encrypted_env_file(source)
    text = decode_text(source)
    if "\n" not in text.strip() and "\r" in text.strip():
        raise ValueError(
            "line 1: unsupported CR (classic Mac OS) line endings; save the file with LF line endings"
        )
    variables = []
    for line_number, raw in enumerate(text.replace("\r\n", "\n").removesuffix("\r").split("\n"), 1):
        if len(raw.encode()) >= _MAX_LINE_BYTES:
            raise ValueError(f"line {line_number}: exceeds the maximum length of {_MAX_LINE_BYTES - 1} bytes")
        line = raw.lstrip()
        if not line or line.startswith("#"):
            continue
        name, separator, value = line.partition("=")
        _check_name(name, line_number)
        if separator:
            variables.append((name, value))
        elif name in env:
            variables.append((name, env[name]))
    return variables


def _check_name(name: str, line_number: int) -> None:
    """Raise ValueError if the variable name is empty or contains whitespace."""
    if not name:
        raise ValueError(f"line {line_number}: missing variable name; expected NAME=value")
    if " " in name or "\t" in name:
        hint = "expected NAME=value, with no spaces before the ="
        if name.startswith("export "):
            hint = "remove `export`"
        raise ValueError(f"line {line_number}: variable name {name!r} contains whitespace; {hint}")


def find_quoted_or_commented(variables: Iterable[tuple[str, str]]) -> list[str]:
    """Return the names of variables whose values are quoted or have an inline comment.

    `docker compose` strips quotes and comments, but a stack takes them literally.
    """
    names = []
    for name, value in variables:
        is_quoted = len(value) > 1 and value[0] == value[-1] and value[0] in "'\""
        if is_quoted or " #" in value:
            names.append(name)
    return names

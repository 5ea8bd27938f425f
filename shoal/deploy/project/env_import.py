"""The env files that `project env import` reads, and `project env export` writes.

An import does not consult the shell, so every computer gets the same values. An export is an ordinary env
file. What such a file cannot hold, such as a stored file, is in comments that only an import reads.
"""

import base64
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from urllib.parse import quote, unquote

from shoal.client.context import ClientContext
from shoal.client.errors import CliError
from shoal_common.api.stacks.variables import LOCAL_VARIABLES, is_file_key
from stack_specs.compose.dotenv import decode_dotenv, format_dotenv, parse_dotenv
from stack_specs.syntax.limits import SizeBudget

_PADDED_BASE64 = re.compile(rb"[\w-]{16,}==?")
"""A secret's file, which would otherwise be listed as the name of a variable."""
_HEADER = "# Exported by Shoal from project "
_ENCODED = "# shoal-value "
"""Followed by the key, as in a URL, and by the value in base64."""


def format_export(project: str, values: Mapping[str, bytes]) -> str:
    """Return a file that imports as exactly these values, and has no control characters."""
    plain, encoded = [], []
    for key, value in sorted(values.items()):
        line = "" if is_file_key(key) else format_dotenv({key: value.decode()})
        if line and line[:-1].isprintable():
            plain.append(line)
        else:
            encoded.append(f"{_ENCODED}{quote(key)} {base64.b64encode(value).decode() or '-'}\n")
    return "".join((f"{_HEADER}{project}\n", *plain, *encoded))


def is_export(data: bytes) -> bool:
    with suppress(ValueError):
        return decode_dotenv(data).lstrip().startswith(_HEADER)
    return False


def _iter_encoded(data: bytes) -> Iterator[tuple[str, bytes]]:
    """Raises ValueError."""
    for number, line in enumerate(re.split("[\r\n]", decode_dotenv(data)), 1):
        if (line := line.strip()).startswith(_ENCODED):
            try:
                key, text = line.removeprefix(_ENCODED).split()
                yield unquote(key), b"" if text == "-" else base64.b64decode(text, validate=True)
            except ValueError:
                raise ValueError(f"line {number}: the exported value is damaged; export it again") from None


def parse_import(
    context: ClientContext, label: str, data: bytes, *, project: str = "", hint: str = ""
) -> dict[str, bytes]:
    """Raises CliError, also if `project` is given and the file names another one.

    `hint` ends the error for a file without variables.
    """
    referenced = set[str]()

    def reject(name: str, _missing: str) -> None:
        # The missing name may be a part of a password.
        raise ValueError(
            f"{name} refers to a variable that the file does not set; put the value in single quotes to keep "
            "its $, or move the reference to the Compose file"
        )

    try:
        variables = parse_dotenv(data, referenced.add, {}, reject, SizeBudget())
        encoded = dict(_iter_encoded(data))
    except ValueError as error:
        raise CliError(f"{label}: {error}") from error
    if project and (named := variables.get("COMPOSE_PROJECT_NAME") or project) != project:
        raise CliError(f"{label} is for project {named}, but this directory is {project}. Choose one with -p")
    if (variables.keys() <= LOCAL_VARIABLES and not encoded) or _PADDED_BASE64.fullmatch(data.strip()):
        raise CliError(f"{label} has no variables{hint}")
    for name in sorted(variables.keys() & LOCAL_VARIABLES):
        context.warn(f"{name} is not stored, because it selects the project or its env files")
    if referenced - variables.keys():
        context.warn(f"WARNING: {label} takes values from the shell. Only their defaults are stored")
    if names := sorted(referenced & variables.keys()):
        context.warn(
            f"WARNING: other values in {label} contain {', '.join(names)}, and will not follow a later "
            "change. To keep them in step, move the reference to the Compose file"
        )
    return encoded | {
        name: value.encode() for name, value in variables.items() if name not in LOCAL_VARIABLES
    }

"""The stack source record stored in the swarm: the original file text and the variables that it uses.

It lets users without the files view and edit a running stack, in the console or with `stack config
--deployed`. Service specs are not enough, because they preserve neither comments nor variables.
"""

import base64
import posixpath
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress

from msgspec.structs import replace

from shoal.client.errors import CliError
from shoal.deploy.manifest import StackFile
from stack_specs.conversion import convert
from stack_specs.errors import StackError
from stack_specs.syntax.yaml_text import decode_yaml
from stack_specs.writing.redact import make_secret_predicate
lazy from stack_specs.loading.loader import load

_MERGED_PREFIX = "# Merged by Shoal from "
_VARIABLE_PATTERN = re.compile(r"(?<!\$)(?:\$\$)*\$\{?([A-Za-z_][A-Za-z0-9_]*)")
"""Matches a variable reference in a Compose file. `$$` is an escaped dollar sign."""


class InvalidStackError(CliError):
    """The stack files are invalid. `error` has the location, which the console highlights."""

    def __init__(self, error: StackError) -> None:
        super().__init__(str(error))
        self.error = error


class RecordingEnvironment(Mapping[str, str]):
    """Environment that tracks which variables are read, in `accessed`.

    Only these are stored, because the rest of the client's environment is private.
    """

    def __init__(self, variables: Mapping[str, str]) -> None:
        self._variables = variables
        self.accessed: dict[str, str] = {}

    def __getitem__(self, name: str) -> str:
        value = self.accessed[name] = self._variables[name]
        return value

    def __iter__(self) -> Iterator[str]:
        return iter(self._variables)

    def __len__(self) -> int:
        return len(self._variables)


def build_stack_file(
    sources: Mapping[str, bytes],
    working_dir: str,
    variables: Mapping[str, str],
    plan: convert.StackRequests,
    read: Callable[[str], bytes],
) -> StackFile:
    """Build the file to store. Multiple files are merged into one text without interpolation.

    `sources` maps paths to contents, in merge order. A variable whose value appears in a secret is recorded
    without its value.
    """
    # Store a single file verbatim, because merging drops comments.
    if len(sources) == 1:
        text = decode_yaml(*sources.values())
    else:

        def read_without_values(path: str) -> bytes:
            """The loader would inline env files. The only other files that it reads are JSON profiles."""
            with suppress(OSError):  # the path may contain a variable
                if path in sources or read(path).lstrip().startswith(b"{"):
                    return read(path)
            return b""

        merged = load(
            list(sources),
            env={},
            read=read_without_values,
            working_dir=working_dir,
            interpolate_variables=False,
        )
        services = (
            replace(item, extras={**item.extras, "env_file": [*item.env_file]}) if item.env_file else item
            for item in merged.services
        )
        merged = replace(merged, services=tuple(services))
        names = " ".join(", ".join(map(posixpath.basename, sources)).split())
        text = f"{_MERGED_PREFIX}{names}\n{convert.render_config(merged, interpolate_variables=False)}"
    return StackFile(text=text, variables=redact_variables(variables, plan))


def list_merged_files(text: str) -> list[str]:
    """Return the names of the stack files that a stored text was merged from, if there were several."""
    line = text.partition("\n")[0]
    return line.removeprefix(_MERGED_PREFIX).split(", ") if line.startswith(_MERGED_PREFIX) else []


def find_used_variables(text: str, variables: Mapping[str, str]) -> dict[str, bool]:
    """Map each variable referenced in `text` to whether it is set."""
    return {name: name in variables for name in _VARIABLE_PATTERN.findall(text)}


def redact_variables(variables: Mapping[str, str], objects: convert.StackRequests) -> dict[str, str | None]:
    """Replace the values that look like passwords or appear in a secret with None."""
    is_secret = make_secret_predicate(
        base64.b64decode(str(secret.body.get("Data", ""))) for secret in objects.secrets
    )
    return {name: None if is_secret(name, value) else value for name, value in variables.items()}

"""Lists Shoal's public interfaces, one per line: `python -m tests.formats.offer`.

The list covers commands, flags and their aliases, settings, stack file keys, labels, metrics and HTTP routes.
"""

import contextlib
import inspect
import io
import re
import shlex
import sys
from collections.abc import Callable, Iterator
from unittest.mock import MagicMock

from click.testing import CliRunner

from manager.controlapi.cluster.clusters import REBALANCE_LABEL
from node_agent.config import merge_config
from node_agent.docker_api.resources.extensions import parse_extension_labels
from node_agent.listeners import metrics, node_metrics
from node_agent.main import main as shoald
from shoal.cli.framework.command import resolve_command
from shoal.cli.main import FIRST_SECTIONS, RootCommand, run
from shoal.client.errors import CliError
from shoal.client.services import extensions as stack_keys
from shoal_common.aio.clock import ManualClock
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.labels import DRAIN_ORDER
from testkit.inventory.daemon_routes import daemon_routes

FLAG = re.compile(r"^\s+(?:(-\w), )?\s*(--[\w-]+)(?: / (--[\w-]+))?")
COMMAND = re.compile(r"^  ([a-z][\w-]*)  ")
ALIASES = re.compile(r"^Aliases:\n  (.+)", re.MULTILINE)


def client_page(path: tuple[str, ...]) -> str:
    if path[:2] == ("swarm", "adopt"):  # it becomes shoald, and this process would, too
        return daemon_page(path[1:])
    page = io.StringIO()
    with contextlib.redirect_stdout(page):
        run([*path, "--help"])
    return page.getvalue()


def daemon_page(path: tuple[str, ...]) -> str:
    return CliRunner().invoke(shoald, [*path, "--help"]).output


def flag_aliases(program: str, path: tuple[str, ...]) -> list[str]:
    """Return the spellings of a command's flags that Compose accepts, and that the help omits."""
    if program != "shoal" or path[:2] == ("swarm", "adopt"):
        return []
    flags = resolve_command(RootCommand(), program, path).command.flags
    hidden = [flag.name for flag in flags if flag.hidden and flag.name == "timeout"]
    return [f"--{name}" for name in (*hidden, *(alias for flag in flags for alias in flag.aliases))]


def commands(
    program: str, page_of: Callable[[tuple[str, ...]], str], path: tuple[str, ...] = ()
) -> Iterator[str]:
    """Each command and flag that the help pages name, and their aliases."""
    name = shlex.join((program, *path))
    yield name
    yield from (f"{name} {alias}" for alias in flag_aliases(program, path))
    page, part = page_of(path), ""
    if (listed := ALIASES.search(page)) and name == listed[1].split(", ")[0]:
        for alias in listed[1].split(", ")[1:]:
            yield from commands(program, page_of, tuple(alias.split()[1:]))
    for line in page.splitlines():
        part = line if line.endswith(":") and not line.startswith(" ") else part  # a text may be broken there
        if part.removesuffix(":").endswith(("Commands", *FIRST_SECTIONS)) and (found := COMMAND.match(line)):
            yield from commands(program, page_of, (*path, found[1]))
        elif part != "Aliases:" and (flag := FLAG.match(line)):
            yield from (f"{name} {one}" for one in flag.groups() if one)


def known(refusal: Exception) -> list[str]:
    """The names that a refusal of an unknown one gives."""
    listed = re.split(r"Valid keys: |; expected |Supported labels include ", str(refusal))[1]
    return listed.partition(". ")[0].split(", ")


def keys() -> Iterator[str]:
    """Of daemon.json, of `x-shoal` in stack files, and the labels of services."""
    try:
        merge_config(b'{"nothing": 1}', {})
    except InvalidArgument as refusal:
        yield from (f"daemon.json {key}" for key in known(refusal))
    try:
        stack_keys.parse_stack_extensions({"nothing": 1}, "web")
    except CliError as refusal:
        yield from (f"x-shoal {key}" for key in known(refusal))
    try:
        parse_extension_labels({"nothing": ""})
    except InvalidArgument as refusal:
        yield from (f"label {label}" for label in known(refusal))


def routes() -> Iterator[str]:
    """Yield the HTTP routes. Every path parameter is written as `{id}`, because its name is not public."""
    for method, pattern, *_ in daemon_routes(MagicMock(), ManualClock()):
        path = re.sub(r"\{[^}]+\}", "{id}", pattern)
        yield f"route {method} {path}"


def offered() -> set[str]:
    metric_names = re.findall(r'"(shoal_\w+)"', inspect.getsource(metrics) + inspect.getsource(node_metrics))
    return {
        *commands("shoal", client_page),
        *commands("shoald", daemon_page),
        *keys(),
        *(f"label {name}" for name in (DRAIN_ORDER, REBALANCE_LABEL)),
        *(f"metric {name}" for name in metric_names),
        *routes(),
    }


if __name__ == "__main__":
    sys.stdout.write("".join(f"{line}\n" for line in sorted(offered())))

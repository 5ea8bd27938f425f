"""`inspect`: show any engine or swarm object by name or ID.

The API has no generic inspect endpoint, so each object type is tried in the same order as in the Docker CLI,
and the first match wins.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from shoal.cli.cmdutil.batch import fetch_each
from shoal.cli.containers.resolve_target import get_task_container_id, resolve_container
from shoal.cli.formatting.render import INSPECT_FORMAT, print_inspect, print_template
from shoal.cli.framework.command import Command, Names
from shoal.cli.session import Session
from shoal.client.connection.client import Json, get_or_none
from shoal.client.errors import CliError
from shoal.client.flags.parser import SWITCH, TEXT, Flag, ParsedArguments
from shoal.client.tasks import is_running

NOT_FOUND_STATUSES = (400, 404, 406, 501, 503)
"""HTTP statuses treated as "not found". Includes those for a name that is invalid for the object type, and
for a node that is not in a swarm.
"""


class ObjectKind(NamedTuple):
    """An object type that `inspect` can look up."""

    path: str
    type_name: str
    """Name of the response type in `template_types`."""


OBJECT_KINDS = {
    "container": ObjectKind("/containers/{}/json", "ContainerFacts"),
    "image": ObjectKind("/images/{}/json", "ImageFacts"),
    "network": ObjectKind("/networks/{}", "Network"),
    "volume": ObjectKind("/volumes/{}", "Volume"),
    "service": ObjectKind("/services/{}", "Service"),
    "task": ObjectKind("/tasks/{}", "Task"),
    "node": ObjectKind("/nodes/{}", "Node"),
    "plugin": ObjectKind("/plugins/{}/json", "Object"),
    "secret": ObjectKind("/secrets/{}", "Secret"),
    "config": ObjectKind("/configs/{}", "Config"),
}
"""Object types in lookup order."""


def _inspect(session: Session, parsed: ParsedArguments) -> None:
    flags = parsed.flags
    requested_kind, output_format = flags.text("type"), flags.text("format")
    if requested_kind and requested_kind not in OBJECT_KINDS:
        raise CliError(
            f'"{requested_kind}" is not a valid value for --type: expected one of {", ".join(OBJECT_KINDS)}'
        )
    kinds = [requested_kind] if requested_kind else list(OBJECT_KINDS)

    def fetch(name: str) -> tuple[Json, str]:
        return _fetch_object(session, name, kinds, with_size=flags.is_enabled("size"))

    objects, errors = fetch_each(parsed.args, fetch)
    if output_format in {"", "json"}:
        print_inspect(session, [item for item, _ in objects], output_format, "Object")
    else:
        for item, type_name in objects:
            print_template(session, output_format, item, type_name)
    if errors:
        raise CliError("\n".join(errors))


def _fetch_object(session: Session, name: str, kinds: Sequence[str], *, with_size: bool) -> tuple[Json, str]:
    """Fetch the first object that matches `name`, and return it with its type name.

    A task name (SERVICE.SLOT) resolves to the task's container while it is running, which is usually what the
    user wants.
    """

    def inspect_container(container: str) -> tuple[Json, str]:
        path, type_name = OBJECT_KINDS["container"]
        return session.client.get(path.format(container), size_query), type_name

    size_query = {"size": True} if with_size else None
    for kind in kinds:
        path, type_name = OBJECT_KINDS[kind]
        query = size_query if kind == "container" else None
        item = get_or_none(session.client, path.format(name), query, not_found_statuses=NOT_FOUND_STATUSES)
        if item is None:
            continue
        # A task ID always resolves to the task, not its container.
        is_slot = kind == "task" and not item["ID"].startswith(name)
        if is_slot and "container" in kinds and is_running(item):
            return inspect_container(get_task_container_id(item, name))
        return item, type_name
    # A name that matches no task is returned unchanged.
    if "container" in kinds and (container := resolve_container(session.client, name)) != name:
        return inspect_container(container)
    raise CliError(f"No such {kinds[0] if len(kinds) == 1 else 'object'}: {name}")


inspect = Command(
    "inspect",
    _inspect,
    help="Show details of any object by name or ID",
    arguments="NAME|ID [NAME|ID...]",
    flags=(
        INSPECT_FORMAT,
        Flag("size", SWITCH, "Include the writable layer size for containers", short="s"),
        Flag("type", TEXT, "Object type to inspect", complete="|".join(OBJECT_KINDS)),
    ),
    complete="container",
    scope="cluster",
    names=Names("object", "resolve"),
)

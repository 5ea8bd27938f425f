"""Mapping from changed service spec fields to Compose keys.

Diffs use Docker API paths, such as TaskTemplate.ContainerSpec.Args for `command`, which Compose users would
not recognize.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from shoal.deploy.field_names import split_path
from shoal_common.api.network.port_mismatch import EXPOSE_LABEL
from shoal_common.api.services.replicas import ANONYMOUS_VOLUMES, CONTAINER_NAME_LABEL, NO_RESTART_LABEL
from shoal_common.api.stacks.project_data import RESTARTS_AFTER_LABEL, STOPPED_REPLICAS
from shoal_common.text.humanize import format_names
from stack_specs.conversion.reruns import RUN_FOR_LABEL
from stack_specs.names import NAMESPACE_LABEL, STACK_IMAGE_LABEL
from stack_specs.writing.difference import TASK_TEMPLATE_PATHS

RERUN_PATH = f"Labels.{RUN_FOR_LABEL}"
_LABEL_KEYS: Mapping[str, str] = {
    f"Labels.{CONTAINER_NAME_LABEL}": "container_name",
    f"Labels.{ANONYMOUS_VOLUMES}": "volumes",
    f"Labels.{RESTARTS_AFTER_LABEL}": "depends_on",
    f"Labels.{EXPOSE_LABEL}": "expose",
    f"Labels.{NO_RESTART_LABEL}": "restart",
    # A job reruns when a dependent service or one of its files changes.
    RERUN_PATH: "job rerun",
}
"""Internal labels that stand for a Compose key."""
IGNORED_LABELS = (f"Labels.{STOPPED_REPLICAS}", f"Labels.{STACK_IMAGE_LABEL}", f"Labels.{NAMESPACE_LABEL}")
"""Internal labels that change along with the image or replica count."""
_VARIABLE_PREFIX = "TaskTemplate.ContainerSpec.Env."
_MAX_LISTED_NAMES = 6
_VERBS = {"create": "added", "update": "updated", "remove": "removed"}


def describe_changed_services(stack: str, steps: Iterable[Mapping[str, Any]]) -> list[str]:
    """Summarize a revision's diff in phrases such as "web: image, GREETING changed", without any value."""
    groups: dict[str, list[str]] = {}
    for step in steps:
        if step["Kind"] != "service":
            continue
        paths = [change["Path"] for change in step["Changes"]] if step["Action"] == "update" else []
        changes = describe_changed_paths([path for path in paths if path != RERUN_PATH], stack)
        effect = f": {changes}" if changes else f" {_VERBS[step['Action']]}"
        groups.setdefault(effect, []).append(step["Name"].removeprefix(f"{stack}_"))
    return [format_names(names, _MAX_LISTED_NAMES) + effect for effect, names in groups.items()]


def describe_changed_paths(paths: Sequence[str], project: str) -> str:
    """Return text such as "image, GREETING changed", or "" if users would notice no change."""
    variables = [path for path in paths if path.startswith(_VARIABLE_PREFIX)]
    keys = to_compose_keys(sorted({*paths} - {*variables}), project)
    keys += [path.removeprefix(_VARIABLE_PREFIX) for path in variables]
    return f"{format_names(keys, _MAX_LISTED_NAMES)} changed" if keys else ""


def to_compose_keys(paths: Iterable[str], project: str) -> list[str]:
    """Return the unique Compose keys for changed spec paths. Keys that restart containers come first."""
    keys = dict[str, None]()
    for path in sorted(paths, key=lambda path: not (path.startswith(TASK_TEMPLATE_PATHS) or " " in path)):
        if path not in IGNORED_LABELS:
            keys[_to_compose_key(path, project)] = None
    return [*keys]


def _to_compose_key(path: str, project: str) -> str:
    """Return the Compose key for a spec path, or "KIND NAME" for a secret or config with new data."""
    if " " in path:
        kind, _, name = path.partition(" ")
        return f"{kind} {name.removeprefix(f'{project}_')}"
    return _LABEL_KEYS.get(path) or split_path(path)[0]

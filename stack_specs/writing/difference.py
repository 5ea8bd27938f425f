"""Field-by-field comparison of two specs, and detection of changes that restart tasks.

Missing, empty and default fields compare as equal, because clients omit the values that the daemon fills in.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from shoal_common.api.images.images import FROM_NODES_AUTO
from shoal_common.api.services.service_options import Effect, iter_effects

FIELD_DEFAULTS: Mapping[str, Any] = {
    "Isolation": "default",
    "Runtime": "container",
    "UID": "0",
    "GID": "0",
    "Protocol": "tcp",
    "PublishMode": "ingress",
    "Scope": "swarm",
    "FailureAction": "pause",
    "Order": "stop-first",
    "ImageFrom": FROM_NODES_AUTO,  # the daemon's note, in place of no setting
}
_RESTART_CONDITION = "TaskTemplate.RestartPolicy.Condition"
"""Not in `FIELD_DEFAULTS`, which would display a change from `none` to `any` as `none -> (none)`."""
REPLICATED_DEFAULTS: dict[str, Any] = {"Replicas": 1}
LIST_MERGE_KEYS = {
    "Networks": "Target",
    "Secrets": "SecretName",
    "Configs": "ConfigName",
    "Mounts": "Target",
    "Ports": "TargetPort",
}
"""Unordered lists, and the field by which their entries are matched."""
GENERATED_FIELDS = frozenset({"SecretID", "ConfigID", "Platforms", "ForceUpdate"})
"""Fields set by the daemon or a registry rather than by the user."""
NONZERO_DEFAULT_FIELDS = (
    "StopGracePeriod",
    "RestartPolicy.Delay",
    "UpdateConfig.Parallelism",
    "RollbackConfig.Parallelism",
)
"""Numeric fields for which zero differs from absent. The defaults are 10 s, 5 s and one task."""
UNORDERED_LISTS = frozenset({"Aliases", "CapabilityAdd", "CapabilityDrop", "Env", "Groups"})
"""String lists whose order is not significant."""
USER_KEYED_FIELDS = frozenset({"Env", "Labels"})
"""Maps with user-defined keys, in which an empty value differs from a missing one."""
_OPTION_EFFECTS = {
    key: effect
    for name, path, effect in iter_effects()
    for key in (f"Shoal.{path}", f"Labels.io.shoal.{name}")
}
TASK_TEMPLATE_PATHS = (
    "TaskTemplate.",
    *(path for path, effect in _OPTION_EFFECTS.items() if effect is Effect.NEW_TASKS),
)
"""Prefixes of the paths whose change replaces tasks."""


class FieldChange(NamedTuple):
    """A changed field. An empty string means absent."""

    path: str
    before: str
    after: str

    def __str__(self) -> str:
        return f"{self.path}: {self.before or '(none)'} -> {self.after or '(none)'}"


# -- comparison ----------------------------------------------------------------------------------------------
def diff_specs(before: Any, after: Any) -> list[FieldChange]:
    """Return the changed fields, sorted by path.

    TaskTemplate.ContainerSpec.Image: nginx:1 -> nginx:2
    """
    if before == after:  # much faster than flattening, and true for most services
        return []
    old, new = dict(_flatten(before, "")), dict(_flatten(after, ""))
    differences = []
    for path in sorted(old.keys() | new.keys()):
        values = old.get(path, ""), new.get(path, "")
        change = FieldChange(path, *map(str, values))
        if path == _RESTART_CONDITION and set(values) == {"", "any"}:
            continue
        if change.before != change.after and any(map(_is_nonzero, values)):
            differences.append(change)
    return differences


def _is_nonzero(value: Any) -> bool:
    """Return False for values equivalent to an absent field: 0, False and the empty string.

    The string "0", such as a variable's value, counts as set. A number changed to 0 is still displayed as 0.
    """
    return bool(value)


def get_effect(change: FieldChange) -> Effect | None:
    """Return how the change takes effect if it is part of one of Shoal's options."""
    path = change.path.partition("[")[0]
    while path and path not in _OPTION_EFFECTS:
        path = path.rpartition(".")[0]
    return _OPTION_EFFECTS.get(path)


def should_restart_tasks(differences: list[FieldChange], *, runs_hooks: bool = False) -> bool:
    """Return True if the changes replace tasks, because the task template or a host-mode port changed.

    `runs_hooks` is True if the service has pre-start hooks afterward, and the change is no rollback.
    """
    for change in differences:
        # Removing all constraints does not require moving any task.
        if change.path == "TaskTemplate.Placement.Constraints" and not change.after:
            continue
        if change.path.startswith(TASK_TEMPLATE_PATHS):
            return True
        if get_effect(change) is Effect.RERUN_HOOKS and (
            change.after if "Labels" in change.path else runs_hooks
        ):
            return True
        if "Ports" in change.path and "host" in (change.before, change.after):
            return True
    return False


def _flatten(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yield (path, value) for each leaf field that differs from its default."""
    if isinstance(value, Mapping):
        # An omitted replica count must compare equal to an explicit 1.
        fields = {**REPLICATED_DEFAULTS, **value} if path == "Mode.Replicated" else value
        for name, field_value in fields.items():
            field_path = f"{path}.{name}" if path else name
            # `vip` is the default for only one of the `Mode` fields, so it cannot be in FIELD_DEFAULTS.
            is_default = field_value == FIELD_DEFAULTS.get(name) or (field_path, field_value) == (
                "EndpointSpec.Mode",
                "vip",
            )
            if field_value == "" and path.rpartition(".")[2] in USER_KEYED_FIELDS:
                yield field_path, "(empty)"
            elif name not in GENERATED_FIELDS and not is_default:
                yield from _flatten(field_value, field_path)
    elif isinstance(value, list | tuple):
        yield from _flatten_list(value, path)
    elif value not in (None, ""):
        yield path, str(value) if path.endswith(NONZERO_DEFAULT_FIELDS) else value


def _flatten_list(entries: Sequence[Any], path: str) -> Iterator[tuple[str, Any]]:
    """Yield the leaf fields of a list's entries. A list of scalars is joined into one string."""
    if any(isinstance(entry, Mapping) for entry in entries):
        key = LIST_MERGE_KEYS.get(path.rpartition(".")[2], "")
        for index, entry in enumerate(entries):
            # Lists without a merge key are ordered, so their entries are matched by index.
            name = index
            if key and isinstance(entry, Mapping):
                name = entry.get(key, index)
            yield from _flatten(entry, f"{path}[{name}]")
    elif entries:
        texts = list(map(str, entries))
        if path.rpartition(".")[2] in UNORDERED_LISTS:
            texts.sort(key=lambda text: text.partition("=")[0])
        # A single empty argument differs from none.
        yield path, " ".join(texts) or ("(empty)" if path.endswith((".Args", ".Command")) else "")

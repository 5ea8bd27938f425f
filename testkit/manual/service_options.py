"""The tables of service options, from the rows that also define their flags, labels and keys."""

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from shoal_common.api.services.service_options import OPTIONS, RUN_OPTIONS, Effect, Option, iter_option_flags
from stack_specs.options.service_options import LABELS
from testkit.manual.tables import format_table

_EFFECTS = {
    Effect.AT_ONCE: "At once",
    Effect.ACCESS: "Access rule",
    Effect.PER_VERSION: "Per version",
    Effect.NEXT_TASK: "Next task",
    Effect.NEW_TASKS: "New tasks",
    Effect.RERUN_HOOKS: "Hooks",
}
"""The terms that the page defines under "Change an option"."""
_LABELS = {path: label for label, path in LABELS.items()}
_DEFAULT_IN_HELP = re.compile(r"\(default ([^)]+)\)")


class _Row(NamedTuple):
    flag: str
    label: str
    key: str
    default: str
    effect: str
    is_for_teams: bool


def tabulate_options() -> str:
    rows = list(_iter_rows(OPTIONS))
    table = format_table(
        ("Flag", "Label", "Key", "Default", "Change"),
        ((row.flag, row.label, row.key, row.default, row.effect) for row in rows),
    )
    *others, last = (row.flag for row in rows if not row.is_for_teams)
    restricted = f"{', '.join(others)} and {last}"
    return f"{table}\n\n[Team members](../guides/teams.md) can use all of them except {restricted}."


def tabulate_container_options() -> str:
    """These options have no defaults of their own, and a change always replaces the tasks."""
    rows = (
        (row.flag, row.label, row.key, "Yes" if row.is_for_teams else "No") for row in _iter_rows(RUN_OPTIONS)
    )
    return format_table(("Flag", "Label", "Key", "Teams"), rows)


def _iter_rows(options: Iterable[Option]) -> Iterator[_Row]:
    for option in sorted(options, key=lambda option: option.flag or option.name):
        for flag, path, part in [*iter_option_flags([option])] or [("", (option.name,), option)]:
            yield _Row(
                flag=f"`--{flag}`" if flag else "None",
                label=f"`io.shoal.{_LABELS[path]}`",
                key=f"`{part.key or '.'.join(path).replace('-', '_')}`",
                default=_describe_default(part),
                effect=_EFFECTS[part.effect or option.effect or Effect.NEW_TASKS],
                is_for_teams=option.for_teams,
            )


def _describe_default(option: Option) -> str:
    in_help = _DEFAULT_IN_HELP.search(option.help)
    return in_help[1] if in_help else option.default.strip('"')

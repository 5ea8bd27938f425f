"""Plan output for `up`: one line per changed object, plus notes on swarm-specific behavior."""

import re
from collections.abc import Collection, Iterator, Sequence

from shoal.deploy.changed_keys import to_compose_keys
from shoal.deploy.plan import CREATE, KEEP, UPDATE, Plan, PlanStep
from shoal.deploy.planner.steps import ACTION_SYMBOLS
from shoal_common.text.humanize import format_count, format_names
from shoal_common.text.suggestion import Suggestion
from stack_specs.conversion.plan_note import PlanNote
from stack_specs.writing.difference import FieldChange

_MAX_LISTED_KEYS = 3
"""Maximum number of changed keys listed per line."""


def format_project_plan(plan: Plan) -> Iterator[str]:
    """Yield the lines of the plan, without the orphaned services that it keeps."""
    if plan.steps:
        yield from format_plan(
            plan.stack,
            [step for step in plan.steps if step.name not in plan.orphans or step.action != KEEP],
            plan.notes,
        )


def describe_orphans(plan: Plan, defined_elsewhere: Collection[str] = ()) -> Iterator[str]:
    """The advice names each service, because --remove-orphans also removes those of the other files."""
    names = [name.removeprefix(f"{plan.stack}_") for name in plan.orphans]
    if names := [name for name in names if name not in defined_elsewhere]:
        command = Suggestion("down", *names, project=plan.stack)
        yield f"! {', '.join(names)}: not defined in the selected Compose files. To clean up, run `{command}`"


def format_plan(project: str, steps: Sequence[PlanStep], notes: Sequence[PlanNote]) -> Iterator[str]:
    """Yield the lines of the plan, omitting unchanged objects."""
    # Show names as they appear in the Compose file.
    prefix = f"{project}_"
    changed = [step for step in steps if step.action != KEEP or step.note]
    kind_width = max((len(step.kind) for step in changed), default=0)
    name_width = max((len(step.name.removeprefix(prefix)) for step in changed), default=0)
    for step in changed:
        name = step.name.removeprefix(prefix)
        effect = _describe_step(step, project)
        yield (
            f"{ACTION_SYMBOLS[step.action]} {step.kind:<{kind_width}}  {name:<{name_width}}  {effect}"
        ).rstrip()
        yield from (f"    {line.removeprefix(prefix)}" for line in step.data)
    yield from _format_notes(notes)


def find_text_column(line: str) -> int:
    """Return the column at which a line of the plan continues if it is wrapped."""
    columns = re.match(r"[^!] \S+ {2,}\S+ {2,}", line)
    return 2 if columns is None else columns.end()


def _format_notes(notes: Sequence[PlanNote]) -> Iterator[str]:
    """Format notes, merging those that several services share into one line."""
    grouped: dict[tuple[object, str], list[PlanNote]] = {}
    for note in notes:
        grouped.setdefault((note.path[-1], note.text), []).append(note)
    for first, *others in grouped.values():
        services = dict.fromkeys(str(note.path[1]) for note in others if note.path[0] == "services")
        also = f" (also {', '.join(services)})" if services else ""
        yield f"{'' if first.is_routine else '! '}{first}{also}"


def _describe_step(step: PlanStep, project: str) -> str:
    """Describe an object's changes and their effect on its tasks."""
    # Skip the diff for a new object, where every field would appear changed.
    if step.action in (CREATE, KEEP):
        return step.note
    parts = []
    if step.action == UPDATE:
        parts.append(_format_changed_keys(step.changes, project))
    if step.restart_count:
        parts.append(f"restarts {format_count(step.restart_count, 'task')}")
    if step.stop_count:
        parts.append(f"stops {format_count(step.stop_count, 'task')}")
    if step.note:
        parts.append(step.note)
    return "; ".join(filter(None, parts))


def _format_changed_keys(changes: Sequence[FieldChange], project: str) -> str:
    """List the changed Compose keys, as in "image, environment, config nginx.conf"."""
    return format_names(to_compose_keys([change.path for change in changes], project), _MAX_LISTED_KEYS)

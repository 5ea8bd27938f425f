"""`service history`: list a service's previous specs and the changes between them.

`service rollback --to` restores any of them.
"""

import copy

from shoal.cli.formatting.render import FORMAT, NO_TRUNC, Listing, get_output_format, print_listing, truncate
from shoal.cli.framework.command import Command, Names
from shoal.cli.session import Session
from shoal.client.connection.client import Json
from shoal.client.flags.parser import ParsedArguments
from shoal.client.util import humanize
from shoal.deploy.changed_keys import IGNORED_LABELS, describe_changed_paths
from shoal.deploy.field_names import describe_change
from shoal_common.text.images import without_digest
from stack_specs.writing.difference import FieldChange, diff_specs

HEADERS = {"Version": "VERSION", "Replaced": "REPLACED", "Image": "IMAGE", "Changes": "CHANGES", "By": "BY"}
LISTING = Listing(
    {**HEADERS, "ReplacedAt": "REPLACED AT", "Revision": "REVISION", "Outcome": "OUTCOME"}, tuple(HEADERS)
)
"""`ReplacedAt`, the exact timestamp, is hidden by default to leave space for the changes."""
_MAX_CHANGES_LENGTH = 60


def _show_history(session: Session, parsed: ParsedArguments) -> None:
    specs = session.client.get(f"/shoal/services/{parsed.args[0]}/history")
    no_trunc, output_format = parsed.flags.is_enabled("no-trunc"), get_output_format(parsed.flags)
    # Scripts keep the API's paths and the full digests.
    is_for_people = not no_trunc and output_format in ("", "table")
    rows = build_history_rows(specs, no_trunc=no_trunc, is_for_people=is_for_people)
    print_listing(session, LISTING, rows, output_format, no_trunc=no_trunc)


def build_history_rows(
    specs: list[Json], *, no_trunc: bool, is_for_people: bool = False
) -> list[dict[str, str]]:
    """Build a row per version, newest first, with its changes from the preceding version."""
    now = humanize.utc_now()
    result = []
    for position, version in enumerate(specs):
        is_current = position == 0
        older = specs[position + 1] if position + 1 < len(specs) else None
        summary = _describe_for_people(version, older) if is_for_people else _describe_changes(version, older)
        image = ((version["Spec"].get("TaskTemplate") or {}).get("ContainerSpec") or {}).get("Image") or ""
        row = {
            "Version": str(version["Version"]["Index"]),
            "ReplacedAt": "" if is_current else version["ReplacedAt"],
            "Replaced": "" if is_current else humanize.format_time_ago(version["ReplacedAt"], now=now),
            "Image": image if no_trunc else without_digest(image),
            "Changes": summary if no_trunc or is_for_people else truncate(summary, _MAX_CHANGES_LENGTH),
            "By": version.get("By") or "",
            "Revision": str(version.get("Revision") or ""),
            "Outcome": version.get("Outcome") or "",
        }
        result.append(row)
    return result


def _describe_changes(version: Json, older: Json | None) -> str:
    """Summarize a version's Git commit and its changes from `older`."""
    changes = "; ".join(map(str, _diff_versions(older, version)))
    return ": ".join(filter(None, (_format_commit(version), changes)))


def _describe_for_people(version: Json, older: Json | None) -> str:
    """Name the stack's revision and use Compose keys. Values that don't fit are omitted rather than cut."""
    differences = _diff_versions(older, version, by_variable=True)
    changes = "; ".join(
        describe_change(change) for change in differences if change.path not in IGNORED_LABELS
    )
    if len(changes) > _MAX_CHANGES_LENGTH:
        changes = describe_changed_paths([change.path for change in differences], "")
    revision = f"revision {version['Revision']} ({version['Outcome']})" if version.get("Revision") else ""
    return ": ".join(filter(None, (", ".join(filter(None, (revision, _format_commit(version)))), changes)))


def _format_commit(version: Json) -> str:
    return f"commit {version['Commit'][:7]}" if version.get("Commit") else ""


def _diff_versions(older: Json | None, newer: Json, *, by_variable: bool = False) -> list[FieldChange]:
    if older is None:
        return []
    before, after = (_build_comparable_spec(version, by_variable=by_variable) for version in (older, newer))
    return [*diff_specs(before, after), *_diff_force_update(older, newer)]


def _diff_force_update(older: Json, newer: Json) -> list[FieldChange]:
    """Return the change made by `service update --force`, if any.

    The spec diff ignores the ForceUpdate counter, but the counter explains why all tasks restarted.
    """
    before, after = _get_force_update_counter(older), _get_force_update_counter(newer)
    if before == after:
        return []
    return [FieldChange("TaskTemplate.ForceUpdate", before, after)]


def _get_force_update_counter(version: Json) -> str:
    return str((version["Spec"].get("TaskTemplate") or {}).get("ForceUpdate") or 0)


def _build_comparable_spec(version: Json, *, by_variable: bool) -> Json:
    """Merge a version's spec, Shoal extensions, and secret and config versions for diffing."""
    spec = copy.deepcopy(version["Spec"])
    if by_variable and (container := (spec.get("TaskTemplate") or {}).get("ContainerSpec")):
        container["Env"] = dict(variable.partition("=")[::2] for variable in container.get("Env") or ())
    return {
        **spec,
        "Shoal": version.get("Shoal") or {},
        "Data": version.get("DataVersions") or {},
    }


history = Command(
    "history",
    _show_history,
    help="Show a service's revision history",
    arguments="SERVICE",
    flags=(FORMAT, NO_TRUNC),
    complete="service",
    names=Names("service", "resolve"),
)

"""Admission for a project's stored variables, and their upkeep when stacks and teams change. Pure."""

import re
from collections.abc import Iterator

from msgspec.structs import replace

from manager.access.teams.scope import get_teams
from manager.access.teams.variables import explain_restriction, get_environment, list_owners
from manager.controlapi.admission import Admission
from manager.store.apply import apply_change_set
from manager.store.snapshot import Snapshot
from shoal_common.api.access.teams import ChangeGrants
from shoal_common.api.changes import Change, ChangeSet, Put, RecordRequest, Remove
from shoal_common.api.commands import (
    AsUser,
    ChangeTeams,
    ChangeVariables,
    DeployStack,
    RecordVariablesRead,
    SetStackRepository,
    UnattributedCommand,
)
from shoal_common.api.errors import InvalidArgument, InvalidValue, NotFound
from shoal_common.api.objects import Service, Stack
from shoal_common.api.specs import STACK_LABEL
from shoal_common.api.stacks.local_files import LocalFile
from shoal_common.api.stacks.variables import (
    MAX_STORED_BYTES,
    MAX_STORED_KEYS,
    Environment,
    find_value_error,
    is_file_key,
)
from shoal_common.api.states import Kind
from shoal_common.text.escape import escape_control_chars
from shoal_common.text.humanize import format_names
from shoal_common.text.suggestion import Suggestion

_PROJECT_NAME = re.compile(r"[a-z0-9][a-z0-9_-]{0,62}")


def change(snapshot: Snapshot, command: ChangeVariables, member: str) -> Admission:
    """`member` is empty for an administrator. Keys that the command omits are kept."""
    name, before = command.name, get_environment(snapshot, command.name)
    _validate(command, before)
    values = {key: value for key, value in {**before.values, **command.values}.items() if value is not None}
    unreviewed = {key: user for key, user in before.unreviewed.items() if member or key not in command.values}
    if member:
        unreviewed |= {key: member for key in command.values if values.get(key) != before.values.get(key)}
    if (values, unreviewed) == (before.values, before.unreviewed):
        return Admission(id=name)
    record = RecordRequest(request_id=command.request_id, object_id=name)
    if not values:
        return Admission(
            id=name, changes=(Remove(kind=Kind.ENVIRONMENT, id=name, base=before.version), record)
        )
    if len({*values, *unreviewed}) > MAX_STORED_KEYS or sum(map(len, values.values())) > MAX_STORED_BYTES:
        raise InvalidArgument(
            f"project {name} can store at most {MAX_STORED_KEYS} variables and files, with "
            f"{MAX_STORED_BYTES >> 10} KiB in total. Put large files in external secrets or in an image",
            code="invalid_value",
            field="Values",
            limit=MAX_STORED_BYTES,
        )
    after = replace(
        before,
        values=values,
        change_id=command.request_id,
        unreviewed=unreviewed,
        teams=before.teams or tuple(list_owners(snapshot, name)),
        is_restricted=before.is_restricted or bool(explain_restriction(snapshot, name)),
    )
    warnings = tuple(_warn_about_env_files(after, command))
    return Admission(id=name, changes=(Put(object=after, base=before.version), record), warnings=warnings)


def _warn_about_env_files(stored: Environment, command: ChangeVariables) -> Iterator[str]:
    """A stored env file is one value, so a variable of the same name does not change it."""
    names = {key for key, value in command.values.items() if value is not None}
    for path in sorted(filter(is_file_key, stored.values.keys() - names)):
        defined = {name for name, _ in LocalFile(data=stored.values[path]).list_assignments()}
        if shadowed := format_names(sorted(names & defined), 20):
            remedy = Suggestion("project env import --as", path, "FILE", project=stored.id)
            yield (
                f"the stored file {escape_control_chars(path)} has its own value of {shadowed}, which is "
                f"unchanged. To change it, run `{remedy}`"
            )


def _validate(command: ChangeVariables, before: Environment) -> None:
    if not _PROJECT_NAME.fullmatch(command.name):
        raise InvalidValue(f"invalid project name {command.name!r}: use only a-z, 0-9, - and _", "Name")
    for key, value in command.values.items():
        if error := find_value_error(key, value or b""):
            raise InvalidValue(error, "Values")
        if value is None and key not in before.values:
            raise NotFound(f"{key} is not stored for project {command.name}", kind="variable", name=key)


def record_read(command: RecordVariablesRead) -> Admission:
    """Commit an otherwise empty change set, which gets an audit entry."""
    record = RecordRequest(request_id=command.request_id, object_id=command.name)
    return Admission(id=command.name, changes=(record,))


def update_access(snapshot: Snapshot, command: UnattributedCommand, admission: Admission) -> Admission:
    """Add what any command means for access to stored variables. See `manager.access.teams.variables`."""
    names = {*snapshot.environments}
    if names and not isinstance(command, ChangeTeams):
        names &= {admission.id, *_iter_changed_stacks(snapshot, admission)}
    if not names or any(_is_about_variables(item) for item in admission.changes):
        return admission
    after, _ = apply_change_set(snapshot, snapshot.version + 1, ChangeSet(at=0, changes=admission.changes))
    changes, warnings = [*admission.changes], [*admission.warnings]
    for name in sorted(names):
        stored = snapshot.environments[name]
        if _is_member_deployment(command, name) and not get_environment(snapshot, name).values:
            # Otherwise, a later change of the teams could bring them back into the new team's application.
            changes.append(Remove(kind=Kind.ENVIRONMENT, id=name, base=stored.version))
            continue
        if isinstance(command, ChangeTeams):
            updated = _follow_teams(after, stored)
            warnings += _warn_about_owners(snapshot, after, updated)
            if explain_restriction(snapshot, name) and _is_opened_by_grant(command, after, name):
                updated = replace(updated, is_restricted=False)
                warnings.append(f"members can now read and change the stored variables of project {name}")
        else:
            updated = _follow_stack(snapshot, after, command, stored)
        if updated != stored:
            changes.append(Put(object=updated, base=stored.version))
    return replace(admission, changes=tuple(changes), warnings=tuple(warnings))


def _is_opened_by_grant(command: ChangeTeams, after: Snapshot, stack: str) -> bool:
    added = command.change.added if isinstance(command.change, ChangeGrants) else ()
    return any(grant.stack == stack for grant in added) and not explain_restriction(after, stack)


def _is_member_deployment(command: UnattributedCommand, stack: str) -> bool:
    request = command.command if isinstance(command, AsUser) else None
    if not isinstance(request, DeployStack) or request.deployment is None:
        return False
    # A restart keeps the deployed values, and their digests.
    return request.spec.name == stack and not request.spec.stored_digests


def _is_about_variables(item: Change) -> bool:
    if isinstance(item, Remove):
        return item.kind is Kind.ENVIRONMENT
    return isinstance(item, Put) and isinstance(item.object, Environment)


def _iter_changed_stacks(snapshot: Snapshot, admission: Admission) -> Iterator[str]:
    for item in admission.changes:
        match item:
            case Put(object=Stack(id=name)) | Remove(kind=Kind.STACK, id=name):
                yield name
            case Put(object=Service(id=service_id)) | Remove(kind=Kind.SERVICE, id=service_id):
                if service := snapshot.services.get(service_id):
                    yield service.spec.labels.get(STACK_LABEL, "")
            case _:
                pass


def _follow_stack(
    before: Snapshot, after: Snapshot, command: UnattributedCommand, stored: Environment
) -> Environment:
    # A member's command is wrapped in `AsUser`, so it neither reviews nor reopens anything.
    if isinstance(command, DeployStack | SetStackRepository) and command.reviewed_change == stored.change_id:
        stored = replace(stored, unreviewed={})
    is_reopened = isinstance(command, DeployStack) and command.deployed_change == stored.change_id
    was_restricted = not is_reopened and (stored.is_restricted or explain_restriction(before, stored.id))
    return replace(stored, is_restricted=bool(was_restricted or explain_restriction(after, stored.id)))


def _follow_teams(after: Snapshot, stored: Environment) -> Environment:
    # A new team with the name of a removed one is another team.
    teams = tuple(name if get_teams(after.cluster).get_team(name) else "" for name in stored.teams)
    return replace(stored, teams=teams or tuple(list_owners(after, stored.id)))


def _warn_about_owners(before: Snapshot, after: Snapshot, stored: Environment) -> Iterator[str]:
    name = stored.id
    had_values, has_values = (bool(get_environment(state, name).values) for state in (before, after))
    if has_values and not had_values:
        readers = ", team ".join(("administrators", *sorted(list_owners(after, name))))
        yield f"project {name} has its former team's stored variables again. They are available to {readers}"
    elif has_values:
        for team in sorted(list_owners(after, name).keys() - list_owners(before, name).keys()):
            yield f"team {team} now owns project {name}, including its stored variables"
    elif had_values:
        yield (
            f"the stored variables of project {name} do not pass to its new team. They are deleted when "
            "that team deploys it, or others are stored. To read them before then, take the project away "
            "from that team"
        )

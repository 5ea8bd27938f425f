"""Admission for teams and team membership. See `credentials` for member credentials. Pure.

All teams are stored as one value in the cluster object, because every manager needs them to authorize each
request from a team member.
"""

import re
from collections.abc import Iterator, Mapping
from operator import attrgetter

from msgspec.structs import replace

from manager.access.teams.grants import describe_restrictions, drop_grants_of_lost_stacks
from manager.access.teams.scope import (
    find_competing_patterns,
    get_teams,
    is_stack_owner,
    list_stack_patterns,
    match_object_stack,
)
from manager.controlapi.access import credentials
from manager.controlapi.admission import Admission, admit_update
from manager.controlapi.specs.validate_service import check_resources
from manager.store.snapshot import Snapshot
from shoal_common.api.access.accounts import Invitation
from shoal_common.api.access.teams import (
    GROUP_PREFIX,
    ChangeGrants,
    CredentialChange,
    PutCertificate,
    PutIdentity,
    PutInvitation,
    PutMember,
    PutPasskey,
    PutPassword,
    PutReceivers,
    PutTeam,
    PutToken,
    PutUserCA,
    RemoveTeam,
    RemoveUser,
    RevokeCredential,
    Team,
    TeamChange,
    TeamRole,
    Teams,
    TouchSessions,
    is_group,
    is_valid_name,
    is_valid_user_name,
)
from shoal_common.api.changes import RecordRequest
from shoal_common.api.commands import ChangeTeams, RecordFailedLogins
from shoal_common.api.errors import (
    Conflict,
    FailedPrecondition,
    FeatureLevelTooLow,
    InvalidArgument,
    InvalidValue,
    NotFound,
)
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.operations.notifications import parse_receivers
from shoal_common.api.specs import Limits, Resources
from shoal_common.text.humanize import join_names
from shoal_common.text.suggestion import Suggestion, repeat_flag

MAX_TEAMS, MAX_TEAM_MEMBERS = 500, 1_000
"""Every manager holds all teams in memory, and any change rewrites all of them."""
MAX_GROUP_NAME_LENGTH = 200
MAX_TEAM_RECEIVERS = 20
_NAME_RULE = "expected up to 63 characters (a-z, 0-9, '-', '_', '.', '@')"
_STACK_PATTERN = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.*-]{0,62}\Z")
"""A stack name, optionally with `*` wildcards, as in `shop-*`.

A leading `*` is not allowed, because it would match every other team's stacks.
"""


def change_teams(snapshot: Snapshot, command: ChangeTeams) -> Admission:
    """Admit a change to the teams.

    A no-op change succeeds without committing anything, so retries are idempotent.
    """
    if snapshot.cluster is None:
        raise NotFound("the swarm is not initialized yet", kind="cluster")
    before = snapshot.cluster.teams or Teams(only_administrators=True)
    if isinstance(command.change, ChangeGrants):
        check_grants_supported(snapshot)
    after = _sync_groups(apply_team_change(before, command.change))
    if isinstance(command.change, PutTeam | ChangeGrants):
        after = drop_grants_of_lost_stacks(snapshot, after)
    if after == before:
        return Admission(id=snapshot.cluster.id)
    warnings: list[str] = []
    if isinstance(command.change, PutTeam):
        team = command.change.team
        warnings = [
            *_warn_lost_stacks(snapshot, before, after),
            *_warn_no_stacks(team),
            *_warn_shared_stacks(snapshot, before, after, team),
        ]
    if isinstance(command.change, PutTeam | RemoveTeam):
        warnings += _warn_restrictions(snapshot, before, after)
    return admit_update(
        snapshot.cluster, replace(snapshot.cluster, teams=after), command.request_id, warnings=warnings
    )


def check_grants_supported(snapshot: Snapshot) -> None:
    if snapshot.feature_level < LEVEL_3_0:
        raise FeatureLevelTooLow(
            "grants require Shoal 3.0 on all managers. Finish the upgrade, then try again",
            level=snapshot.feature_level,
            required_level=LEVEL_3_0,
        )


def record_failed_logins(snapshot: Snapshot, command: RecordFailedLogins) -> Admission:
    """Commit an otherwise empty change set to create an audit entry, attributed to the requester."""
    if snapshot.cluster is None:
        raise NotFound("the swarm is not initialized yet", kind="cluster")
    request_record = RecordRequest(request_id=command.request_id, object_id=snapshot.cluster.id)
    return Admission(id=snapshot.cluster.id, changes=(request_record,))


def _warn_no_stacks(team: Team) -> Iterator[str]:
    """Warn if the team has no stacks, in which case only its administrators have any access."""
    if not team.stacks:
        yield (
            f"team {team.name} has no stacks, so only members with the admin role have any access. Add a "
            f"stack with `{Suggestion('team update --stack-add STACK', team.name)}`"
        )


def _warn_lost_stacks(snapshot: Snapshot, before: Teams, after: Teams) -> Iterator[str]:
    """Warn about running stacks that a team loses, possibly to another team's more specific pattern."""
    old_stacks, new_stacks = (
        _running_stacks_by_team(snapshot, before),
        _running_stacks_by_team(snapshot, after),
    )
    for team, stacks in old_stacks.items():
        lost = sorted(stacks - new_stacks.get(team, frozenset()))
        if lost:
            add_flags = repeat_flag("--stack-add", lost)
            yield (
                f"team {team} no longer has access to {', '.join(lost)}, so the affected services are hidden "
                f"from its members. To restore access, run `{Suggestion('team update', *add_flags, team)}`"
            )


def _warn_restrictions(snapshot: Snapshot, before: Teams, after: Teams) -> Iterator[str]:
    """List what is restricted in the running stacks that a team gains."""
    assert snapshot.cluster is not None
    old_stacks = _running_stacks_by_team(snapshot, before)
    assigned = replace(snapshot, cluster=replace(snapshot.cluster, teams=after))
    for name, stacks in _running_stacks_by_team(snapshot, after).items():
        if gained := stacks - old_stacks.get(name, frozenset()):
            yield from describe_restrictions(assigned, _require_team(after, name), gained)


def _warn_shared_stacks(snapshot: Snapshot, before: Teams, after: Teams, team: Team) -> Iterator[str]:
    """Warn about the stacks that a team now shares with another team."""
    previously_shared = _find_shared_stacks(snapshot, before, team.name)
    for other, stacks in _find_shared_stacks(snapshot, after, team.name).items():
        if newly_shared := sorted(stacks - previously_shared.get(other, frozenset())):
            yield (
                f"access to {', '.join(newly_shared)} is shared with team {other}: members of both teams "
                "have access, and both teams' limits apply"
            )


def _find_shared_stacks(snapshot: Snapshot, teams: Teams, name: str) -> Mapping[str, frozenset[str]]:
    """Return the patterns and running stacks that team `name` shares, keyed by the other team."""
    running = _running_stacks_by_team(snapshot, teams)
    stacks_by_team = {team.name: running[team.name].union(team.stacks) for team in teams.teams}
    own_stacks = stacks_by_team.pop(name, frozenset())
    return {other: stacks & own_stacks for other, stacks in stacks_by_team.items()}


def check_lockout(snapshot: Snapshot, change: TeamChange, user: str) -> None:
    """Raise FailedPrecondition if the last administrator would remove their own role.

    Root on a manager needs no role, and can always remove it.
    """
    before = get_teams(snapshot.cluster)
    if user == "root" or not isinstance(change, RemoveUser | RemoveTeam | PutMember):
        return
    if not _is_administrator(before, user):
        return
    after = _sync_groups(apply_team_change(before, change))
    if not any(_is_administrator(after, other) for other in (user, *after.users)):
        raise FailedPrecondition(
            f"cannot remove the admin role from {user}: there is no other administrator. Add one first with "
            f"`{Suggestion('user invite --role admin NAME')}`, or make this change as root on a manager",
            code="last_admin",
            user=user,
        )


def warn_role_change(snapshot: Snapshot, change: TeamChange, user: str) -> Iterator[str]:
    """Warn if a former administrator of one team stays one, or if `user` leaves nobody who can sign in."""
    before = get_teams(snapshot.cluster)
    if not isinstance(change, RemoveUser | RemoveTeam | PutMember):
        return
    after = _sync_groups(apply_team_change(before, change))
    if isinstance(change, PutMember) and change.role is not TeamRole.ADMIN:
        names = [name for name, role in after.get_roles(change.user).items() if role is TeamRole.ADMIN]
        if names:
            yield (
                f"{change.user} remains an administrator of the whole cluster, through the admin role in "
                f"{join_names(names)}"
            )
    if _is_administrator(before, user) and not _is_administrator(after, user):
        others = sorted(other for other in after.users if _is_administrator(after, other))
        active = {one.user for one in after.credentials if not isinstance(one, Invitation)}
        if others and active.isdisjoint(others):
            yield (
                f"no remaining administrator has signed in yet ({join_names(others)}). If none can, only "
                "root on a manager can add another"
            )


def _is_administrator(teams: Teams, user: str) -> bool:
    return TeamRole.ADMIN in teams.get_roles(user).values()


def _running_stacks_by_team(snapshot: Snapshot, teams: Teams) -> Mapping[str, frozenset[str]]:
    """Return the stacks that have services, keyed by owning team."""
    patterns = list_stack_patterns(teams)
    # Losing a stack without services has no effect.
    running = {match_object_stack(patterns, service) for service in snapshot.services.values()}
    stacks_by_team = {}
    for team in teams.teams:
        competing_patterns = find_competing_patterns([team], patterns)
        stacks_by_team[team.name] = frozenset(
            stack for stack in running if is_stack_owner(team, competing_patterns, stack)
        )
    return stacks_by_team


# -- applying changes ----------------------------------------------------------------------------------------
def apply_team_change(teams: Teams, change: TeamChange) -> Teams:
    """Return the teams with `change` applied. Raises ShoalError if the change is rejected."""
    match change:
        case PutTeam(team=team, is_new=is_new):
            return _put_team(teams, team, is_new=is_new)
        case RemoveTeam(name=name):
            # Raises NotFound for an unknown team.
            _require_team(teams, name)
            images = {team: kept for team, kept in teams.images.items() if team != name}
            return replace(
                teams, teams=tuple(team for team in teams.teams if team.name != name), images=images
            )
        case PutMember(team=name, user=user, role=role):
            return _put_member(teams, _require_team(teams, name), user, role)
        case PutReceivers(team=name, notify=notify):
            return _replace_team(
                teams, replace(_require_team(teams, name), notify=_validate_receivers(notify))
            )
        case ChangeGrants(team=name):
            return _replace_team(teams, _change_grants(_require_team(teams, name), change))
        case RemoveUser(user=user, at=at):
            _check_user_exists(teams, user)
            updated_teams = tuple(
                replace(team, members=_without_member(team.members, user)) for team in teams.teams
            )
            return credentials.revoke_user_credentials(replace(teams, teams=updated_teams), user, at)
        case PutUserCA(certificate=certificate, key=key, tracks_all_issued=lists_all):
            # Another manager won the race, and may already have signed certificates with its key.
            if teams.certificate:
                return teams
            return replace(teams, certificate=certificate, key=key, tracks_all_issued=lists_all)
        case _:
            return _apply_credential_change(teams, change)


def _apply_credential_change(teams: Teams, change: CredentialChange) -> Teams:
    """Return the teams with a change to a user's credentials applied."""
    match change:
        case PutToken(token=token):
            return credentials.add_token(teams, token)
        case PutCertificate(certificate=certificate, replaces=replaces):
            return credentials.add_certificate(teams, certificate, revoke_previous=replaces)
        case PutInvitation(invitation=invitation):
            return credentials.add_invitation(teams, invitation)
        case PutPassword():
            return credentials.set_password(teams, change)
        case PutPasskey(passkey=passkey):
            return credentials.add_passkey(teams, passkey)
        case PutIdentity(identity=identity):
            return credentials.link_identity(teams, identity)
        case TouchSessions(ids=ids, at=at):
            return credentials.touch_sessions(teams, ids, at)
        case RevokeCredential(id=credential_id, at=at):
            return credentials.revoke_credential(teams, credential_id, at)


def check_user_name(name: str) -> None:
    """Raise InvalidArgument if `name` is not a valid user name."""
    if not is_valid_user_name(name):
        raise InvalidValue(f"invalid name {name!r}: {_NAME_RULE} or an email address", "Person", name)


def _check_member_name(name: str) -> None:
    """Raise InvalidArgument if `name` is neither a valid user name nor a valid group name."""
    if not is_group(name):
        check_user_name(name)
    elif (
        not name.isprintable()
        or not name.removeprefix(GROUP_PREFIX).strip()
        or len(name) > MAX_GROUP_NAME_LENGTH
    ):
        raise InvalidValue(
            f"invalid group {name!r}: expected `{GROUP_PREFIX}` followed by the group name from the SSO "
            "provider",
            "Person",
            name,
        )


def _require_team(teams: Teams, name: str) -> Team:
    team = teams.get_team(name)
    if team is None:
        raise NotFound(f"team {name} not found", kind="team", name=name)
    return team


# -- teams and membership ------------------------------------------------------------------------------------
def _put_team(teams: Teams, team: Team, *, is_new: bool) -> Teams:
    """Create or update a team. Members are preserved, because separate commands manage them."""
    before = teams.get_team(team.name)
    if before is not None and is_new:
        raise Conflict(f"team {team.name} already exists", code="already_exists", kind="team", name=team.name)
    if before is None and not is_new:
        raise NotFound(f"team {team.name} not found", kind="team", name=team.name)
    if not is_valid_name(team.name):
        raise InvalidValue(f"invalid name {team.name!r}: {_NAME_RULE}", "Name", team.name)
    for pattern in team.stacks:
        if not _STACK_PATTERN.match(pattern):
            raise InvalidValue(
                f"invalid stack {pattern!r}: expected a stack name, with optional * wildcards after the "
                "first character",
                "Stacks",
                pattern,
            )
    limits = {"LimitCPU": team.limit_cpu, "LimitMemory": team.limit_memory, "LimitImages": team.limit_images}
    for field, limit in limits.items():
        if limit < 0:
            raise InvalidValue("team limits cannot be negative", field)
    defaults = Limits(nano_cpus=team.default_limit_cpu, memory_bytes=team.default_limit_memory)
    check_resources(Resources(limits=defaults))
    if before is None and len(teams.teams) >= MAX_TEAMS:
        raise FailedPrecondition(
            f"cannot create team {team.name}: the limit of {MAX_TEAMS} teams has been reached",
            code="limit_exceeded",
            field="Teams",
            limit=MAX_TEAMS,
        )
    existing = Team(name=team.name) if before is None else before
    team = replace(team, members=existing.members, notify=existing.notify, grants=existing.grants)
    other_teams = [other for other in teams.teams if other.name != team.name]
    after = sorted([*other_teams, team], key=attrgetter("name"))
    only_administrators = teams.only_administrators and not team.stacks
    return replace(teams, teams=tuple(after), only_administrators=only_administrators)


def _put_member(teams: Teams, team: Team, user: str, role: TeamRole | None) -> Teams:
    """Add a user to a team or change their role. Remove the user if `role` is None."""
    if role is not None:
        _check_member_name(user)
        case_variant = teams.find_case_variant(user)
        if case_variant and not is_group(user):
            raise Conflict(
                f"user name {user} differs from existing user {case_variant} only in case. Use "
                f"{case_variant}",
                code="already_exists",
                kind="user",
                name=case_variant,
            )
    if role is None and user not in team.members:
        case_variant = teams.find_case_variant(user)
        hint = f". Did you mean {case_variant}?" if case_variant else ""
        raise NotFound(
            f"{user} is not a member of team {team.name}{hint}", kind="team_member", name=user, team=team.name
        )
    # The member limit does not block role changes for existing members.
    if role is not None and user not in team.members and len(team.members) >= MAX_TEAM_MEMBERS:
        raise FailedPrecondition(
            f"cannot add a member to team {team.name}: the limit of {MAX_TEAM_MEMBERS} members has been "
            "reached",
            code="limit_exceeded",
            field="Members",
            limit=MAX_TEAM_MEMBERS,
        )
    members = _without_member(team.members, user)
    if role is not None:
        members[user] = role
    return _replace_team(teams, replace(team, members=dict(sorted(members.items()))))


def _change_grants(team: Team, change: ChangeGrants) -> Team:
    names = sorted({grant.name for grant in team.grants})
    for name in change.removed:
        if name not in names:
            raise NotFound(
                f"team {team.name} has no grant for {name}. Its grants: {', '.join(names) or 'none'}",
                kind="grant",
                name=name,
                team=team.name,
            )
    kept = (grant for grant in team.grants if grant.name not in change.removed)
    return replace(team, grants=tuple(dict.fromkeys((*kept, *change.added))))


def _replace_team(teams: Teams, updated: Team) -> Teams:
    """Replace the team that has the same name as `updated`."""
    return replace(teams, teams=tuple(updated if team.name == updated.name else team for team in teams.teams))


def _validate_receivers(entries: tuple[str, ...]) -> tuple[str, ...]:
    if len(entries) > MAX_TEAM_RECEIVERS:
        raise FailedPrecondition(
            f"too many alert receivers: a team can have at most {MAX_TEAM_RECEIVERS}",
            code="limit_exceeded",
            field="Notify",
            limit=MAX_TEAM_RECEIVERS,
        )
    if any(" " in entry or not entry.isprintable() for entry in entries):
        raise InvalidValue(
            "invalid receiver URL: contains a space or unprintable character. Encode spaces as %20", "Notify"
        )
    try:
        receivers = parse_receivers(entries)
    except ValueError as error:
        raise InvalidValue(str(error), "Notify") from error
    if any(receiver.secret is not None for receiver in receivers):
        raise InvalidArgument(
            "team alert receivers cannot reference a secret. Specify the URL directly; it is visible only "
            "to the team lead and administrators",
            code="receiver_not_allowed",
        )
    return entries


def _sync_groups(teams: Teams) -> Teams:
    """Create a membership list for each group that belongs to a team, and drop those of other groups."""
    referenced_groups = {member for team in teams.teams for member in team.members if is_group(member)}
    missing = referenced_groups - {team.name for team in teams.teams}
    retained_teams = [
        team for team in teams.teams if team.name in referenced_groups or not is_group(team.name)
    ]
    if not missing and len(retained_teams) == len(teams.teams):
        return teams
    if missing and len(retained_teams) + len(missing) > MAX_TEAMS:
        raise FailedPrecondition(
            f"cannot add group: the limit of {MAX_TEAMS} teams and groups has been reached",
            code="limit_exceeded",
            field="Teams",
            limit=MAX_TEAMS,
        )
    after = sorted([*retained_teams, *(Team(name=name) for name in missing)], key=attrgetter("name"))
    return replace(teams, teams=tuple(after))


def _without_member(members: Mapping[str, TeamRole], user: str) -> dict[str, TeamRole]:
    return {name: role for name, role in members.items() if name != user}


def _check_user_exists(teams: Teams, user: str) -> None:
    """Raise NotFound for an unknown user."""
    if user in teams.users or any(user in team.members for team in teams.teams):
        return
    case_variant = teams.find_case_variant(user)
    hint = (
        f"Did you mean {case_variant}?" if case_variant else f"To list users, run `{Suggestion('user ls')}`"
    )
    raise NotFound(f"{user} is not a member of any team. {hint}", kind="user", name=user)

"""Authorization of changes made by team leads. Pure.

A lead can add and remove users and grant roles up to their own. Leads cannot change administrators or OIDC
groups, whose membership is unbounded and controlled by the identity provider.

A lead can also set alert receivers, but only at public services. Managers send the notifications, so an
arbitrary URL could reach an internal service that trusts them (SSRF).
"""

from collections.abc import Mapping

from msgspec.structs import replace

from manager.access.teams.scope import Scope, get_teams
from manager.store.snapshot import Snapshot
from shoal_common.api.access.teams import PutMember, PutReceivers, Team, TeamChange, TeamRole, is_group
from shoal_common.api.errors import Forbidden
from shoal_common.api.objects import Cluster
from shoal_common.api.operations.notifications import is_public_service_receiver, parse_receivers


def authorize_team_change(scope: Scope, change: TeamChange) -> None:
    """Raise Forbidden unless the user is a lead of the team and team leads may make this change.

    The error does not reveal which teams exist.
    """
    led_teams = {team.name: team for team in scope.lead_teams}
    match change:
        case PutMember(team=name, user=user, role=role) if name in led_teams:
            _check_role_change(user, led_teams[name].members.get(user), role)
        case PutReceivers(team=name, notify=notify) if name in led_teams:
            _check_receivers(led_teams[name], notify)
        case _:
            raise Forbidden(
                "permission denied: only an administrator or the team lead can make this change",
                code="team_lead_required",
            )


def authorize_cluster_update(snapshot: Snapshot, scope: Scope, after: Cluster) -> None:
    """Raise Forbidden if a cluster update contains anything that the user may not change as a lead."""
    led_teams = {team.name: team for team in scope.lead_teams}
    teams = get_teams(after)
    restored = tuple(_revert_lead_fields(team, led_teams) for team in teams.teams)
    if snapshot.cluster != replace(after, teams=replace(teams, teams=restored)):
        raise Forbidden(
            "permission denied: only an administrator can make this change", code="admin_required"
        )
    for team in teams.teams:
        if team.name not in led_teams:
            continue
        before = led_teams[team.name]
        for user in before.members.keys() | team.members.keys():
            if before.members.get(user) != team.members.get(user):
                _check_role_change(user, before.members.get(user), team.members.get(user))
        _check_receivers(before, team.notify)


def _revert_lead_fields(team: Team, led_teams: Mapping[str, Team]) -> Team:
    """Return the team with its members and receivers reverted, if the user leads it."""
    if team.name not in led_teams:
        return team
    return replace(team, members=led_teams[team.name].members, notify=led_teams[team.name].notify)


def _check_role_change(user: str, before: TeamRole | None, after: TeamRole | None) -> None:
    if is_group(user):
        raise Forbidden(
            f"{user}: only an administrator can assign roles to SSO groups",
            code="admin_required",
            kind="group",
            name=user,
        )
    if TeamRole.ADMIN in (before, after):
        raise Forbidden(
            f"{user}: only an administrator can grant or revoke the admin role",
            code="admin_required",
            kind="user",
            name=user,
        )


def _check_receivers(before: Team, notify: tuple[str, ...]) -> None:
    added = [entry for entry in notify if entry not in before.notify]
    try:
        receivers = parse_receivers(added)
    except ValueError:
        return  # validation rejects this later with a specific error
    for receiver in receivers:
        if not is_public_service_receiver(receiver):
            raise Forbidden(
                "only an administrator can add receivers other than Slack, Discord and ntfy.sh, because "
                "managers may be able to reach hosts that you cannot",
                code="receiver_not_allowed",
            )

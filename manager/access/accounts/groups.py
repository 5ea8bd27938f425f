"""OIDC groups as team members. Pure.

An administrator can add `group:developers` to a team. Users get the group's role if the identity provider
lists them in that group at login. Membership lasts until the next OIDC login, but at most 12 hours: former
employees never log in at the provider again, yet may still hold a passkey or certificate.
"""

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from manager.access.teams.scope import get_teams
from manager.store.snapshot import Snapshot
from shoal_common.api.access.accounts import SSO_LIFETIME
from shoal_common.api.access.teams import GROUP_PREFIX, PutMember, Team, TeamRole, Teams, is_group
from shoal_common.api.changes import Put


def has_groups(teams: Teams) -> bool:
    return any(is_group(team.name) for team in teams.teams)


def plan_group_sync(teams: Teams, user: str, groups: Collection[str]) -> Sequence[PutMember]:
    """Return the changes that make `groups` the user's exact group membership.

    Groups that belong to no team are ignored.
    """
    removals, additions = [], []
    for team in teams.teams:
        if not is_group(team.name):
            continue
        was_member, is_member = user in team.members, team.name.removeprefix(GROUP_PREFIX) in groups
        if was_member and not is_member:
            removals.append(PutMember(team=team.name, user=user))
        elif is_member and not was_member:
            additions.append(PutMember(team=team.name, user=user, role=TeamRole.VIEW))
    # Apply removals first, so that an interrupted login cannot leave excess permissions.
    return (*removals, *additions)


def expire_group_memberships(snapshot: Snapshot, wall_time: int) -> Sequence[Put]:
    """Return the changes that remove group memberships not recently confirmed by an OIDC login."""
    teams = get_teams(snapshot.cluster)
    if snapshot.cluster is None or not has_groups(teams):
        return ()
    confirmed = {
        identity.user
        for identity in teams.accounts.identities
        if wall_time - identity.created_at < SSO_LIFETIME
    }
    if all(confirmed.issuperset(team.members) for team in teams.teams if is_group(team.name)):
        return ()
    updated = replace(teams, teams=tuple(_filter_group_members(team, confirmed) for team in teams.teams))
    return (Put(object=replace(snapshot.cluster, teams=updated), base=snapshot.cluster.version),)


def shorten_sso_sessions(snapshot: Snapshot) -> Sequence[Put]:
    """Return the change that limits the SSO sessions to which 2.0.0 gave 30 days."""
    teams = get_teams(snapshot.cluster)
    identities = {identity.id for identity in teams.accounts.identities}
    if snapshot.cluster is None or not identities:
        return ()
    tokens = tuple(
        replace(token, expires_at=token.created_at + SSO_LIFETIME)
        if token.session
        and token.session.by in identities
        and token.expires_at > token.created_at + SSO_LIFETIME
        else token
        for token in teams.tokens
    )
    if tokens == teams.tokens:
        return ()
    updated = replace(snapshot.cluster, teams=replace(teams, tokens=tokens))
    return (Put(object=updated, base=snapshot.cluster.version),)


def _filter_group_members(team: Team, users: Collection[str]) -> Team:
    """Return a group restricted to `users`. Regular teams are returned unchanged."""
    if not is_group(team.name):
        return team
    members = {user: role for user, role in team.members.items() if user in users}
    return replace(team, members=members)

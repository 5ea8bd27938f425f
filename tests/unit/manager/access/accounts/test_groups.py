"""Groups of the company are members of teams, and people are in one only as long as the provider says so."""

import pytest
from msgspec.structs import replace

from manager.access.accounts.groups import expire_group_memberships, plan_group_sync, shorten_sso_sessions
from manager.access.teams.scope import get_teams, get_user_scope
from manager.controlapi.control import admit
from manager.store.snapshot import Snapshot
from shoal_common.api.access.accounts import DAY, SSO_LIFETIME, Accounts, Identity, Session
from shoal_common.api.access.teams import (
    PutMember,
    PutTeam,
    PutToken,
    RemoveTeam,
    Team,
    TeamChange,
    TeamRole,
    Teams,
    Token,
)
from shoal_common.api.commands import ChangeTeams
from shoal_common.api.errors import Conflict, InvalidArgument, ShoalError
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes, new_cluster, snapshot_with

DEV, OPS = "group:dev", "group:ops"
SHOP = Team(name="shop", stacks=("shop",), members={"ann": TeamRole.VIEW})
START = snapshot_with(new_cluster(teams=Teams(teams=(SHOP, Team(name="bank", stacks=("bank",))))))


def after(*changes: TeamChange, snapshot: Snapshot = START) -> Snapshot:
    for number, change in enumerate(changes):
        admission = admit(snapshot, ChangeTeams(request_id=f"{snapshot.version}-{number}", change=change))
        snapshot = apply_changes(snapshot, *admission.changes)
    return snapshot


GROUPS = after(
    PutMember(team="shop", user=DEV, role=TeamRole.DEPLOY),
    PutMember(team="bank", user=DEV, role=TeamRole.VIEW),
    PutMember(team="shop", user=OPS, role=TeamRole.ADMIN),
)


def entered(person: str, *groups: str, snapshot: Snapshot = GROUPS) -> Snapshot:
    """Return the swarm after the provider has named these groups of a person."""
    return after(*plan_group_sync(get_teams(snapshot.cluster), person, groups), snapshot=snapshot)


def test_people_have_the_highest_of_their_own_role_and_those_of_their_groups() -> None:
    ann, bob = (get_teams(entered(name, "dev", "sales").cluster).get_roles(name) for name in ("ann", "bob"))
    assert ann == bob == {"bank": "view", "shop": "deploy"}
    scope = get_user_scope(entered("ann", "ops").cluster, "ann")
    assert scope is not None
    assert scope.is_admin


def test_a_group_that_the_provider_no_longer_names_is_left_and_other_roles_stay() -> None:
    snapshot = entered("ann", "ops", snapshot=entered("ann", "dev"))
    assert get_teams(snapshot.cluster).get_roles("ann") == {"shop": "admin"}
    assert get_teams(entered("ann", snapshot=snapshot).cluster).get_roles("ann") == {"shop": "view"}


def test_a_group_without_a_team_is_forgotten() -> None:
    snapshot = after(
        PutMember(team="shop", user=DEV), RemoveTeam(name="bank"), snapshot=entered("bob", "dev")
    )
    assert [team.name for team in get_teams(snapshot.cluster).teams] == [OPS, "shop"]


def test_nobody_comes_as_a_group() -> None:
    assert get_user_scope(GROUPS.cluster, OPS) is None
    with raises_code(InvalidArgument, "group_not_allowed", name="group:ops"):
        after(PutToken(token=Token(id="t", user=OPS)), snapshot=GROUPS)
    with pytest.raises(Conflict):
        after(PutTeam(team=Team(name=OPS), is_new=True), snapshot=GROUPS)
    for name in ("group:", "group: ", "group:a\n", f"group:{'a' * 200}", "groups:a"):
        with raises_code(ShoalError, "invalid_value", field="Person"):
            after(PutMember(team="shop", user=name, role=TeamRole.VIEW))


def test_a_group_counts_for_12_hours_after_a_sign_in_at_the_provider() -> None:
    snapshot = entered("bob", "dev", snapshot=entered("ann", "dev"))
    assert snapshot.cluster is not None
    accounts = Accounts(
        identities=tuple(
            Identity(id=name, user=name, issuer="https://id", subject=name, created_at=at)
            for name, at in (("ann", 0), ("bob", DAY))
        )
    )
    known = snapshot_with(
        replace(snapshot.cluster, teams=replace(get_teams(snapshot.cluster), accounts=accounts))
    )
    assert expire_group_memberships(known, SSO_LIFETIME - 1) == ()
    later = apply_changes(known, *expire_group_memberships(known, SSO_LIFETIME))
    assert get_teams(later.cluster).get_roles("ann") == {"shop": "view"}
    assert get_teams(later.cluster).get_roles("bob") == {"bank": "view", "shop": "deploy"}


def test_only_sso_sessions_of_the_previous_release_are_shortened():
    tokens = tuple(
        Token(id=method, user="ann", created_at=DAY, expires_at=31 * DAY, session=Session(by=method))
        for method in ("sso", "password")
    )
    accounts = Accounts(identities=(Identity(id="sso", user="ann", issuer="https://id", subject="ann"),))
    snapshot = snapshot_with(new_cluster(teams=Teams(tokens=tokens, accounts=accounts)))
    snapshot = apply_changes(snapshot, *shorten_sso_sessions(snapshot))
    assert [token.expires_at for token in snapshot.cluster.teams.tokens] == [DAY + SSO_LIFETIME, 31 * DAY]
    assert shorten_sso_sessions(snapshot) == ()

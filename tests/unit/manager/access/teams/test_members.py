"""The lead of a team chooses its people, and gets no other rights by that."""

import pytest
from msgspec.structs import replace

from manager.access.teams.admission import authorize_changes
from manager.controlapi.control import admit
from manager.store.snapshot import Snapshot
from shoal_common.api.access.teams import (
    PutMember,
    PutReceivers,
    PutTeam,
    RemoveTeam,
    RemoveUser,
    TeamChange,
    TeamRole,
)
from shoal_common.api.changes import Put
from shoal_common.api.commands import ChangeTeams
from shoal_common.api.errors import Forbidden, InvalidArgument
from testkit.assertions import raises_code
from tests.unit.manager.access.teams.test_scope import BANK, SHOP, ask, scope, swarm

LED = replace(SHOP, members={**SHOP.members, "kim": TeamRole.LEAD, "roy": TeamRole.ADMIN})


SLACK = "https://hooks.slack.com/services/T/B/X"


def changed(person: str, change: TeamChange) -> Snapshot:
    return ask(swarm(LED, BANK), person, ChangeTeams(request_id="r", change=change))


def member(name: str, rights: TeamRole | None = None, *, team: str = "shop") -> PutMember:
    return PutMember(team=team, user=name, role=rights)


@pytest.mark.parametrize("rights", [TeamRole.VIEW, TeamRole.DEPLOY, TeamRole.LEAD, None])
def test_a_lead_adds_and_removes_people(rights: TeamRole | None) -> None:
    after = changed("kim", member("ann", rights))
    assert after.cluster is not None
    assert after.cluster.teams is not None
    shop = after.cluster.teams.get_team("shop")
    assert shop is not None
    assert shop.members.get("ann") is rights


def test_a_lead_has_a_public_service_notified_and_keeps_what_administrators_chose() -> None:
    inside = "https://chat.internal/hook"
    snapshot = swarm(replace(LED, notify=(inside,)), BANK)
    both = PutReceivers(team="shop", notify=(inside, f"deploys={SLACK}"))
    after = ask(snapshot, "kim", ChangeTeams(request_id="r", change=both))
    assert after.cluster is not None
    assert after.cluster.teams is not None
    assert [team.notify for team in after.cluster.teams.teams if team.notify] == [both.notify]


@pytest.mark.parametrize(
    ("person", "change", "code"),
    [
        ("kim", member("kim", TeamRole.ADMIN), "admin_required"),
        ("kim", member("roy"), "admin_required"),
        ("kim", member("roy", TeamRole.VIEW), "admin_required"),
        ("kim", member("group:all", TeamRole.VIEW), "admin_required"),
        ("kim", member("kim", TeamRole.VIEW, team="bank"), "team_lead_required"),
        ("kim", member("kim", TeamRole.VIEW, team="unknown"), "team_lead_required"),
        (
            "kim",
            PutReceivers(team="shop", notify=("http://127.0.0.1:2375/containers/x/start",)),
            "receiver_not_allowed",
        ),
        (
            "kim",
            PutReceivers(team="shop", notify=("https://hooks.slack.com:8443/x",)),
            "receiver_not_allowed",
        ),
        (
            "kim",
            PutReceivers(team="shop", notify=("https://hooks.slack.com@10.0.0.1/x",)),
            "receiver_not_allowed",
        ),
        ("kim", PutReceivers(team="shop", notify=("secret:shop_chat",)), "receiver_not_allowed"),
        ("kim", PutReceivers(team="bank", notify=()), "team_lead_required"),
        ("ann", PutReceivers(team="shop", notify=(SLACK,)), "team_lead_required"),
        ("kim", PutTeam(team=replace(LED, limit_cpu=1)), "team_lead_required"),
        ("kim", RemoveTeam(name="shop"), "team_lead_required"),
        ("kim", RemoveUser(user="ann"), "team_lead_required"),
        ("ann", member("zoe", TeamRole.VIEW), "team_lead_required"),
        ("eve", member("eve", TeamRole.DEPLOY), "team_lead_required"),
    ],
)
def test_all_else_stays_with_administrators(person: str, change: TeamChange, code: str) -> None:
    with raises_code(Forbidden, code):
        changed(person, change)


def test_what_would_be_stored_is_checked_too() -> None:
    """Whatever the command was."""
    snapshot = swarm(LED, BANK)
    cluster = snapshot.cluster
    assert cluster is not None
    assert cluster.teams is not None
    more = replace(cluster.teams, teams=(replace(LED, limit_cpu=1), BANK))
    other = replace(cluster.teams, teams=(LED, replace(BANK, members={"kim": TeamRole.VIEW})))
    boss = replace(cluster.teams, teams=(replace(LED, members={"kim": TeamRole.ADMIN}), BANK))
    for after in (
        replace(cluster, teams=more),
        replace(cluster, teams=other),
        replace(cluster, teams=boss),
        replace(cluster, unlock_key="mine"),
    ):
        with raises_code(Forbidden, "admin_required"):
            authorize_changes(snapshot, scope(snapshot, "kim"), [Put(object=after)])


@pytest.mark.parametrize(
    "entry", ["nonsense", "secret:shop_chat", "https://chat.internal/a b", "https://a/\r\nX: y"]
)
def test_receivers_of_a_team_are_addresses(entry: str) -> None:
    change = PutReceivers(team="shop", notify=(entry,))
    with pytest.raises(InvalidArgument):
        admit(swarm(LED, BANK), ChangeTeams(request_id="r", change=change))

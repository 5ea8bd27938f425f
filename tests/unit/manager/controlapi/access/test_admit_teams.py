"""Each credential of a person can be listed and ended alone, and an unknown name is never removed."""

import pytest
from msgspec.structs import replace

from manager.ca.bootstrap import with_initial_settings
from manager.controlapi.access.teams import apply_team_change
from manager.controlapi.control import admit
from shoal_common.api.access.teams import (
    PutCertificate,
    PutMember,
    PutTeam,
    PutToken,
    RemoveTeam,
    RemoveUser,
    RevokeCredential,
    Team,
    TeamChange,
    TeamRole,
    Teams,
    Token,
    UserCertificate,
)
from shoal_common.api.cluster_spec import ClusterSpec, DispatcherConfig
from shoal_common.api.commands import AttributedCommand, ChangeTeams, UpdateCluster
from shoal_common.api.errors import Conflict, FailedPrecondition, InvalidArgument, NotFound
from shoal_common.api.objects import Node, Service
from shoal_common.api.specs import SECOND, ServiceSpec
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes, new_cluster, snapshot_with
from tests.remedies.admission import status

DAY = 24 * 3600 * SECOND
TEAMS = Teams(
    teams=(Team(name="shop", stacks=("shop",), members={"ann": TeamRole.DEPLOY, "eve": TeamRole.VIEW}),)
)


def after(*changes: TeamChange) -> Teams:
    teams = TEAMS
    for change in changes:
        teams = apply_team_change(teams, change)
    return teams


def given(name: str, *, person: str = "ann", at: int = 0, days: int = 90) -> PutCertificate:
    return PutCertificate(
        certificate=UserCertificate(id=name, user=person, created_at=at, expires_at=at + days * DAY)
    )


def test_one_credential_ends_alone() -> None:
    token = PutToken(token=Token(id="t", user="ann"))
    lost = after(token, given("laptop"), given("phone"), RevokeCredential(id="laptop", at=1))
    assert [one.id for one in lost.credentials] == ["t", "phone"]
    assert [one.id for one in apply_team_change(lost, RevokeCredential(id="t")).credentials] == ["phone"]
    assert lost.teams == TEAMS.teams
    with pytest.raises(NotFound):
        apply_team_change(lost, RevokeCredential(id="laptop", at=2))


def test_a_certificate_can_replace_all_earlier_ones_of_its_person() -> None:
    new = PutCertificate(
        certificate=UserCertificate(id="new", user="ann", created_at=5, expires_at=DAY), replaces=True
    )
    teams = after(given("old"), given("other", person="eve"), new)
    assert [one.id for one in teams.issued] == ["other", "new"]
    assert teams.revoked == {"ann": 5}  # also those that an earlier version did not list


@pytest.mark.parametrize(("name", "told"), [("Ann", r"\bann\b"), ("bob", "shoal user ls")])
def test_nobody_can_be_removed_who_is_not_there(name: str, told: str) -> None:
    with raises_code(NotFound, "not_found", kind="user", name=name) as caught:
        after(RemoveUser(user=name, at=1))
    caught.match(told)


def test_nobody_is_added_beside_a_person_of_the_same_name() -> None:
    """People who sign in with a phone type `Ann` and mean ann."""
    with raises_code(Conflict, "already_exists", kind="user", name="ann"):
        after(PutMember(team="shop", user="Ann", role=TeamRole.VIEW))
    for change in (given("x", person="Ann"), PutToken(token=Token(id="t", user="Ann"))):
        with raises_code(NotFound, "not_found", kind="user", name="Ann") as caught:
            after(change)
        caught.match(r"\bann\b")
    # An earlier version let both in.
    both = replace(
        TEAMS, teams=(replace(TEAMS.teams[0], members={"ann": TeamRole.VIEW, "Ann": TeamRole.VIEW}),)
    )
    assert apply_team_change(both, PutMember(team="shop", user="Ann", role=TeamRole.DEPLOY)) != both
    assert apply_team_change(both, PutMember(team="shop", user="Ann")).users == {"ann"}


def test_the_record_says_who_got_and_lost_access() -> None:
    snapshot = snapshot_with(new_cluster(teams=TEAMS), Node(id="n"))
    for number, change in enumerate((given("a" * 20), given("b"), RevokeCredential(id="a" * 20, at=1))):
        snapshot = apply_changes(
            snapshot,
            *admit(
                snapshot,
                AttributedCommand(
                    by="root on m1", command=ChangeTeams(request_id=str(number), change=change)
                ),
            ).changes,
        )
    assert [deed.action for _, deed in sorted(snapshot.audit_log.items())] == [
        "user cert ann",
        "user cert ann",
        f"user revoke {'a' * 12} (user ann)",
    ]


@pytest.mark.parametrize(
    ("changes", "at", "told"),
    [
        ((given("1"),), 75 * DAY, False),
        ((given("1"),), 77 * DAY, True),
        ((given("1"),), 91 * DAY, False),  # it is over
        ((given("1"), given("2", at=10 * DAY)), 77 * DAY, False),  # the person has a newer one
        ((given("1", days=7),), DAY, False),  # who asked for a week knows
    ],
)
def test_a_certificate_is_a_problem_before_it_expires(
    changes: tuple[TeamChange, ...], at: int, *, told: bool
) -> None:
    snapshot = snapshot_with(new_cluster(teams=after(*changes)), Node(id="n"))
    found = [one.title for one in status(snapshot, at=at).problems if one.type_key.startswith("person")]
    assert [" ann" in title and "1970-04-01" in title for title in found] == ([True] if told else [])


def test_whoever_takes_running_stacks_from_a_team_is_told() -> None:
    """By another list of stacks, or for a team with a longer name for them."""
    shop = Team(name="shop", stacks=("shop", "shop-*"))
    names = ("shop_web", "shop-a_web", "shop-pay_web", "rest")
    snapshot = snapshot_with(
        new_cluster(teams=Teams(teams=(shop,))),
        *(Service(id=name, spec=ServiceSpec(name=name)) for name in names),
    )

    def told(team: Team, *, is_new: bool = False) -> tuple[str, ...]:
        return admit(snapshot, ChangeTeams(request_id="r", change=PutTeam(team=team, is_new=is_new))).warnings

    (lost,) = told(replace(shop, stacks=("shop-pay", "shop-new")))
    assert "shop, shop-a" in lost
    assert "shop-pay" not in lost
    assert lost.endswith("`shoal team update --stack-add shop --stack-add shop-a shop`")
    (lost,) = told(Team(name="pay", stacks=("shop-pay",)), is_new=True)
    assert lost.endswith("`shoal team update --stack-add shop-pay shop`")
    assert not told(replace(shop, stacks=("shop*", "more")))


def sign(snapshot, change, by="root on m1"):
    return admit(snapshot, AttributedCommand(by=by, command=ChangeTeams(request_id="r", change=change)))


def test_sharing_a_stack_with_another_team_warns_once():
    snapshot = snapshot_with(new_cluster(teams=TEAMS))
    second = Team(name="second", stacks=("blog", "shop"))
    created = sign(snapshot, PutTeam(team=second, is_new=True))
    (warning,) = created.warnings
    assert "team shop" in warning
    assert "blog" not in warning
    update = ChangeTeams(request_id="r2", change=PutTeam(team=replace(second, limit_cpu=10**9)))
    assert not admit(apply_changes(snapshot, *created.changes), update).warnings


def test_the_audit_log_has_the_changed_settings_of_a_team():
    team = replace(TEAMS.teams[0], stacks=("shop", "blog"), limit_memory=2 << 30)
    entry = sign(snapshot_with(new_cluster(teams=TEAMS)), PutTeam(team=team)).changes[-1]
    assert entry.action == "team update shop stacks=shop,blog limit-memory=2048MiB"


def test_the_audit_log_has_the_changed_settings_of_the_swarm_without_credentials():
    before = ClusterSpec(labels={"io.shoal.rebalance": "2", "io.shoal.share-images": "true"})
    labels = {
        "io.shoal.share-images": "true",
        "io.shoal.allow-privileged": "false",
        "io.shoal.notify": "https://hooks.slack.com/services/T1/B1/hunter2",
        "io.shoal.acme-email": "ops@example.org",
        "io.shoal.acme-server": "https://ann:hunter2@ca.example.org/acme?key=hunter2",
        "token": "hunter2",
    }
    spec = with_initial_settings(
        ClusterSpec(labels=labels, dispatcher=DispatcherConfig(heartbeat_period=5 * SECOND))
    )
    snapshot = snapshot_with(new_cluster(spec=before))
    command = UpdateCluster(request_id="r", version=snapshot.version, spec=spec)
    words = admit(snapshot, AttributedCommand(by="root on m1", command=command)).changes[-1].action.split()
    assert words[:2] == ["swarm", "update"]
    assert {word.partition("=")[0] for word in words[2:] if "=" in word} == {
        *(
            "dispatcher-heartbeat",
            "acme-email",
            "acme-server",
            "allow-privileged",
            "notify",
            "rebalance",
            "token",
        )
    }
    assert {"dispatcher-heartbeat=5s", "allow-privileged=false", "rebalance="} <= set(words)
    assert "hunter2" not in " ".join(words)


@pytest.mark.parametrize(
    "change",
    [
        RemoveUser(user="ann", at=1),
        RemoveTeam(name="ops"),
        PutMember(team="ops", user="ann"),
        PutMember(team="ops", user="ann", role=TeamRole.LEAD),
    ],
)
def test_the_only_administrator_cannot_give_up_the_role(change):
    ops = Team(name="ops", members={"ann": TeamRole.ADMIN})
    teams = replace(TEAMS, teams=(ops, *TEAMS.teams))
    snapshot, ann = snapshot_with(new_cluster(teams=teams)), "ann from 192.0.2.7 on m1"
    with raises_code(FailedPrecondition, "last_admin", user="ann"):
        sign(snapshot, change, ann)
    assert sign(snapshot, change).changes
    two = apply_team_change(teams, PutMember(team="shop", user="eve", role=TeamRole.ADMIN))
    assert sign(snapshot_with(new_cluster(teams=two)), change, ann).changes


def test_an_administrator_by_group_cannot_remove_that_group():
    group = Team(name="group:ops", members={"ann": TeamRole.VIEW})
    snapshot = snapshot_with(
        new_cluster(teams=Teams(teams=(group, Team(name="ops", members={"group:ops": TeamRole.ADMIN}))))
    )
    with raises_code(FailedPrecondition, "last_admin", user="ann"):
        sign(snapshot, PutMember(team="ops", user="group:ops"), "ann on m1")
    assert sign(snapshot, PutMember(team="group:ops", user="ann"), "https://id.example.org on m1").changes


def test_only_the_local_part_of_an_address_may_have_a_plus_or_an_apostrophe():
    address = "o'hara+ops@example.org"
    assert address in after(PutMember(team="shop", user=address, role=TeamRole.VIEW)).users
    for name in ("o'hara", "a@b+c.org", "+a@example.org"):
        with pytest.raises(InvalidArgument):
            after(PutMember(team="shop", user=name, role=TeamRole.VIEW))
    with pytest.raises(InvalidArgument):
        after(PutTeam(team=Team(name=address), is_new=True))

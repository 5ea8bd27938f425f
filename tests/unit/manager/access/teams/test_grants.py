"""Assigning a running stack lists what is restricted, and a grant opens exactly what the stack uses."""

from itertools import count

import pytest
from msgspec.structs import replace

from manager.access.teams.grants import list_missing_grants
from manager.access.teams.scope import filter_snapshot, get_user_scope
from manager.access.teams.services import check_log_access
from manager.access.teams.variables import check_variable_access
from manager.controlapi.control import admit
from shoal_common.api.access.teams import ChangeGrants, PutTeam
from shoal_common.api.changes import Put
from shoal_common.api.commands import (
    AttributedCommand,
    ChangeTeams,
    CreateService,
    RemoveConfig,
    RemoveSecret,
    RemoveService,
    UpdateSecret,
)
from shoal_common.api.errors import FeatureLevelTooLow, Forbidden, NotFound
from shoal_common.api.features import LEVEL_3_0
from shoal_common.api.objects import Network, Secret
from shoal_common.api.secret_references import FileTarget
from shoal_common.api.specs import (
    ConfigReference,
    ContainerSpec,
    LogDriver,
    Mount,
    NetworkAttachmentConfig,
    NetworkSpec,
    SecretReference,
    SecretSpec,
)
from shoal_common.api.stacks.variables import Environment
from testkit.assertions import mentions, raises_code
from testkit.snapshots import apply_changes
from tests.unit.manager.access.teams.test_cluster_secrets import configure
from tests.unit.manager.access.teams.test_scope import SHOP, ask, made, service, swarm

SYSLOG = LogDriver(name="syslog", options={"syslog-address": "tcp://ann:swordfish@logs.example.org:514"})
OWNER = replace(SHOP, stacks=("shop", "prod"))
_ids = map(str, count())


def build_spec(name="prod_db", secret="db_password", log_driver=SYSLOG, **container):
    secrets = (SecretReference(secret_id=f"id-{secret}", secret_name=secret, file=FileTarget(name="key")),)
    configs = (ConfigReference(config_id="c-bank", config_name="bank_conf", file=FileTarget(name="conf")),)
    mounts = (Mount(type="volume", source=f"{name}-data", target="/data"),)
    settings = {"image": "app", "secrets": secrets, "configs": configs, "mounts": mounts, **container}
    return service(name, name.partition("_")[0], container=ContainerSpec(**settings), log_driver=log_driver)


def run(snapshot, command):
    admission = admit(snapshot, AttributedCommand(by="root", command=command))
    return apply_changes(snapshot, *admission.changes), admission.warnings


def change(snapshot, team_change):
    return run(snapshot, ChangeTeams(request_id=next(_ids), change=team_change))


def existing(*specs):
    secrets = (
        Secret(id=f"id-{name}", spec=SecretSpec(name=name, data=b"1")) for name in ("db_password", "other")
    )
    network = Network(id="w-proxy", spec=NetworkSpec(name="proxy"))
    snapshot = apply_changes(swarm(), *(Put(object=item) for item in (*secrets, network)))
    for spec in (build_spec(), *specs):
        snapshot, _ = run(snapshot, CreateService(id=spec.name, spec=spec))
    return snapshot


def grant(snapshot):
    missing = list_missing_grants(snapshot, snapshot.cluster.teams.get_team("shop"), ["prod"])
    return change(snapshot, ChangeGrants(team="shop", added=tuple(missing)))


def assigned(*specs):
    return change(existing(*specs), PutTeam(team=OWNER))[0]


def granted():
    return grant(assigned())[0]


def list_grants(snapshot):
    return [(item.kind, item.name) for item in snapshot.cluster.teams.get_team("shop").grants]


def test_assignment_lists_what_a_grant_opens_and_what_stays_restricted():
    proxy = service("prod_proxy", "prod", networks=(NetworkAttachmentConfig(target="w-proxy"),))
    snapshot = existing(proxy, service("prod_plain", "prod"), build_spec("bank_app"))
    snapshot, (grantable, remaining) = change(snapshot, PutTeam(team=OWNER))
    assert mentions(grantable, "prod_db", "db_password", "bank_conf", "syslog@logs.example.org:514")
    assert "also used by bank" in grantable
    assert "shoal team grant shop prod" in grantable
    assert mentions(remaining, "prod_proxy", "network proxy")
    assert not any(text in grantable + remaining for text in ("prod_plain", "swordfish"))
    assert list_grants(snapshot) == []
    assert not change(snapshot, PutTeam(team=replace(OWNER, limit_cpu=1)))[1]


def test_grant_opens_deployments_and_logs_and_changes_no_service():
    before = assigned()
    after, viewer = grant(before)[0], lambda snapshot: get_user_scope(snapshot.cluster, "eve")
    with raises_code(Forbidden, "restricted_option"):
        ask(before, "ann", made(build_spec("prod_new")))
    with raises_code(Forbidden, "logs_access_denied"):
        check_log_access(before, viewer(before), before.services["prod_db"])
    ask(
        after,
        "ann",
        made(build_spec("prod_new", log_driver=replace(SYSLOG, options={**SYSLOG.options, "tag": "x"}))),
    )
    check_log_access(after, viewer(after), after.services["prod_db"])
    view = filter_snapshot(after, viewer(after))
    assert (set(view.secrets), set(view.configs)) == ({"x-shop", "id-db_password"}, {"c-bank"})
    assert after.services is before.services
    assert viewer(after).permissions_key != viewer(before).permissions_key
    assert "db_password" in after.audit_log[after.audit_log_end - 1].action


@pytest.mark.parametrize(
    ("user", "spec"),
    [
        ("ann", build_spec("prod_new", secret="other")),
        (
            "ann",
            build_spec(
                "prod_new", log_driver=replace(SYSLOG, options={"syslog-address": "tcp://localhost:1"})
            ),
        ),
        (
            "ann",
            build_spec(
                "prod_new", log_driver=replace(SYSLOG, options={**SYSLOG.options, "syslog-tls-key": "/k"})
            ),
        ),
        ("ann", build_spec("prod_new", log_driver=replace(SYSLOG, name="gelf"))),
        ("ann", build_spec("prod_new", log_driver=LogDriver(name="syslog"))),
        ("bob", build_spec("bank_new", log_driver=None)),
        ("bob", build_spec("bank_new", secrets=())),
    ],
)
def test_grant_opens_nothing_else(user, spec):
    with raises_code(Forbidden, "restricted_option"):
        ask(granted(), user, made(spec))


def test_member_cannot_change_or_remove_what_was_granted_or_grant_more():
    snapshot = granted()
    secret = snapshot.secrets["id-db_password"]
    for command in (
        UpdateSecret(
            request_id="r", id=secret.id, version=secret.version, spec=replace(secret.spec, data=b"2")
        ),
        RemoveSecret(id=secret.id, force=True),
        RemoveConfig(id="c-bank", force=True),
    ):
        with raises_code(Forbidden, "admin_required"):
            ask(snapshot, "ann", command)
    with raises_code(Forbidden, "team_lead_required"):
        ask(snapshot, "ann", ChangeTeams(request_id="r", change=ChangeGrants(team="shop")))


def test_secret_of_a_cluster_setting_is_not_granted_and_overrides_a_grant():
    before = grant(configure(assigned(), "backup-keys", "db_password"))[0]
    assert ("secret", "db_password") not in list_grants(before)
    after = configure(granted(), "backup-keys", "db_password")
    assert "id-db_password" not in filter_snapshot(after, get_user_scope(after.cluster, "ann")).secrets
    with raises_code(Forbidden, "restricted_option", reason="foreign_reference"):
        ask(after, "ann", made(build_spec("prod_new")))


def test_member_can_remove_the_service_and_deploy_it_again_with_its_volume():
    ask(ask(granted(), "ann", RemoveService(id="prod_db")), "ann", made(build_spec()))


def test_grant_lasts_until_it_is_removed_or_the_team_loses_the_stack():
    snapshot = granted()
    assert list_grants(change(snapshot, PutTeam(team=replace(OWNER, limit_cpu=1)))[0]) == list_grants(
        snapshot
    )
    assert list_grants(change(snapshot, PutTeam(team=SHOP))[0]) == []
    revoked, _ = change(snapshot, ChangeGrants(team="shop", removed=("db_password",)))
    assert list_grants(revoked) == [("config", "bank_conf"), ("log", "syslog@logs.example.org:514")]
    with raises_code(Forbidden, "restricted_option", reason="foreign_reference"):
        ask(revoked, "ann", made(build_spec("prod_new")))
    with pytest.raises(NotFound):
        change(revoked, ChangeGrants(team="shop", removed=("db_password",)))


def test_grant_opens_stored_variables_only_if_no_restriction_remains():
    stored = Put(object=Environment(id="prod", values={"KEY": b"1"}, is_restricted=True))
    opened, warnings = grant(apply_changes(assigned(), stored))
    check_variable_access(opened, "prod")
    assert mentions(warnings[0], "prod")
    agent = build_spec("prod_agent", mounts=(Mount(type="bind", source="/", target="/host"),))
    closed, _ = grant(apply_changes(assigned(agent), stored))
    assert closed.environments["prod"].is_restricted


def test_grant_waits_for_the_upgrade_of_all_managers():
    snapshot = assigned()
    earlier = Put(
        object=replace(snapshot.cluster, feature_level=LEVEL_3_0 - 1), base=snapshot.cluster.version
    )
    with pytest.raises(FeatureLevelTooLow):
        grant(apply_changes(snapshot, earlier))

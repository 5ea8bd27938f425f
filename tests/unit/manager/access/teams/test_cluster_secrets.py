"""A secret that a cluster setting uses belongs to no team, whatever its name and labels."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from manager.access.teams.scope import filter_snapshot, get_user_scope
from manager.access.teams.services import check_log_access, is_restricted
from manager.controlapi.audit import build_audit_entry
from manager.controlapi.control import admit
from node_agent.docker_api.resources.events.event_merge import Actor, Event
from node_agent.docker_api.teams.swarm import TeamSwarm
from shoal_common.api.changes import AuditEntry, Put
from shoal_common.api.cluster_settings import CLUSTER_SETTINGS, LABELS, SettingKind
from shoal_common.api.commands import AttributedCommand, CreateSecret, RemoveSecret, UpdateSecret
from shoal_common.api.errors import Forbidden, NotFound
from shoal_common.api.specs import STACK_LABEL, SecretSpec
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes
from tests.unit.manager.access.teams.test_scope import SHOP, ask, made, swarm, with_secret

WITH_SECRET = {
    "acme-dns": "cloudflare={}",
    "acme-eab": "{}",
    "backup-keys": "{}",
    "backup-ssh-key": "{}",
    "dns-provider": "cloudflare={}",
    "notify": "secret:{}",
    "sign-in-provider": "issuer=https://id.example.org,client=shoal,secret={}",
}
WITHOUT_SECRET = {
    *("acme-email", "acme-retry", "acme-root", "acme-server", "allow-host-paths", "auto-update-at"),
    *("backup-known-hosts", "backup-repository", "console", "default-addr-pool", "dns-adopt", "dns-failover"),
    *("keep-logs", "node-down-after", "rebalance", "snapshot-every", "snapshot-keep", "snapshot-key"),
    *("snapshot-to", "traefik-files", "web-address", "web-balancers", "web-nodes", "wireguard-mtu"),
    "carry-limit",
}
every_setting = pytest.mark.parametrize("setting", WITH_SECRET)


def configure(snapshot, setting, secret="shop_key"):
    cluster = snapshot.cluster
    spec = replace(cluster.spec, labels={LABELS[setting]: WITH_SECRET[setting].format(secret)})
    return apply_changes(snapshot, Put(object=replace(cluster, spec=spec), base=cluster.version))


def test_every_setting_is_classified():
    names = {row.name for row in CLUSTER_SETTINGS.values() if row.kind is not SettingKind.SWITCH}
    assert names == WITH_SECRET.keys() | WITHOUT_SECRET


@every_setting
def test_member_cannot_see_mount_update_or_remove_the_secret(setting):
    snapshot = configure(swarm(), setting)
    secret, scope = snapshot.secrets["x-shop"], get_user_scope(snapshot.cluster, "ann")
    assert (len(filter_snapshot(swarm(), scope).secrets), len(filter_snapshot(snapshot, scope).secrets)) == (
        1,
        0,
    )
    with raises_code(Forbidden, "restricted_option", reason="foreign_reference"):
        ask(snapshot, "ann", made(with_secret("shop_key", "x-shop")))
    relabeled = replace(secret.spec, labels={STACK_LABEL: "shop"})
    for command in (
        UpdateSecret(request_id="r", id="x-shop", version=secret.version, spec=relabeled),
        RemoveSecret(id="x-shop", force=True),
    ):
        with pytest.raises(NotFound):
            ask(snapshot, "ann", command)
        assert build_audit_entry(snapshot, command, "root").stack == ""


@every_setting
def test_member_cannot_supply_a_secret_that_the_setting_lacks(setting):
    spec = SecretSpec(name="shop_next", labels={STACK_LABEL: "shop"}, data=b"1")
    with raises_code(Forbidden, "admin_required", name="shop_next"):
        ask(configure(swarm(), setting, "shop_next"), "ann", CreateSecret(id="new", spec=spec))


def test_service_that_already_mounts_the_secret_becomes_restricted():
    snapshot = configure(ask(swarm(), "ann", made(with_secret("shop_key", "x-shop"))), "backup-keys")
    scope, service = get_user_scope(snapshot.cluster, "ann"), snapshot.services["new"]
    assert is_restricted(snapshot, scope, service)
    with raises_code(Forbidden, "logs_access_denied"):
        check_log_access(snapshot, scope, service)


def run_as_root(snapshot, command):
    return apply_changes(snapshot, *admit(snapshot, AttributedCommand(by="root", command=command)).changes)


def read_audit_log(snapshot):
    view = filter_snapshot(snapshot, get_user_scope(snapshot.cluster, "ann"))
    return [entry.action for entry in view.audit_log.values()]


@every_setting
def test_member_reads_no_audit_entry_from_before_the_setting(setting):
    snapshot = run_as_root(swarm(), CreateSecret(id="new", spec=SecretSpec(name="shop_next", data=b"1")))
    assert read_audit_log(snapshot) == ["secret create shop_next"]
    assert read_audit_log(configure(snapshot, setting, "shop_next")) == []


def test_secret_without_a_stack_is_not_recorded_under_its_own_name():
    snapshot, spec = swarm(replace(SHOP, stacks=("notify-*",))), SecretSpec(name="notify-ntfy.sh", data=b"1")
    for command in (CreateSecret(id="new", spec=spec), RemoveSecret(id="new", request_id="r")):
        snapshot = run_as_root(snapshot, command)
    assert [entry.stack for entry in snapshot.audit_log.values()] == ["", ""]
    recorded_by_2_0 = AuditEntry(actor="root", action=f"secret rm {spec.name}", stack=spec.name)
    assert read_audit_log(apply_changes(snapshot, recorded_by_2_0)) == []


@pytest.mark.parametrize(("name", "is_visible"), [("notify-ntfy.sh", False), ("notify-app_key", True)])
def test_events_of_a_removed_secret_follow_the_same_rule(name, is_visible):
    snapshot = swarm(replace(SHOP, stacks=("notify-*",)))
    member = TeamSwarm(
        SimpleNamespace(local_snapshot=lambda: snapshot), get_user_scope(snapshot.cluster, "ann")
    )
    event = Event(
        type="secret", action="remove", actor=Actor(id="gone", attributes={"name": name}), time_nano=1
    )
    assert (member.filter_event(event) is not None) is is_visible

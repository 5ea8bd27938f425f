"""Removing a restricted service does not give its volumes to a team, and takes none of the team's own."""

from itertools import count

import pytest
from msgspec.structs import replace

from manager.access.teams.former_owners import record_former_owners
from manager.controlapi.control import admit
from manager.orchestrator.plan import plan
from manager.orchestrator.volatile_state import ClockReading, VolatileState
from shoal_common.api.access.teams import TeamRole
from shoal_common.api.changes import Put, Remove
from shoal_common.api.commands import AsUser, CreateService, RemoveService, UpdateService
from shoal_common.api.errors import Forbidden
from shoal_common.api.objects import Service, Volume
from shoal_common.api.services.hooks import HookRun
from shoal_common.api.specs import UpdateConfig
from shoal_common.api.states import Kind, UpdateState
from shoal_common.api.storage.volumes import VolumeOwner
from testkit.assertions import raises_code
from testkit.samples.populated_objects import filled
from tests.unit.node_agent.docker_api.teams.access_rig import (
    BANK,
    DATA_NODE,
    SHOP,
    build_history,
    commit,
    mount,
    to_spec,
    update,
)

HOST_MOUNT = {"Type": "bind", "Source": "/etc", "Target": "/host"}


def run(snapshot, command, user=""):
    return commit(
        snapshot, admit(snapshot, AsUser(person=user, command=command) if user else command).changes
    )


def create(key, source, *more, **container):
    mounts = [{**mount(source), "Target": "/data"}, *more]
    return CreateService(id=key, spec=to_spec(SHOP.spec(key, Mounts=mounts, **container)))


def after_removal(command, snapshot=None):
    snapshot = run(snapshot or build_history()[-1], command)
    return run(snapshot, RemoveService(id=command.id), "deployer")


def check_reserved(snapshot, command, user="deployer"):
    with raises_code(Forbidden, "restricted_option", reason="reserved_volume"):
        run(snapshot, command, user)


@pytest.mark.parametrize(
    ("used", "requested"),
    [
        ("shop_keys", "shop_keys"),
        ("shop_keys", "shop_keys.2"),
        ("shop_keys1", "shop_keys{{.Task.Slot}}"),
        ("shop_keys{{.Task.Slot}}", "shop_keys1"),
        ("shop_keys{{.Task.Slot}}", "shop_keys{{.Node.ID}}"),
        ("{{.Service.Name}}", "shop_agent"),
        ("{{ .Service.Name }}-keys", "shop_agent-keys"),
        ("{{.Task.Name}}", "shop_agent.1.abc"),
    ],
)
def test_volume_of_a_removed_restricted_service_cannot_be_mounted(used, requested):
    snapshot = after_removal(create("agent", used, HOST_MOUNT))
    check_reserved(snapshot, create("peek", requested))
    run(snapshot, create("peek", "shop_other"), "deployer")


def test_volume_stays_reserved_when_a_restricted_service_stops_mounting_it():
    snapshot = run(build_history()[-1], create("agent", "shop_keys", HOST_MOUNT))
    spec, version = create("agent", "shop_other", HOST_MOUNT).spec, snapshot.services["agent"].spec_version
    snapshot = run(snapshot, UpdateService(request_id="r", id="agent", version=version, spec=spec))
    check_reserved(snapshot, create("peek", "shop_keys"))


def test_volume_stays_reserved_after_an_automatic_rollback():
    volatile, ids = VolatileState(leader_since=0), map(str, count())

    def reconcile(snapshot, seconds):
        now = ClockReading(monotonic=seconds)
        result = plan(snapshot, timestamp=now, volatile=volatile, generate_id=ids.__next__, keys=["agent"])
        return commit(snapshot, result.changes)

    snapshot = reconcile(run(build_history()[-1], create("agent", "shop_other")), 0)
    spec = create("agent", "shop_keys", HOST_MOUNT).spec
    spec = replace(spec, update_config=UpdateConfig(failure_action="rollback"))
    version = snapshot.services["agent"].spec_version
    snapshot = run(snapshot, UpdateService(request_id="r", id="agent", version=version, spec=spec))
    for seconds in (1, 2, 10_000):  # the update makes no progress
        snapshot = reconcile(snapshot, seconds)
    assert snapshot.services["agent"].update_status.state is UpdateState.ROLLBACK_STARTED
    check_reserved(snapshot, create("peek", "shop_keys"))


def test_pre_start_hook_neither_reserves_nor_releases_a_volume():
    def add_hook(snapshot, *mounts):
        hook = Service(id="hook", spec=create("hook", "shop_keys", *mounts).spec, hook_run=filled(HookRun))
        return commit(snapshot, [Put(object=hook)])

    snapshot, removal = add_hook(build_history()[-1], HOST_MOUNT), (Remove(kind=Kind.SERVICE, id="hook"),)
    assert record_former_owners(snapshot, removal) == removal
    snapshot = after_removal(create("agent", "shop_keys", HOST_MOUNT), add_hook(build_history()[-1]))
    check_reserved(snapshot, create("peek", "shop_keys"))


def test_anonymous_volume_is_not_inherited_by_a_service_with_the_same_name():
    owner = VolumeOwner(project="shop", service_name="shop_agent", slot=1, target="/v")
    snapshot = commit(build_history()[-1], [Put(object=Volume(id="shop_agent.1_v", legacy_owner=owner))])
    snapshot = after_removal(create("agent", "shop_keys", HOST_MOUNT), snapshot)
    check_reserved(snapshot, replace(create("agent", "shop_other"), id="again"))


def test_anonymous_volumes_share_one_reservation_that_outlasts_them():
    volumes = [
        Volume(
            id=f"shop_agent.{slot}_v",
            legacy_owner=VolumeOwner(project="shop", service_name="shop_agent", slot=slot, target="/v"),
        )
        for slot in (1, 2, 3)
    ]
    snapshot = commit(build_history()[-1], [Put(object=volume) for volume in volumes])
    snapshot = after_removal(create("agent", "shop_data", HOST_MOUNT), snapshot)
    earlier = build_history()[-1].cluster.teams.reserved_volumes
    assert len(snapshot.cluster.teams.reserved_volumes) == len(earlier) + 1
    snapshot = commit(snapshot, [Remove(kind=Kind.VOLUME, id=volume.id) for volume in volumes])
    heir = replace(create("agent", "shop_other"), id="again")
    check_reserved(snapshot, heir)
    check_reserved(snapshot, create("peek", "shop_agent.2_v"))
    assert run(snapshot, heir).cluster.teams.reserved_volumes == earlier


def test_volume_that_an_unrestricted_service_still_mounts_is_not_reserved():
    run(after_removal(create("agent", "shop_data", HOST_MOUNT)), create("peek", "shop_data"), "deployer")


@pytest.mark.parametrize(
    ("live", "used"),
    [
        ("shop_own", "shop_own.2"),
        ("shop_own_{{.Task.Slot}}", "shop_own_1"),
        ("shop_own_{{.Node.ID}}", f"shop_own_{DATA_NODE}"),
    ],
)
def test_volume_that_an_unrestricted_service_mounts_by_another_name_is_not_reserved(live, used):
    snapshot = run(build_history()[-1], create("own", live))
    run(after_removal(create("agent", used, HOST_MOUNT), snapshot), create("peek", live), "deployer")


@pytest.mark.parametrize(
    ("live", "used", "requested"),
    [
        ("shop_{{.Task.Slot}}", "shop_keys", "shop_keys"),
        ("shop_{{.Node.ID}}", "shop_keys", "shop_keys"),
        ("shop_{{.Task.ID}}", "shop_keys", "shop_keys"),
        ("shop_keys.2", "shop_keys", "shop_keys"),
        ("shop_keys1", "shop_keys{{.Task.Slot}}", "shop_keys2"),
    ],
)
def test_similar_mount_does_not_release_a_volume(live, used, requested):
    snapshot = run(build_history()[-1], create("own", live))
    check_reserved(after_removal(create("agent", used, HOST_MOUNT), snapshot), create("peek", requested))


def test_only_an_unrestricted_service_hands_a_volume_over():
    snapshot = after_removal(create("agent", "shop_keys", HOST_MOUNT))
    snapshot = after_removal(create("second", "shop_keys", HOST_MOUNT), snapshot)
    check_reserved(snapshot, create("peek", "shop_keys"))
    run(after_removal(create("heir", "shop_keys"), snapshot), create("peek", "shop_keys"), "deployer")


def test_member_of_both_teams_keeps_the_volume_of_a_service_that_spans_them():
    snapshot = build_history()[-1]
    bank, shop = (teams := snapshot.cluster.teams).teams
    bank = replace(bank, members={**bank.members, "lead": TeamRole.DEPLOY})
    snapshot = update(snapshot, snapshot.cluster, teams=replace(teams, teams=(bank, shop)))
    snapshot = after_removal(
        create("agent", "shop_keys", Secrets=[BANK.reference("Secret", "key")]), snapshot
    )
    check_reserved(snapshot, create("peek", "shop_keys"))
    run(snapshot, create("peek", "shop_keys"), "lead")


@pytest.mark.parametrize("is_removed", [False, True])
def test_label_cannot_point_an_existing_mount_at_a_restricted_volume(is_removed):
    command = create("peek", "shop_k{{.Service.Labels.suffix}}")

    def with_suffix(suffix):
        return replace(command.spec, labels={**command.spec.labels, "suffix": suffix})

    snapshot = run(build_history()[-1], replace(command, spec=with_suffix("its")), "deployer")
    agent = create("agent", "shop_keys", HOST_MOUNT)
    snapshot = after_removal(agent, snapshot) if is_removed else run(snapshot, agent)
    change = UpdateService(
        request_id="r", id="peek", version=snapshot.services["peek"].spec_version, spec=command.spec
    )
    run(
        snapshot,
        replace(change, spec=replace(with_suffix("its"), update_config=UpdateConfig(parallelism=2))),
        "deployer",
    )
    with raises_code(
        Forbidden, "restricted_option", reason="reserved_volume" if is_removed else "shared_volume"
    ):
        run(snapshot, replace(change, spec=with_suffix("eys")), "deployer")

"""The API fills in the defaults that Docker does, and a client that sends them back changes nothing."""

import msgspec
import pytest

from manager.controlapi.control import admit, dry_run_command
from node_agent.docker_api.resources.stacks.stack_drift import find_service_drift, to_deployed_service
from node_agent.docker_api.resources.views.views import service_to_json
from shoal_common.api.access.teams import PutMember, PutTeam, Team, TeamRole
from shoal_common.api.commands import AsUser, ChangeTeams, CreateService, UpdateService
from shoal_common.api.specs import STACK_LABEL, RestartPolicy, ServiceSpec
from stack_specs.writing.difference import diff_specs
from testkit.snapshots import new_cluster, snapshot_with
from worker.engines.docker.versions import MAX_API_VERSION

CONTAINER = {"Image": "web", "Labels": {STACK_LABEL: "shop"}, "Ulimits": [{"Name": "core"}]}
SPARSE = {
    "Name": "shop_web",
    "Labels": {STACK_LABEL: "shop"},
    "TaskTemplate": {"ContainerSpec": CONTAINER, "RestartPolicy": {"Window": 10**11}},
    "Mode": {"Replicated": {"Replicas": 2}},
    "EndpointSpec": {},
}
EXPLICIT = SPARSE | {
    "TaskTemplate": {"ContainerSpec": CONTAINER, "RestartPolicy": {"Condition": "any", "MaxAttempts": 0}},
    "EndpointSpec": {"Mode": "vip"},
}
JOB = SPARSE | {"Mode": {"ReplicatedJob": {}}}


def create(spec):
    cluster = snapshot_with(new_cluster())
    return dry_run_command(cluster, CreateService(id="s", spec=msgspec.convert(spec, ServiceSpec)))[0]


def inspect(snapshot, **options):
    return service_to_json(snapshot.services["s"], snapshot, version=MAX_API_VERSION, **options)["Spec"]


def build_update(snapshot, spec):
    return UpdateService(
        request_id="r", id="s", version=snapshot.version, spec=msgspec.convert(spec, ServiceSpec)
    )


def update(snapshot, spec):
    return dry_run_command(snapshot, build_update(snapshot, spec))[0].services["s"]


def test_defaults_are_filled_in_and_are_no_difference_from_the_file():
    shown = inspect(create(SPARSE))
    assert shown["EndpointSpec"] == {"Mode": "vip"}
    assert shown["TaskTemplate"]["RestartPolicy"] == {"Condition": "any", "Window": 10**11, "MaxAttempts": 0}
    assert shown["TaskTemplate"]["ContainerSpec"]["Privileges"]["NoNewPrivileges"] is False
    assert diff_specs(shown, SPARSE) == []


def test_shoal_clients_get_no_default_restart_condition():
    assert "Condition" not in inspect(create(SPARSE), user_agent="shoal")["TaskTemplate"]["RestartPolicy"]


@pytest.mark.parametrize("spec", [SPARSE, EXPLICIT, JOB])
@pytest.mark.parametrize("user_agent", ["Docker-Client", "shoal"])
def test_resubmitted_spec_changes_nothing(spec, user_agent):
    snapshot = create(spec)
    shown = inspect(snapshot, user_agent=user_agent)
    before, after = snapshot.services["s"], update(snapshot, shown)
    assert (after.spec, after.previous_spec, after.job_status) == (before.spec, None, before.job_status)
    assert create(shown).services


def test_inserted_defaults_are_no_drift():
    snapshot = create(SPARSE)
    after = update(snapshot, inspect(snapshot, defaults=True) | {"EndpointSpec": {"Mode": "dnsrr"}})
    changes = find_service_drift(*map(to_deployed_service, (snapshot.services["s"], after)), {})
    assert [change.path for change in changes] == ["EndpointSpec.Mode"]


def test_change_to_a_default_is_applied():
    spec = update(create(SPARSE | {"EndpointSpec": {"Mode": "dnsrr"}}), EXPLICIT).spec
    assert spec.endpoint_spec.mode == "vip"
    assert spec.task_template.restart_policy == RestartPolicy(condition="any", max_attempts=0)


def test_team_member_can_scale_down_a_service_with_host_access():
    container = CONTAINER | {"Mounts": [{"Type": "bind", "Source": "/etc", "Target": "/host"}]}
    snapshot = create(SPARSE | {"TaskTemplate": {"ContainerSpec": container}})
    for change in (
        PutTeam(team=Team(name="shop", stacks=("shop",)), is_new=True),
        PutMember(team="shop", user="ann", role=TeamRole.DEPLOY),
    ):
        snapshot, _ = dry_run_command(snapshot, ChangeTeams(request_id=str(snapshot.version), change=change))
    command = build_update(snapshot, inspect(snapshot) | {"Mode": {"Replicated": {"Replicas": 0}}})
    assert admit(snapshot, AsUser(person="ann", command=command)).changes

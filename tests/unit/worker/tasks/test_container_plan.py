"""Building a task's container plan: name, labels, templates, mounts, secrets and configs."""

import pytest
from msgspec.structs import replace

from shoal_common.api.assignment import AssignedConfig, AssignedSecret
from shoal_common.api.secret_references import ConfigReference, FileTarget, RuntimeTarget, SecretReference
from shoal_common.api.specs import ContainerSpec, Mount
from tests.unit.worker.worker_fixtures import HOST, assigned
from worker.interfaces import SandboxPlan
from worker.tasks.container_plan import (
    InvalidTaskError,
    build_container_labels,
    build_container_plan,
    find_missing_files,
    render_task_files,
)

SECRET = AssignedSecret(id="x1", version=1, name="db", data=b"hush")
CONFIG = AssignedConfig(
    id="f1",
    version=1,
    name="conf",
    data=b'slot={{.Task.Slot}} pass={{secret "pw"}} {{env "A"}}',
    templated=True,
)
SPEC = ContainerSpec(
    image="app",
    env=("A={{.Node.Hostname}}",),
    hostname="{{.Service.Name}}-{{.Task.Slot}}",
    secrets=(
        SecretReference(
            secret_id="x1", secret_name="db", file=FileTarget(name="pw", uid="1000", gid="1001", mode=0o400)
        ),
    ),
    configs=(
        ConfigReference(config_id="f1", config_name="conf", file=FileTarget(name="app.conf", mode=0o444)),
    ),
)
TASK = assigned(spec=SPEC)


def test_container_has_swarm_labels_and_the_cluster_label_cannot_be_overridden() -> None:
    task = assigned(spec=ContainerSpec(image="app", labels={"mine": "1", "shoal.cluster": "forged"}))
    assert build_container_labels(task, HOST) == {
        "mine": "1",
        "com.docker.swarm.node.id": "node1",
        "com.docker.swarm.service.id": "s1",
        "com.docker.swarm.service.name": "web",
        "com.docker.swarm.task": "",
        "com.docker.swarm.task.id": "t1",
        "com.docker.swarm.task.name": "web.1.t1",
        "shoal.cluster": "c1",
    }


def test_container_name_contains_the_slot_or_the_node_of_a_global_task() -> None:
    assert build_container_plan(assigned(), HOST, SandboxPlan(), ()).name == "web.1.t1"
    assert build_container_plan(assigned(slot=0), HOST, SandboxPlan(), ()).name == "web.node1.t1"


def test_environment_hostname_and_mounts_are_templates() -> None:
    task = assigned(
        spec=replace(SPEC, mounts=(Mount(type="volume", source="data-{{.Task.Slot}}", target="/d"),))
    )
    plan = build_container_plan(task, HOST, SandboxPlan(), ())
    assert (plan.hostname, plan.spec.env, plan.spec.mounts[0].source) == ("web-1", ("A=h1",), "data-1")


@pytest.mark.parametrize("source", ["/var/run/docker.sock", "/run/docker.sock"])
def test_docker_socket_mount_is_redirected_to_the_shoal_socket(source: str) -> None:
    task = assigned(
        spec=ContainerSpec(
            image="app", mounts=(Mount(type="bind", source=source, target="/var/run/docker.sock"),)
        )
    )
    ours = build_container_plan(task, replace(HOST, socket="/run/shoal/shoal.sock"), SandboxPlan(), ())
    assert (ours.spec.mounts[0].source, ours.spec.mounts[0].target) == (
        "/run/shoal/shoal.sock",
        "/var/run/docker.sock",
    )
    assert build_container_plan(task, HOST, SandboxPlan(), ()).spec.mounts[0].source == source


def test_secrets_and_configs_become_files_with_owner_and_mode() -> None:
    secret, config = render_task_files(TASK, HOST, {"x1": SECRET}, {"f1": CONFIG})
    assert (secret.target, secret.content, secret.uid, secret.gid, secret.mode) == (
        "/run/secrets/pw",
        b"hush",
        1000,
        1001,
        0o400,
    )
    assert (config.target, config.content) == ("/app.conf", b"slot=1 pass=hush h1")


def test_an_absolute_target_is_kept() -> None:
    spec = ContainerSpec(
        image="app",
        secrets=(SecretReference(secret_id="x1", secret_name="db", file=FileTarget(name="/etc/key")),),
    )
    assert render_task_files(assigned(spec=spec), HOST, {"x1": SECRET}, {})[0].target == "/etc/key"


def test_missing_secrets_and_configs_are_listed() -> None:
    assert find_missing_files(TASK, {}, {}) == ("secret db", "config conf")
    runtime = ContainerSpec(
        image="app", configs=(ConfigReference(config_id="f9", config_name="cred", runtime=RuntimeTarget()),)
    )
    assert find_missing_files(assigned(spec=runtime), {}, {}) == ()


@pytest.mark.parametrize("uid", ["app", "4294967295", "9" * 5000])
def test_invalid_file_uid_is_rejected(uid: str) -> None:
    spec = ContainerSpec(
        image="app",
        secrets=(SecretReference(secret_id="x1", secret_name="db", file=FileTarget(name="pw", uid=uid)),),
    )
    with pytest.raises(InvalidTaskError, match=f"UID '{uid[:80]}' .*pw"):
        render_task_files(assigned(spec=spec), HOST, {"x1": SECRET}, {})

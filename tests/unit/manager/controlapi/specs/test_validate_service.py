"""Every spec that Docker refuses is refused in words that name the fault; what it accepts is accepted."""

import pytest
from msgspec.structs import replace

from manager.controlapi.specs.normalize import normalize_service_spec
from manager.controlapi.specs.service_warnings import warn_ignored_options
from manager.controlapi.specs.validate_service import check_image, check_service
from node_agent.docker_api.resources.storage.existing_volumes import VolumeAdopter
from shoal_common.api.errors import InvalidArgument
from shoal_common.api.secret_references import ConfigReference, FileTarget, RuntimeTarget, SecretReference
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.spec_size import MAX_SPEC_BYTES
from shoal_common.api.specs import (
    BindOptions,
    ContainerSpec,
    CredentialSpec,
    DiscreteResource,
    EndpointSpec,
    GenericResource,
    GlobalMode,
    HealthConfig,
    Limits,
    Mount,
    Placement,
    PlacementPreference,
    PortConfig,
    Privileges,
    ReplicatedJobMode,
    ReplicatedMode,
    Reservations,
    Resources,
    RestartPolicy,
    ServiceMode,
    ServiceSpec,
    SpreadOver,
    TaskSpec,
    TmpfsOptions,
    UpdateConfig,
)
from testkit.assertions import raises_code


def check(**fields: object) -> None:
    spec = ServiceSpec(
        **{"name": "web", "task_template": TaskSpec(container_spec=ContainerSpec(image="nginx")), **fields}
    )
    check_service(normalize_service_spec(spec), Extensions())


def check_task(**fields: object) -> None:
    check(task_template=TaskSpec(**{"container_spec": ContainerSpec(image="nginx"), **fields}))


def check_container(**fields: object) -> None:
    check_task(container_spec=ContainerSpec(**{"image": "nginx", **fields}))


def check_ports(*ports: PortConfig, mode: str = "") -> None:
    check(endpoint_spec=EndpointSpec(mode=mode, ports=ports))


def test_a_plain_service_passes() -> None:
    check()


@pytest.mark.parametrize("name", ["web", "a", "my_stack_web-1", "9lives", "A" * 63])
def test_names_that_dns_can_carry_pass(name: str) -> None:
    check(name=name)


@pytest.mark.parametrize("name", ["", "-a", "a-", "a.b", "a b", "a" * 64, "a" * 62 + "!", "web\n", "/x"])
def test_other_names_are_refused_quickly(name: str) -> None:
    with pytest.raises(InvalidArgument, match="name must be"):
        check(name=name)


@pytest.mark.parametrize(
    "image",
    [
        "nginx", "nginx:1.25", "library/nginx", "localhost:5000/a/b:c", "ghcr.io/owner.x/app", "sha256:" + "a" * 64,
        "registry.example/x@sha256:" + "0" * 64, "a_b/c__d/e--f:v_1.0", "[fd00::1]:5000/x",
    ],
)  # fmt: skip
def test_images_that_docker_takes_pass(image: str) -> None:
    check_image(image)


@pytest.mark.parametrize(
    "image",
    ["UPPER", "a:", ":a", "a//b", "a b", "a@sha256:12", "a" * 2000, "-a", "a:" + "t" * 129, "nginx\n"],
)
def test_images_that_docker_refuses_are_refused(image: str) -> None:
    with raises_code(InvalidArgument, "invalid_value", field="TaskTemplate.ContainerSpec.Image") as caught:
        check_image(image)
    caught.match("is not a valid repository/tag")


def test_an_image_is_needed() -> None:
    for container in (ContainerSpec(), ContainerSpec(args=("x",)), None):
        with raises_code(
            InvalidArgument, "missing_field", field="TaskTemplate.ContainerSpec.Image"
        ) as caught:
            check_task(container_spec=container)
        caught.match("ContainerSpec: image reference must be provided")
    with raises_code(InvalidArgument, "invalid_value", field="TaskTemplate.Runtime", value="plugin"):
        check_task(runtime="plugin")


def test_a_spec_that_no_message_could_carry_is_refused() -> None:
    with raises_code(InvalidArgument, "limit_exceeded", field="Spec", limit=512000):
        check_container(args=("x" * MAX_SPEC_BYTES,))


def test_mount_source_is_limited_like_a_path():
    check_container(mounts=(Mount(type="bind", source="/a" * 2048, target="/data"),))
    with raises_code(InvalidArgument, "limit_exceeded", limit=4096):
        check_container(mounts=(Mount(type="bind", source="/a" * 2049, target="/data"),))


def test_placement_preferences_are_limited():
    preference = PlacementPreference(spread=SpreadOver(spread_descriptor="node.labels.zone"))
    check_task(placement=Placement(preferences=(preference,) * 100))
    with raises_code(InvalidArgument, "limit_exceeded", limit=100):
        check_task(placement=Placement(preferences=(preference,) * 101))


@pytest.mark.parametrize(
    ("mounts", "code", "details"),
    [
        (
            (Mount(type="volume", target="/a"), Mount(type="tmpfs", target="/a")),
            "duplicate_value",
            {"field": "TaskTemplate.ContainerSpec.Mounts.Target", "value": "/a"},
        ),
        (
            (Mount(type="volume", source="x"),),
            "missing_field",
            {"field": "TaskTemplate.ContainerSpec.Mounts.Target"},
        ),
        (
            (Mount(type="weird", target="/a"),),
            "invalid_value",
            {"field": "TaskTemplate.ContainerSpec.Mounts.Type", "value": "weird"},
        ),
        (
            (Mount(source="/a", target="/a", bind_options=BindOptions(propagation="weird")),),
            "invalid_value",
            {"field": "TaskTemplate.ContainerSpec.Mounts.BindOptions.Propagation", "value": "weird"},
        ),
        (
            (Mount(type="tmpfs", target="/a", tmpfs_options=TmpfsOptions(mode=-1)),),
            "invalid_value",
            {"field": "TaskTemplate.ContainerSpec.Mounts.TmpfsOptions.Mode", "value": -1},
        ),
        (
            (Mount(type="bind", target="/a"),),
            "missing_field",
            {"field": "TaskTemplate.ContainerSpec.Mounts.Source"},
        ),
        ((Mount(target="/a"),), "missing_field", {"field": "TaskTemplate.ContainerSpec.Mounts.Source"}),
        (
            (Mount(type="tmpfs", source="x", target="/a"),),
            "unsupported_field",
            {"field": "TaskTemplate.ContainerSpec.Mounts.Source"},
        ),
    ],
)
def test_mounts(mounts: tuple[Mount, ...], code, details) -> None:
    with raises_code(InvalidArgument, code, **details):
        check_container(mounts=mounts)


def test_what_linux_would_cut_short_is_refused() -> None:
    with raises_code(InvalidArgument, "nul_character") as caught:
        check_container(mounts=(Mount(type="bind", source="/srv\0/x", target="/x"),))
    caught.match("'/srv'")
    with raises_code(InvalidArgument, "nul_character") as caught:
        check_container(args=("a\\\0",))
    caught.match("'a/'")
    check_container(args=(r"tr '\u0000' ' '",))


def test_templates_are_tried_before_they_are_kept() -> None:
    check_container(
        hostname="{{.Node.Hostname}}-{{.Task.Slot}}",
        env=("A={{.Service.Name}}{{.Task.Name}}{{.Node.Platform.OS}}",),
    )
    for fields, location, words in (
        ({"hostname": "{{.Bogus}}"}, "hostname", "can't evaluate field Bogus"),
        ({"env": ("A={{.Task.Slot",)}, "env A", "unclosed action"),
        (
            {"mounts": (Mount(type="volume", source="{{secret `x`}}", target="/a"),)},
            "mount /a",
            'function "secret" not defined',
        ),
    ):
        with raises_code(InvalidArgument, "invalid_template", location=location) as caught:
            check_container(**fields)
        caught.match(words)  # as in Go's text/template


def test_health_checks_have_sensible_times() -> None:
    check_container(healthcheck=HealthConfig(interval=1_000_000, retries=1))
    for field in ("interval", "timeout", "start_period", "start_interval"):
        for value in (-1, 999_999):
            with pytest.raises(InvalidArgument, match="cannot be less than one millisecond"):
                check_container(healthcheck=HealthConfig(**{field: value}))
    with pytest.raises(InvalidArgument, match="Retries"):
        check_container(healthcheck=HealthConfig(retries=-1))


def test_secrets_need_files_of_their_own() -> None:
    def secret(name: str, file: str) -> SecretReference:
        return SecretReference(file=FileTarget(name=file), secret_id=name, secret_name=name)

    with raises_code(
        InvalidArgument, "duplicate_value", field="TaskTemplate.ContainerSpec.Secrets.File.Name", value="f"
    ) as caught:
        check_container(secrets=(secret("a", "f"), secret("b", "f")))
    caught.match("secret references 'a' and 'b' have a conflicting target: 'f'")
    with pytest.raises(InvalidArgument, match="malformed secret reference, no target"):
        check_container(secrets=(SecretReference(secret_id="a", secret_name="a"),))
    with pytest.raises(InvalidArgument, match="malformed secret reference"):
        check_container(secrets=(SecretReference(file=FileTarget(name="f"), secret_name="a"),))


def test_a_mode_is_not_negative() -> None:
    odd = FileTarget(name="f", mode=-1)
    with raises_code(
        InvalidArgument, "invalid_value", field="TaskTemplate.ContainerSpec.Secrets.File.Mode", value=-1
    ):
        check_container(secrets=(SecretReference(file=odd, secret_id="a", secret_name="a"),))
    with raises_code(
        InvalidArgument, "invalid_value", field="TaskTemplate.ContainerSpec.Configs.File.Mode", value=-1
    ):
        check_container(configs=(ConfigReference(file=odd, config_id="a", config_name="a"),))


def test_configs_are_files_or_part_of_the_container() -> None:
    file, runtime = FileTarget(name="f"), RuntimeTarget()
    one = ConfigReference(file=file, config_id="a", config_name="a")
    with raises_code(
        InvalidArgument, "duplicate_value", field="TaskTemplate.ContainerSpec.Configs.File.Name", value="f"
    ) as caught:
        check_container(configs=(one, one))
    caught.match("config references 'a' and 'a' have a conflicting target: 'f'")
    with pytest.raises(InvalidArgument, match="malformed config reference"):
        check_container(configs=(ConfigReference(config_id="a", config_name="a"),))
    credentials = Privileges(credential_spec=CredentialSpec(config="a"))
    check_container(
        configs=(ConfigReference(runtime=runtime, config_id="a", config_name="a"),), privileges=credentials
    )
    with raises_code(
        InvalidArgument,
        "invalid_value",
        field="TaskTemplate.ContainerSpec.Privileges.CredentialSpec.Config",
        value="a",
    ):
        check_container(configs=(one,), privileges=credentials)
    with raises_code(
        InvalidArgument, "invalid_value", field="TaskTemplate.ContainerSpec.Privileges.CredentialSpec"
    ):
        check_container(privileges=Privileges(credential_spec=CredentialSpec(config="a", file="b")))


@pytest.mark.parametrize(
    ("resources", "code", "details"),
    [
        (
            Resources(limits=Limits(nano_cpus=999_999)),
            "invalid_value",
            {"field": "TaskTemplate.Resources.Limits.NanoCPUs", "value": 999999},
        ),
        (
            Resources(reservations=Reservations(nano_cpus=-1)),
            "invalid_value",
            {"field": "TaskTemplate.Resources.Reservations.NanoCPUs"},
        ),
        (
            Resources(limits=Limits(memory_bytes=(4 << 20) - 1)),
            "invalid_value",
            {"field": "TaskTemplate.Resources.Limits.MemoryBytes", "value": 4194303},
        ),
        (Resources(limits=Limits(pids=-2)), "invalid_value", {"field": "TaskTemplate.Resources.Limits.Pids"}),
        (
            Resources(reservations=Reservations(generic_resources=(GenericResource(),))),
            "missing_field",
            {"field": "TaskTemplate.Resources.Reservations.GenericResources.Kind"},
        ),
        (
            Resources(
                reservations=Reservations(
                    generic_resources=(GenericResource(discrete_resource_spec=DiscreteResource(kind="gpu")),)
                )
            ),
            "invalid_value",
            {"field": "TaskTemplate.Resources.Reservations.GenericResources.Value"},
        ),
    ],
)
def test_resources(resources: Resources, code, details) -> None:
    with raises_code(InvalidArgument, code, **details):
        check_task(resources=resources)


def test_no_limit_of_processes_is_0_or_as_compose_writes_it_minus_1() -> None:
    for pids in (0, -1):
        check_task(resources=Resources(limits=Limits(pids=pids)))


@pytest.mark.parametrize(
    ("policy", "code", "details"),
    [
        (
            RestartPolicy(condition="sometimes"),
            "invalid_value",
            {"field": "TaskTemplate.RestartPolicy.Condition", "value": "sometimes"},
        ),
        (RestartPolicy(delay=-1), "invalid_value", {"field": "TaskTemplate.RestartPolicy.Delay"}),
        (RestartPolicy(window=-1), "invalid_value", {"field": "TaskTemplate.RestartPolicy.Window"}),
        (
            RestartPolicy(max_attempts=-1),
            "invalid_value",
            {"field": "TaskTemplate.RestartPolicy.MaxAttempts"},
        ),
    ],
)
def test_restart_policies(policy: RestartPolicy, code, details) -> None:
    with raises_code(InvalidArgument, code, **details):
        check_task(restart_policy=policy)


def test_placement_is_read_before_it_is_kept() -> None:
    check_task(placement=Placement(constraints=("node.role == manager", "node.labels.x!=y")))
    with raises_code(InvalidArgument, "invalid_constraint", constraint="node.role=manager"):
        check_task(placement=Placement(constraints=("node.role=manager",)))
    with raises_code(InvalidArgument, "invalid_constraint", constraint="node.shape==round"):
        check_task(placement=Placement(constraints=("node.shape==round",)))
    check_task(
        placement=Placement(preferences=(PlacementPreference(spread=SpreadOver(spread_descriptor="zone")),))
    )  # Docker's clients may
    with raises_code(InvalidArgument, "invalid_value", field="TaskTemplate.Placement.MaxReplicas", value=-1):
        check_task(placement=Placement(max_replicas=-1))


@pytest.mark.parametrize(
    ("config", "name"),
    [
        (UpdateConfig(delay=-1), "Delay"),
        (UpdateConfig(monitor=-1), "Monitor"),
        (UpdateConfig(parallelism=-1), "Parallelism"),
        (UpdateConfig(max_failure_ratio=-0.1), "MaxFailureRatio"),
        (UpdateConfig(failure_action="panic"), "FailureAction"),
        (UpdateConfig(order="random"), "Order"),
    ],
)
def test_update_configs(config: UpdateConfig, name: str) -> None:
    for field, path in (("update_config", "UpdateConfig"), ("rollback_config", "RollbackConfig")):
        with raises_code(InvalidArgument, "invalid_value", field=f"{path}.{name}"):
            check(**{field: config})


def test_update_failure_ratio_is_at_most_one() -> None:
    with raises_code(InvalidArgument, "invalid_value", field="UpdateConfig.MaxFailureRatio"):
        check(update_config=UpdateConfig(max_failure_ratio=1.1))


@pytest.mark.parametrize(
    ("mode", "code", "details"),
    [
        (
            ServiceMode(replicated=ReplicatedMode(replicas=-1)),
            "invalid_value",
            {"field": "Mode.Replicated.Replicas"},
        ),
        (
            ServiceMode(replicated=ReplicatedMode(replicas=100_001)),
            "limit_exceeded",
            {"field": "Mode.Replicated.Replicas", "limit": 100000},
        ),
        (
            ServiceMode(replicated_job=ReplicatedJobMode(max_concurrent=-1)),
            "invalid_value",
            {"field": "Mode.ReplicatedJob.MaxConcurrent"},
        ),
        (
            ServiceMode(replicated_job=ReplicatedJobMode(total_completions=-1)),
            "invalid_value",
            {"field": "Mode.ReplicatedJob.TotalCompletions"},
        ),
        (
            ServiceMode(replicated=ReplicatedMode(), global_=GlobalMode()),
            "invalid_value",
            {"field": "Mode"},
        ),
    ],
)
def test_modes(mode: ServiceMode, code, details) -> None:
    with raises_code(InvalidArgument, code, **details):
        check(mode=mode)


JOB = ServiceMode(replicated_job=ReplicatedJobMode())
MIXED_CASE_MOUNT = Mount(
    type="Bind", source="/a", target="/a", bind_options=BindOptions(propagation="RSlave")
)


def test_job_with_an_update_config_is_rejected() -> None:
    with raises_code(InvalidArgument, "conflicting_fields", fields=["UpdateConfig", "Mode"]):
        check(mode=JOB, update_config=UpdateConfig())


@pytest.mark.parametrize(
    ("fields", "task_fields", "warnings"),
    [
        ({"mode": JOB}, {"restart_policy": RestartPolicy(condition="any")}, 1),
        ({"mode": JOB}, {"restart_policy": RestartPolicy(condition="any", delay=1)}, 0),
        ({"mode": JOB, "rollback_config": UpdateConfig()}, {}, 1),
        ({"mode": JOB, "endpoint_spec": EndpointSpec(ports=(PortConfig(target_port=80),))}, {}, 0),
        ({"update_config": UpdateConfig(failure_action="rollback")}, {}, 0),
        ({"rollback_config": UpdateConfig(failure_action="rollback")}, {}, 1),
        ({"rollback_config": UpdateConfig(max_failure_ratio=2)}, {}, 1),
        ({}, {"placement": Placement(constraints=("node.ip != 266.1.1.1", "node.ip==10.0.0.0/8"))}, 1),
        ({}, {"container_spec": ContainerSpec(image="i", mounts=(MIXED_CASE_MOUNT,))}, 0),
    ],
)
def test_spec_that_swarm_accepts_passes_and_warns_once_if_pointless(fields, task_fields, warnings) -> None:
    template = replace(TaskSpec(container_spec=ContainerSpec(image="i")), **task_fields)
    spec = normalize_service_spec(ServiceSpec(name="web", task_template=template, **fields))
    check_service(spec, Extensions())
    assert len([*warn_ignored_options(spec, None)]) == warnings
    assert not [*warn_ignored_options(spec, None, before=spec)]


def test_ports() -> None:
    check_ports(
        PortConfig(target_port=80),
        PortConfig(target_port=81),
        PortConfig(target_port=53, published_port=53, protocol="UDP"),
    )
    with raises_code(
        InvalidArgument, "duplicate_value", field="EndpointSpec.Ports.PublishedPort", value=80
    ) as caught:
        check_ports(
            PortConfig(target_port=80, published_port=80),
            PortConfig(target_port=81, published_port=80, publish_mode="host"),
        )
    caught.match("duplicate published ports provided: 80/tcp")
    with raises_code(
        InvalidArgument, "conflicting_fields", fields=["EndpointSpec.Ports.PublishMode", "EndpointSpec.Mode"]
    ) as caught:
        check_ports(PortConfig(target_port=80), mode="dnsrr")
    caught.match("can't be used with dnsrr mode")
    check_ports(PortConfig(target_port=80, publish_mode="host"), mode="dnsrr")
    with raises_code(InvalidArgument, "invalid_value", field="EndpointSpec.Mode", value="x") as caught:
        check_ports(mode="x")
    caught.match("invalid ResolutionMode: 'x'")
    for port, code, details in (
        (PortConfig(target_port=0), "invalid_value", {"field": "EndpointSpec.Ports.TargetPort", "value": 0}),
        (
            PortConfig(target_port=65536),
            "invalid_value",
            {"field": "EndpointSpec.Ports.TargetPort", "value": 65536},
        ),
        (
            PortConfig(target_port=1, published_port=65536),
            "invalid_value",
            {"field": "EndpointSpec.Ports.PublishedPort"},
        ),
        (
            PortConfig(target_port=1, protocol="icmp"),
            "invalid_value",
            {"field": "EndpointSpec.Ports.Protocol", "value": "icmp"},
        ),
        (
            PortConfig(target_port=1, publish_mode="x"),
            "invalid_value",
            {"field": "EndpointSpec.Ports.PublishMode", "value": "x"},
        ),
    ):
        with raises_code(InvalidArgument, code, **details):
            check_ports(port)


def test_labels_and_environment_are_bounded_and_named() -> None:
    with raises_code(InvalidArgument, "limit_exceeded", field="Labels", limit=2000):
        check(labels={str(number): "" for number in range(2001)})
    with raises_code(InvalidArgument, "invalid_value", field="Labels", value=""):
        check(labels={"": "x"})
    for variable in ("", "=x"):
        with raises_code(InvalidArgument, "invalid_value", field="TaskTemplate.ContainerSpec.Env"):
            check_container(env=(variable,))
    with raises_code(InvalidArgument, "invalid_value", field="DrainTimeout"):
        check_service(
            normalize_service_spec(
                ServiceSpec(name="w", task_template=TaskSpec(container_spec=ContainerSpec(image="i")))
            ),
            Extensions(drain_timeout=-1),
        )


@pytest.mark.parametrize(
    ("checker", "fields", "message"),
    [
        (check_container, {"mounts": (Mount(type="tmpfs", target="/a"),) * 2}, "duplicate mount point: /a"),
        (check_container, {"mounts": (Mount(type="weird", target="/a"),)}, "invalid MountType: 'weird'"),
        (
            check_container,
            {"mounts": (Mount(source="/a", target="/a", bind_options=BindOptions(propagation="weird")),)},
            "invalid MountPropagation: 'weird'",
        ),
        (check_container, {"mounts": (Mount(type="bind", target="/a"),)}, "Source must not be empty"),
        (
            check_container,
            {"mounts": (Mount(type="tmpfs", source="x", target="/a"),)},
            "Source must not be specified",
        ),
        (check_container, {"env": ("=x",)}, "invalid environment variable"),
        (
            check_task,
            {"resources": Resources(limits=Limits(nano_cpus=999_999))},
            "invalid cpu value 0.000999999: Must be at least 0.001",
        ),
        (
            check_task,
            {"resources": Resources(limits=Limits(memory_bytes=1))},
            "invalid memory value 1: Must be at least 4MiB",
        ),
        (check_task, {"restart_policy": RestartPolicy(delay=-1)}, "restart-delay cannot be negative"),
        (check_task, {"restart_policy": RestartPolicy(window=-1)}, "restart-window cannot be negative"),
        (check, {"update_config": UpdateConfig(delay=-1)}, "update-delay cannot be negative"),
        (check, {"update_config": UpdateConfig(monitor=-1)}, "update-monitor cannot be negative"),
        (
            check,
            {"update_config": UpdateConfig(max_failure_ratio=-1)},
            "update-maxfailureratio cannot be negative",
        ),
        (
            check,
            {"update_config": UpdateConfig(max_failure_ratio=2)},
            "update-maxfailureratio cannot be greater than 1",
        ),
        (
            check,
            {"mode": ServiceMode(replicated=ReplicatedMode(replicas=-1))},
            "Number of replicas must be non-negative",
        ),
        (
            check,
            {"mode": ServiceMode(replicated=ReplicatedMode(), global_=GlobalMode())},
            "must specify only one service mode",
        ),
    ],
)
def test_messages_match_docker(checker, fields, message):
    with pytest.raises(InvalidArgument, match=message):
        checker(**fields)


def test_templates_of_a_container_share_one_limit() -> None:
    megabyte = 'V{}={{{{printf "%1000000s" ""}}}}'
    check_container(env=(megabyte.format(0),))
    check_container(env=tuple(f"V{n}={{{{.Task.Slot}}}}" for n in range(200)))
    with raises_code(InvalidArgument, "invalid_template", location="env V1"):
        check_container(env=tuple(map(megabyte.format, range(100))))


@pytest.mark.parametrize(("replicas", "volumes"), [(200_000, 1), (1000, 101)])
async def test_volumes_of_a_stateful_service_are_counted_before_they_are_listed(replicas, volumes) -> None:
    mounts = tuple(Mount(type="volume", source=f"data{n}", target=f"/{n}") for n in range(volumes))
    spec = ServiceSpec(
        name="db",
        mode=ServiceMode(replicated=ReplicatedMode(replicas=replicas)),
        task_template=TaskSpec(container_spec=ContainerSpec(image="db", mounts=mounts)),
    )
    with raises_code(InvalidArgument, "limit_exceeded"):
        check_service(spec, Extensions(stateful=True))
    with raises_code(InvalidArgument, "limit_exceeded"):
        await VolumeAdopter(None, None).check_replica_volumes(spec)

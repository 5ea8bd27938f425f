"""What a member of a team may see and change: everything in their stacks that does not reach beyond them."""

import re

import msgspec
import pytest
from msgspec.structs import replace

from manager.access.teams.admission import redact_details
from manager.access.teams.quotas import compute_quota_usage
from manager.access.teams.scope import Scope, filter_snapshot, get_user_scope, infer_stack
from manager.access.teams.services import check_container_access
from manager.controlapi.control import admit
from manager.store.snapshot import Snapshot
from shoal_common.api.access.teams import PutTeam, Team, TeamRole, Teams
from shoal_common.api.changes import Put
from shoal_common.api.commands import (
    AsUser,
    ChangeTeams,
    CreateConfig,
    CreateNetwork,
    CreateSecret,
    CreateService,
    DeployStack,
    RemoveNetwork,
    RemoveSecret,
    RemoveService,
    UpdateService,
    UserCommand,
)
from shoal_common.api.errors import Forbidden, InvalidArgument, NotFound, ShoalError
from shoal_common.api.ingress.certificates import AcmeOrder, IssuanceAttempt
from shoal_common.api.ingress.web import Web, WebRoute, WebSite
from shoal_common.api.objects import (
    Certificate,
    Config,
    Endpoint,
    Network,
    Node,
    Secret,
    Service,
    Task,
)
from shoal_common.api.reports import NodeDescription, TaskStatus
from shoal_common.api.secret_references import FileTarget
from shoal_common.api.services.extensions import Dependency, Device, DeviceRequest, Extensions
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import (
    IPAM,
    STACK_LABEL,
    ConfigSpec,
    ContainerSpec,
    CredentialSpec,
    DriverConfig,
    EndpointSpec,
    IPAMConfig,
    Labels,
    LogDriver,
    Mount,
    NetworkAttachmentConfig,
    NetworkSpec,
    NodeSpec,
    PortConfig,
    Privileges,
    ReplicatedMode,
    Reservations,
    Resources,
    SecretReference,
    SecretSpec,
    SELinuxContext,
    ServiceMode,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    VolumeOptions,
)
from shoal_common.api.specs import Limits as ResourceLimits
from shoal_common.api.stacks.gitops import GitOpsState, Repository
from shoal_common.api.states import Role
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes, new_cluster, snapshot_with

SHOP = Team(name="shop", stacks=("shop",), members={"ann": TeamRole.DEPLOY, "eve": TeamRole.VIEW})
BANK = Team(name="bank", stacks=("bank*", "shop_eu"), members={"bob": TeamRole.DEPLOY})
LIMITED = replace(SHOP, limit_cpu=2_000_000_000, limit_memory=1 << 30)


def service(name: str, stack: str = "", **task: object) -> ServiceSpec:
    """With the network of its stack, if nothing else is given."""
    container = task.pop("container", ContainerSpec(image="web"))
    task.setdefault(
        "networks", (NetworkAttachmentConfig(target="w-bank" if name.startswith("bank") else "w-shop"),)
    )
    labels = {STACK_LABEL: stack} if stack else {}
    return ServiceSpec(name=name, labels=labels, task_template=TaskSpec(container_spec=container, **task))  # type: ignore[arg-type]


def swarm(*teams: Team) -> Snapshot:
    ports = EndpointSpec(
        ports=(PortConfig(protocol="tcp", target_port=80, published_port=8080, publish_mode="ingress"),)
    )
    return snapshot_with(
        new_cluster(teams=Teams(teams=teams or (SHOP, BANK)), unlock_key="hidden"),
        Node(
            id="n1",
            spec=NodeSpec(role=Role.MANAGER, labels={"disk": "ssd"}),
            description=NodeDescription(hostname="w1", subnets=("10.1.0.0/16",)),
        ),
        Service(id="s-shop", spec=service("shop_web", "shop")),
        Service(
            id="s-bank",
            spec=replace(service("bank_db", "bank"), endpoint_spec=ports),
            extensions=Extensions(
                web=Web(
                    routes=(
                        WebRoute(host="bank.example.org", port=80),
                        WebRoute(host="*.bank.example.org", port=80),
                    )
                )
            ),
        ),
        Service(id="s-rest", spec=service("rest"), extensions=Extensions(web=web("*.example.org"))),
        Secret(id="x-shop", spec=SecretSpec(name="shop_key", data=b"1")),
        Secret(id="x-bank", spec=SecretSpec(name="bank_key", data=b"2")),
        Config(id="c-bank", spec=ConfigSpec(name="bank_conf", data=b"3")),
        Network(id="w-shop", spec=NetworkSpec(name="shop_net")),
        Network(id="w-bank", spec=NetworkSpec(name="bank_net")),
        Network(id="w-in", spec=NetworkSpec(name="ingress", ingress=True)),
        Network(id="w-all", spec=NetworkSpec(name="front", labels={"io.shoal.shared": "true"})),
    )


def ask(snapshot: Snapshot, person: str, command: UserCommand) -> Snapshot:
    return apply_changes(snapshot, *admit(snapshot, AsUser(person=person, command=command)).changes)


def made(spec: ServiceSpec, **extensions: object) -> CreateService:
    return CreateService(id="new", spec=spec, extensions=Extensions(**extensions))  # type: ignore[arg-type]


def mounting(source: str, *, kind: str = "volume", driver: DriverConfig | None = None) -> ServiceSpec:
    options = VolumeOptions(driver_config=driver) if driver else None
    mount = Mount(type=kind, source=source, target="/data", volume_options=options)
    return service("shop_db", container=ContainerSpec(image="db", mounts=(mount,)))


def web(host: str = "a.example.org", path: str = "/", **members: str) -> Web:
    return Web(routes=(WebRoute(host=host, path=path, port=80),), **members)  # type: ignore[arg-type]


def subnet(name: str, address: str) -> NetworkSpec:
    return NetworkSpec(name=name, ipam=IPAM(config=(IPAMConfig(subnet=address),)))


def with_secret(name: str, secret_id: str) -> ServiceSpec:
    reference = SecretReference(secret_id=secret_id, secret_name=name, file=FileTarget(name="key"))
    return service("shop_db", container=ContainerSpec(image="db", secrets=(reference,)))


BANK_NET = NetworkAttachmentConfig(target="bank_net")
ALLOWED = {
    "a service": made(service("shop_db", "shop")),
    "without a label": made(service("shop_db")),
    "a volume": made(mounting("shop_data")),
    "an anonymous volume": made(mounting("")),
    "graphics processors": made(
        service("shop_db"), device_requests=(DeviceRequest(count=1, capabilities=(("gpu",),)),)
    ),
    "the same by a CDI name": made(
        service("shop_db"), device_requests=(DeviceRequest(driver="cdi", device_ids=("nvidia.com/gpu=all",)),)
    ),
    "a volume for each task": made(mounting("shop_data_{{.Task.Slot}}")),
    "a volume with the service's name": made(mounting("{{.Service.Name}}_data")),
    "a host name of its own": made(service("shop_db"), web=web()),
    "an alias on a shared network": made(
        service("shop_db", networks=(NetworkAttachmentConfig(target="w-all", aliases=("db",)),))
    ),
    "log options": made(service("shop_db", log_driver=LogDriver(options={"max-size": "1m"}))),
    "a subnet": CreateNetwork(id="new", spec=subnet("shop_back", "10.9.8.0/24")),
    "a secret of theirs": made(with_secret("shop_key", "x-shop")),
    "a shared network": made(service("shop_db", networks=(NetworkAttachmentConfig(target="w-all"),))),
    "an update": UpdateService(
        request_id="r", id="s-shop", version=1, spec=service("shop_web", "shop", force_update=1)
    ),
    "a removal": RemoveService(id="s-shop"),
    "a new secret": CreateSecret(id="new", spec=SecretSpec(name="shop_other", data=b"x")),
    "a network": CreateNetwork(id="new", spec=NetworkSpec(name="shop_back")),
    "a stack's file": DeployStack(request_id="r", spec=StackSpec(name="shop", text="services: {}")),
}
FORBIDDEN = {
    "a foreign stack": (made(service("bank_web", "bank")), "stack_access_denied", {"stack": "bank"}, ""),
    "a foreign name with an own label": (
        made(service("bank_web", "shop")),
        "stack_prefix_required",
        {"stack": "shop"},
        "",
    ),
    "an own name with a foreign label": (
        made(service("shop_web2", "bank")),
        "stack_access_denied",
        {"stack": "bank"},
        "",
    ),
    "a name of another team's longer stack": (
        made(service("shop_eu_web", "shop")),
        "stack_prefix_required",
        {"stack": "shop"},
        "",
    ),
    "a foreign secret's name": (
        CreateSecret(id="new", spec=SecretSpec(name="bank_key", data=b"x")),
        "stack_prefix_required",
        {},
        "shop_bank_",
    ),
    "a foreign service's name": (made(service("bank_db")), "stack_prefix_required", {}, "shop_bank_db"),
    "a foreign volume": (
        made(mounting("bank_data")),
        "restricted_option",
        {"reason": "volume_name"},
        "bank_data",
    ),
    "a volume of another team's longer stack": (
        made(mounting("shop_eu_data")),
        "restricted_option",
        {"reason": "volume_name"},
        "shop_eu_data",
    ),
    "a folder of the host": (
        made(mounting("/etc", kind="bind")),
        "restricted_option",
        {"reason": "host_access"},
        "/etc",
    ),
    "a volume that is a folder": (
        made(
            mounting(
                "shop_x",
                driver=DriverConfig(name="local", options={"o": "bind", "device": "/etc", "type": "none"}),
            )
        ),
        "restricted_option",
        {"reason": "host_access"},
        "/etc",
    ),
    "a volume elsewhere": (
        made(mounting("shop_x", driver=DriverConfig(name="local", options={"type": "nfs"}))),
        "restricted_option",
        {"reason": "volume_driver"},
        "",
    ),
    "privileges": (
        made(service("shop_db"), run=RunOptions(privileged=True)),
        "restricted_option",
        {"reason": "host_access"},
        "privileged",
    ),
    "another container's processes": (
        made(service("shop_db"), run=RunOptions(pid="container:x")),
        "restricted_option",
        {"reason": "option"},
        "pid",
    ),
    "a group of its own": (
        made(service("shop_db"), run=RunOptions(cgroup_parent="/x")),
        "restricted_option",
        {"reason": "option"},
        "cgroup-parent",
    ),
    "a device": (
        made(service("shop_db"), devices=(Device(path_on_host="/dev/sda"),)),
        "restricted_option",
        {"reason": "host_access"},
        "/dev/sda",
    ),
    "a volume whose name may be another's": (
        made(mounting("shop_{{index .Service.Labels `x`}}")),
        "restricted_option",
        {"reason": "volume_name"},
        "",
    ),
    "a volume that a template names": (
        made(mounting("shop{{.Task.Slot}}_data")),
        "restricted_option",
        {"reason": "volume_name"},
        "",
    ),
    "a log option of an engine's other driver": (
        made(service("shop_db", log_driver=LogDriver(options={"syslog-address": "tcp://x"}))),
        "restricted_option",
        {"reason": "log_option"},
        "syslog-address",
    ),
    "a device by its driver": (
        made(
            service("shop_db"), device_requests=(DeviceRequest(driver="cdi", device_ids=("x.org/disk=all",)),)
        ),
        "restricted_option",
        {"reason": "device"},
        "cdi",
    ),
    "another profile": (
        made(service("shop_db"), run=RunOptions(security_opt=("apparmor=other",))),
        "restricted_option",
        {"reason": "security_opt"},
        "apparmor=other",
    ),
    "the SELinux level of others": (
        made(
            service(
                "shop_db",
                container=ContainerSpec(
                    image="x", privileges=Privileges(selinux_context=SELinuxContext(level="s0:c1"))
                ),
            )
        ),
        "restricted_option",
        {"reason": "selinux_context"},
        "",
    ),
    "the tool that scales by labels": (
        made(service("shop_db", container=ContainerSpec(image="a/autoscaler:1"))),
        "restricted_option",
        {"reason": "label_controller"},
        "",
    ),
    "the tool that starts by labels": (
        made(service("shop_db", container=ContainerSpec(image="a/swarm-cronjob"))),
        "restricted_option",
        {"reason": "label_controller"},
        "schedule",
    ),
    "another service's name on a shared network": (
        made(
            service(
                "shop_db", networks=(NetworkAttachmentConfig(target="w-all", aliases=("tasks.bank_db",)),)
            )
        ),
        "restricted_option",
        {"reason": "foreign_name"},
        "tasks.bank_db",
    ),
    "another team's hostname": (
        made(service("shop_db"), web=web("bank.example.org")),
        "hostname_conflict",
        {"hostname": "bank.example.org"},
        "administrator",
    ),
    "a path of another team's host name": (
        made(service("shop_db"), web=web("bank.example.org", "/login")),
        "hostname_conflict",
        {"hostname": "bank.example.org"},
        "",
    ),
    "another team's host name in a label": (
        made(
            replace(
                service("shop_db"),
                labels={
                    "traefik.http.routers.a.rule": "Host(`bank.example.org`) && PathPrefix(`/login`)",
                    "traefik.http.services.a.loadbalancer.server.port": "80",
                },
            )
        ),
        "hostname_conflict",
        {"hostname": "bank.example.org"},
        "",
    ),
    "a host name under another team's": (
        made(service("shop_db"), web=web("a.bank.example.org")),
        "hostname_conflict",
        {"hostname": "*.bank.example.org"},
        "",
    ),
    "addresses of other hosts": (
        CreateNetwork(id="new", spec=subnet("shop_x", "8.8.8.0/24")),
        "subnet_not_allowed",
        {},
        "",
    ),
    "most addresses of the swarm": (
        CreateNetwork(id="new", spec=subnet("shop_x", "10.128.0.0/9")),
        "subnet_not_allowed",
        {},
        "",
    ),
    "the host's network": (
        made(service("shop_db", networks=(NetworkAttachmentConfig(target="host"),))),
        "restricted_option",
        {"reason": "host_access"},
        "network host",
    ),
    "a foreign network": (
        made(service("shop_db", networks=(NetworkAttachmentConfig(target="w-bank"),))),
        "restricted_option",
        {"reason": "foreign_reference"},
        "",
    ),
    "a foreign secret": (
        made(with_secret("bank_key", "x-bank")),
        "restricted_option",
        {"reason": "foreign_reference"},
        "",
    ),
    "a foreign secret by its name alone": (
        made(with_secret("bank_key", "")),
        "missing_field",
        {"field": "TaskTemplate.ContainerSpec.Secrets.SecretID"},
        "",
    ),
    "a foreign secret for a password": (
        made(service("shop_db"), web=web(auth="bank_key")),
        "restricted_option",
        {"reason": "foreign_reference"},
        "bank_key",
    ),
    "a foreign certificate": (
        made(service("shop_db"), web=web(cert="bank_key")),
        "restricted_option",
        {"reason": "foreign_reference"},
        "bank_key",
    ),
    "a foreign network by its name": (
        made(service("shop_db", networks=(NetworkAttachmentConfig(target="bank_net"),))),
        "restricted_option",
        {"reason": "foreign_reference"},
        "",
    ),
    "a credential spec": (
        made(
            service(
                "shop_db",
                container=ContainerSpec(
                    image="x", privileges=Privileges(credential_spec=CredentialSpec(config="c-bank"))
                ),
            )
        ),
        "restricted_option",
        {"reason": "credential_spec"},
        "",
    ),
    "logs to an address": (
        made(service("shop_db", log_driver=LogDriver(name="syslog"))),
        "restricted_option",
        {"reason": "log_driver"},
        "syslog",
    ),
    "a foreign service to wait for": (
        made(service("shop_db"), depends_on=(Dependency(service="bank_db"),)),
        "restricted_option",
        {"reason": "foreign_reference"},
        "",
    ),
    "the update of a foreign service": (
        UpdateService(request_id="r", id="s-bank", version=1, spec=service("bank_db", "bank")),
        "not_found",
        {"kind": "service", "name": "s-bank"},
        "",
    ),
    "the removal of a foreign service": (
        RemoveService(id="s-bank"),
        "not_found",
        {"kind": "service", "name": "s-bank"},
        "",
    ),
    "the removal of a foreign secret": (
        RemoveSecret(id="x-bank"),
        "not_found",
        {"kind": "secret", "name": "x-bank"},
        "",
    ),
    "a foreign config": (
        CreateConfig(id="new", spec=ConfigSpec(name="bank_x", data=b"x")),
        "stack_prefix_required",
        {},
        "shop_bank_",
    ),
    "a shared network of their own": (
        CreateNetwork(id="new", spec=NetworkSpec(name="shop_all", labels={"io.shoal.shared": "true"})),
        "admin_required",
        {"kind": "network"},
        "",
    ),
    "a stack that the swarm deploys": (
        DeployStack(
            request_id="r",
            spec=StackSpec(name="shop", text="services: {}"),
            following=GitOpsState(repository=Repository(url="https://x/y")),
        ),
        "admin_required",
        {"kind": "stack"},
        "",
    ),
}


@pytest.mark.parametrize("command", ALLOWED.values(), ids=ALLOWED)
def test_members_change_their_stacks(command: UserCommand) -> None:
    snapshot = swarm()
    assert ask(snapshot, "ann", command) != snapshot
    for person in ("eve", "bob", "mallory"):
        with pytest.raises((Forbidden, NotFound)):
            ask(snapshot, person, command)


@pytest.mark.parametrize(("command", "code", "details", "named"), FORBIDDEN.values(), ids=FORBIDDEN)
def test_members_reach_nothing_else(command, code, details, named) -> None:
    with raises_code(ShoalError, code, **details) as refused:
        ask(swarm(), "ann", command)
    assert named in str(refused.value)
    said, typed = (
        {found[0] for found in re.finditer(r"bank_\w+", text)}
        for text in (f"{refused.value} {refused.value.details}", repr(command))
    )
    assert said <= typed, "it tells the name of something that they cannot see"


def test_a_refusal_does_not_name_other_teams_services() -> None:
    taken = replace(
        service("shop_db"),
        endpoint_spec=EndpointSpec(ports=(PortConfig(target_port=80, published_port=8080),)),
    )
    with raises_code(ShoalError, "port_conflict", port=8080) as refused:
        ask(swarm(), "ann", made(taken))
    assert "bank" not in str(refused.value)
    assert refused.value.details == {"port": 8080, "mode": "ingress"}
    with raises_code(ShoalError, "port_conflict", service="bank_db"):
        admit(swarm(), made(taken))


def test_details_lose_hidden_names_but_keep_keywords():
    hidden = (Put(object=Service(id=name, spec=service(name, "bank"))) for name in ("secret", "db"))
    snapshot = apply_changes(swarm(), *hidden)
    details = {"kind": "secret", "name": "shop_key", "service": "db", "users": ["db", "shop_web"]}
    assert redact_details(snapshot, scope(snapshot, "ann"), details) == {
        "kind": "secret",
        "name": "shop_key",
        "users": ["shop_web"],
    }


def test_who_may_not_remove_an_object_hears_nothing_of_its_users() -> None:
    used = service("bank_x", networks=(NetworkAttachmentConfig(target="w-all"),))
    snapshot = apply_changes(swarm(), Put(object=Service(id="b", spec=used)))
    with raises_code(Forbidden, "admin_required", kind="network", name="front"):
        ask(snapshot, "ann", RemoveNetwork(id="w-all"))
    with raises_code(NotFound, "not_found", kind="network", name="w-bank"):
        ask(snapshot, "ann", RemoveNetwork(id="w-bank"))
    with raises_code(Forbidden, "stack_read_only", stack="shop"):
        ask(snapshot, "eve", RemoveNetwork(id="w-shop"))


def test_an_own_service_stays_in_its_stack() -> None:
    snapshot = swarm()
    present = snapshot.services["s-shop"]
    spec = replace(present.spec, labels={STACK_LABEL: "bank"})
    with raises_code(Forbidden, "stack_access_denied", stack="bank"):
        ask(snapshot, "ann", UpdateService(request_id="r", id="s-shop", version=present.version, spec=spec))


def sized(name: str, replicas: int, cpu: float, memory: int = 8 << 20) -> ServiceSpec:
    limits = Resources(limits=ResourceLimits(nano_cpus=int(cpu * 1e9), memory_bytes=memory))
    return replace(
        service(name, resources=limits), mode=ServiceMode(replicated=ReplicatedMode(replicas=replicas))
    )


def test_a_team_stays_within_its_limits() -> None:
    snapshot = ask(swarm(LIMITED, BANK), "ann", made(sized("shop_a", 3, 0.5)))
    for spec, code, details in (
        (
            service("shop_b"),
            "resource_limits_required",
            {"service": "shop_b", "team": "shop", "options": ["--limit-cpu", "--limit-memory"]},
        ),
        (
            sized("shop_b", 2, 0.5),
            "quota_exceeded",
            {"team": "shop", "resource": "cpu", "limit": 2000000000, "requested": 2500000000},
        ),
        (
            sized("shop_b", 1, 0.1, 2 << 30),
            "quota_exceeded",
            {"team": "shop", "resource": "memory", "limit": 1073741824, "requested": 2172649472},
        ),
    ):
        with raises_code(Forbidden, code, **details):
            ask(snapshot, "ann", CreateService(id="b", spec=spec))
    ask(snapshot, "ann", CreateService(id="b", spec=sized("shop_b", 1, 0.5)))


@pytest.mark.parametrize(
    "labels",
    [
        {"swarm.autoscaler": "true", "swarm.autoscaler.maximum": "300"},
        {
            "swarm.cronjob.enable": "true",
            "swarm.cronjob.schedule": "* * * * *",
            "swarm.cronjob.replicas": "300",
        },
    ],
    ids=["autoscaling", "schedule"],
)
def test_tasks_that_labels_ask_for_count(labels: Labels) -> None:
    with raises_code(
        Forbidden, "quota_exceeded", team="shop", resource="cpu", limit=2000000000, requested=30000000000
    ):
        ask(swarm(LIMITED, BANK), "ann", made(replace(sized("shop_a", 0, 0.1, 4 << 20), labels=labels)))


def test_what_is_reserved_counts() -> None:
    spec = sized("shop_a", 1, 0.1)
    assert spec.task_template.resources is not None
    resources = replace(spec.task_template.resources, reservations=Reservations(memory_bytes=20 << 30))
    with raises_code(
        Forbidden, "quota_exceeded", team="shop", resource="memory", limit=1073741824, requested=21474836480
    ):
        ask(
            swarm(LIMITED, BANK),
            "ann",
            made(replace(spec, task_template=replace(spec.task_template, resources=resources))),
        )


def test_what_a_team_uses_is_counted_as_for_its_limits() -> None:
    snapshot = ask(swarm(LIMITED, BANK), "ann", made(sized("shop_a", 3, 0.5, 8 << 20)))
    assert compute_quota_usage(snapshot, LIMITED) == (None, None)  # shop_web has no limits of its own
    small = replace(snapshot.services["s-shop"], spec=sized("shop_web", 1, 0.25, 8 << 20))
    assert compute_quota_usage(apply_changes(snapshot, Put(object=small, base=small.version)), LIMITED) == (
        1_750_000_000,
        32 << 20,
    )


def test_less_than_before_is_allowed_even_above_a_limit() -> None:
    snapshot = ask(swarm(replace(LIMITED, limit_cpu=9_000_000_000), BANK), "ann", made(sized("shop_a", 8, 1)))
    assert snapshot.cluster is not None
    snapshot = apply_changes(snapshot, *admit(snapshot, _limit(snapshot, 2)).changes)
    version = snapshot.services["new"].spec_version or snapshot.services["new"].version
    ask(snapshot, "ann", UpdateService(request_id="r", id="new", version=version, spec=sized("shop_a", 7, 1)))
    with pytest.raises(Forbidden):
        ask(
            snapshot,
            "ann",
            UpdateService(request_id="r", id="new", version=version, spec=sized("shop_a", 9, 1)),
        )


def test_a_service_from_another_team_is_new_to_the_limits() -> None:
    """Somebody who deploys for both teams moves it by its label."""
    bank = replace(BANK, members={"ann": TeamRole.DEPLOY})
    snapshot = swarm(replace(LIMITED, stacks=("shop",)), bank)
    present = snapshot.services["s-bank"]
    spec = replace(present.spec, labels={STACK_LABEL: "shop"})
    moved = UpdateService(request_id="r", id="s-bank", version=present.version, spec=spec)
    with raises_code(
        Forbidden,
        "resource_limits_required",
        service="bank_db",
        team="shop",
        options=["--limit-cpu", "--limit-memory"],
    ):
        ask(snapshot, "ann", moved)


def test_a_network_that_somebody_sees_is_called_by_its_name() -> None:
    snapshot = swarm(SHOP, replace(BANK, members={"ann": TeamRole.VIEW}))
    joined = made(service("shop_x", networks=(NetworkAttachmentConfig(target="w-bank"),)))
    with raises_code(Forbidden, "restricted_option", reason="foreign_reference", service="shop_x") as caught:
        ask(snapshot, "ann", joined)
    caught.match("bank_net")
    with raises_code(Forbidden, "restricted_option", reason="foreign_reference", service="shop_x") as caught:
        ask(swarm(), "ann", joined)
    caught.match("w-bank")


def _limit(snapshot: Snapshot, cpus: int) -> ChangeTeams:
    return ChangeTeams(
        request_id=f"limit-{snapshot.version}",
        change=PutTeam(team=replace(LIMITED, limit_cpu=cpus * 1_000_000_000)),
    )


def scope(snapshot: Snapshot, person: str) -> Scope:
    found = get_user_scope(snapshot.cluster, person)
    assert found is not None
    return found


def test_a_view_holds_nothing_of_others() -> None:
    snapshot = swarm()
    snapshot = apply_changes(snapshot, *(admit(snapshot, made(service("shop_db"))).changes))
    seen = filter_snapshot(snapshot, scope(snapshot, "eve"))
    assert {one.spec.name for one in seen.services.values()} == {"shop_web", "shop_db"}
    assert {one.spec.name for one in seen.networks.values()} == {"shop_net", "front"}
    assert {one.spec.name for one in seen.secrets.values()} == {"shop_key"}
    assert all(not table for table in (seen.configs, seen.requests, seen.history))
    assert seen.nodes["n1"].description == NodeDescription(hostname="w1")
    assert seen.nodes["n1"].spec == NodeSpec(role=Role.MANAGER)
    # The console says for how long a node has been down.
    assert seen.nodes["n1"].updated_at == snapshot.nodes["n1"].updated_at > 0
    assert seen.cluster is not None
    assert (seen.cluster.teams, seen.cluster.unlock_key) == (None, "")
    assert b"bank" not in repr(seen).encode()
    assert isinstance(seen.tasks, type(snapshot.tasks))


def test_a_view_tells_of_certificates_without_their_keys() -> None:
    snapshot = swarm()
    (web,) = (one for one in snapshot.services.values() if one.spec.name == "shop_web")
    site = WebSite(routes=(WebRoute(host="shop.test", port=80),))
    attempt = IssuanceAttempt(server="s", order=AcmeOrder(url="u", key=b"private"))
    kept = Certificate(id="shop.test", pem=b"private", expires=5, attempt=attempt)
    served = Put(object=replace(web, endpoint=Endpoint(web=site)), base=web.version)
    snapshot = apply_changes(snapshot, served, Put(object=kept), Put(object=replace(kept, id="bank.test")))
    seen = filter_snapshot(snapshot, scope(snapshot, "eve")).certificates
    assert [(host, one.expires) for host, one in seen.items()] == [("shop.test", 5)]
    assert b"private" not in msgspec.msgpack.encode(seen["shop.test"])


def test_secrets_without_a_label_belong_to_the_longer_stack() -> None:
    snapshot = ask(swarm(), "bob", CreateSecret(id="eu", spec=SecretSpec(name="shop_eu_key", data=b"x")))
    assert "eu" in filter_snapshot(snapshot, scope(snapshot, "bob")).secrets
    assert "eu" not in filter_snapshot(snapshot, scope(snapshot, "eve")).secrets
    with pytest.raises(NotFound):
        ask(snapshot, "ann", RemoveSecret(id="eu"))


def test_a_waiting_task_does_not_name_who_has_its_port() -> None:
    snapshot = apply_changes(swarm(), *admit(swarm(), made(service("shop_db"))).changes)
    reason = "port 80 is in use by service {}"
    waits = Task(id="t", service_id="new", template_version=snapshot.services["new"].template_version, slot=1)
    for owner, is_shown in (("bank_db", False), ("shop_web", True)):
        task = replace(waits, status=TaskStatus(err=reason.format(owner)))
        seen = filter_snapshot(apply_changes(snapshot, Put(object=task)), scope(snapshot, "eve"))
        assert seen.tasks["t"].status.err.startswith("port 80")
        assert (owner in seen.tasks["t"].status.err) is is_shown


def test_a_name_belongs_to_the_team_whose_stacks_say_most_of_it() -> None:
    snapshot = swarm(SHOP, BANK, replace(SHOP, name="all", stacks=("sho*",)))
    names = {
        "shop_data": "shop",
        "shop_eu_data": "shop_eu",
        "shop_euro": "shop",
        "bank_1_x": "bank",
        "other_x": "other",
        "lone": "lone",
    }
    assert {name: infer_stack(snapshot.cluster, name) for name in names} == names


def test_a_warning_does_not_name_other_teams_services() -> None:
    port = EndpointSpec(ports=(PortConfig(target_port=80, published_port=80),))
    snapshot = apply_changes(
        swarm(),
        *admit(
            swarm(),
            CreateService(
                id="s-proxy", spec=replace(service("bank_proxy"), endpoint_spec=port), restore=True
            ),
        ).changes,
    )
    asked = made(service("shop_db"), web=web())
    with pytest.raises(InvalidArgument, match="80:80") as rejection:
        admit(snapshot, AsUser(person="ann", command=asked))
    assert "bank_proxy" not in f"{rejection.value} {rejection.value.details}"
    asked = replace(asked, restore=True)  # a rollback only warns
    [full] = [warning for warning in admit(snapshot, asked).warnings if "bank_proxy" in warning]
    redacted = admit(snapshot, AsUser(person="ann", command=asked)).warnings
    assert "80" in full
    assert any("80" in warning for warning in redacted)
    assert "bank_proxy" not in "".join(redacted)


def test_other_members_and_limits_do_not_change_what_a_person_reaches() -> None:
    before, more = scope(swarm(), "ann"), replace(LIMITED, members={**SHOP.members, "carl": TeamRole.VIEW})
    assert scope(swarm(more, BANK), "ann").permissions_key == before.permissions_key
    for other in (replace(SHOP, members={"ann": TeamRole.VIEW}), replace(SHOP, stacks=("shop", "more"))):
        assert scope(swarm(other, BANK), "ann").permissions_key != before.permissions_key


def test_members_services_have_a_network() -> None:
    snapshot, alone = swarm(), service("shop_db", networks=())
    with raises_code(Forbidden, "network_required", service="shop_db"):
        ask(snapshot, "ann", made(alone))
    with raises_code(Forbidden, "network_required", service="shop_web"):
        ask(
            snapshot,
            "ann",
            UpdateService(
                request_id="r", id="s-shop", version=1, spec=service("shop_web", "shop", networks=())
            ),
        )
    snapshot = apply_changes(
        snapshot, *admit(snapshot, made(alone)).changes
    )  # by an administrator: its team may change the rest
    ask(
        snapshot,
        "ann",
        UpdateService(request_id="r", id="new", version=2, spec=replace(alone, labels={"a": "b"})),
    )


def test_containers_with_the_host_are_closed() -> None:
    snapshot = swarm()
    for command in (made(mounting("/etc", kind="bind")), CreateService(id="plain", spec=service("shop_x"))):
        snapshot = apply_changes(snapshot, *admit(snapshot, command).changes)
    tasks = [
        Task(id=one, service_id=one, template_version=snapshot.services[one].template_version, slot=1)
        for one in ("new", "plain")
    ]
    with raises_code(Forbidden, "restricted_service", reason="host_access", service="shop_db") as caught:
        check_container_access(snapshot, scope(snapshot, "ann"), tasks[0])
    caught.match("/etc")
    check_container_access(snapshot, scope(snapshot, "ann"), tasks[1])


def test_who_deploys_for_one_team_and_views_another_only_enters_the_first() -> None:
    snapshot = swarm(SHOP, replace(BANK, members={"ann": TeamRole.VIEW}))
    own, other = (
        Task(id=one, service_id=one, template_version=snapshot.services[one].template_version)
        for one in ("s-shop", "s-bank")
    )
    check_container_access(snapshot, scope(snapshot, "ann"), own)
    with raises_code(Forbidden, "deploy_role_required", service="bank_db"):
        check_container_access(snapshot, scope(snapshot, "ann"), other)
    with raises_code(Forbidden, "stack_read_only", stack="bank"):
        ask(
            snapshot,
            "ann",
            UpdateService(request_id="r", id="s-bank", version=1, spec=with_secret("bank_key", "x-bank")),
        )

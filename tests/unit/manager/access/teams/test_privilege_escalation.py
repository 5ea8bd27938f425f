"""What a member may not give to a service, they do not reach through a service that an administrator gave it
to.
"""

from collections.abc import Callable
from contextlib import nullcontext

import msgspec
import pytest
from msgspec.structs import replace

from manager.access.teams.services import check_container_access, check_log_access
from manager.controlapi.control import admit
from manager.dispatcher.assign import build_assigned_task
from manager.store.snapshot import Snapshot
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import ALLOW_HOST_PATHS_LABEL, TRAEFIK_FILES_LABEL, ClusterSpec
from shoal_common.api.commands import CreateNetwork, CreateService, Renewal, UpdateConfigObject, UpdateService
from shoal_common.api.errors import Forbidden, ShoalError
from shoal_common.api.objects import Config, Network, Node, Secret, Service, Task
from shoal_common.api.reports import NodeDescription
from shoal_common.api.secret_references import FileTarget
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import (
    STACK_LABEL,
    ConfigReference,
    ConfigSpec,
    ContainerSpec,
    DriverConfig,
    LogDriver,
    Mount,
    NetworkAttachmentConfig,
    ReplicatedMode,
    SecretReference,
    SecretSpec,
    ServiceMode,
    VolumeOptions,
)
from shoal_common.api.stacks.local_files import LocalFiles
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes
from tests.unit.manager.access.teams.test_scope import ask, mounting, scope, service, subnet, swarm

FOLDER = DriverConfig(name="local", options={"type": "none", "o": "bind", "device": "/srv/host"})
SCRIPT = ConfigReference(config_id="c-shop", config_name="shop_tidy", file=FileTarget(name="/tidy.sh"))
FOREIGN = SecretReference(secret_id="x-bank", secret_name="bank_key", file=FileTarget(name="key"))
SHOP_NET, BANK_NET = (NetworkAttachmentConfig(target=network) for network in ("w-shop", "w-bank"))


def agent(**container: object) -> CreateService:
    """An administrator's service in the stack of the shop, which runs a config of that stack."""
    return CreateService(
        id="agent",
        spec=service("shop_agent", container=ContainerSpec(image="x", configs=(SCRIPT,), **container)),
    )  # type: ignore[arg-type]


def mounts(source: str, kind: str = "volume", driver: DriverConfig | None = None) -> tuple[Mount, ...]:
    return (
        Mount(
            type=kind,
            source=source,
            target="/h",
            volume_options=VolumeOptions(driver_config=driver) if driver else None,
        ),
    )


CLOSED = {
    "a folder of the host": (
        agent(mounts=mounts("/srv/host", "bind")),
        "host_access",
        "/srv/host",
    ),
    "a volume that is one": (
        agent(mounts=mounts("shop_new", driver=FOLDER)),
        "host_access",
        "/srv/host",
    ),
    "a volume that is one, by its name": (
        agent(mounts=mounts("shop_files")),
        "host_access",
        "/srv/host",
    ),
    "a volume of another team": (agent(mounts=mounts("bank_data")), "volume_name", "bank_data"),
    "a secret of another team": (agent(secrets=(FOREIGN,)), "foreign_reference", "secret"),
    "a network of another team": (
        CreateService(
            id="agent",
            spec=service(
                "shop_agent", container=agent().spec.task_template.container_spec, networks=(BANK_NET,)
            ),
        ),
        "foreign_reference",
        "network",
    ),
    "privileges": (
        replace(agent(), extensions=Extensions(run=RunOptions(privileged=True))),
        "host_access",
        "privileged",
    ),
}
OPEN = {
    "a share of the host": replace(
        agent(), extensions=Extensions(run=RunOptions(cpuset_cpus="0", runtime="nvidia"))
    ),
    "a volume on a server": agent(
        mounts=mounts(
            "shop_nfs", driver=DriverConfig(options={"type": "nfs", "o": "addr=a", "device": ":/x"})
        )
    ),
    "a log elsewhere": CreateService(
        id="agent",
        spec=service(
            "shop_agent",
            container=agent().spec.task_template.container_spec,
            log_driver=LogDriver(name="gelf"),
        ),
    ),
}


def world(command: CreateService) -> Snapshot:
    """With a volume that was made by hand on one node, and a task of the service."""
    known = Node(id="n2", description=NodeDescription(hostname="w2", host_volumes={"shop_files": FOLDER}))
    snapshot = apply_changes(
        swarm(),
        Put(object=known),
        Put(object=Config(id="c-shop", spec=ConfigSpec(name="shop_tidy", data=b"true"))),
    )
    snapshot = apply_changes(snapshot, *admit(snapshot, command).changes)
    task = Task(
        id="t",
        service_id="agent",
        template_version=snapshot.services["agent"].template_version,
        slot=1,
        node_id="n1",
    )
    return apply_changes(snapshot, Put(object=task))


def enter(snapshot: Snapshot) -> None:
    check_container_access(snapshot, scope(snapshot, "ann"), snapshot.tasks["t"])


def change_script(snapshot: Snapshot, data: bytes = b"cat /h/f") -> None:
    config = snapshot.configs["c-shop"]
    spec = ConfigSpec(name="shop_tidy", data=data)
    ask(
        snapshot,
        "ann",
        UpdateConfigObject(
            request_id="r", id=config.id, version=config.version, spec=spec, renewal=Renewal()
        ),
    )


def update(snapshot: Snapshot) -> None:
    present = snapshot.services["agent"]
    template = replace(present.spec.task_template, force_update=1)
    ask(
        snapshot,
        "ann",
        UpdateService(
            request_id="r",
            id="agent",
            version=present.version,
            spec=replace(present.spec, task_template=template),
        ),
    )


def take_away(snapshot: Snapshot) -> None:
    """A failed update returns to the service as it was, with what its tasks have written to volumes by
    then.
    """
    spec = service("shop_agent", container=ContainerSpec(image="x", configs=(SCRIPT,)))
    ask(
        snapshot,
        "ann",
        UpdateService(
            request_id="r",
            id="agent",
            version=snapshot.services["agent"].version,
            spec=spec,
            extensions=Extensions(),
        ),
    )


WAYS = {"enter": enter, "new data": change_script, "an update": update, "an update without it": take_away}


@pytest.mark.parametrize("way", WAYS.values(), ids=WAYS)
@pytest.mark.parametrize(("command", "reason", "named"), CLOSED.values(), ids=CLOSED)
def test_no_way_leads_to_what_only_an_administrator_may_give(
    command: CreateService, reason: str, named: str, way: Callable[[Snapshot], None]
) -> None:
    with pytest.raises(Forbidden) as refused:
        way(world(command))
    assert refused.value.code in ("restricted_option", "restricted_service")
    assert refused.value.details["reason"] == reason
    assert named in str(refused.value)


@pytest.mark.parametrize("way", [enter, change_script])
@pytest.mark.parametrize("command", OPEN.values(), ids=OPEN)
def test_settings_that_give_its_containers_nothing_of_others_close_nothing(
    command: CreateService, way: Callable[[Snapshot], None]
) -> None:
    way(world(command))


@pytest.mark.parametrize("command", [command for command, *_ in CLOSED.values()], ids=CLOSED)
def test_its_tasks_can_be_stopped(command: CreateService) -> None:
    """Members may remove such a service as well."""
    snapshot = world(command)
    present = snapshot.services["agent"]
    for replicas, is_allowed in ((0, True), (2, False)):
        shown = replace(
            present.spec.task_template, runtime="container"
        )  # as clients see it, and post it back
        spec = replace(
            present.spec, task_template=shown, mode=ServiceMode(replicated=ReplicatedMode(replicas=replicas))
        )
        with nullcontext() if is_allowed else pytest.raises(Forbidden):
            ask(
                snapshot, "ann", UpdateService(request_id="r", id="agent", version=present.version, spec=spec)
            )


def test_a_service_outside_the_stacks_is_not_restarted_by_new_data() -> None:
    snapshot = world(agent())
    change_script(snapshot)
    infra = service("infra_proxy", container=ContainerSpec(image="x", configs=(SCRIPT,)))
    snapshot = apply_changes(snapshot, *admit(snapshot, CreateService(id="infra", spec=infra)).changes)
    with raises_code(Forbidden, "used_by_other_team", kind="config", name="shop_tidy"):
        change_script(snapshot)


def test_a_config_of_the_swarm_itself_gets_new_data_from_administrators() -> None:
    snapshot = apply_changes(
        swarm(), Put(object=Config(id="c-shop", spec=ConfigSpec(name="shop_tidy", data=b"http: {}")))
    )
    assert snapshot.cluster is not None
    settings = replace(snapshot.cluster, spec=ClusterSpec(labels={TRAEFIK_FILES_LABEL: "shop_tidy"}))
    snapshot = apply_changes(snapshot, Put(object=settings, base=snapshot.cluster.version))
    with raises_code(Forbidden, "used_by_cluster", kind="config", name="shop_tidy"):
        change_script(snapshot, b"http: {middlewares: {lan: {compress: {}}}}")


def test_output_is_closed_with_the_secrets_that_it_may_show() -> None:
    snapshot = world(agent(secrets=(FOREIGN,)))
    for output in (snapshot.services["agent"], snapshot.tasks["t"]):
        with raises_code(Forbidden, "logs_access_denied", service="shop_agent", kind="secret"):
            check_log_access(snapshot, scope(snapshot, "eve"), output)
    snapshot = world(agent(mounts=mounts("/srv/host", "bind")))
    check_log_access(snapshot, scope(snapshot, "eve"), snapshot.services["agent"])


def test_the_scripts_in_a_volume_belong_to_who_runs_them() -> None:
    """A member who could write there would be in the closed service."""
    both = (*mounts("/srv/host", "bind"), Mount(type="volume", source="shop_scripts", target="/scripts"))
    snapshot = world(agent(mounts=both))
    with raises_code(Forbidden, "restricted_option", reason="shared_volume", service="shop_db") as caught:
        ask(snapshot, "ann", CreateService(id="new", spec=mounting("shop_scripts")))
    caught.match("shop_scripts.*shop_agent.*/srv/host")


def test_a_service_that_saves_a_teams_volume_closes_nothing_that_there_was() -> None:
    snapshot = ask(world(agent()), "ann", CreateService(id="db", spec=mounting("shop_data")))
    saves = ContainerSpec(
        image="x",
        mounts=(*mounts("/srv/host", "bind"), Mount(type="volume", source="shop_data", target="/data")),
    )
    for name in ("shop_saver", "infra_saver"):
        snapshot = apply_changes(
            snapshot, *admit(snapshot, CreateService(id=name, spec=service(name, container=saves))).changes
        )
    task = Task(id="t-db", service_id="db", template_version=snapshot.services["db"].template_version, slot=1)
    check_container_access(snapshot, scope(snapshot, "ann"), task)
    present = snapshot.services["db"]
    ask(
        snapshot,
        "ann",
        UpdateService(
            request_id="r", id="db", version=present.version, spec=replace(present.spec, labels={"a": "b"})
        ),
    )


def test_a_volume_is_known_by_what_is_behind_it() -> None:
    snapshot = world(agent())
    for name in ("shop_files", "shop_{{.Node.Hostname}}", "{{.Service.Name}}"):
        command = CreateService(id="new", spec=replace(mounting(name), name="shop_files"))
        # Without the advice to use a named volume, as this is one.
        with raises_code(
            ShoalError, "restricted_option", reason="host_access", service="shop_files"
        ) as caught:
            ask(snapshot, "ann", command)
        caught.match("/srv/host(?!.*named volume)")
    ask(snapshot, "ann", CreateService(id="new", spec=mounting("shop_other")))
    assert snapshot.cluster is not None
    allowed = replace(snapshot.cluster, spec=ClusterSpec(labels={ALLOW_HOST_PATHS_LABEL: "/srv/*"}))
    ask(
        apply_changes(snapshot, Put(object=allowed, base=snapshot.cluster.version)),
        "ann",
        CreateService(id="new", spec=mounting("shop_files")),
    )


def test_nodes_are_told_whose_volumes_they_must_look_behind() -> None:
    """A volume may be made by hand a moment before the task, so the managers' knowledge is not enough."""

    def paths(snapshot: Snapshot) -> tuple[str, ...] | None:
        task = Task(
            id="t-new",
            service_id="new",
            template_version=snapshot.services["new"].template_version,
            slot=1,
            node_id="n1",
        )
        return build_assigned_task(
            apply_changes(snapshot, Put(object=task)), task, previous=None, version=1
        ).host_paths

    def updated(snapshot: Snapshot, source: str) -> Snapshot:
        command = UpdateService(
            request_id="r", id="new", version=snapshot.services["new"].version, spec=mounting(source)
        )
        return apply_changes(snapshot, *admit(snapshot, command).changes)

    snapshot = world(agent())
    by_member, by_admin = (
        ask(snapshot, "ann", command := CreateService(id="new", spec=mounting("shop_data"))),
        admit(snapshot, command),
    )
    assert paths(by_member) == ()
    assert paths(apply_changes(snapshot, *by_admin.changes)) is None
    assert paths(updated(by_member, "shop_data")) == ()
    assert paths(updated(by_member, "shop_chosen_by_the_administrator")) is None
    assert isinstance(by_member.services["new"], Service)


@pytest.mark.parametrize("is_of_sync", [True, False])
def test_member_cannot_mount_the_stored_files_and_logins_of_a_sync(is_of_sync):
    data = msgspec.msgpack.encode(LocalFiles(logins={"registry.test": "token"})) if is_of_sync else b"own"
    spec = SecretSpec(name="shop_local-files-abcd1234", labels={STACK_LABEL: "shop"}, data=data)
    snapshot = apply_changes(swarm(), Put(object=Secret(id="x-sync", spec=spec)))
    reference = replace(FOREIGN, secret_id="x-sync", secret_name=spec.name)
    reader = service("shop_reader", container=ContainerSpec(image="x", secrets=(reference,)))
    with pytest.raises(Forbidden, match="belongs to a Git sync") if is_of_sync else nullcontext():
        ask(snapshot, "ann", CreateService(id="reader", spec=reader))


def test_only_an_administrator_uses_a_macvlan_network() -> None:
    lan = replace(subnet("shop_lan", "10.0.200.0/24"), driver="macvlan")
    with raises_code(Forbidden, "admin_required"):
        ask(swarm(), "ann", CreateNetwork(id="w-lan", spec=lan))
    snapshot = apply_changes(swarm(), Put(object=Network(id="w-lan", spec=lan)))
    spec = service("shop_dns", networks=(NetworkAttachmentConfig(target="shop_lan"),))
    with raises_code(Forbidden, "restricted_option", reason="host_access"):
        ask(snapshot, "ann", CreateService(id="dns", spec=spec))

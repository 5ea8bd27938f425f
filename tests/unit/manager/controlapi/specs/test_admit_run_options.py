"""Options of `docker run` are admitted where engines can follow them; what gives the host away is refused
where the swarm forbids it.
"""

import re

import pytest
from msgspec.structs import replace

from manager.access.host_access import find_host_access, get_volume_path_allowlist
from manager.controlapi.control import admit
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.commands import CreateService, UpdateCluster, UpdateService
from shoal_common.api.errors import Forbidden, InvalidArgument
from shoal_common.api.objects import Network, Node
from shoal_common.api.reports import NodeDescription
from shoal_common.api.services.autoscale import Autoscale
from shoal_common.api.services.extensions import Device, DeviceRequest, Extensions
from shoal_common.api.services.run_options import DeviceRate, DeviceWeight, RunOptions
from shoal_common.api.specs import (
    ContainerSpec,
    DriverConfig,
    EndpointSpec,
    GlobalMode,
    Limits,
    Mount,
    NetworkAttachmentConfig,
    NetworkSpec,
    Placement,
    PortConfig,
    Privileges,
    ReplicatedMode,
    Resources,
    SecurityProfile,
    SELinuxContext,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdateConfig,
    VolumeOptions,
)
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes, new_cluster, snapshot_with
from tests.remedies.admission import of_service
from tests.unit.manager.controlapi.specs.test_admit_extensions import create, done, spec

MAC = RunOptions(mac_address="92:d0:c6:0a:29:33")
TEMPLATE = TaskSpec(container_spec=ContainerSpec(image="a"))
LIMITED = replace(TEMPLATE, resources=Resources(limits=Limits(memory_bytes=64 << 20, nano_cpus=10**9)))


def accepted(options: RunOptions, **fields: object) -> None:
    done(EMPTY_SNAPSHOT, CreateService(id="s", spec=spec(**fields), extensions=Extensions(run=options)))


@pytest.mark.parametrize(
    ("options", "code", "details"),
    [
        (RunOptions(pid="container:x"), "invalid_value", {"field": "Run.PidMode"}),
        (RunOptions(ipc="hosts"), "invalid_value", {"field": "Run.IpcMode", "value": "hosts"}),
        (RunOptions(shm_size=-1), "invalid_value", {"field": "Run.ShmSize", "value": -1}),
        (
            RunOptions(memory_swappiness=101),
            "invalid_value",
            {"field": "Run.MemorySwappiness", "value": 101},
        ),
        (RunOptions(blkio_weight=5), "invalid_value", {"field": "Run.BlkioWeight"}),
        (
            RunOptions(security_opt=("nonsense",)),
            "invalid_value",
            {"field": "Run.SecurityOpt", "value": "nonsense"},
        ),
        (
            RunOptions(security_opt=("seccomp={" + "x" * 200_000,)),
            "limit_exceeded",
            {"field": "Run", "limit": 102400},
        ),
        (RunOptions(cpuset_cpus="a"), "invalid_value", {"field": "Run.CpusetCpus", "value": "a"}),
        (
            RunOptions(device_cgroup_rule=("x",)),
            "invalid_value",
            {"field": "Run.DeviceCgroupRules", "value": "x"},
        ),
        (
            RunOptions(device_cgroup_rule=("c " + "1" * 5000 + ":0 r",)),
            "invalid_value",
            {"field": "Run.DeviceCgroupRules"},
        ),
        (
            RunOptions(device_read_bps=(DeviceRate(path="sda", rate=1),)),
            "invalid_value",
            {"field": "Run.BlkioDeviceReadBps.Path", "value": "sda"},
        ),
        (
            RunOptions(blkio_weight_device=(DeviceWeight(path="/dev/sda", weight=1),)),
            "invalid_value",
            {"field": "Run.BlkioWeightDevice.Weight", "value": 1},
        ),
        (RunOptions(memory_swap=0), "missing_field", {"field": "TaskTemplate.Resources.Limits.MemoryBytes"}),
        (
            RunOptions(uts="host", domainname="a"),
            "conflicting_fields",
            {"fields": ["Run.UTSMode", "Run.Domainname"]},
        ),
        (
            RunOptions(cpu_rt_runtime=2, cpu_rt_period=1),
            "conflicting_fields",
            {"fields": ["Run.CpuRealtimeRuntime", "Run.CpuRealtimePeriod"]},
        ),
        (RunOptions(mac_address="1"), "invalid_value", {"field": "Run.MacAddress", "value": "1"}),
        (
            RunOptions(mac_address="93:d0:c6:0a:29:33"),
            "invalid_value",
            {"field": "Run.MacAddress", "value": "93:d0:c6:0a:29:33"},
        ),
    ],
)
def test_what_no_engine_could_follow_is_refused_at_once(options: RunOptions, code, details) -> None:
    with raises_code(InvalidArgument, code, **details):
        accepted(options)


def test_options_and_limits_do_not_contradict_one_another() -> None:
    accepted(RunOptions(memory_swap=-1, memory_reservation=32 << 20), task_template=LIMITED)
    for options in (RunOptions(cpu_quota=5000), RunOptions(memory_reservation=128 << 20)):
        with pytest.raises(InvalidArgument):
            accepted(options, task_template=LIMITED)


@pytest.mark.parametrize(
    ("fields", "conflict"),
    [
        ({}, ""),
        ({"mode": ServiceMode(global_=GlobalMode())}, ""),
        ({"task_template": replace(TEMPLATE, networks=(NetworkAttachmentConfig(target="bridge"),))}, ""),
        (
            {"task_template": replace(TEMPLATE, networks=(NetworkAttachmentConfig(target="host"),))},
            "TaskTemplate.Networks",
        ),
        ({"endpoint_spec": EndpointSpec(ports=(PortConfig(target_port=80, publish_mode="host"),))}, ""),
        ({"endpoint_spec": EndpointSpec(ports=(PortConfig(target_port=80),))}, "EndpointSpec.Ports"),
        ({"mode": ServiceMode(replicated=ReplicatedMode(replicas=2))}, "Mode"),
        (
            {
                "mode": ServiceMode(replicated=ReplicatedMode(replicas=2)),
                "task_template": replace(TEMPLATE, placement=Placement(max_replicas=1)),
            },
            "",
        ),
        ({"update_config": UpdateConfig(order="start-first")}, "UpdateConfig.Order"),
    ],
)
def test_a_mac_address_is_one_task_s_on_a_network(fields: dict[str, object], conflict: str) -> None:
    if not conflict:
        accepted(MAC, **fields)
        return
    with raises_code(InvalidArgument, "conflicting_fields", fields=["Run.MacAddress", conflict]):
        accepted(MAC, **fields)


def test_a_service_that_grows_by_itself_has_no_mac_address() -> None:
    with raises_code(InvalidArgument, "conflicting_fields", fields=["Run.MacAddress", "Mode"]):
        create(EMPTY_SNAPSHOT, "web", Extensions(run=MAC, autoscale=Autoscale(min=1, max=3, cpu=50)))


def test_options_that_say_nothing_are_none_and_make_nothing_anew() -> None:
    snapshot = create(EMPTY_SNAPSHOT, "web", Extensions(run=RunOptions()))
    service = snapshot.services["id-web"]
    assert service.extensions.run is None
    version = service.template_version
    again = UpdateService(
        request_id="r",
        id="id-web",
        version=service.spec_version,
        spec=service.spec,
        extensions=Extensions(run=RunOptions()),
    )
    snapshot = done(snapshot, again)
    assert snapshot.services["id-web"].template_version == version
    privileged = replace(
        again,
        request_id="r2",
        version=snapshot.services["id-web"].spec_version,
        extensions=Extensions(run=RunOptions(privileged=True)),
    )
    snapshot = done(snapshot, privileged)
    service = snapshot.services["id-web"]
    assert snapshot.templates[("id-web", service.template_version)].run == RunOptions(privileged=True)
    assert service.template_version != version


# -- the host ------------------------------------------------------------------------------------------------
def container(**fields: object) -> ServiceSpec:
    return spec(task_template=TaskSpec(container_spec=ContainerSpec(**{"image": "a", **fields})))


def volume(**options: str) -> ServiceSpec:
    driver = DriverConfig(name="local", options=options)
    return container(
        mounts=(
            Mount(type="volume", source="v", target="/v", volume_options=VolumeOptions(driver_config=driver)),
        )
    )


PLAIN = spec()


@pytest.mark.parametrize(
    ("wanted", "extensions", "whats"),
    [
        (PLAIN, Extensions(), []),
        (PLAIN, Extensions(run=RunOptions(privileged=True)), ["privileged"]),
        (
            PLAIN,
            Extensions(run=RunOptions(pid="host", userns="host", ipc="shareable")),
            ["pid host", "userns host"],
        ),
        (
            PLAIN,
            Extensions(
                run=RunOptions(
                    shm_size=1, cgroup_parent="/a", cpu_shares=9, runtime="runsc", storage_opt={"size": "1G"}
                )
            ),
            [],
        ),
        (
            PLAIN,
            Extensions(
                run=RunOptions(
                    security_opt=("no-new-privileges", "apparmor=mine", "seccomp=builtin", "label=level:s0")
                )
            ),
            [],
        ),
        (
            PLAIN,
            Extensions(
                run=RunOptions(
                    security_opt=("apparmor=unconfined", "seccomp={}", "label=disable", "writable-cgroups")
                )
            ),
            [
                "security-opt apparmor=unconfined",
                "a custom seccomp profile",
                "security-opt label=disable",
                "security-opt writable-cgroups",
            ],
        ),
        (
            PLAIN,
            Extensions(run=RunOptions(device_cgroup_rule=("a *:* rwm",), annotation={"a": ""})),
            ["device-cgroup-rule a *:* rwm", "annotation a"],
        ),
        (PLAIN, Extensions(devices=(Device(path_on_host="/dev/x/../sda"),)), ["device /dev/x/../sda"]),
        (PLAIN, Extensions(device_requests=(DeviceRequest(count=1, capabilities=(("gpu",),)),)), []),
        (container(capability_add=("CAP_NET_ADMIN", "SYS_PTRACE", "CAP_CHOWN")), Extensions(), []),
        (
            container(capability_add=("ALL", "CAP_SYS_ADMIN", "cap_bpf")),
            Extensions(),
            ["cap-add ALL", "cap-add CAP_SYS_ADMIN", "cap-add cap_bpf"],
        ),
        (
            container(mounts=(Mount(type="bind", source="/srv/../etc", target="/a"),)),
            Extensions(),
            ["a mount of /srv/../etc"],
        ),
        (
            container(
                mounts=(Mount(type="volume", source="data", target="/a"), Mount(type="tmpfs", target="/b"))
            ),
            Extensions(),
            [],
        ),
        (volume(type="none", o="bind", device="/"), Extensions(), ["a mount of /"]),
        (volume(type="nfs", o="addr=10.0.0.1,ro", device=":/data/{{.Task.Slot}}"), Extensions(), []),
        (volume(), Extensions(), []),
        (volume(type="tmpfs", o="size=1g,bind", device="/"), Extensions(), ["a volume of type tmpfs"]),
        (volume(type="nfs", o="{{.Node.Hostname}}", device="/"), Extensions(), ["a volume of type nfs"]),
        (
            volume(type="overlay", o="lowerdir=/etc", device="/mnt/a"),
            Extensions(),
            ["a volume of type overlay"],
        ),
        (volume(type="ext4", device="/dev/sda1"), Extensions(), ["a volume of type ext4"]),
        (
            container(privileges=Privileges(seccomp=SecurityProfile(mode="unconfined"))),
            Extensions(),
            ["seccomp mode unconfined"],
        ),
        (
            container(privileges=Privileges(app_armor=SecurityProfile(mode="disabled"))),
            Extensions(),
            ["AppArmor mode disabled"],
        ),
        (container(privileges=Privileges(selinux_context=SELinuxContext(level="s0"))), Extensions(), []),
        (
            container(privileges=Privileges(selinux_context=SELinuxContext(disable=True))),
            Extensions(),
            ["a custom SELinux context"],
        ),
        (
            spec(task_template=replace(TEMPLATE, networks=(NetworkAttachmentConfig(target="host"),))),
            Extensions(),
            ["network host"],
        ),
    ],
)
def test_the_line_between_a_task_s_own_and_the_host(
    wanted: ServiceSpec, extensions: Extensions, whats: list[str]
) -> None:
    assert [one.description for one in find_host_access(wanted, extensions)] == whats


def swarm(**labels: str) -> Snapshot:
    cluster = new_cluster(
        spec=ClusterSpec(
            labels={f"io.shoal.{name.replace('_', '-')}": value for name, value in labels.items()}
        ),
    )
    return snapshot_with(cluster)


def test_who_is_refused_is_told_what_gives_the_host_and_who_can_allow_it() -> None:
    privileged = Extensions(run=RunOptions(privileged=True))
    create(swarm(), "web", privileged)
    with raises_code(Forbidden, "host_access_denied", service="web") as caught:
        create(swarm(allow_privileged="false"), "web", privileged)
    caught.match(r"\bprivileged .*`shoal swarm update --allow-privileged`$")
    with raises_code(Forbidden, "host_access_denied", service="web", path="/dev/kvm") as caught:
        create(swarm(allow_privileged="false"), "web", Extensions(devices=(Device(path_on_host="/dev/kvm"),)))
    caught.match("`shoal swarm update --allow-host-path /dev/kvm`$")


@pytest.mark.parametrize(
    ("path", "is_allowed"),
    [
        ("/dev/kvm", True),
        ("/dev/kvm/x", False),
        ("/dev", False),
        ("/mnt/a", True),
        ("/mnt/a/b", False),
        ("/mnt/../etc", False),
        ("/mnt", False),
        ("/mnt/b/../a", False),
        ("/mnt/{{.Node.ID}}", False),
        ("/mnt/a/", True),
    ],
)
def test_a_path_is_allowed_by_itself_and_not_with_what_is_below(path: str, *, is_allowed: bool) -> None:
    snapshot = swarm(allow_privileged="false", allow_host_paths="/dev/kvm,/mnt/*")
    wish = Extensions(devices=(Device(path_on_host=path),))
    if is_allowed:
        create(snapshot, "web", wish)
        return
    with pytest.raises(Forbidden):
        create(snapshot, "web", wish)


def test_a_service_keeps_what_it_has_gets_nothing_new_and_says_so() -> None:
    snapshot = create(swarm(), "web", Extensions(run=RunOptions(privileged=True)))
    assert snapshot.cluster is not None
    forbidding = ClusterSpec(labels={"io.shoal.allow-privileged": "false"})
    snapshot = done(
        snapshot, UpdateCluster(request_id="c1", version=snapshot.cluster.spec_version, spec=forbidding)
    )

    def update(request: str, extensions: Extensions | None) -> Snapshot:
        present = snapshot.services["id-web"]
        return done(
            snapshot,
            UpdateService(
                request_id=request,
                id="id-web",
                version=present.spec_version,
                spec=spec(image="b"),
                extensions=extensions,
            ),
        )

    (said,) = of_service(snapshot, snapshot.services["id-web"]).reasons
    assert "privileged" in said
    snapshot = update("r1", None)
    with raises_code(Forbidden, "host_access_denied", service="web") as caught:
        update("r2", Extensions(run=RunOptions(privileged=True, pid="host")))
    caught.match("pid host")
    snapshot = update("r3", Extensions())
    assert of_service(snapshot, snapshot.services["id-web"]).reasons == ()
    with pytest.raises(Forbidden):
        update("r4", Extensions(run=RunOptions(privileged=True)))
    with pytest.raises(Forbidden):
        admit(
            snapshot,
            UpdateService(
                request_id="r5",
                id="id-web",
                version=snapshot.services["id-web"].spec_version,
                spec=spec(),
                rollback=True,
            ),
        )


def test_ports_of_the_host_s_network_that_lead_nowhere_are_named() -> None:
    ingress = Network(id="i", spec=NetworkSpec(name="ingress", ingress=True))
    snapshot = snapshot_with(ingress)
    on_host = replace(TEMPLATE, networks=(NetworkAttachmentConfig(target="host"),))
    ports = EndpointSpec(
        ports=(
            PortConfig(target_port=80, published_port=8080),
            PortConfig(target_port=81, publish_mode="host"),
        )
    )
    (said,) = admit(
        snapshot, CreateService(id="s", spec=spec(task_template=on_host, endpoint_spec=ports))
    ).warnings
    assert re.search(r"8080/tcp.*host networking.*\b80\b", said)


def test_a_volume_that_is_a_folder_of_the_host_is_forbidden_by_its_name_too() -> None:
    driver = DriverConfig(name="local", options={"type": "none", "o": "bind", "device": "/srv/host"})
    node = Node(id="n", description=NodeDescription(host_volumes={"files": driver}))
    snapshot = apply_changes(swarm(allow_privileged="false"), Put(object=node))

    def mounting(name: str) -> CreateService:
        container = ContainerSpec(image="a", mounts=(Mount(type="volume", source=name, target="/x"),))
        return CreateService(
            id=name, spec=ServiceSpec(name="web", task_template=TaskSpec(container_spec=container))
        )

    with raises_code(Forbidden, "host_access_denied", service="web", path="/srv/host"):
        done(snapshot, mounting("files"))
    snapshot = done(snapshot, mounting("data"))
    assert (
        get_volume_path_allowlist(snapshot, snapshot.services["data"]) == ()
    )  # its nodes look again, as the volume may be made there by hand
    assert get_volume_path_allowlist(swarm(), snapshot.services["data"]) is None

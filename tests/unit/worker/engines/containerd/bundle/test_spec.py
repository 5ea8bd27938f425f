"""What a task asks for arrives in the OCI spec as Docker 28.5 writes it.

The expected parts were read from its config.json.
"""

import json
from collections.abc import Mapping
from typing import Any

import pytest

from shoal_common.api.services.extensions import Device, DeviceRequest
from shoal_common.api.services.run_options import DeviceRate, RunOptions
from shoal_common.api.specs import (
    BindOptions,
    ContainerSpec,
    HealthConfig,
    Limits,
    Mount,
    Privileges,
    Resources,
    SecurityProfile,
    TmpfsOptions,
    Ulimit,
)
from testkit.assertions import GoldenTable
from worker.engines.containerd.bundle.context import ALL_DEVICES, BundleContext, DeviceNode, HostProperties
from worker.engines.containerd.bundle.image_config import (
    ImageConfig,
    parse_image_config,
    resolve_health_check,
    resolve_stop_signal,
)
from worker.engines.containerd.bundle.spec import build_runtime_spec
from worker.interfaces import ContainerPlan, EngineError, SandboxPlan

GOLDEN = GoldenTable("container_spec_errors")

Json = dict[str, Any]

HOST = HostProperties(
    name="vm", kernel=(6, 1), init="/usr/bin/tini-static", gpu_hook="/usr/bin/nvidia-container-runtime-hook"
)
NULL = DeviceNode(kind="c", major=1, minor=3)
TUN = DeviceNode(subpath="/tun", kind="c", major=10, minor=200, mode=0o600)
DISK = DeviceNode(kind="b", major=254, minor=0)
PLACE = BundleContext(
    id="abcdef0123456789" * 4,
    state_dir="/c",
    volume_paths={"/data": "/volumes/data", "/var/lib": "/volumes/1"},
    devices={"/dev/null": (NULL,), "/dev/net": (TUN,), "/dev/vda": (DISK,), ALL_DEVICES: (TUN,)},
    host=HOST,
)
IMAGE = ImageConfig(
    env=("PATH=/bin", "A=1"), command=("serve",), passwd="app:x:1000:1000::/:/bin/sh\n", group="ops:x:7:app\n"
)


def spec_of(
    run: RunOptions | None = None,
    image: ImageConfig = IMAGE,
    place: BundleContext = PLACE,
    plan: Mapping[str, Any] = {},
    **spec: Any,
) -> Json:
    container = ContainerPlan(
        name="web.1.x", labels={}, spec=ContainerSpec(image="web:1", **spec), run=run, **plan
    )
    made = build_runtime_spec(container, image, place)
    assert json.loads(json.dumps(made)) == made  # nothing in it but JSON
    return made


def at(made: Json, path: str) -> Any:
    found: Any = made
    for part in path.split("."):
        found = found.get(part) if isinstance(found, dict) else None
    return found


def mount(target: str, kind: str, source: str, *options: str) -> Json:
    return {"destination": target, "type": kind, "source": source, "options": list(options)}


@pytest.mark.parametrize(
    ("asked", "where", "expected"),
    [
        ({}, "process.args", ["serve"]),
        ({"args": ("x", "y")}, "process.args", ["x", "y"]),
        ({"command": ("run",)}, "process.args", ["run"]),
        ({"init": True}, "process.args", ["/sbin/docker-init", "--", "serve"]),
        ({"init": True, "run": RunOptions(pid="host")}, "process.args", ["serve"]),
        ({"env": ("B=2", "A=", "PATH")}, "process.env", ["HOSTNAME=abcdef012345", "A=", "B=2"]),
        ({"tty": True}, "process.env", ["PATH=/bin", "HOSTNAME=abcdef012345", "TERM=xterm", "A=1"]),
        ({"tty": True}, "process.terminal", True),
        ({"user": "app"}, "process.user", {"uid": 1000, "gid": 1000, "additionalGids": [1000, 7]}),
        ({"dir": "/srv"}, "process.cwd", "/srv"),
        ({"oom_score_adj": 12}, "process.oomScoreAdj", 12),
        ({}, "process.rlimits", [{"type": "RLIMIT_NOFILE", "soft": 1024, "hard": 524_288}]),
        (
            {"ulimits": (Ulimit(name="nofile", soft=10, hard=-1), Ulimit(name="core"))},
            "process.rlimits",
            [
                {"type": "RLIMIT_NOFILE", "soft": 10, "hard": (1 << 64) - 1},
                {"type": "RLIMIT_CORE", "soft": 0, "hard": 0},
            ],
        ),
        ({"privileges": Privileges(no_new_privileges=True)}, "process.noNewPrivileges", True),
        ({"run": RunOptions(security_opt=("no-new-privileges:true",))}, "process.noNewPrivileges", True),
        ({"read_only": True}, "root", {"path": "rootfs", "readonly": True}),
        ({"plan": {"hostname": "web-1"}}, "hostname", "web-1"),
        ({"run": RunOptions(uts="host")}, "hostname", None),
        ({"run": RunOptions(annotation={"a": "b"})}, "annotations", {"a": "b"}),
        ({"run": RunOptions(cgroup_parent="/zz")}, "linux.cgroupsPath", f"/zz/{PLACE.id}"),
        ({}, "linux.cgroupsPath", f"/shoal/{PLACE.id}"),
        (
            {"plan": {"resources": Resources(limits=Limits(memory_bytes=64))}},
            "linux.resources.memory",
            {"limit": 64, "swap": 128},
        ),
        (
            {
                "plan": {"resources": Resources(limits=Limits(memory_bytes=64))},
                "run": RunOptions(memory_swap=-1),
            },
            "linux.resources.memory",
            {"limit": 64},
        ),
        (
            {
                "plan": {"resources": Resources(limits=Limits(memory_bytes=64))},
                "run": RunOptions(memory_swap=16, oom_kill_disable=True),
            },
            "linux.resources.memory",
            {"limit": 64, "swap": 80, "disableOOMKiller": True},
        ),
        (
            {"plan": {"resources": Resources(limits=Limits(nano_cpus=500_000_000, pids=77))}},
            "linux.resources.cpu",
            {"period": 100_000, "quota": 50_000},
        ),
        ({"plan": {"resources": Resources(limits=Limits(pids=77))}}, "linux.resources.pids", {"limit": 77}),
        (
            {"run": RunOptions(cpu_quota=10_000, cpuset_cpus="0")},
            "linux.resources.cpu",
            {"quota": 10_000, "cpus": "0"},
        ),
        (
            {"run": RunOptions(device_read_bps=(DeviceRate(path="/dev/vda", rate=9),))},
            "linux.resources.blockIO",
            {"throttleReadBpsDevice": [{"major": 254, "minor": 0, "rate": 9}]},
        ),
        ({"run": RunOptions(blkio_weight=100)}, "linux.resources.blockIO", None),
        (
            {"sysctls": {"net.core.somaxconn": "9"}, "run": RunOptions(domainname="ex.org")},
            "linux.sysctl",
            {
                "net.ipv4.ping_group_range": "0 2147483647",
                "net.ipv4.ip_unprivileged_port_start": "0",
                "kernel.domainname": "ex.org",
                "net.core.somaxconn": "9",
            },
        ),
        (
            {"plan": {"devices": (Device(path_on_host="/dev/net", path_in_container="/dev/n"),)}},
            "linux.devices",
            [
                {
                    "path": "/dev/n/tun",
                    "type": "c",
                    "major": 10,
                    "minor": 200,
                    "fileMode": 0o600,
                    "uid": 0,
                    "gid": 0,
                }
            ],
        ),
        ({"run": RunOptions(privileged=True)}, "linux.resources.devices", [{"allow": True, "access": "rwm"}]),
        ({"run": RunOptions(privileged=True)}, "linux.maskedPaths", []),
        ({"run": RunOptions(privileged=True)}, "linux.seccomp", None),
        ({"run": RunOptions(security_opt=("systempaths=unconfined",))}, "linux.readonlyPaths", []),
        ({"privileges": Privileges(seccomp=SecurityProfile(mode="unconfined"))}, "linux.seccomp", None),
        (
            {
                "mounts": (
                    Mount(
                        type="bind", source="/s", target="/t", bind_options=BindOptions(propagation="rslave")
                    ),
                )
            },
            "linux.rootfsPropagation",
            "rslave",
        ),
    ],
)
def test_each_wish_has_its_place(asked: Json, where: str, expected: object) -> None:
    assert at(spec_of(**asked), where) == expected


@pytest.mark.parametrize(
    ("run", "place", "kinds"),
    [
        (RunOptions(), PLACE, ["mount", "network", "uts", "pid", "ipc"]),
        (RunOptions(cgroupns="private"), PLACE, ["mount", "network", "uts", "pid", "ipc", "cgroup"]),
        (RunOptions(pid="host", ipc="host", uts="host"), PLACE, ["mount", "network"]),
        (
            RunOptions(),
            BundleContext(id="x", state_dir="/c", network="host", host=HostProperties(unified_cgroups=True)),
            ["mount", "uts", "pid", "ipc", "cgroup"],
        ),
    ],
)
def test_a_container_has_namespaces_of_its_own_but_where_it_shares_the_hosts(
    run: RunOptions, place: BundleContext, kinds: list[str]
) -> None:
    assert [one["type"] for one in at(spec_of(run, place=place), "linux.namespaces")] == kinds


def test_it_joins_the_network_that_was_made_ready() -> None:
    made = spec_of(place=BundleContext(id="x", state_dir="/c", network="/run/netns/x"))
    assert {"type": "network", "path": "/run/netns/x"} in at(made, "linux.namespaces")


@pytest.mark.parametrize(
    ("asked", "expected"),
    [
        (Mount(type="bind", source="/s", target="/t"), mount("/t", "bind", "/s", "rbind", "rprivate")),
        (
            Mount(type="bind", source="/s", target="/x/../t/", read_only=True),
            mount("/t", "bind", "/s", "rbind", "rro", "rprivate"),
        ),
        (
            Mount(
                type="bind",
                source="/s",
                target="/t",
                read_only=True,
                bind_options=BindOptions(read_only_non_recursive=True),
            ),
            mount("/t", "bind", "/s", "rbind", "ro", "rprivate"),
        ),
        (
            Mount(
                type="bind",
                source="/s",
                target="/t",
                bind_options=BindOptions(non_recursive=True, propagation="shared"),
            ),
            mount("/t", "bind", "/s", "bind", "shared"),
        ),
        (
            Mount(source="data", target="//data/", read_only=True),
            mount("/data", "bind", "/volumes/data", "rbind", "rro"),
        ),
        (
            Mount(type="tmpfs", target="/t", tmpfs_options=TmpfsOptions(size_bytes=1 << 20, mode=0o1770)),
            mount(
                "/t", "tmpfs", "tmpfs", "noexec", "nosuid", "nodev", "rprivate", "mode=1770", "size=1048576"
            ),
        ),
        (
            Mount(type="tmpfs", target="/dev/shm", tmpfs_options=TmpfsOptions(options=(("exec",),))),
            mount("/dev/shm", "tmpfs", "tmpfs", "exec", "nosuid", "nodev", "rprivate"),
        ),
    ],
)
def test_mounts_of_each_kind(asked: Mount, expected: Json) -> None:
    found = [
        one for one in spec_of(mounts=(asked,))["mounts"] if one["destination"] == expected["destination"]
    ]
    assert found == [expected]


def test_what_lies_above_is_mounted_first_and_the_image_s_volumes_fill_what_is_left() -> None:
    asked = (
        Mount(type="bind", source="/c", target="/a/b/c"),
        Mount(type="bind", source="/a", target="/a"),
        Mount(type="tmpfs", target="/a/b"),
    )
    files = {
        "files": (("/secret", "/run/secrets/x", True),),
        "sandbox": SandboxPlan(binds=(("/r", "/etc/resolv.conf"),)),
    }
    image = ImageConfig(command=("x",), volumes=("/var/lib", "/a"))
    made = spec_of(image=image, mounts=asked, plan=files)["mounts"]
    targets = [one["destination"] for one in made]
    assert targets[:7] == ["/proc", "/dev", "/dev/pts", "/sys", "/sys/fs/cgroup", "/dev/mqueue", "/dev/shm"]
    assert sorted(targets[7:]) == sorted(
        [
            "/a",
            "/a/b",
            "/a/b/c",
            "/.dockerenv",
            "/etc/hosts",
            "/etc/hostname",
            "/etc/resolv.conf",
            "/run/secrets/x",
            "/var/lib",
        ]
    )
    assert [target for target in targets if target.startswith("/a")] == ["/a", "/a/b", "/a/b/c"]
    assert mount("/etc/resolv.conf", "bind", "/r", "rbind", "rro", "rprivate") in made
    assert mount("/var/lib", "bind", "/volumes/1", "rbind") in made


def test_the_hosts_shared_memory_or_none() -> None:
    assert (
        mount("/dev/shm", "bind", "/dev/shm", "rbind", "rprivate")
        in spec_of(RunOptions(ipc="host"))["mounts"]
    )
    assert "/dev/shm" not in [one["destination"] for one in spec_of(RunOptions(ipc="none"))["mounts"]]


@pytest.mark.parametrize(
    ("asked", "case"),
    [
        ({"user": "nobody"}, "unknown user"),
        ({"dir": "srv"}, "relative working directory"),
        ({"image": ImageConfig()}, "no command"),
        ({"capability_add": ("FLY",)}, "unknown capability"),
        ({"ulimits": (Ulimit(name="files"),)}, "unknown ulimit"),
        (
            {"mounts": (Mount(type="tmpfs", target="/a"), Mount(type="tmpfs", target="/a/"))},
            "duplicate mount",
        ),
        ({"mounts": (Mount(type="tmpfs", target="/"),)}, "mount on root"),
        ({"mounts": (Mount(type="npipe", target="/a"),)}, "named pipe"),
        (
            {
                "mounts": (
                    Mount(type="bind", source="/a", target="/a", bind_options=BindOptions(propagation="up")),
                )
            },
            "unknown propagation",
        ),
        ({"init": True, "place": BundleContext(id="x", state_dir="/c")}, "no init program"),
        ({"run": RunOptions(security_opt=("fly=1",))}, "unknown security option"),
        ({"run": RunOptions(security_opt=("seccomp={",))}, "invalid seccomp profile"),
        ({"run": RunOptions(storage_opt={"size": "1g"})}, "storage option"),
        (
            {"plan": {"device_requests": (DeviceRequest(driver="amd", capabilities=(("gpu",),)),)}},
            "unknown device driver",
        ),
    ],
)
def test_what_cannot_be_is_refused_with_the_reason(asked: Json, case: str) -> None:
    with GOLDEN.raises(EngineError, case):
        spec_of(**asked)


def test_gpus_come_by_nvidias_hook() -> None:
    made = spec_of(plan={"device_requests": (DeviceRequest(count=-1, capabilities=(("gpu", "utility"),)),)})
    assert made["process"]["env"][-2:] == ["NVIDIA_VISIBLE_DEVICES=all", "NVIDIA_DRIVER_CAPABILITIES=utility"]
    assert at(made, "hooks.prestart")[0]["path"] == HOST.gpu_hook


def test_an_image_says_what_the_task_leaves_out() -> None:
    check_said = {"Test": ["CMD", "ok"], "Retries": 5, "Timeout": None}
    image = parse_image_config(
        {"Env": None, "Cmd": ["x"], "StopSignal": "SIGQUIT", "Healthcheck": check_said, "Volumes": {"/v": {}}}
    )
    assert (image.env, image.command, image.volumes) == ((), ("x",), ("/v",))
    assert [resolve_stop_signal(ContainerSpec(stop_signal=own), image) for own in ("", "SIGHUP")] == [
        "SIGQUIT",
        "SIGHUP",
    ]
    check = resolve_health_check(ContainerSpec(healthcheck=HealthConfig(timeout=7)), image)
    assert check is not None
    assert (check.test, check.retries, check.timeout, check.interval) == (("CMD", "ok"), 5, 7, 30_000_000_000)
    assert resolve_health_check(ContainerSpec(healthcheck=HealthConfig(test=("NONE",))), image) is None


@pytest.mark.parametrize(
    "said", [{"Env": "A=1"}, {"Cmd": [1]}, {"Healthcheck": {"Test": "ok"}}, {"Volumes": 5}]
)
def test_an_image_with_a_broken_configuration_is_refused(said: Json) -> None:
    with pytest.raises(EngineError, match=": Expected"):
        parse_image_config(said)


def test_old_images_have_a_command_without_a_list() -> None:
    assert parse_image_config({"Cmd": "serve"}).command == ("serve",)

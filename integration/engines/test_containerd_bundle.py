"""A program sees of itself in a container of ours what it sees in one of Docker's, and may do no more.

The same plan is run by dockerd and by runc alone. It is Docker 28; after `make test-security-profiles`, the newest that
Debian has.
"""

import json
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from importlib.resources import files
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from msgspec.structs import replace

from shoal_common.aio.clock import SystemClock
from shoal_common.api.assignment import LogRange
from shoal_common.api.services.extensions import Device
from shoal_common.api.services.run_options import RunOptions
from shoal_common.api.specs import ContainerSpec, DNSConfig, Limits, Mount, Resources, TmpfsOptions, Ulimit
from testkit.cluster_rig import REPOSITORY
from testkit.containerd_rig import isolated_containerd
from testkit.engines.oci_permissions import find_extra_permissions, find_missing_denials
from testkit.images import busybox_archive
from testkit.waits import WAIT_TIMEOUT
from testkit.worker_rig import IMAGE, DockerdRig, dockerd
from worker.engines.containerd.bundle.container_files import render_container_files
from worker.engines.containerd.bundle.context import BundleContext
from worker.engines.containerd.bundle.devices import discover_devices
from worker.engines.containerd.bundle.host import read_host_properties
from worker.engines.containerd.bundle.image_config import parse_image_config
from worker.engines.containerd.bundle.spec import build_runtime_spec
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.engine import DockerEngine
from worker.interfaces import ContainerPlan, EngineNetwork, SandboxPlan

ENGINES = REPOSITORY / ".engines"
PROGRAMS = (ENGINES / "newest" if (ENGINES / "newest").exists() else ENGINES / "28") / "bin"
pytestmark = [
    pytest.mark.engine,
    pytest.mark.root,
    pytest.mark.skipif(
        not PROGRAMS.exists(),
        reason="needs Docker 28 (packaging/engines.sh 28)",
    ),
]
SEES = """
say() { echo "== $1"; shift; "$@" 2>&1; }
say environment sh -c 'env | sort'
say user id
say status sh -c 'grep -E "^(Cap|Seccomp:|NoNewPrivs|Groups|Umask)" /proc/self/status'
say limits cat /proc/self/limits
say score cat /proc/self/oom_score_adj
say folder pwd
say devices sh -c 'ls -l /dev | sed "s/ [A-Z][a-z][a-z] .*[0-9] / /"'
say root ls -a /
say mounts cat /proc/self/mountinfo
say hosts cat /etc/hosts
say name cat /etc/hostname
say kernel_name sh -c 'hostname; cat /proc/sys/kernel/domainname'
say resolver grep -v '^#' /etc/resolv.conf
say ports cat /proc/sys/net/ipv4/ip_unprivileged_port_start /proc/sys/net/ipv4/ping_group_range /proc/sys/net/core/somaxconn
say processes sh -c 'ps -o pid,args | head -n 2'
say groups cat /proc/self/cgroup
say memory sh -c 'cat /sys/fs/cgroup/memory/memory.limit_in_bytes || cat /sys/fs/cgroup/memory.max'
say open_devices sh -c 'cat /sys/fs/cgroup/devices/devices.list | sort'
say writes sh -c 'echo x > /proc/sys/kernel/hostname; echo x > /x; mkdir /sys/fs/cgroup/x'
say calls sh -c 'timeout 5 mount -t tmpfs none /tmp; timeout 5 unshare -m true; timeout 5 chroot / true; true'
"""
MEANT = re.compile(r"mounts: /\.dockerenv .*")
"""Docker writes it into the container's own layer."""
PLAIN = ContainerSpec(image=IMAGE, args=("sh", "-c", SEES))
ASKED = replace(
    PLAIN,
    env=("A=b c", "PATH=/bin:/x"),
    dir="/srv/new",
    user="app",
    groups=("7",),
    read_only=True,
    init=True,
    ulimits=(Ulimit(name="nofile", soft=100, hard=200),),
    sysctls={"net.core.somaxconn": "99"},
    mounts=(Mount(type="tmpfs", target="/t", tmpfs_options=TmpfsOptions(size_bytes=1 << 20, mode=0o700)),),
    hosts=("10.0.0.9 db",),
    dns_config=DNSConfig(nameservers=("9.9.9.9",), search=("x.y",), options=("ndots:3",)),
    capability_add=("SYS_TIME",),
    capability_drop=("MKNOD",),
    oom_score_adj=100,
)
PLAN = ContainerPlan(
    name="plain", labels={}, sandbox=SandboxPlan(networks=(EngineNetwork(name="none"),)), spec=PLAIN
)
RULES = (files("worker.engines.containerd.bundle") / "apparmor.profile").read_text()
NEW_CALLS = (
    "getxattrat",
    "listmount",
    "listxattrat",
    "mseal",
    "removexattrat",
    "riscv_hwprobe",
    "setxattrat",
    "statmount",
    "uretprobe",
)
"""System calls of Linux 6.5 to 6.13, which are in Docker's list, but not in that of containerd 2.1."""
LIMITED = Resources(limits=Limits(memory_bytes=64 << 20, nano_cpus=500_000_000, pids=100))


@pytest.fixture(scope="module")
def machine() -> Iterator[DockerdRig]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", f"{PROGRAMS}:{os.environ['PATH']}")
        with dockerd("bundle") as rig:
            yield rig


async def under_docker(machine: DockerdRig, plan: ContainerPlan) -> str:
    engine = DockerEngine(parse_engine_address(machine.address), clock=SystemClock())
    try:
        container_id = await engine.create(plan)
        await engine.start(container_id)
        log = engine.logs(container_id, LogRange(follow=True))
        lines = [one.line async for lines in log for one in lines]
        await engine.remove(container_id)
    finally:
        engine.close()
    return b"".join(lines).decode().replace(container_id, "ID").replace("/docker/ID", "/GROUP")


def spec_of(folder: Path, container_id: str, plan: ContainerPlan) -> Any:
    """What runc is told, and the files that go with it."""
    image = parse_image_config(
        {"Env": ["PATH=/bin"]}, passwd="root:x:0:0::/:/bin/sh\napp:x:1000:1000::/:/bin/sh\n"
    )
    place = BundleContext(
        id=container_id, state_dir=str(folder), devices=discover_devices(plan), host=read_host_properties()
    )
    for name, text in render_container_files(plan, place).items():
        (folder / name).write_text(text)
    return build_runtime_spec(plan, image, place)


def by_runc(folder: Path, plan: ContainerPlan) -> str:
    container_id = uuid4().hex * 2
    (folder / "rootfs").mkdir()
    subprocess.run(("tar", "-C", str(folder / "rootfs"), "-xf", str(busybox_archive(folder))), check=True)
    (folder / "config.json").write_text(json.dumps(spec_of(folder, container_id, plan)))
    command = ("runc", "--root", str(folder / "state"), "run", "--bundle", str(folder), container_id)
    try:
        done = subprocess.run(
            command,
            capture_output=True,
            text=True,
            check=False,
            timeout=WAIT_TIMEOUT,
            stdin=subprocess.DEVNULL,
        )
    finally:
        subprocess.run(
            ("runc", "--root", str(folder / "state"), "delete", "--force", container_id),
            capture_output=True,
            check=False,
        )
        for parent in Path("/sys/fs/cgroup").glob("*/shoal"):
            with suppress(OSError):  # another test's containers are there
                parent.rmdir()
    assert done.returncode == 0, done.stderr
    return done.stdout.replace(container_id, "ID").replace("/shoal/ID", "/GROUP")


def facts(seen: str) -> set[str]:
    """One a line, with its subject; of a mount what a program can tell: its place, options and kind."""
    found = set()
    for subject, text in (part.split("\n", 1) for part in seen.split("== ")[1:]):
        for line in filter(None, text.splitlines()):
            fields = re.sub(r" (master|shared):\d+", "", line).split()
            if subject != "mounts":
                found.add(f"{subject}: {line}")
            elif fields[4] != "/":
                found.add(f"{subject}: {fields[4]} {fields[5]} {fields[7]}")
    return found


@pytest.mark.parametrize(
    "asked",
    [
        {"spec": PLAIN},
        {"spec": ASKED, "resources": LIMITED, "devices": (Device(path_on_host="/dev/net/tun"),)},
        {"spec": PLAIN, "run": RunOptions(privileged=True, domainname="ex.org", shm_size=1 << 20)},
        {
            "spec": PLAIN,
            "run": RunOptions(
                ipc="none", cgroupns="private", security_opt=("systempaths=unconfined", "no-new-privileges")
            ),
        },
    ],
    ids=["plain", "much asked for", "privileged", "run options"],
)
async def test_a_program_finds_what_docker_gives_it(
    machine: DockerdRig, tmp_path: Path, asked: dict[str, Any]
) -> None:
    sandbox = SandboxPlan(networks=(EngineNetwork(name="none"),))
    plan = ContainerPlan(name="sees", labels={}, hostname="web-1", sandbox=sandbox, **asked)
    theirs, ours = facts(await under_docker(machine, plan)), facts(by_runc(tmp_path, plan))
    differences = [
        *(f"ours: {one}" for one in ours - theirs if not MEANT.match(one)),
        *(f"Docker's: {one}" for one in theirs - ours),
    ]
    assert not differences, "\n".join(sorted(differences))
    shutil.rmtree(tmp_path / "rootfs")


def test_a_program_may_do_no_more_than_under_docker(machine: DockerdRig, tmp_path: Path) -> None:
    container_id = machine.docker("run", "--detach", IMAGE, "sleep", "1000")
    [written] = machine.folder.rglob(f"{container_id}/config.json")
    theirs, ours = json.loads(written.read_text()), spec_of(tmp_path, container_id, PLAN)
    machine.docker("rm", "--force", container_id)
    assert [
        *find_extra_permissions(ours, theirs),
        *find_missing_denials(RULES, (PROGRAMS / "dockerd").resolve()),
    ] == []
    assert ours["linux"]["sysctl"] == theirs["linux"]["sysctl"]


def test_a_program_may_do_no_more_than_under_containerds_own_client(tmp_path: Path) -> None:
    client = (PROGRAMS / "containerd").resolve().parent / "ctr"
    with isolated_containerd() as containerd:
        command = (
            str(client),
            "--address",
            str(containerd.socket),
            "--namespace",
            containerd.namespace,
            "containers",
        )
        subprocess.run((*command, "create", "--rootfs", "--seccomp", str(tmp_path), "x", "sh"), check=True)
        theirs = json.loads(
            subprocess.run((*command, "info", "--spec", "x"), check=True, capture_output=True).stdout
        )
        subprocess.run((*command, "delete", "x"), check=True)
    found = {
        *find_extra_permissions(spec_of(tmp_path, "x" * 64, PLAN), theirs),
        *find_missing_denials(RULES, client),
    }
    assert sorted(found - {f"system call {name} is allowed" for name in NEW_CALLS}) == []

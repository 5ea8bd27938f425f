"""What is looked up, or made, on the host before a container is created."""

import os
import platform
from pathlib import Path

import pytest

from shoal_common.api.services.extensions import Device
from shoal_common.api.services.run_options import DeviceRate, RunOptions
from shoal_common.api.specs import BindOptions, ContainerSpec, DriverConfig, Mount, VolumeOptions
from shoal_common.kernel.mountinfo import find_containing_mount, parse_mountinfo
from testkit.assertions import raises_code
from worker.engines.containerd.bundle import bind_sources, devices
from worker.engines.containerd.bundle.apparmor import (
    ensure_profile_loaded,
    load_default_profile,
    render_profile,
    unload_profiles,
)
from worker.engines.containerd.bundle.context import ALL_DEVICES
from worker.engines.containerd.bundle.host import read_host_properties
from worker.engines.containerd.bundle.image_config import ImageConfig
from worker.engines.containerd.bundle.volumes import (
    VolumeMountSpec,
    list_required_volumes,
    populate_volume,
    resolve_in_root,
)
from worker.interfaces import ContainerPlan, EngineError


def plan(*mounts: Mount, **more: object) -> ContainerPlan:
    return ContainerPlan(name="web", labels={}, spec=ContainerSpec(mounts=mounts), **more)  # type: ignore[arg-type]


def test_devices_are_found_by_their_path_or_their_folder() -> None:
    run = RunOptions(privileged=True, device_read_bps=(DeviceRate(path="/dev/zero", rate=1),))
    found = devices.discover_devices(plan(devices=(Device(path_on_host="/dev/null"),), run=run))
    assert [
        (one.kind, one.major, one.minor) for path in ("/dev/null", "/dev/zero") for one in found[path]
    ] == [("c", 1, 3), ("c", 1, 5)]
    below = {one.subpath for one in found[ALL_DEVICES]}
    assert {"/null", "/zero", "/full"} <= below
    assert not any(path.startswith(("/pts/", "/shm/", "/console")) for path in below)


@pytest.mark.parametrize(
    ("path", "words"), [("/dev/no-such", "No such file"), ("/etc/passwd", "not a device node")]
)
def test_a_device_that_is_none_is_refused(path: str, words: str) -> None:
    with pytest.raises(EngineError, match=f'adding custom device "{path}": {words}'):
        devices.discover_devices(plan(devices=(Device(path_on_host=path),)))


def test_the_facts_of_a_host_come_from_its_files(tmp_path: Path) -> None:
    for name, text in {
        "proc/sys/kernel/osrelease": "5.15.0-91-generic\n",
        "boot/config-5.15.0-91-generic": "CONFIG_IA32_EMULATION=y\n# CONFIG_X86_X32_ABI is not set\n",
        "proc/self/status": "Name:\tx\nCapEff:\t00000000a80425fb\n",
        "sys/fs/cgroup/cgroup.controllers": "cpu memory\n",
        "sys/fs/cgroup/system.slice/memory.swap.max": "max\n",
        "etc/resolv.conf": "nameserver 127.0.0.53\n",
        "run/systemd/resolve/resolv.conf": "nameserver 10.0.0.2\n",
    }.items():
        file = tmp_path / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
    host = read_host_properties(tmp_path)
    assert (host.kernel, host.capabilities, host.unified_cgroups) == ((5, 15), 0xA80425FB, True)
    assert host.unsupported_architectures == (("SCMP_ARCH_X32",) if platform.machine() == "x86_64" else ())
    assert (host.supports_swap_limit, host.supports_io_weight, host.apparmor_profile) == (True, False, "")
    assert host.resolv_conf == "nameserver 10.0.0.2\n"


OURS = render_profile(frozenset())[0]


@pytest.mark.parametrize(
    ("enabled", "loaded", "expected", "loads"),
    [
        ("Y\n", "", OURS, True),
        ("Y\n", "docker-default (enforce)\nshoal-default-0 (enforce)\n", OURS, True),
        ("Y\n", f"{OURS} (enforce)\n", OURS, False),
        ("N\n", "", "", False),
    ],
)
def test_the_profile_of_containers_is_loaded_unless_the_kernel_has_this_very_one(
    tmp_path: Path, enabled: str, loaded: str, expected: str, loads: bool
) -> None:
    for name, text in {
        "sys/module/apparmor/parameters/enabled": enabled,
        "sys/kernel/security/apparmor/profiles": loaded,
    }.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(text)
    parser = tmp_path / "parser"
    parser.write_text(f"#!/bin/sh\ncat > {tmp_path}/given\n")
    parser.chmod(0o755)
    assert load_default_profile(tmp_path, str(parser)) == expected
    assert (tmp_path / "given").exists() == loads
    assert load_default_profile(tmp_path, None) == ""
    if loads:
        parser.write_text("#!/bin/sh\necho no such rule >&2; exit 1\n")
        with pytest.raises(EngineError, match=f"{OURS}: no such rule"):
            load_default_profile(tmp_path, str(parser))


def test_a_profile_that_somebody_took_away_is_loaded_again_under_its_name(tmp_path: Path) -> None:
    parser = tmp_path / "parser"
    parser.write_text(f"#!/bin/sh\ncat > {tmp_path}/given\n")
    parser.chmod(0o755)
    ensure_profile_loaded("docker-default", tmp_path, str(parser))
    assert not (tmp_path / "given").exists(), "that is a dockerd's"
    ensure_profile_loaded("shoal-default-older", tmp_path, str(parser))
    assert "profile shoal-default-older flags" in (tmp_path / "given").read_text()
    assert OURS not in (tmp_path / "given").read_text()


def test_a_purge_takes_our_profiles_and_nobody_elses(tmp_path: Path) -> None:
    (tmp_path / "sys/kernel/security/apparmor").mkdir(parents=True)
    (tmp_path / "sys/kernel/security/apparmor/profiles").write_text(
        "docker-default (enforce)\nshoal-default-1 (enforce)\n"
    )
    parser = tmp_path / "parser"
    parser.write_text(f"#!/bin/sh\necho $1 >> {tmp_path}/given; cat >> {tmp_path}/given\n")
    parser.chmod(0o755)
    unload_profiles(tmp_path, str(parser))
    assert (tmp_path / "given").read_text() == "-R\nprofile shoal-default-1 {}\n"


def test_a_source_is_made_if_that_is_asked_for_and_otherwise_has_to_be_there(tmp_path: Path) -> None:
    made, missing = tmp_path / "a" / "b", str(tmp_path / "no")
    bind_sources.prepare_bind_sources(
        plan(
            Mount(
                type="bind", source=str(made), target="/x", bind_options=BindOptions(create_mountpoint=True)
            )
        )
    )
    assert made.is_dir()
    with raises_code(EngineError, "bind_source_not_found", path=str(missing)):
        bind_sources.prepare_bind_sources(plan(Mount(type="bind", source=missing, target="/x")))


def test_the_mount_that_has_a_path_is_the_last_and_longest() -> None:
    text = (
        "1 0 8:1 / / rw shared:1 - ext4 a rw\n2 1 8:2 / /srv rw - ext4 b rw\n3 1 8:3 / /srv/ä\\040b rw "
        "master:7 - ext4 c rw\n"
    )
    mounts = parse_mountinfo(text)
    assert find_containing_mount("/srv/ä b/c", mounts)[1:3] == ("/srv/ä b", ("master:7",))
    assert find_containing_mount("/srv2", mounts)[1:3] == ("/", ("shared:1",))


def test_volumes_of_the_task_and_those_that_the_image_wants() -> None:
    options = VolumeOptions(no_copy=True, driver_config=DriverConfig(name="nfs", options={"a": "b"}))
    found = list_required_volumes(
        plan(Mount(source="db", target="//db/", volume_options=options), Mount(type="tmpfs", target="/t")),
        ImageConfig(volumes=("/db", "/t", "/v")),
    )
    assert found == (
        VolumeMountSpec(
            target="/db", name="db", driver="nfs", driver_options={"a": "b"}, copy_from_image=False
        ),
        VolumeMountSpec(target="/v"),
    )


def test_an_empty_volume_gets_what_the_image_has_there(tmp_path: Path) -> None:
    root, volume = tmp_path / "root", tmp_path / "volume"
    (root / "real").mkdir(parents=True)
    (root / "real" / "file").write_text("x")
    (root / "real").chmod(0o750)
    (root / "link").symlink_to("/real")
    volume.mkdir()
    assert populate_volume(volume, root=root, target="/link")
    assert ((volume / "file").read_text(), volume.stat().st_mode & 0o777) == ("x", 0o750)
    (root / "real" / "later").write_text("y")
    assert not populate_volume(volume, root=root, target="/link")
    assert os.listdir(volume) == ["file"]


def test_links_of_an_image_lead_nowhere_but_into_it(tmp_path: Path) -> None:
    (tmp_path / "up").symlink_to("../../../etc")
    (tmp_path / "a").symlink_to("/up/x")
    (tmp_path / "loop").symlink_to("loop")
    assert resolve_in_root(tmp_path, "/a/../b") == tmp_path / "etc" / "b"
    with raises_code(EngineError, "symlink_loop"):
        resolve_in_root(tmp_path, "/loop")

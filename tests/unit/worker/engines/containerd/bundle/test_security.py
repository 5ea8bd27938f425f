"""Holes that Docker has closed are closed for tasks on containerd."""

from importlib.resources import files
from pathlib import Path
from typing import Any

from shoal_common.api.specs import ContainerSpec
from testkit.engines.oci_permissions import find_extra_permissions, find_missing_denials
from worker.engines.containerd.bundle.apparmor import render_profile
from worker.engines.containerd.bundle.context import BundleContext, HostProperties
from worker.engines.containerd.bundle.image_config import ImageConfig
from worker.engines.containerd.bundle.spec import build_runtime_spec
from worker.interfaces import ContainerPlan


def plain(*throttles: str) -> Any:
    plan = ContainerPlan(name="web", labels={}, spec=ContainerSpec(image="x", args=("sh",)))
    return build_runtime_spec(
        plan,
        ImageConfig(),
        BundleContext(id="1" * 64, state_dir="/x", host=HostProperties(thermal_throttle_paths=throttles)),
    )


def test_programs_get_no_sockets_for_the_kernels_cryptography_nor_for_virtual_machines() -> None:
    """Families 38 and 40."""
    without = plain()
    seccomp = without["linux"]["seccomp"]
    seccomp["syscalls"] = [rule for rule in seccomp["syscalls"] if rule["names"] != ["socket"]]
    assert find_extra_permissions(plain(), without) == [
        "system call socket is allowed with 0, 37, 39, 41 as argument 0"
    ]


def test_what_tells_of_a_processors_load_is_hidden() -> None:
    folder = "/sys/devices/system/cpu/cpu0/thermal_throttle"
    assert folder in plain(folder)["linux"]["maskedPaths"]


def test_the_apparmor_profile_fits_the_host_and_changes_its_name_with_its_rules() -> None:
    name, text = render_profile(frozenset({"abi/3.0", "tunables/global", "abstractions/base"}))
    assert text.startswith("abi <abi/3.0>,\n#include <tunables/global>\n")
    assert "  deny network alg,\n" in text
    assert f"signal (send,receive) peer={name},\n" in text
    other, bare = render_profile(frozenset())
    assert bare.startswith("@{PROC}=/proc/\n")
    assert "#include" not in bare
    assert other != name


def test_a_list_that_is_behind_is_told_line_by_line(tmp_path: Path) -> None:
    newer = plain("/sys/new")
    newer["process"]["capabilities"] = {"bounding": []}
    newer["linux"]["resources"]["devices"] = [{"allow": False, "access": "rwm"}]
    found = find_extra_permissions(plain(), newer)
    assert {"/sys/new is not hidden", "CAP_MKNOD is given", "device c 1:3 can be opened (w)"} <= set(found)
    assert find_extra_permissions(newer, plain()) == []
    program = tmp_path / "dockerd"
    program.write_bytes(
        b"\0profile {{.Name}} flags=(attach_disconnected,mediate_deleted) {\n  network,\n  deny network "
        b"x, # why\n}\n\0"
    )
    rules = (files("worker.engines.containerd.bundle") / "apparmor.profile").read_text()
    assert find_missing_denials(rules, program) == ["AppArmor: deny network x,"]

"""The promise: what `docker run` can ask of a container a service can ask too, or is told what it has in its
place.
"""

import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

import pytest

from shoal.cli.commands.services.service_create import create
from shoal.cli.commands.services.service_inspect import format_service
from shoal.client.errors import CliError, UsageError
from shoal.client.flags import container, swarm
from shoal.client.flags.parser import Flags, parse_args
from shoal.client.flags.service import CREATE, UPDATE
from shoal.client.flags.service_options import RUN_FLAG_HINTS, RUN_OPTIONS
from shoal.client.services import extensions
from shoal_common.api.services.run_options import RunOptions
from stack_specs.options import service_options
from stack_specs.x_shoal import RUN_KEYS
from testkit.assertions import GoldenTable
from tests.unit.shoal.client.services.test_extensions import asked

GOLDEN = GoldenTable("cli_messages")
MIB = 1 << 20


@pytest.mark.parametrize(
    ("words", "stack", "options"),
    [
        (["--privileged"], {"privileged": True}, {"Privileged": True}),
        (["--shm-size", "1g"], {"shm_size": "1g"}, {"ShmSize": 1 << 30}),
        (["--shm-size", "67108864"], {"shm_size": 64 * MIB}, {"ShmSize": 64 * MIB}),
        (
            ["--pid", "host", "--userns", "host"],
            {"pid": "host", "userns_mode": "host"},
            {"PidMode": "host", "UsernsMode": "host"},
        ),
        (["--cgroupns", "host"], {"cgroup": "host"}, {"CgroupnsMode": "host"}),
        (["--cgroupns", "host"], {"cgroupns_mode": "host"}, {"CgroupnsMode": "host"}),
        (
            ["--cpuset-cpus", "0-1", "--cpu-shares", "512"],
            {"cpuset": "0-1", "cpu_shares": 512},
            {"CpusetCpus": "0-1", "CpuShares": 512},
        ),
        (["--storage-opt", "size=10G"], {"storage_opt": {"size": "10G"}}, {"StorageOpt": {"size": "10G"}}),
        (
            ["--annotation", "a=b", "--annotation", "c=1"],
            {"annotations": ["a=b", "c=1"]},
            {"Annotations": {"a": "b", "c": "1"}},
        ),
        (
            ["--security-opt", "no-new-privileges"],
            {"security_opt": ["no-new-privileges"]},
            {"SecurityOpt": ["no-new-privileges"]},
        ),
        (
            ["--device-cgroup-rule", "c 1:3 r"],
            {"device_cgroup_rules": ["c 1:3 r"]},
            {"DeviceCgroupRules": ["c 1:3 r"]},
        ),
        (
            ["--memory-swap", "-1", "--memory-swappiness", "-1"],
            {"memory_swap": -1, "mem_swappiness": -1},
            {"SwapBytes": -1, "MemorySwappiness": None},
        ),
        (
            ["--blkio-weight", "200", "--device-read-bps", "/dev/sda:1mb"],
            {"blkio_config": {"weight": 200, "device_read_bps": [{"path": "/dev/sda", "rate": "1mb"}]}},
            {"BlkioWeight": 200, "BlkioDeviceReadBps": [{"Path": "/dev/sda", "Rate": MIB}]},
        ),
    ],
)
def test_flags_and_stack_files_ask_for_the_same(
    words: list[str], stack: dict[str, Any], options: dict[str, Any]
) -> None:
    assert asked(*words) == {"Run": options}
    assert extensions.parse_stack_extensions(stack, "web") == {"Run": options}


def test_each_option_has_a_flag_a_key_and_its_place_in_a_container() -> None:
    names = {field.replace("_", "-") for field in RunOptions.__struct_fields__}
    assert {flag.name for flag in RUN_OPTIONS} == service_options.RUN_OPTIONS.keys() == names
    of_run = {
        flag.name: place.rpartition(".")[2]
        for flag, place in {**container.FIELD_PATHS, **container.MAP_FIELD_PATHS}.items()
    }
    assert {
        name: member for name, (member, _) in service_options.RUN_OPTIONS.items() if name in of_run
    }.items() <= of_run.items()
    keys = {
        key
        for key, option in service_options.KEYS.items()
        if option in service_options.RUN_OPTIONS or not option
    }
    assert RUN_KEYS - {"devices", "memswap_limit"} == keys - {"cpuset_mems", "mem_reservation", "memory_swap"}


def test_an_update_lays_its_options_over_those_that_are_there_and_takes_back_what_is_empty() -> None:
    current = {"Run": {"Privileged": True, "ShmSize": 5, "BlkioDeviceReadBps": [{}]}, "Rebalance": 1}
    words = ("--shm-size", "0", "--device-read-bps", "", "--pid", "host")
    assert asked(*words, current=current, update=True) == {
        "Run": {"Privileged": True, "ShmSize": 0, "BlkioDeviceReadBps": [], "PidMode": "host"},
        "Rebalance": 1,
    }
    assert (
        extensions.build_headers_from_flags(parse_args(["--label-add", "a=b"], UPDATE).flags, current) == {}
    )


def test_a_seccomp_profile_travels_whole(tmp_path: Path) -> None:
    profile, broken = tmp_path / "profile.json", tmp_path / "broken"
    profile.write_text('{"defaultAction": "SCMP_ACT_ALLOW"}')
    broken.write_text("{")
    assert asked("--security-opt", f"seccomp={profile}") == {
        "Run": {"SecurityOpt": ['seccomp={"defaultAction":"SCMP_ACT_ALLOW"}']}
    }
    listed = tmp_path / "listed"
    listed.write_text("[]")
    for path, case in ((broken, "malformed"), (listed, "not an object"), (tmp_path / "none", "missing")):
        with pytest.raises(CliError) as caught:
            asked("--security-opt", f"seccomp={path}")
        GOLDEN.check(f"seccomp profile: {case}", str(caught.value).replace(str(tmp_path), "DIR"))


@pytest.mark.parametrize(
    "written",
    [
        {"privileged": "yes"},
        {"shm_size": "big"},
        {"blkio_config": {"speed": 1}},
        {"blkio_config": 5},
        {"shmsize": 1},
    ],
)
def test_a_key_that_cannot_be_meant_is_refused(written: dict[str, Any]) -> None:
    with GOLDEN.raises(CliError, f"x-shoal: {written}"):
        extensions.parse_stack_extensions(written, "web")


# -- the flags of `docker run`, one by one -------------------------------------------------------------------
KNOWN = (Path(__file__).parents[1] / "data/run_flags.txt").read_text().split()
"""Those of Docker 28.2."""
HAS = {flag.name for flag in create.flags}


def test_each_flag_of_run_is_one_of_a_service_or_has_a_word_why_not() -> None:
    assert [name for name in KNOWN if (name in HAS) is (name in RUN_FLAG_HINTS)] == []
    assert RUN_FLAG_HINTS.keys() <= set(KNOWN)


@pytest.mark.skipif(shutil.which("docker") is None, reason="there is no docker client")
def test_the_installed_client_has_no_flag_that_nobody_thought_of() -> None:
    page = subprocess.run(
        [shutil.which("docker"), "run", "--help"],
        capture_output=True,
        text=True,
        check=True,
        env={"COLUMNS": "80"},
    ).stdout
    assert set(re.findall(r"^ +(?:-\w, )?--([\w-]+)", page, re.MULTILINE)) - set(KNOWN) == set()


def test_whoever_types_a_flag_of_run_is_told_what_a_service_has() -> None:
    for words, said in (
        (["--volume", "a:/a"], r"unknown flag: --volume.* --mount"),
        (["-v", "a:/a"], "--mount"),
        (["--restart=always"], "--restart-condition"),
    ):
        with pytest.raises(UsageError, match=said):
            create.run(None, "shoal service create", [*words, "image"])  # type: ignore[arg-type] # it comes to no session
    with pytest.raises(UsageError, match=r"^unknown flag: --nonsense$"):
        create.run(None, "shoal service create", ["--nonsense"])  # type: ignore[arg-type]
    with pytest.raises(UsageError, match=r"^unknown flag: --replcas.* --replicas"):
        create.run(None, "shoal service create", ["--replcas", "2"])  # type: ignore[arg-type]


def test_a_service_tells_its_options_in_lines() -> None:
    options = {
        "Privileged": True,
        "SecurityOpt": ["seccomp={" + "x" * 99],
        "BlkioDeviceReadBps": [{"Path": "/dev/sda", "Rate": 5}],
    }
    page = format_service({"ID": "i", "Spec": {"Name": "web"}, "Shoal": {"Run": options}}, {})
    assert (
        "Run Options:\n BlkioDeviceReadBps:\tPath=/dev/sda, Rate=5\n Privileged:\ttrue\n "
        "SecurityOpt:\tseccomp={xxx"
    ) in page
    assert "x" * 61 not in page


# -- what a swarm forbids ------------------------------------------------------------------------------------
def test_the_swarm_s_paths_are_added_and_taken_back_one_by_one() -> None:
    spec: dict[str, Any] = {"Labels": {"a": "b"}}
    for words, labels in (
        (["--allow-privileged=false"], {"io.shoal.allow-privileged": "false"}),
        (
            ["--allow-host-path", "/a", "--allow-host-path", "/b/"],
            {"io.shoal.allow-privileged": "false", "io.shoal.allow-host-paths": "/a,/b"},
        ),
        (
            ["--forbid-host-path", "/a", "--allow-privileged"],
            {"io.shoal.allow-privileged": "true", "io.shoal.allow-host-paths": "/b"},
        ),
        (["--forbid-host-path", "/b"], {"io.shoal.allow-privileged": "true"}),
    ):
        spec = swarm.merge_swarm_flags(spec, parse_args(words, swarm.SETTINGS).flags)
        assert spec["Labels"] == {"a": "b", **labels}


def test_flags_that_say_nothing_of_options_ask_for_none() -> None:
    assert extensions.build_headers_from_flags(Flags({"name": "web"}), {"Run": {"Privileged": True}}) == {}
    assert parse_args(["--interactive"], CREATE).flags.is_enabled("interactive")

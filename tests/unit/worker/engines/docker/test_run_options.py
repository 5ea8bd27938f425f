"""The options that a service shares with `docker run` reach the engine in its own words, or are refused; none
is dropped.
"""

import pytest

from shoal_common.api.services.run_options import DeviceRate, RunOptions
from shoal_common.api.specs import ContainerSpec, Limits, Privileges, Resources
from worker.engines.docker.create import Json, build_create_body
from worker.engines.docker.podman import adapt_body_for_podman
from worker.engines.docker.versions import ApiVersion, EngineVersions, Unsupported
from worker.interfaces import ContainerPlan, EngineError, EngineNetwork, SandboxPlan

OLD, NEW = (
    EngineVersions(max_api_version=ApiVersion(1, minor), min_api_version=ApiVersion(1, 24))
    for minor in (41, 51)
)
SPEC = ContainerSpec(image="app", privileges=Privileges(no_new_privileges=True))
LIMITED = Resources(limits=Limits(memory_bytes=100))


def plan(run: RunOptions, **more: object) -> ContainerPlan:
    return ContainerPlan(name="web.1.t1", labels={}, spec=SPEC, run=run, **more)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("run", "host"),
    [
        (
            RunOptions(privileged=True, pid="host", shm_size=5),
            {"Privileged": True, "PidMode": "host", "ShmSize": 5},
        ),
        (
            RunOptions(uts="host", userns="host", cgroup_parent="/a"),
            {"UTSMode": "host", "UsernsMode": "host", "CgroupParent": "/a"},
        ),
        (RunOptions(cpuset_cpus="0", memory_swappiness=0), {"CpusetCpus": "0", "MemorySwappiness": 0}),
        (
            RunOptions(security_opt=("label=disable",)),
            {"SecurityOpt": ["no-new-privileges", "label=disable"]},
        ),
        (
            RunOptions(security_opt=("systempaths=unconfined",)),
            {"SecurityOpt": ["no-new-privileges"], "MaskedPaths": [], "ReadonlyPaths": []},
        ),
        (RunOptions(memory_swap=50), {"MemorySwap": 150}),
        (RunOptions(memory_swap=0), {"MemorySwap": 100}),
        (RunOptions(memory_swap=-1), {"MemorySwap": -1}),
        (
            RunOptions(device_read_bps=(DeviceRate(path="/dev/sda", rate=5),)),
            {"BlkioDeviceReadBps": ({"Path": "/dev/sda", "Rate": 5},)},
        ),
    ],
)
def test_each_stands_where_run_puts_it(run: RunOptions, host: Json) -> None:
    made = build_create_body(plan(run, resources=LIMITED), NEW)["HostConfig"]
    assert {name: made[name] for name in host} == host
    assert not made.keys() & {"SwapBytes", "Domainname", "MacAddress"}


@pytest.mark.parametrize("engine", [OLD, NEW])
def test_a_name_and_an_address_stand_beside_the_host_s_part(engine: EngineVersions) -> None:
    bridge = SandboxPlan(networks=(EngineNetwork(name="bridge", mac="92:d0:c6:0a:29:33"),))
    body = build_create_body(
        plan(RunOptions(domainname="example.org", mac_address="92:d0:c6:0a:29:33"), sandbox=bridge), engine
    )
    assert body["Domainname"] == "example.org"
    assert body["NetworkingConfig"]["EndpointsConfig"]["bridge"]["MacAddress"] == "92:d0:c6:0a:29:33"
    assert body.get("MacAddress") == ("92:d0:c6:0a:29:33" if engine is OLD else None)


def test_an_engine_that_is_too_old_is_named() -> None:
    with pytest.raises(Unsupported, match=r"--annotation .*1\.43.*1\.41"):
        build_create_body(plan(RunOptions(annotation={"a": "b"})), OLD)


def posted(run: RunOptions, release: str) -> Json:
    """To a Podman of this release."""
    engine = OLD._replace(release=release, is_podman=True)
    return adapt_body_for_podman(plan(run), build_create_body(plan(run), engine), engine)


@pytest.mark.parametrize(
    ("run", "release", "said"),
    [
        (RunOptions(runtime="runsc"), "5.4.0", "--runtime .*Podman"),
        (
            RunOptions(device_cgroup_rule=("c 1:3 r",)),
            "4.3.1",
            r"--device-cgroup-rule .*Podman.* 4\.5",
        ),
        (RunOptions(device_cgroup_rule=("c 1:3 r",)), "4.5.0", ""),
        (RunOptions(annotation={"a": "b"}), "5.0.3", r"--annotation .*Podman.* 5\.1"),
        (RunOptions(annotation={"a": "b"}), "5.1.0", ""),
        (RunOptions(memory_swap=-1), "5.4.0", "--memory-swap -1"),
        (RunOptions(security_opt=("seccomp={}",)), "5.4.0", "seccomp"),
        (RunOptions(privileged=True, ipc="host"), "4.3.1", ""),
    ],
)
def test_podman_is_refused_what_it_would_pass_over(run: RunOptions, release: str, said: str) -> None:
    if not said:
        assert posted(run, release)
        return
    with pytest.raises(EngineError, match=said):
        posted(run, release)


def test_podman_has_a_word_for_bare_system_paths() -> None:
    host = posted(RunOptions(security_opt=("systempaths=unconfined",)), "4.3.1")["HostConfig"]
    assert host["SecurityOpt"] == ["no-new-privileges", "systempaths=unconfined"]
    assert "MaskedPaths" not in host

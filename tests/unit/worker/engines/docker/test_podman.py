"""Podman ignores what it does not know: each such option is translated, or refused."""

import json

import pytest

from shoal_common.api.services.extensions import DeviceRequest
from shoal_common.api.specs import (
    BindOptions,
    ContainerSpec,
    DriverConfig,
    HealthConfig,
    Mount,
    Privileges,
    SecurityProfile,
    TmpfsOptions,
    VolumeOptions,
)
from shoal_common.http.protocol import Headers
from testkit.assertions import raises_code
from worker.engines.docker.create import Json, build_create_body
from worker.engines.docker.events import EventParser, build_event_filters
from worker.engines.docker.podman import (
    adapt_body_for_podman,
    build_libpod_network_request,
    build_volume_requests,
    check_bind_sources,
    parse_libpod_network,
)
from worker.engines.docker.responses import EngineResponse
from worker.engines.docker.states import parse_container_inspect, parse_engine_info
from worker.engines.docker.versions import MIN_API_VERSION, ApiVersion, EngineVersions, Unsupported
from worker.interfaces import BridgeNetwork, ContainerPlan, EngineError, EngineNetwork, SandboxPlan


def podman(release: str) -> EngineVersions:
    """What it tells of itself: 1.44 since 5.8, though it behaves as before."""
    says = ApiVersion(1, 41 if release < "5.8" else 44)
    return EngineVersions(says, MIN_API_VERSION, release, is_podman=True)


def posted(spec: ContainerSpec | None = None, release: str = "4.3.1", **more: object) -> Json:
    plan = ContainerPlan(name="web.1.t1", labels={}, spec=spec or ContainerSpec(image="app"), **more)  # type: ignore[arg-type]
    return adapt_body_for_podman(plan, build_create_body(plan, podman(release)), podman(release))


def test_all_networks_are_joined_at_create_each_with_the_hardware_address_that_other_nodes_know() -> None:
    front = EngineNetwork(name="front", address="10.0.1.5", mac="02:42:0a:00:01:05")
    back = EngineNetwork(name="back", address="10.0.2.5", mac="02:42:0a:00:02:05")
    body = posted(sandbox=SandboxPlan(networks=(front, back)))
    joined = body["NetworkingConfig"]["EndpointsConfig"]
    assert {name: one["MacAddress"] for name, one in joined.items()} == {"front": front.mac, "back": back.mac}
    assert "MacAddress" not in body


def test_a_tmpfs_may_be_used_by_everybody_unless_its_mode_says_otherwise() -> None:
    plain = Mount(type="tmpfs", target="/a", tmpfs_options=TmpfsOptions(size_bytes=1000))
    private = Mount(type="tmpfs", target="/b", tmpfs_options=TmpfsOptions(mode=0o700))
    made = posted(ContainerSpec(image="app", mounts=(plain, private)))["HostConfig"]["Mounts"]
    assert [mount["TmpfsOptions"]["Mode"] for mount in made] == [0o1777, 0o700]


@pytest.mark.parametrize(
    ("test", "sent"),
    [
        (("CMD-SHELL", "nc -z localhost 80"), ["CMD-SHELL", "nc -z localhost 80"]),
        (("CMD", "/probe", "-v"), ["CMD", "/probe", "-v"]),
        (("CMD", "sh", "-c", "nc -z localhost 80"), [json.dumps(["sh", "-c", "nc -z localhost 80"])]),
        (("NONE",), ["NONE"]),
    ],
)
def test_the_words_of_a_health_check_stay_whole(test: tuple[str, ...], sent: list[str]) -> None:
    spec = ContainerSpec(image="app", healthcheck=HealthConfig(test=test))
    for release in ("4.3.1", "5.7.1"):
        assert posted(spec, release)["Healthcheck"]["Test"] == sent
    for release in ("5.8.6", "6.1.1"):
        assert posted(spec, release)["Healthcheck"]["Test"] == list(test), "it keeps them itself"


@pytest.mark.parametrize("release", ["4.3.1", "5.4.2", "5.8.6"])
@pytest.mark.parametrize(
    "mount",
    [
        Mount(
            type="bind", source="/a", target="/b", bind_options=BindOptions(read_only_force_recursive=True)
        ),
        Mount(source="data", target="/b", volume_options=VolumeOptions(subpath="part")),
    ],
)
def test_a_mount_that_it_would_make_without_its_options_is_refused_whatever_api_version_it_tells(
    release: str, mount: Mount
) -> None:
    with pytest.raises(Unsupported, match=r"/b: .*Podman"):
        posted(ContainerSpec(image="app", mounts=(mount,)), release)


def test_a_part_of_a_volume_is_mounted_from_podman_6_on() -> None:
    part = Mount(source="data", target="/b", volume_options=VolumeOptions(subpath="part", no_copy=True))
    assert (
        posted(ContainerSpec(image="app", mounts=(part,)), "6.1.1")["HostConfig"]["Mounts"][0][
            "VolumeOptions"
        ]["Subpath"]
        == "part"
    )


def test_a_volume_gets_its_driver_and_labels_before_the_container_would_make_it_without() -> None:
    nfs = VolumeOptions(labels={"a": "b"}, driver_config=DriverConfig(name="local", options={"type": "nfs"}))
    asked = Mount(source="data", target="/data", volume_options=nfs)
    made = list(
        build_volume_requests(
            (asked, Mount(source="plain", target="/plain"), Mount(type="bind", source="/srv", target="/srv"))
        )
    )
    assert made == [{"Name": "data", "Labels": {"a": "b"}, "Driver": "local", "DriverOpts": {"type": "nfs"}}]
    with raises_code(Unsupported, "missing_field", field="Mounts.Source", target="/data"):
        list(build_volume_requests((Mount(target="/data", volume_options=nfs),)))


def test_a_volume_that_is_to_begin_empty_does() -> None:
    empty = Mount(
        type="volume",
        source="data",
        target="/data",
        read_only=True,
        volume_options=VolumeOptions(no_copy=True),
    )
    plain = Mount(type="volume", source="more", target="/more")
    host = posted(ContainerSpec(image="app", mounts=(empty, plain)))["HostConfig"]
    assert (host["Binds"], [mount["Source"] for mount in host["Mounts"]]) == (
        ["data:/data:nocopy,ro"],
        ["more"],
    )


def test_a_folder_that_is_not_there_is_no_empty_one() -> None:
    mistyped = Mount(type="bind", source="/srv/wbe", target="/web")
    with pytest.raises(EngineError, match="bind source path does not exist: /srv/wbe"):
        check_bind_sources((mistyped,), exists=lambda _: False)
    check_bind_sources((mistyped,), exists=lambda _: True)
    check_bind_sources(
        (
            Mount(
                type="bind", source="/srv/new", target="/x", bind_options=BindOptions(create_mountpoint=True)
            ),
        ),
        exists=bool,
    )


def test_a_seccomp_profile_is_refused_for_podman_takes_it_for_a_path() -> None:
    profile = Privileges(
        seccomp=SecurityProfile(mode="custom", profile='{"defaultAction": "SCMP_ACT_ALLOW"}')
    )
    with raises_code(Unsupported, "requires_docker", feature="seccomp"):
        posted(ContainerSpec(image="app", privileges=profile))


def test_devices_are_requested_by_their_cdi_names_alone() -> None:
    with pytest.raises(Unsupported, match=r"--gpus .*Podman"):
        posted(release="6.1.1", device_requests=(DeviceRequest(count=1),))
    named = DeviceRequest(driver="cdi", device_ids=("nvidia.com/gpu=all",))
    with pytest.raises(Unsupported, match=r"nvidia.com/gpu=all .*Podman.* 5\.4"):
        posted(release="5.3.2", device_requests=(named,))
    assert posted(release="5.4.0", device_requests=(named,))["HostConfig"]["DeviceRequests"][0][
        "DeviceIDs"
    ] == ["nvidia.com/gpu=all"]


def test_a_network_leaves_the_place_of_its_name_server_to_ours_and_is_read_as_it_was_made() -> None:
    wanted = BridgeNetwork(
        name="shoal-1", bridge="sb-1", subnet="10.0.1.0/24", gateway="10.0.1.1", mtu=1450, labels={"a": "b"}
    )
    request = build_libpod_network_request(wanted)
    assert request["dns_enabled"] is False
    assert parse_libpod_network(request) == wanted
    chosen = build_libpod_network_request(BridgeNetwork(name="gw", bridge="gw"))
    assert "subnets" not in chosen, "the engine chooses one"


def test_one_that_has_got_its_signal_still_runs() -> None:
    assert parse_container_inspect(
        {"Id": "1", "State": {"Status": "stopping", "Running": False, "Pid": 7}}
    ).running


@pytest.mark.parametrize(
    ("cause", "status"),
    [
        ("that name is already in use", 409),
        ("network not found", 404),
        ("network is being used", 409),
        ("EOF", 500),
    ],
)
def test_a_refusal_has_the_status_that_docker_gives_it(cause: str, status: int) -> None:
    body = json.dumps({"cause": cause, "message": f"it failed: {cause}", "response": 500}).encode()
    refusal = EngineResponse(status=500, headers=Headers(()), body=body).error
    assert (refusal.status, str(refusal)) == (status, f"it failed: {cause}")


def test_a_machine_is_named_as_by_docker() -> None:
    assert parse_engine_info({"Architecture": "amd64"}, {}).architecture == "x86_64"


def test_it_is_known_again_though_it_draws_an_id_for_each_answer() -> None:
    podman = {"Components": [{"Name": "Podman Engine"}]}
    first, again = (
        parse_engine_info({"ID": drawn, "DockerRootDir": "/var/lib/containers/storage"}, podman).id
        for drawn in ("1", "2")
    )
    assert first == again


def test_ends_and_removals_are_heard_in_its_own_words() -> None:
    asked = json.loads(build_event_filters(is_podman=True))
    assert {"died", "remove"} <= set(asked["event"])
    assert "label" not in asked, "it would find none without its value"
    heard = EventParser().feed(b'{"Action": "remove", "Actor": {"ID": "1"}}')
    assert [event.kind for event in heard] == ["destroy"]


def test_companions_are_refused() -> None:
    shared = SandboxPlan(networks=(EngineNetwork(name="container:c7"),))
    with pytest.raises(Unsupported, match=r"--sidecar-of .*Podman"):
        posted(sandbox=shared)

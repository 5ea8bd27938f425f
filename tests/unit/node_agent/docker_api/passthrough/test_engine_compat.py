"""Each row of the table of what older engines lack: refused, rewritten, emulated or harmless, never
dropped.
"""

import re
from typing import Any

import pytest

from node_agent.docker_api.http.filters import Filters
from node_agent.docker_api.http.messages import Query
from node_agent.docker_api.passthrough.engine_compat import (
    OLD_CLIENT_RULES,
    OLD_ENGINE_RULES,
    AdaptedRequest,
    Emulate,
    Ignore,
    Reject,
    Rewrite,
    apply_compat_rules,
    find_compat_rules,
    select_rules_for_versions,
    should_parse_body,
)
from node_agent.docker_api.passthrough.engine_request import EngineRequest
from shoal_common.api.errors import InvalidArgument
from testkit.assertions import raises_code
from worker.engines.docker.versions import MAX_API_VERSION, ApiVersion, EngineVersions

OLD = EngineVersions(ApiVersion(1, 41), ApiVersion(1, 12), "20.10.24", "amd64", "1")


def adapted(
    method: str,
    path: str,
    *,
    query: str = "",
    body: dict[str, Any] | None = None,
    client: ApiVersion = MAX_API_VERSION,
    engine: EngineVersions = OLD,
) -> AdaptedRequest:
    rows = find_compat_rules(method=method, path=path, client=client, engine=engine)
    return apply_compat_rules(
        EngineRequest(method=method, path=path, query=Query(query), body=body), rows, engine
    )


def create(client: ApiVersion = MAX_API_VERSION, **members: Any) -> dict[str, Any]:
    return dict(adapted("POST", "/containers/create", body=members, client=client).request.json)


def mount(**members: Any) -> dict[str, Any]:
    return {"HostConfig": {"Mounts": [{"Type": "bind", "Source": "/s", "Target": "/t", **members}]}}


def endpoints(**settings: Any) -> dict[str, Any]:
    return {"NetworkingConfig": {"EndpointsConfig": settings}}


REFUSED_CREATES: dict[str, dict[str, Any]] = {
    "Annotations": {"HostConfig": {"Annotations": {"a": "b"}}},
    "ReadOnlyForceRecursive": mount(ReadOnly=True, BindOptions={"ReadOnlyForceRecursive": True}),
    "StartInterval": {"Healthcheck": {"Test": ["CMD", "x"], "StartInterval": 5_000_000_000}},
    "Subpath": mount(Type="volume", VolumeOptions={"Subpath": "sub"}),
    "TmpfsOptions.Options": mount(Type="tmpfs", TmpfsOptions={"Options": [["noexec"]]}),
    "endpoint.sysctls": endpoints(a={"DriverOpts": {"com.docker.network.endpoint.sysctls": "net.x=1"}}),
    "endpoint.ifname": endpoints(a={"DriverOpts": {"com.docker.network.endpoint.ifname": "eth7"}}),
    "image mount": mount(Type="image"),
    "GwPriority": endpoints(a={"GwPriority": 1}),
    "a MAC address for network b": endpoints(a={}, b={"MacAddress": "02:00:00:00:00:01"}),
}


@pytest.mark.parametrize("thing", REFUSED_CREATES)
def test_what_a_container_cannot_have_on_an_older_engine_is_refused(thing: str) -> None:
    with raises_code(InvalidArgument, "engine_too_old", engine_version="20.10.24") as caught:
        create(**REFUSED_CREATES[thing])
    assert thing in caught.value.details["feature"]
    assert re.fullmatch(r"1\.4\d", caught.value.details["required_version"])


@pytest.mark.parametrize("thing", REFUSED_CREATES)
def test_a_client_of_the_engines_age_is_left_to_the_engine(thing: str) -> None:
    assert create(ApiVersion(1, 41), **REFUSED_CREATES[thing]) == REFUSED_CREATES[thing]


@pytest.mark.parametrize(
    ("method", "path", "query", "thing"),
    [
        ("POST", "/images/a/b/push", "platform={}", "platform"),
        ("GET", "/images/a/history", "platform={}", "platform"),
        ("GET", "/images/a/get", "platform={}", "platform"),
        ("GET", "/images/get", "names=a&platform={}", "platform"),
        ("POST", "/images/load", "platform={}", "platform"),
        ("GET", "/images/a/json", "platform={}", "platform"),
        ("DELETE", "/images/a", "platforms={}", "platforms"),
        ("POST", "/images/create", "fromSrc=-&platform=linux/arm64", "architecture"),
        ("POST", "/build/prune", "max-used-space=1", "max-used-space"),
        ("POST", "/build/prune", "min-free-space=1", "min-free-space"),
    ],
)
def test_parameters_that_an_older_engine_would_ignore_are_refused(
    method: str, path: str, query: str, thing: str
) -> None:
    with pytest.raises(InvalidArgument, match=thing):
        adapted(method, path, query=query)
    adapted(method, path, query=query, client=ApiVersion(1, 41))
    adapted(method, path, query="stdin=1&stdout=1&stderr=1" if "attach" in path else "")


@pytest.mark.parametrize(
    ("path", "body", "thing"),
    [
        ("/networks/create", {"Name": "n", "EnableIPv4": False}, "EnableIPv4"),
        (
            "/networks/n/connect",
            {"Container": "c", "EndpointConfig": {"MacAddress": "02:00:00:00:00:01"}},
            "MacAddress",
        ),
        ("/networks/n/connect", {"Container": "c", "EndpointConfig": {"GwPriority": 3}}, "GwPriority"),
        (
            "/networks/n/connect",
            {"EndpointConfig": {"DriverOpts": {"com.docker.network.endpoint.sysctls": "x"}}},
            "sysctls",
        ),
        (
            "/networks/n/connect",
            {"EndpointConfig": {"DriverOpts": {"com.docker.network.endpoint.ifname": "x"}}},
            "ifname",
        ),
    ],
)
def test_networks_of_a_newer_kind_are_refused(path: str, body: dict[str, Any], thing: str) -> None:
    with pytest.raises(InvalidArgument, match=thing):
        adapted("POST", path, body=body)


def test_a_mounts_options_must_be_of_its_type() -> None:
    with raises_code(InvalidArgument, "conflicting_fields", fields=["Type", "TmpfsOptions"]):
        create(**mount(TmpfsOptions={"SizeBytes": 1}))


def test_an_unknown_wait_condition_is_refused() -> None:
    with raises_code(InvalidArgument, "invalid_value", field="condition", value="never"):
        adapted("POST", "/containers/c/wait", query="condition=never")
    for condition in ("", "not-running", "next-exit", "removed"):
        adapted("POST", "/containers/c/wait", query=f"condition={condition}")


def test_kernel_memory_is_taken_out_for_clients_that_know_it_means_nothing() -> None:
    assert create(HostConfig={"KernelMemory": 1, "Memory": 2}) == {"HostConfig": {"Memory": 2}}
    assert adapted("POST", "/containers/c/update", body={"KernelMemory": 1, "Memory": 2}).request.body == {
        "Memory": 2
    }
    assert create(ApiVersion(1, 41), HostConfig={"KernelMemory": 1}) == {"HostConfig": {"KernelMemory": 1}}


def test_a_bind_whose_source_is_to_be_made_becomes_one_of_the_older_kind() -> None:
    plain = {"Type": "tmpfs", "Target": "/x"}
    asked = {
        "Mounts": [
            plain,
            {
                "Type": "bind",
                "Source": "/s",
                "Target": "/t",
                "ReadOnly": True,
                "BindOptions": {"CreateMountpoint": True, "Propagation": "rslave"},
            },
        ]
    }
    assert create(HostConfig=asked)["HostConfig"] == {"Mounts": [plain], "Binds": ["/s:/t:ro,rslave"]}
    with raises_code(InvalidArgument, "engine_too_old", feature="BindOptions.CreateMountpoint", target="/t"):
        create(**mount(BindOptions={"CreateMountpoint": True, "NonRecursive": True}))
    with raises_code(InvalidArgument, "engine_too_old", feature="BindOptions.CreateMountpoint", target="/t"):
        create(**mount(Source="/a:b", BindOptions={"CreateMountpoint": True}))
    unchanged = mount(BindOptions={"CreateMountpoint": False})
    assert create(**unchanged) == unchanged


def test_read_only_without_recursion_is_what_older_engines_do() -> None:
    changed = create(
        **mount(ReadOnly=True, BindOptions={"ReadOnlyNonRecursive": True, "Propagation": "private"})
    )
    assert changed["HostConfig"]["Mounts"][0]["BindOptions"] == {"Propagation": "private"}


def test_the_mac_address_of_the_only_network_is_the_containers() -> None:
    changed = create(**endpoints(a={"MacAddress": "02:00:00:00:00:01", "Aliases": ["x"]}))
    assert changed == {
        "MacAddress": "02:00:00:00:00:01",
        "NetworkingConfig": {"EndpointsConfig": {"a": {"Aliases": ["x"]}}},
    }


def test_network_names_are_unique_for_clients_that_expect_it() -> None:
    assert adapted("POST", "/networks/create", body={"Name": "n"}).request.json["CheckDuplicate"] is True
    assert adapted("POST", "/networks/create", body={"Name": "n"}, client=ApiVersion(1, 43)).request.body == {
        "Name": "n"
    }


def test_reserved_space_goes_by_its_older_name() -> None:
    assert (
        adapted("POST", "/build/prune", query="reserved-space=5&all=1").request.query.text
        == "all=1&keep-storage=5"
    )


EMULATED = [
    ("POST", "/containers/create"),
    ("POST", "/containers/c/start"),
    ("POST", "/containers/c/stop"),
    ("POST", "/containers/c/restart"),
    ("POST", "/containers/c/attach"),
    ("GET", "/containers/c/logs"),
    ("POST", "/exec/e/start"),
    ("POST", "/volumes/prune"),
    ("GET", "/images/json"),
    ("GET", "/system/df"),
]


@pytest.mark.parametrize(("method", "path"), EMULATED)
def test_what_takes_several_calls_is_emulated_for_newer_clients_only(method: str, path: str) -> None:
    assert len(adapted(method, path).emulations) == 1
    assert not adapted(method, path, client=ApiVersion(1, 41)).emulations


def test_nothing_is_changed_for_an_engine_that_knows_it_all() -> None:
    assert select_rules_for_versions(MAX_API_VERSION, OLD)
    assert not select_rules_for_versions(MAX_API_VERSION, OLD._replace(max_api_version=MAX_API_VERSION))


def test_every_row_is_for_a_version_that_we_speak_and_an_older_engine_lacks() -> None:
    assert all(OLD.negotiated_version < row.since <= MAX_API_VERSION for row in OLD_ENGINE_RULES)
    assert {type(row.action) for row in OLD_ENGINE_RULES} == {Reject, Rewrite, Emulate, Ignore}
    assert all(row.action.reason for row in OLD_ENGINE_RULES if isinstance(row.action, Ignore))


def podman(release: str) -> EngineVersions:
    return EngineVersions(ApiVersion(1, 44), ApiVersion(1, 24), release, is_podman=True)


def test_podman_that_tells_a_newer_version_is_asked_as_before() -> None:
    says_144 = podman("5.8.6")
    assert says_144.negotiated_version == ApiVersion(1, 41)
    for path in ("/volumes/prune", "/containers/c/stop", "/containers/c/restart"):
        assert len(adapted("POST", path, engine=says_144).emulations) == 1
    body = mount(ReadOnly=True, BindOptions={"ReadOnlyForceRecursive": True})
    with raises_code(InvalidArgument, "engine_too_old", required_version="1.44", engine_version="5.8.6"):
        adapted("POST", "/containers/create", body=body, engine=says_144)


def test_what_a_release_of_podman_learned_is_left_to_it() -> None:
    assert not adapted("POST", "/volumes/prune", engine=podman("6.0.0")).emulations
    noted = {"HostConfig": {"Annotations": {"a": "b"}}}
    assert adapted("POST", "/containers/create", body=noted, engine=podman("5.1.0")).request.json == noted
    with raises_code(
        InvalidArgument, "engine_too_old", feature="HostConfig.Annotations", engine_version="5.0.3"
    ):
        adapted("POST", "/containers/create", body=noted, engine=podman("5.0.3"))


def test_podman_has_no_cache_of_a_builder_to_prune() -> None:
    for client in (ApiVersion(1, 41), MAX_API_VERSION):
        assert len(adapted("POST", "/build/prune", client=client, engine=podman("5.8.6")).emulations) == 1
        assert not adapted("POST", "/build/prune", client=client).emulations


def test_an_old_client_gets_what_it_means_from_an_engine_that_gave_its_version_up() -> None:
    docker_29 = EngineVersions(ApiVersion(1, 52), ApiVersion(1, 44), "29.0.0")
    client = ApiVersion(1, 41)
    pruned = adapted(
        "POST", "/volumes/prune", query='filters={"label":["a"]}', client=client, engine=docker_29
    ).request.query
    assert Filters.parse(pruned.get("filters")).get("all") == ("true",)
    assert Filters.parse(pruned.get("filters")).get("label") == ("a",)
    body = mount(ReadOnly=True, VolumeOptions={"NoCopy": True})
    [sent] = adapted("POST", "/containers/create", body=body, client=client, engine=docker_29).request.mounts
    assert sent == {
        "Type": "bind",
        "Source": "/s",
        "Target": "/t",
        "ReadOnly": True,
        "BindOptions": {"ReadOnlyNonRecursive": True},
    }
    oldest = adapted(
        "POST", "/containers/create", body={}, client=ApiVersion(1, 39), engine=docker_29
    ).request
    assert oldest.host_config == {"IpcMode": "shareable"}


def test_nothing_is_put_into_newer_words_where_the_engine_speaks_the_clients_version() -> None:
    for engine in (OLD, podman("5.8.6")):
        assert not {*OLD_CLIENT_RULES}.intersection(select_rules_for_versions(ApiVersion(1, 24), engine))
    assert (
        len({*OLD_CLIENT_RULES}.intersection(select_rules_for_versions(ApiVersion(1, 41), podman("6.0.0"))))
        == 1
    )


def test_only_small_bodies_are_looked_at() -> None:
    assert should_parse_body("POST", "/containers/create")
    assert should_parse_body("POST", "/networks/a/b/connect")
    for path in (
        "/build",
        "/images/load",
        "/images/create",
        "/containers/c/attach",
        "/session",
        "/containers/x/archive",
    ):
        assert not should_parse_body("POST", path)
    assert not should_parse_body("PUT", "/containers/c/archive")

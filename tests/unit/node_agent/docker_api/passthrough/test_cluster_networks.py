"""A network of the cluster goes by its own name in front of clients, and by its bridge's in front of the
engine.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
import pytest

from node_agent.docker_api.http.messages import Headers, Query
from node_agent.docker_api.passthrough.cluster_networks import (
    EngineEndpoint,
    NetworkIdentity,
    is_task_bridge,
    rewrite_create_networks,
    translate_container_networks,
    translate_engine_error,
    translate_network_event,
)
from node_agent.docker_api.passthrough.engine_compat import apply_compat_rules, find_compat_rules
from node_agent.docker_api.passthrough.engine_request import EngineRequest
from shoal_common.api.errors import Forbidden
from testkit.fakes.no_cluster_networks import NoClusterNetworks
from worker.data_plane.plan.attachment_records import ContainerRecord, EndpointRecord, Records
from worker.engines.docker.responses import EngineResponse
from worker.engines.docker.versions import MAX_API_VERSION, ApiVersion, EngineVersions

NOW = EngineVersions(MAX_API_VERSION, ApiVersion(1, 24))
DOCKER_20 = EngineVersions(ApiVersion(1, 41), ApiVersion(1, 12), "20.10.24")
PODMAN_4 = EngineVersions(ApiVersion(1, 41), ApiVersion(1, 24), "4.3.1", is_podman=True)


class OneNetwork(NoClusterNetworks):
    """A node with one network of the cluster, `web`."""

    def __init__(self, nameserver: str = "") -> None:
        self.nameserver = nameserver
        self.asked_for: list[Mapping[str, Any]] = []
        self.withdrawn: list[EngineEndpoint] = []

    async def prepare_endpoint(
        self, network: str, settings: Mapping[str, Any], *, container: Mapping[str, Any]
    ) -> EngineEndpoint | None:
        self.asked_for.append(container)
        if network == "locked":
            raise Forbidden("network locked is not attachable")
        if network != "web":
            return None
        given = {**settings, "IPAMConfig": {"IPv4Address": "10.0.1.9"}}
        return EngineEndpoint(
            "shoal-0123456789ab", given, nameserver=self.nameserver, mac_address="02:42:0a:00:01:09"
        )

    async def release_endpoints(self, endpoints: Sequence[EngineEndpoint]) -> None:
        self.withdrawn += endpoints

    def find_bridge(self, network: str) -> str | None:
        return "shoal-0123456789ab" if network == "web" else None

    def find_network(self, bridge: str) -> NetworkIdentity | None:
        return NetworkIdentity("netid", "web") if bridge == "shoal-0123456789ab" else None


async def test_a_network_of_the_cluster_goes_by_the_engines_name_and_gets_our_address() -> None:
    body, made = await rewrite_create_networks(
        {"Image": "x", "HostConfig": {"NetworkMode": "web", "Init": True}}, OneNetwork(), NOW
    )
    settings = {"IPAMConfig": {"IPv4Address": "10.0.1.9"}, "MacAddress": "02:42:0a:00:01:09"}
    assert body == {
        "Image": "x",
        "HostConfig": {"NetworkMode": "shoal-0123456789ab", "Init": True},
        "NetworkingConfig": {"EndpointsConfig": {"shoal-0123456789ab": settings}},
    }
    assert [endpoint.network for endpoint in made] == ["shoal-0123456789ab"]


@pytest.mark.parametrize("engine", [DOCKER_20, PODMAN_4, NOW], ids=["Docker 20.10", "Podman 4.3", "now"])
async def test_no_engine_refuses_what_nobody_but_us_has_asked_for(engine: EngineVersions) -> None:
    asked = {
        "HostConfig": {"NetworkMode": "web"},
        "NetworkingConfig": {"EndpointsConfig": {"web": {}, "shop_default": {}}},
    }
    body, _ = await rewrite_create_networks(asked, OneNetwork(nameserver="10.0.1.1"), engine, name="app")
    create = EngineRequest(method="POST", path="/containers/create", query=Query(""), body=body)
    rows = find_compat_rules(method=create.method, path=create.path, client=MAX_API_VERSION, engine=engine)
    apply_compat_rules(create, rows, engine)


async def test_such_a_container_asks_for_names_where_the_network_answers_them() -> None:
    node = OneNetwork(nameserver="10.0.1.1")
    body, _ = await rewrite_create_networks(
        {"HostConfig": {"NetworkMode": "web", "Dns": ["9.9.9.9"]}}, node, NOW, name="box"
    )
    assert body["HostConfig"]["Dns"] == ["10.0.1.1"]
    assert node.asked_for == [{"Name": "box", "HostConfig": {"NetworkMode": "web", "Dns": ["9.9.9.9"]}}]


async def test_what_was_made_ready_is_given_back_when_another_network_refuses() -> None:
    node = OneNetwork()
    asked = {
        "HostConfig": {"NetworkMode": "web"},
        "NetworkingConfig": {"EndpointsConfig": {"web": {}, "locked": {}}},
    }
    with pytest.raises(Forbidden):
        await rewrite_create_networks(asked, node, NOW)
    assert [endpoint.network for endpoint in node.withdrawn] == ["shoal-0123456789ab"]


async def test_the_settings_of_an_endpoint_and_other_networks_are_kept() -> None:
    asked = {
        "HostConfig": {"NetworkMode": "local"},
        "NetworkingConfig": {"EndpointsConfig": {"local": {"Aliases": ["a"]}, "web": {"Aliases": ["b"]}}},
    }
    body, _ = await rewrite_create_networks(asked, OneNetwork(), NOW)
    assert body["NetworkingConfig"]["EndpointsConfig"] == {
        "local": {"Aliases": ["a"]},
        "shoal-0123456789ab": {
            "Aliases": ["b"],
            "IPAMConfig": {"IPv4Address": "10.0.1.9"},
            "MacAddress": "02:42:0a:00:01:09",
        },
    }
    assert body["HostConfig"] == {"NetworkMode": "local"}


@pytest.mark.parametrize("mode", ["", "default", "bridge", "host", "none", "container:abc", "local"])
async def test_networks_of_the_engine_are_left_alone(mode: str) -> None:
    asked = {"HostConfig": {"NetworkMode": mode}}
    assert await rewrite_create_networks(asked, OneNetwork(), NOW) == (asked, ())


async def test_a_refusal_reaches_the_client() -> None:
    with pytest.raises(Forbidden):
        await rewrite_create_networks({"HostConfig": {"NetworkMode": "locked"}}, OneNetwork(), NOW)


def test_a_container_s_own_mounts_precede_its_resolv_conf() -> None:
    resolver, logs, data = ({"Destination": path} for path in ("/etc/resolv.conf", "/logs", "/data"))
    shown = translate_container_networks({"Mounts": [resolver, logs, data]}, OneNetwork())
    assert shown["Mounts"] == [logs, data, resolver]


def test_a_container_shows_the_clusters_names() -> None:
    shown = translate_container_networks(
        {
            "Id": "c",
            "HostConfig": {"NetworkMode": "shoal-0123456789ab"},
            "NetworkSettings": {
                "Ports": {},
                "Networks": {
                    "shoal-0123456789ab": {
                        "NetworkID": "engine",
                        "IPAddress": "10.0.1.9",
                        "MacAddress": "d6:01:02:03:04:05",
                    },
                    "bridge": {"NetworkID": "b"},
                },
            },
        },
        OneNetwork(),
    )
    assert shown == {
        "Id": "c",
        "HostConfig": {"NetworkMode": "web"},
        "NetworkSettings": {
            "Ports": {},
            "Networks": {
                "web": {"NetworkID": "netid", "IPAddress": "10.0.1.9", "MacAddress": "02:42:0a:00:01:09"},
                "bridge": {"NetworkID": "b"},
            },
        },
    }


def test_a_task_bridge_is_known_by_label_or_name() -> None:
    assert is_task_bridge({"Name": "x", "Labels": {"shoal.network": "n"}})
    assert is_task_bridge({"Name": "shoal-0123456789ab", "Labels": None})
    assert not is_task_bridge({"Name": "shoal-mine", "Labels": {}})
    assert not is_task_bridge({"Name": "shoal", "Labels": {}})


def network_event(action: str, name: str) -> bytes:
    return (
        b'{"Type":"network","Action":"%b","Actor":{"ID":"e","Attributes":{"container":"c","name":"%b","type":"bridge"}}}\n'
        % (
            action.encode(),
            name.encode(),
        )
    )


def test_an_event_of_a_bridge_of_ours_is_one_of_the_clusters_network() -> None:
    shown = translate_network_event(network_event("connect", "shoal-0123456789ab"), OneNetwork())
    assert shown is not None
    assert msgspec.json.decode(shown)["Actor"] == {
        "ID": "netid",
        "Attributes": {"container": "c", "name": "web", "type": "overlay"},
    }


def test_the_coming_and_going_of_a_bridge_of_ours_is_not_told() -> None:
    assert translate_network_event(network_event("create", "shoal-0123456789ab"), OneNetwork()) is None
    assert translate_network_event(network_event("connect", "shoal-ffffffffffff"), OneNetwork()) is None


@pytest.mark.parametrize(
    ("said", "shown"),
    [
        (
            "endpoint with name g1 already exists in network shoal-0123456789ab",
            "endpoint with name g1 already exists in network web",
        ),
        (
            "container c1 is not connected to network shoal-0123456789ab",
            "container c1 is not connected to network web",
        ),
        ("network shoal-ffffffffffff not found", "network shoal-ffffffffffff not found"),
        ("image my-shoal-0123456789abc is not here", "image my-shoal-0123456789abc is not here"),
    ],
)
def test_what_the_engine_says_of_a_bridge_of_ours_is_said_of_the_clusters_network(
    said: str, shown: str
) -> None:
    answer = translate_engine_error(
        EngineResponse(status=403, headers=Headers(), body=msgspec.json.encode({"message": said})),
        OneNetwork(),
    )
    assert (answer.status, msgspec.json.decode(answer.body)) == (
        403,
        {"message": shown, "code": "engine_error", "details": {}},
    )


def test_other_events_are_told_as_they_are() -> None:
    for line in (
        network_event("connect", "bridge"),
        network_event("create", "shoal-mine"),
        b'{"Type":"container","x":"shoal-0123456789ab"}\n',
    ):
        assert translate_network_event(line, OneNetwork()) == line


@pytest.mark.parametrize("is_static", [False, True])
def test_stopped_container_is_described_as_the_user_created_it(is_static: bool) -> None:
    ipam = {"IPv4Address": "10.0.1.9"}
    endpoint = EndpointRecord(
        network_name="web",
        address="10.0.1.9",
        is_static=is_static,
        is_released=True,
        settings={"IPAMConfig": ipam},
    )

    class Recorded(NoClusterNetworks):
        def get_records(self) -> Records:
            return {"c1": ContainerRecord(endpoints={"0123456789ab": endpoint}, upstreams=("10.99.0.250",))}

    host_config = {"NetworkMode": "shoal-0123456789ab", "Dns": ["10.0.1.1"]}
    shown = translate_container_networks({"Id": "c1", "HostConfig": host_config}, Recorded())
    assert shown["HostConfig"] == {"NetworkMode": "web", "Dns": ["10.99.0.250"]}
    assert shown["NetworkSettings"]["Networks"]["web"]["IPAMConfig"] == (ipam if is_static else {})

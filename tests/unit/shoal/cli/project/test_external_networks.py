"""A local bridge is replaced by an overlay with the same settings, or it stays as it is."""

import io
from types import SimpleNamespace

import pytest

from shoal.cli.project.external_networks import confirm_overlays, creating_overlays, plan_external_networks
from shoal.client.errors import ApiError, CliError
from shoal_common.api.network.endpoint import MTU_OPTION
from stack_specs.compose.model import Attachment, Model, Network, Service
from testkit.assertions import GoldenTable

GOLDEN = GoldenTable("cli_messages")


def bridge(subnet="172.18.0.0/16", **fields):
    ipam = {"Driver": "default", "Config": [{"Subnet": subnet}]}
    return {"Id": "proxy", "Name": "proxy", "Driver": "bridge", "Scope": "local", "IPAM": ipam, **fields}


class Node:
    """A session with a node that has at most the network `proxy`."""

    assume_yes = False

    def __init__(self, network=None, users=(), *, on_terminal=False):
        self.client, self.is_terminal = self, on_terminal
        self.network, self.users = network, users
        self.out, self.stdin = io.StringIO(), io.BytesIO(b"yes\n")

    def get(self, path, _=None):
        lists = {
            "/containers/json": [{"Names": [f"/{name}"]} for name in self.users],
            "/networks": [self.network],
            "/info": {},
        }
        if path not in lists and self.network is None:
            raise ApiError(404, "no such network")
        return lists.get(path, self.network)

    def delete(self, _):
        self.network = None

    def post(self, _, body):
        assert self.network is None
        self.network = {
            "Id": "proxy",
            "Scope": "local",
            "IPAM": {"Config": [{"Subnet": "10.0.1.0/24"}]},
            **body,
        }
        return {"Id": "proxy"}

    def print_line(self, line): ...

    def close(self): ...


def provide(node, *, assume_yes=True, address="", deploy=lambda: None):
    model = Model(
        name="shop",
        services={"web": Service(networks={"front": Attachment(ipv4_address=address)})},
        networks={"front": Network(name="proxy", external=True)},
    )
    overlays = plan_external_networks(node, SimpleNamespace(model=model))
    confirm_overlays(node, overlays, assume_yes=assume_yes)
    with creating_overlays(node, overlays):
        deploy()
    return node.network


@pytest.mark.parametrize("network", [None, bridge(), {"Scope": "swarm"}])
def test_project_gets_a_network_of_all_nodes(network):
    assert provide(Node(network))["Scope"] == "swarm"
    assert provide(Node(network, on_terminal=True), assume_yes=False)["Scope"] == "swarm"


def test_nothing_changes_without_an_answer():
    missing, local = Node(), Node(bridge())
    with GOLDEN.raises(CliError, "external network: missing"):
        provide(missing, assume_yes=False)
    with GOLDEN.raises(CliError, "external network: local and unused"):
        provide(local, assume_yes=False)
    assert (missing.network, local.network) == (None, bridge())


def test_bridge_that_containers_use_stays():
    node = Node(bridge(), ("traefik",))
    with GOLDEN.raises(CliError, "external network: local and in use"):
        provide(node)
    assert node.network == bridge()


@pytest.mark.parametrize(
    ("fields", "setting"),
    [
        ({"Driver": "macvlan", "IPAM": {"Config": [{"Subnet": "fd00:5::/64"}]}}, "IPv6"),
        ({"Driver": "ipvlan"}, "ipvlan"),
        ({"Options": {"com.docker.network.bridge.enable_icc": "false"}}, "enable_icc"),
        ({"IPAM": {"Driver": "dhcp"}}, "dhcp"),
        ({"IPAM": {"Config": [{"Subnet": "10.5.0.0/24"}, {"Subnet": "10.6.0.0/24"}]}}, "subnets"),
        ({"EnableIPv4": False}, "ipv4"),
    ],
)
def test_network_with_a_setting_that_an_overlay_lacks_stays(fields, setting):
    node = Node(bridge(**fields))
    with pytest.raises(CliError, match=setting):
        provide(node)
    assert node.network == bridge(**fields)


def test_local_macvlan_network_becomes_one_of_the_swarm():
    pools = [{"Subnet": "192.168.0.0/20", "Gateway": "192.168.0.1"}]
    settings = {"Driver": "macvlan", "Options": {"parent": "eth0"}, "IPAM": {"Config": pools}}
    created = provide(Node(bridge(**settings)))
    assert {key: created[key] for key in (*settings, "Scope")} == settings | {"Scope": "swarm"}


def test_overlay_has_the_settings_of_the_bridge():
    pools = [
        {"Subnet": "10.5.0.0/24", "IPRange": "10.5.0.128/25", "Gateway": "10.5.0.2"},
        {"Subnet": "fd00:5::/64"},
    ]
    settings = {"Internal": True, "EnableIPv6": True, "Labels": {"a": "b"}, "Options": {MTU_OPTION: "1400"}}
    settings["IPAM"] = {"Config": pools}
    overlay = provide(Node(bridge(**settings)))
    assert {key: overlay[key] for key in settings} == settings


@pytest.mark.parametrize(
    ("subnet", "address", "is_kept"),
    [
        ("172.18.0.0/16", "", False),
        ("172.18.0.0/16", "172.18.0.53", True),
        ("172.28.0.0/16", "", True),
        ("192.168.90.0/24", "", True),
    ],
)
def test_only_the_engines_own_choice_of_subnet_is_dropped(subnet, address, is_kept):
    overlay = provide(Node(bridge(subnet)), address=address)
    assert (overlay["IPAM"]["Config"] == [{"Subnet": subnet}]) == is_kept


@pytest.mark.parametrize("network", [None, bridge(Internal=True, Labels={"a": "b"})])
def test_failed_deployment_puts_the_network_back(network):
    def refuse():
        raise CliError("declined")

    node = Node(network)
    with pytest.raises(CliError, match="declined"):
        provide(node, deploy=refuse)
    assert node.network == network

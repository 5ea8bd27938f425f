"""`ipv4_address` and `mac_address` become options on a macvlan network, also on an external one."""

import pytest
from msgspec.structs import replace

from shoal.deploy.manifest import Manifest, Policies
from shoal.deploy.planner.images import ImageLookups
from shoal.deploy.planner.prepare import iter_check_requests, prepare_stack
from shoal.deploy.planner.steps import compute_steps
from tests.unit.shoal.deploy.planner.test_steps import NOTHING, deployed, requests
from tests.unit.stack_specs.compose.swarm.test_project import on_swarm

FILE = """
services:
  dns: {image: dns, mac_address: "02:00:00:00:00:53", networks: {front: {ipv4_address: 192.168.1.53}}}
networks:
  front: """
POOL = "{subnet: 192.168.1.0/24, gateway: 192.168.1.254, ip_range: 192.168.1.48/28}"
OWN = f"{{driver: macvlan, driver_opts: {{parent: eth0}}, ipam: {{config: [{POOL}]}}}}"
EXTERNAL = "{external: true, name: shop_front}"
CONVERTERS = {"stack": requests, "compose": lambda text: on_swarm(text).requests}


class Daemon:
    def __init__(self, driver):
        self._driver = driver

    def list(self, *_):
        return []

    def get(self, path, *_):
        return {"Scope": "swarm", "Driver": self._driver} if path.startswith("/networks/") else {}


def prepare(plan, driver="macvlan"):
    manifest = Manifest(stack="shop", objects=plan, policies=Policies(resolve_image="never"))
    return prepare_stack(Daemon(driver), manifest, NOTHING, ImageLookups(Daemon(driver), {}))


@pytest.mark.parametrize("network", [OWN, EXTERNAL])
@pytest.mark.parametrize("kind", CONVERTERS)
def test_the_addresses_apply_without_a_warning(kind, network):
    prepared = prepare(CONVERTERS[kind](FILE + network))
    options = prepared.plan.services[0].extensions
    assert (options["network_ip"], options["mac_address"]) == (
        {"shop_front": "192.168.1.53"},
        "02:00:00:00:00:53",
    )
    assert not prepared.warnings + prepared.plan.warnings


@pytest.mark.parametrize("kind", CONVERTERS)
def test_the_network_goes_to_the_managers_with_its_whole_pool(kind):
    (_, network), _ = iter_check_requests(prepare(CONVERTERS[kind](FILE + OWN)), NOTHING, prune=False)
    assert (network["Spec"]["Driver"], network["Spec"]["Options"]) == ("macvlan", {"parent": "eth0"})
    pool = {"Subnet": "192.168.1.0/24", "Gateway": "192.168.1.254", "IPRange": "192.168.1.48/28"}
    assert network["Spec"]["IPAM"]["Config"] == [pool]


@pytest.mark.parametrize(
    ("kind", "keys"), [("stack", ["ipv4_address", "mac_address"]), ("compose", ["mac_address"])]
)
def test_on_an_overlay_they_are_ignored_with_a_warning(kind, keys):
    prepared = prepare(CONVERTERS[kind](FILE + EXTERNAL), "overlay")
    assert "mac_address" not in prepared.plan.services[0].extensions
    assert [key for key in keys for warning in prepared.warnings if key in warning] == keys


@pytest.mark.parametrize(("lans", "restarts"), [(("shop_front",), 2), ((), 0)])
def test_the_plan_shows_that_a_new_address_needs_new_tasks(lans, restarts):
    plan = requests("services: {dns: {image: dns, networks: [front]}}\nnetworks: {front: {}}")
    changed = replace(plan.services[0], extensions={"network_ip": {"shop_front": "192.168.1.54"}}, lans=lans)
    steps = compute_steps(replace(plan, services=(changed,)), deployed(plan), prune=False)
    assert [step.restart_count for step in steps if step.kind == "service"] == [restarts]

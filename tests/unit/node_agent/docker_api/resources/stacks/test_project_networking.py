"""The plan of a Compose project says where its ports open, and which network settings it can't change."""

import json

import pytest

from shoal_common.api.objects import Network
from shoal_common.api.specs import IPAM, IPAMConfig, NetworkSpec
from testkit.assertions import mentions
from tests.unit.node_agent.docker_api.resources.stacks.plan_rig import (
    plan_rig,
    project_manifest,
    stack_manifest,
)

INGRESS = Network(id="ingress", spec=NetworkSpec(name="ingress", ingress=True))
SUBNET = {"subnet": "10.5.0.0/24"}
GATEWAY = {**SUBNET, "gateway": "10.5.0.9"}


def with_host_port(published=8080, **keys):
    port = {"target": 80, "published": published, "mode": "host"}
    return json.dumps({"services": {"web": {"image": "app:1", "ports": [port], **keys}}})


def get_mode(rig):
    return rig.service("web").spec.endpoint_spec.ports[0].publish_mode


@pytest.mark.parametrize(
    ("keys", "mode", "has_note"),
    [
        ({}, "ingress", True),
        ({"scale": 2, "platform": "linux/amd64"}, "ingress", True),
        ({"deploy": {"mode": "global"}}, "host", False),
        ({"network_mode": "host"}, "host", False),
        ({"deploy": {"endpoint_mode": "dnsrr"}}, "host", True),
        ({"deploy": {"placement": {"constraints": ["node.role == manager"]}}}, "host", True),
    ],
    ids=str,
)
async def test_plan_says_where_a_host_port_opens(tmp_path, keys, mode, has_note):
    manifest = project_manifest(with_host_port(**keys))
    async with plan_rig(tmp_path, INGRESS) as rig:
        plan = await rig.plan(manifest)
        assert [note.path[-1] for note in plan.notes] == ["ports"] * has_note
        await rig.apply(manifest)
        assert get_mode(rig) == mode
        assert not (await rig.plan(manifest)).has_changes


async def test_stack_file_keeps_its_host_port(tmp_path):
    async with plan_rig(tmp_path, INGRESS) as rig:
        await rig.apply(stack_manifest(with_host_port()))
        assert get_mode(rig) == "host"


@pytest.mark.parametrize(
    "change", [project_manifest(with_host_port(8081)), project_manifest(with_host_port(), recreate=("web",))]
)
async def test_deployed_host_port_is_converted_only_with_a_restart(tmp_path, change):
    manifest = project_manifest(with_host_port())
    async with plan_rig(tmp_path, INGRESS) as rig:
        await rig.apply(manifest)
        await rig.update_service(
            "web", lambda spec: spec["EndpointSpec"]["Ports"][0].update(PublishMode="host")
        )
        plan = await rig.plan(manifest)
        assert not plan.has_changes
        assert mentions(plan.notes[0].text, "mode: host")
        await rig.apply(change, confirmations=("drift",))
        assert get_mode(rig) == "ingress"


def with_pool(pool):
    network = {"ipam": {"config": [pool]}} if pool else {}
    return json.dumps({"services": {"web": {"image": "app:1"}}, "networks": {"default": network}})


async def get_network_note(rig, manifest):
    return next(step.note for step in (await rig.plan(manifest)).steps if step.kind == "network")


@pytest.mark.parametrize("before", [{}, SUBNET, GATEWAY, {**SUBNET, "ip_range": "10.5.0.0/25"}], ids=str)
async def test_every_change_of_a_networks_addresses_is_reported(tmp_path, before):
    async with plan_rig(tmp_path, INGRESS) as rig:
        await rig.apply(project_manifest(with_pool(before)))
        for after in (before, {}, SUBNET, GATEWAY, {**SUBNET, "aux_addresses": {"router": "10.5.0.7"}}):
            note = await get_network_note(rig, project_manifest(with_pool(after)))
            assert mentions(note, "ipam", "shop_default-2") if after != before else not note, after


async def test_network_migrated_from_swarm_matches_its_stack_file(tmp_path):
    ipam = IPAM(config=(IPAMConfig(subnet="10.5.0.0/24", gateway="10.5.0.1"),))
    spec = NetworkSpec(name="shop_default", ipam=ipam, labels={"com.docker.stack.namespace": "shop"})
    async with plan_rig(tmp_path, Network(id="net", spec=spec, subnet="10.5.0.0/24")) as rig:
        for pool in ({}, SUBNET):
            assert not await get_network_note(rig, stack_manifest(with_pool(pool)))

"""A stateless Compose web service gets safe defaults if the cluster enables them. Explicit settings win."""

import json

import pytest

from shoal_common.api.changes import Put
from shoal_common.api.objects import Network, Task
from shoal_common.api.reports import ContainerStatus, TaskStatus
from shoal_common.api.specs import NetworkSpec, UpdateConfig
from shoal_common.api.states import TaskState
from testkit.assertions import mentions
from tests.unit.node_agent.docker_api.resources.stacks.plan_rig import (
    plan_rig,
    project_manifest,
    stack_manifest,
)

INGRESS = Network(id="ingress", spec=NetworkSpec(name="ingress", ingress=True))
ROUTE = {"web": ["a.example=80"]}
ALL = ("start-first", "start-first", "rollback", "any")
RESTART_ONLY = ("", "", "", "any")
NONE = ("", "", "", "none")


def write_file(keys, **others):
    web = {"image": "app:1", "x-shoal": ROUTE, **keys}
    return json.dumps({"services": {"web": web, **others}, "volumes": {"data": {}}})


def get_settings(rig):
    spec = rig.service("web").spec
    update, rollback = spec.update_config or UpdateConfig(), spec.rollback_config or UpdateConfig()
    return update.order, rollback.order, update.failure_action, spec.task_template.restart_policy.condition


def get_note(plan):
    return next(step.note for step in plan.steps if step.name == "shop_web")


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, ALL),
        ({"x-shoal": {}, "labels": {"io.shoal.web": "a.example=80"}}, ALL),
        ({"ports": ["8080:80"], "tmpfs": ["/tmp"], "volumes": ["/etc/localtime:/etc/localtime:ro"]}, ALL),
        ({"x-shoal": {}, "ports": ["8080:80"]}, NONE),
        ({"volumes": ["data:/data"]}, NONE),
        ({"volumes": ["/cache"]}, NONE),
        ({"ports": [{"target": 80, "published": "8080", "mode": "host"}]}, ALL),
        ({"ports": [{"target": 80, "mode": "host"}], "deploy": {"mode": "global"}}, NONE),
        ({"x-shoal": {**ROUTE, "stateful": True}}, NONE),
        ({"volumes": ["data:/data:ro"]}, RESTART_ONLY),
        ({"deploy": {"placement": {"max_replicas_per_node": 1}}}, RESTART_ONLY),
        ({"devices": ["/dev/ttyUSB0"]}, RESTART_ONLY),
        ({"x-shoal": {**ROUTE, "on_disconnect": "stop"}}, RESTART_ONLY),
        ({"restart": "no"}, (*ALL[:3], "none")),
        ({"deploy": {"restart_policy": {"condition": "on-failure"}}}, (*ALL[:3], "on-failure")),
        ({"deploy": {"update_config": {"order": "stop-first"}}}, ("stop-first", "", "pause", "any")),
        ({"deploy": {"update_config": {"failure_action": "pause"}}}, (*ALL[:2], "pause", "any")),
        ({"deploy": {"rollback_config": {"order": "stop-first"}}}, ("start-first", "stop-first", *ALL[2:])),
    ],
    ids=str,
)
async def test_defaults_are_planned_applied_and_stable(tmp_path, keys, expected):
    manifest = project_manifest(write_file(keys))
    async with plan_rig(tmp_path, INGRESS) as rig:
        plan = await rig.plan(manifest)
        assert ("start-first" in get_note(plan)) == (expected[0] == "start-first")
        await rig.apply(manifest)
        assert get_settings(rig) == expected
        again = await rig.plan(manifest)
        assert (again.has_changes, again.confirmations, get_note(again)) == (False, (), "")


@pytest.mark.parametrize("keys", [{}, {"x-shoal": {}, "deploy": {"update_config": {"order": "start-first"}}}])
async def test_plan_says_stop_first_if_the_image_has_a_volume(tmp_path, keys):
    async with plan_rig(tmp_path, INGRESS) as rig:
        await rig.apply(project_manifest(write_file(keys)))
        service = rig.service("web")
        status = TaskStatus(
            state=TaskState.RUNNING,
            container=ContainerStatus(container_id="c"),
            anonymous_volumes={"/data": "shop_web.1_data"},
        )
        task = Task(
            id="t", service_id=service.id, template_version=service.template_version, slot=1, status=status
        )
        await rig.swarm.proposer.propose([Put(object=task)])
        unchanged = await rig.plan(project_manifest(write_file(keys)))
        assert (get_note(unchanged), unchanged.warnings) == ("", ())
        note = get_note(await rig.plan(project_manifest(write_file({**keys, "image": "app:2"}))))
        assert mentions(note, "stop-first", "/data")
        assert "start-first" not in note


async def test_main_service_of_a_sidecar_stays_stop_first(tmp_path):
    manifest = project_manifest(write_file({}, php={"image": "php:1", "network_mode": "service:web"}))
    async with plan_rig(tmp_path, INGRESS) as rig:
        assert mentions(get_note(await rig.plan(manifest)), "stop-first", "sidecar")
        await rig.apply(manifest)
        assert get_settings(rig) == RESTART_ONLY


@pytest.mark.parametrize(("config", "monitor"), [({"delay": "1s"}, None), ({"monitor": "1ms"}, 10**6)])
async def test_partial_update_config_keeps_the_default_monitor_period(tmp_path, config, monitor):
    async with plan_rig(tmp_path, INGRESS) as rig:
        await rig.apply(project_manifest(write_file({"deploy": {"update_config": config}})))
        assert rig.service("web").spec.update_config.monitor == monitor


async def test_team_member_gets_the_defaults(tmp_path):
    async with plan_rig(tmp_path, INGRESS) as rig:
        assert "start-first" in get_note(await rig.plan(project_manifest(write_file({})), "ann"))


async def test_upgraded_cluster_gets_no_defaults(tmp_path):
    async with plan_rig(tmp_path, INGRESS, is_upgraded=True) as rig:
        await rig.apply(project_manifest(write_file({})))
        assert get_settings(rig) == NONE


async def test_stack_file_gets_no_defaults(tmp_path):
    async with plan_rig(tmp_path, INGRESS) as rig:
        await rig.apply(stack_manifest(write_file({})))
        assert rig.service("web").spec.update_config is None

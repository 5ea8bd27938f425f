"""An edited pre-start hook runs, and an automatic rollback keeps access rules."""

from asyncio import sleep

import pytest
from msgspec.structs import replace

from shoal_common.api.commands import CreateNetwork, RollbackStack
from shoal_common.api.ingress.web import Web, WebRoute
from shoal_common.api.services.hooks import Hook
from shoal_common.api.specs import EndpointSpec, NetworkSpec, PortConfig, UpdateConfig
from tests.unit.manager.deployments.rig import service, with_rig

PORT = EndpointSpec(ports=(PortConfig(protocol="tcp", target_port=80, published_port=8080),))


def list_task_ids(rig):
    return {task.id for task in rig.snapshot.tasks_of(rig.get("web").id).values() if task.is_desired}


async def deploy_hook(rig, command, image="exit"):
    await rig.deploy(service("web", pre_start=(Hook(image=image, command=(command,)),) if command else ()))
    await sleep(20)


@with_rig
async def test_edited_hook_runs_once_and_not_for_restarts_or_rollbacks(rig):
    for command, runs in (("one", 1), ("two", 2), ("two", 2), ("one", 3), ("rollback", 3), ("", 3)):
        if command == "rollback":
            await rig.execute(RollbackStack(request_id="r", name="shop"))
            await sleep(20)
        else:
            await deploy_hook(rig, command)
        assert (rig.states[-1], rig.get("web.pre-start").job_iteration) == ("successful", runs)
        await rig.execute(rig.build_restart("web"))
        await sleep(20)
        assert rig.get("web.pre-start").job_iteration == runs


@pytest.mark.parametrize("case", ["rollback", "", "corrected"])
@with_rig
async def test_edited_hook_that_fails_leaves_the_tasks_alone(rig, case):
    await deploy_hook(rig, "one")
    tasks = list_task_ids(rig)
    await deploy_hook(rig, "two", "crash")
    assert (rig.deployment.code, list_task_ids(rig)) == ("pre_start_failed", tasks)
    if case == "rollback":
        await rig.execute(RollbackStack(request_id="r", name="shop"))
        await sleep(20)
    else:
        await deploy_hook(rig, case)
    assert (rig.states[-1], list_task_ids(rig) == tasks) == ("successful", case != "corrected")


@pytest.mark.parametrize("case", ["service", "stack", "manual"])
@with_rig
async def test_only_a_manual_rollback_removes_access_rules(rig, case):
    await rig.execute(
        CreateNetwork(id="in", spec=NetworkSpec(name="ingress", driver="overlay", ingress=True))
    )
    config = UpdateConfig(parallelism=1, failure_action="rollback" if case == "service" else "pause")
    public = Web(routes=(WebRoute(host="a.test", port=80),), plain=True)
    private, label = (
        replace(public, allow=("10.0.0.0/8",), rate_limit="5/s"),
        "traefik.http.routers.a.middlewares",
    )
    await rig.deploy(service("web", web=public, endpoint_spec=PORT, update_config=config))
    await sleep(20)
    rules = {"web": private, "publish_on": {"8080/tcp": "127.0.0.1"}, "labels": {label: "login"}}
    release = service("web", "crash", endpoint_spec=PORT, update_config=config, **rules)
    await rig.deploy(release, rollback_on_failure=case == "stack")
    await sleep(30)
    if case == "manual":
        await rig.execute(RollbackStack(request_id="r", name="shop"))
    await sleep(30)
    web = rig.get("web")
    assert rig.serving("web") == ["v1"]
    assert (web.extensions.web, web.endpoint.ports[0].host_ip, label in web.spec.labels) == (
        (public, "", False) if case == "manual" else (private, "127.0.0.1", True)
    )

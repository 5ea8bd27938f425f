"""An edited pre-start hook runs, and an automatic rollback keeps a rotated password."""

from asyncio import sleep

import pytest
from msgspec.structs import replace

from shoal_common.api.commands import CreateNetwork, CreateSecret, Renewal, RollbackStack, UpdateSecret
from shoal_common.api.ingress.web import Web, WebRoute
from shoal_common.api.secret_references import FileTarget, SecretReference
from shoal_common.api.services.hooks import Hook
from shoal_common.api.specs import (
    STACK_LABEL,
    ContainerSpec,
    NetworkSpec,
    SecretSpec,
)
from tests.unit.manager.deployments.rig import service, with_rig

SITE = Web(routes=(WebRoute(host="a.test", port=80),))
PASSWORDS = SecretSpec(name="shop_users", labels={STACK_LABEL: "shop"}, data=b"ann:old")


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


async def prepare_ingress(rig):
    await rig.execute(
        CreateNetwork(id="in", spec=NetworkSpec(name="ingress", driver="overlay", ingress=True))
    )
    await rig.execute(CreateSecret(id="users", spec=PASSWORDS))


@pytest.mark.parametrize("case", ["automatic", "manual"])
@with_rig
async def test_only_a_manual_rollback_restores_a_password(rig, case):
    await prepare_ingress(rig)
    web = replace(SITE, auth=PASSWORDS.name)
    # A revision records only the secrets that its tasks mount.
    mount = SecretReference(secret_id="users", secret_name=PASSWORDS.name, file=FileTarget(name="users"))
    old, new = (ContainerSpec(image=image, secrets=(mount,)) for image in ("v1", "crash"))
    await rig.deploy(service("web", container=old, web=web))
    await sleep(20)
    rotation = UpdateSecret(
        request_id="rotation",
        id="users",
        version=rig.snapshot.secrets["users"].version,
        spec=replace(PASSWORDS, data=b"ann:new"),
        renewal=Renewal(),
    )
    await rig.deploy(
        service("web", container=new, web=web), parts=[rotation], rollback_on_failure=case != "manual"
    )
    await sleep(30)
    if case == "manual":
        await rig.execute(RollbackStack(request_id="r", name="shop"))
    await sleep(30)
    assert rig.serving("web") == ["v1"]
    assert rig.snapshot.secrets["users"].spec.data == (b"ann:old" if case == "manual" else b"ann:new")

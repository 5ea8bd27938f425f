"""Tasks that wait for each other by service name get an explanation, and other unhealthy tasks don't."""

from asyncio import sleep

import pytest

from shoal_common.api.changes import TaskChange
from shoal_common.api.commands import CreateNetwork
from shoal_common.api.reports import TaskStatus
from shoal_common.api.services.exit_reasons import UNHEALTHY
from shoal_common.api.specs import SECOND, ContainerSpec, HealthConfig, NetworkSpec
from shoal_common.api.states import TaskState
from tests.remedies import admission
from tests.unit.manager.deployments.rig import service, with_rig

WAY_OUT = 'hostname: "es-{{.Task.Slot}}"'


def checked(name, check, *, image="slow", env=(), replicas=1):
    container = ContainerSpec(image=image, env=env, healthcheck=HealthConfig(test=("CMD-SHELL", check)))
    return service(name, container=container, networks=("net",), replicas=replicas)


async def deploy(rig, *services, **options):
    await rig.execute(CreateNetwork(id="net", spec=NetworkSpec(name="net", driver="overlay")))
    await rig.deploy(*services, **{"is_project": False, **options})


def list_causes(rig):
    return [cause.text for cause in admission.of_service(rig.snapshot, rig.get("es")).causes]


@pytest.mark.parametrize(
    "case",
    [
        (True, checked("es", "nslookup tasks.es", replicas=2)),
        (True, checked("es", "check", env=("SEEDS=tasks.shop_es:9300",))),
        (True, checked("es", "curl http://es/")),
        (True, checked("es", "nc api 80"), checked("api", "nc db 80"), checked("db", "nc es 80")),
        (False, checked("es", "es --check", env=("DATABASE=es",))),
        (False, checked("es", "nc api 80"), checked("api", "false")),
        (False, checked("es", "nc api 80"), checked("api", "nc es 80", image="v1")),
    ],
)
@with_rig
async def test_cycle_of_names_is_explained_everywhere(rig, case):
    is_explained, *services = case
    await deploy(rig, *services)
    for _ in range(4):
        await sleep(15)
        tasks = rig.snapshot.tasks_of(rig.get("es").id).values()
        status = TaskStatus(state=TaskState.FAILED, err=UNHEALTHY)
        await rig.proposer.propose(
            [TaskChange(id=task.id, status=status) for task in tasks if task.is_desired]
        )
    await sleep(15)
    problems = admission.status(rig.snapshot, at=rig.clock.wall()).problems
    (problem,) = [problem for problem in problems if rig.get("es").id in problem.ids]
    assert rig.deployment.state == "failed"
    for text in (rig.deployment.message, problem.context, " ".join(list_causes(rig))):
        assert (WAY_OUT in text) == is_explained


@with_rig
async def test_deadline_explains_tasks_that_are_still_starting(rig):
    await deploy(rig, checked("es", "nslookup tasks.es", replicas=2), progress_deadline=30 * SECOND)
    await sleep(10)
    assert WAY_OUT not in rig.progress("es").message
    await sleep(40)
    assert rig.deployment.message.count(WAY_OUT) == 1


@pytest.mark.parametrize("case", [False, True])
@with_rig
async def test_only_service_why_guesses_and_never_for_a_project(rig, case):
    await deploy(rig, checked("es", "/check", image="unhealthy", replicas=2), is_project=case)
    await sleep(60)
    assert WAY_OUT not in rig.progress("es").message
    assert (WAY_OUT in " ".join(list_causes(rig))) == (not case)

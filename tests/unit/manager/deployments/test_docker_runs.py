"""The separate updates of a `docker stack deploy` are released together, as one revision."""

from asyncio import sleep
from itertools import permutations

import pytest
from msgspec.structs import replace

from manager.access.teams.scope import filter_snapshot, get_user_scope
from node_agent.docker_api.resources.views.audit_records import list_records
from node_agent.docker_api.resources.views.revision_outcomes import get_outcome
from node_agent.docker_api.resources.views.views import service_to_json
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.commands import (
    AsUser,
    AttributedCommand,
    CreateNetwork,
    CreateSecret,
    CreateService,
    RemoveSecret,
    RemoveService,
    RemoveStack,
    RenewStackRun,
    RollbackStack,
)
from shoal_common.api.errors import Forbidden
from shoal_common.api.secret_references import FileTarget, SecretReference
from shoal_common.api.services.hooks import Hook
from shoal_common.api.services.schedules import Schedule
from shoal_common.api.specs import (
    ContainerSpec,
    Mount,
    NetworkSpec,
    ReplicatedJobMode,
    SecretSpec,
    ServiceMode,
    UpdateConfig,
)
from shoal_common.api.stacks.deployments import PROTECT_REVISIONS_LABEL
from shoal_common.api.stacks.runs import LEASE, RunRef
from shoal_common.api.states import TaskState
from testkit.assertions import mentions
from tests.remedies.admission import status
from tests.unit.manager.deployments.rig import ONE_SHOT, service, with_rig

pytestmark = pytest.mark.slow
NAMES = ("api", "worker", "report")
ORDERS = [pytest.param(order, id="-".join(order)) for order in permutations(NAMES)]


def image(version):
    """The job needs an image that exits, and its schedule replaces each run long before that."""
    return f"exit-9000:{version}"


def stack(version, hook="exit", order=NAMES, action="rollback"):
    job = {"mode": ServiceMode(replicated_job=ReplicatedJobMode()), "restart": ONE_SHOT}
    fields = {
        "api": {"pre_start": (Hook(image=hook),), "update_config": UpdateConfig(failure_action=action)},
        # Docker's CLI sends no failure action if the file has none.
        "worker": {"update_config": UpdateConfig(parallelism=1)},
        "report": {**job, "schedule": Schedule(expression="@every 5s", overlap="replace")},
    }
    return [service(name, image(version), **fields[name]) for name in order]


class Run:
    """Sends what the API server does for one connection."""

    def __init__(self, rig):
        self.rig, self.ref = rig, RunRef(id=rig.generate_id(), stack="shop")

    async def execute(self, command):
        await self.rig.execute(AttributedCommand(by="ci", command=replace(command, run=self.ref)))

    async def send(self, *services, pause=0):
        for spec, extensions in services:
            if live := self.rig.get(spec.name.removeprefix("shop_")):
                await self.execute(self.rig._build_update(live, spec, extensions))
            else:
                await self.execute(CreateService(id=self.rig.generate_id(), spec=spec, extensions=extensions))
            await sleep(pause)
            await self.rig.execute(RenewStackRun(run=self.ref))
        return self

    async def finish(self, seconds=30):
        await self.rig.execute(RenewStackRun(run=self.ref, is_finished=True))
        await sleep(seconds)


async def deploy(rig, *services, pause=0, seconds=30):
    await (await Run(rig).send(*services, pause=pause)).finish(seconds)


def record_starts(rig):
    """Return a growing set of the (service, image) pairs that a node has started."""
    starts, next_status = set(), rig._next_status

    def observe(task, image):
        result = next_status(task, image)
        if result is not None and result.state in (TaskState.STARTING, TaskState.RUNNING):
            starts.add((rig.snapshot.template_of(task).service_name.removeprefix("shop_"), image))
        return result

    rig._next_status = observe
    return starts


def started(starts, version):
    return {name for name, other in starts if other == image(version)}


def get_update_state(rig, name):
    """Return what Docker's CLI sees."""
    body = service_to_json(rig.get(name), rig.snapshot, version=(1, 51), user_agent="Docker-Client/28")
    return body.get("UpdateStatus", {}).get("State")


def list_problems(rig):
    problems = status(rig.snapshot, at=rig.clock.wall()).problems
    return [problem for problem in problems if problem.code != "job_always_replaced"]


@pytest.mark.parametrize("case", ORDERS)
@with_rig
async def test_no_new_code_runs_before_the_migration_or_after_a_failed_one(rig, case):
    await deploy(rig, *stack(1))
    starts = record_starts(rig)
    rig.held.add("exit")
    await deploy(rig, *stack(2, order=case), pause=8)
    assert started(starts, 2) == set()
    assert "completed" not in {get_update_state(rig, name) for name in NAMES}
    rig.held.remove("exit")
    await sleep(30)
    assert started(starts, 2) == {*NAMES}
    assert {get_update_state(rig, name) for name in NAMES} == {"completed"}

    await deploy(rig, *stack(3, "crash-7", order=case), pause=8)
    starts.discard(("report", image(2)))
    await sleep(10)
    assert (started(starts, 3), started(starts, 2)) == (set(), {*NAMES})
    assert {rig.image(name) for name in NAMES} == {image(2)}
    assert get_update_state(rig, "report") == "completed"
    assert rig.states == ["successful", "successful", "failed"]
    revision = rig.snapshot.revisions_of("shop")[1]
    assert (revision.author, revision.options.source, len(revision.summary.updated)) == ("ci", "docker", 3)

    # The reverted file changes nothing, but the stack must stop reporting the failure.
    await deploy(rig, *stack(2, order=case))
    assert rig.states[2:] == ["failed", "successful"]
    assert get_outcome(rig.snapshot, rig.snapshot.revisions_of("shop")[2]) == "rolled back"


@with_rig
async def test_services_behind_a_failed_hook_are_paused_until_the_same_file_is_deployed_again(rig):
    await deploy(rig, *stack(1, action="pause"))
    rig.outage = "crash"
    await deploy(rig, *stack(2, "v-hook", action="pause"))
    assert {get_update_state(rig, name) for name in NAMES} == {"paused"}
    rig.outage = "exit"
    await deploy(rig, *stack(2, "v-hook", action="pause"), seconds=0)
    assert "paused" not in {get_update_state(rig, name) for name in NAMES}
    await sleep(30)
    assert (rig.serving("worker"), rig.states) == ([image(2)], ["successful", "failed", "successful"])


@with_rig
async def test_old_version_keeps_running_and_restarts_until_the_run_ends(rig):
    """The hook arrives with the last update, so the stack had none when the worker was changed."""
    await deploy(rig, service("api"), service("worker"), service("other"))
    starts = record_starts(rig)
    run = await Run(rig).send(service("worker", "v2"), service("added", "v2"))
    await rig.report("worker")
    await rig.update(*service("other", "v3"))
    await sleep(4)
    await rig.change_leader()
    await sleep(LEASE - 2)
    assert starts == {("worker", "v1"), ("other", "v3")}
    assert (get_update_state(rig, "worker"), list_problems(rig)) == ("updating", [])
    await run.send(service("api", "v2", pre_start=(Hook(image="crash"),)))
    await run.finish()
    assert not [name for name, other in starts if other == "v2"]


@with_rig
async def test_first_deployment_is_not_held_and_an_unchanged_one_makes_no_revision(rig):
    run = await Run(rig).send(service("web"), pause=3)
    assert rig.serving("web") == ["v1"]
    await run.finish()
    await deploy(rig, service("web"))
    assert rig.states == ["successful"]
    assert list_records(rig.snapshot)[-1].action == "service update shop_web (unchanged)"
    await rig.execute(RemoveStack(request_id=rig.generate_id(), name="shop"))
    await deploy(rig, service("web"))
    assert (len(rig.snapshot.stacks), len(rig.snapshot.revisions)) == (0, 0)


@pytest.mark.parametrize("case", ["whole stack", "hook's service", "forced update", "same part again"])
@with_rig
async def test_run_whose_node_is_lost_before_the_hooks_service_stays_paused(rig, case):
    await deploy(rig, *stack(1), service("other"))
    starts = record_starts(rig)
    part = (*stack(2, order=("worker", "report")), service("added", image(2)), service("other", "v2"))
    await Run(rig).send(*part)
    await rig.change_leader()
    await sleep(LEASE + 700)
    starts.discard(("report", image(1)))
    await sleep(10)
    assert (started(starts, 2), rig.serving("other")) == (set(), ["v2"])
    assert ("report", image(1)) in starts
    assert {get_update_state(rig, name) for name in ("worker", "report", "added")} == {"paused"}
    assert (rig.states, rig.deployment.code) == (["successful", "failed"], "pre_start_omitted")
    [problem] = list_problems(rig)
    assert mentions(f"{problem.title} {problem.reason}", "shop_api", "shop_worker", "shop_report", "hook")

    rig.held.add("exit")
    if case == "whole stack":
        await deploy(rig, *stack(2, order=("worker", "report", "api")), pause=8)
    elif case == "hook's service":
        await rig.update(*stack(2)[0])
    elif case == "forced update":
        await rig.execute(rig.build_restart("worker"))
    else:
        await deploy(rig, *part)
    await sleep(30)
    assert started(starts, 2) == ({"worker"} if case == "forced update" else set())
    rig.held.remove("exit")
    await sleep(30)
    if case in ("whole stack", "hook's service"):
        assert started(starts, 2) == {*NAMES, "added"}
        await deploy(rig, *stack(2))
        assert len(rig.states) == (3 if case == "whole stack" else 4)


@with_rig
async def test_worker_can_leave_the_build_of_a_hooks_service_that_the_run_sends_unchanged(rig):
    await deploy(rig, *stack(1))
    await deploy(rig, *stack(1, order=["api"]), *stack(2, order=["worker"]))
    assert (rig.serving("worker"), rig.states) == ([image(2)], ["successful"] * 2)


@with_rig
async def test_rollback_undoes_a_whole_run_in_a_stack_that_shoal_deployed(rig):
    await rig.deploy(service("web"), service("old"), is_project=False)
    await sleep(30)
    await rig.update(*service("web", replicas=2))
    await sleep(30)
    run = Run(rig)
    await run.execute(RemoveService(id=rig.get("old").id))
    await run.send(service("web", "v2"), service("new"))
    await run.finish()
    revisions = rig.snapshot.revisions_of("shop")
    assert [item.options.source for item in revisions] == ["api", "drift", "docker"]
    summary = revisions[-1].summary
    assert (summary.created, summary.updated, summary.removed) == (
        ("shop_new",),
        ("shop_web",),
        ("shop_old",),
    )
    assert rig.snapshot.stacks["shop"].spec.text
    await rig.execute(RollbackStack(request_id=rig.generate_id(), name="shop"))
    await sleep(30)
    assert (rig.serving("web"), rig.serving("old"), rig.get("new")) == (["v1", "v1"], ["v1"], None)


@pytest.mark.parametrize("case", ["run", "deploy", "removal of the file"])
@with_rig
async def test_nothing_stays_held_after_another_client_has_interrupted_a_run(rig, case):
    await deploy(rig, service("web"), service("worker"))
    first = await Run(rig).send(service("web", "v2"), service("worker", "v2"))
    if case == "run":
        await deploy(rig, service("web", "v3"), seconds=5)
    elif case == "deploy":
        await rig.deploy(service("web", "v3"), is_project=False)
    else:
        await rig.execute(RemoveStack(request_id=rig.generate_id(), name="shop"))
        await rig.update(*service("web", "v3"))
    await sleep(5)
    assert rig.serving("web") == ["v3"]
    await first.finish()
    assert rig.serving("worker") == ["v2"]


@with_rig
async def test_docker_users_can_still_remove_a_replaced_secret(rig):
    cluster = rig.snapshot.cluster
    await rig.put(cluster, spec=replace(cluster.spec, labels={PROTECT_REVISIONS_LABEL: "true"}))
    await rig.execute(CreateSecret(id="old", spec=SecretSpec(name="old", data=b"1")))
    secret = SecretReference(secret_id="old", secret_name="old", file=FileTarget(name="key"))
    await deploy(rig, service("web", container=ContainerSpec(image="v1", secrets=(secret,))))
    await deploy(rig, service("web"))
    await rig.execute(RemoveSecret(id="old"))
    assert not rig.snapshot.secrets


@with_rig
async def test_roles_with_volumes_go_back_with_a_worker_that_crashes(rig):
    def define(version):
        for name in ("api", "worker", "beat"):
            mounts = (Mount(type="volume", source=name, target=f"/{name}"),)
            config = UpdateConfig(failure_action="rollback") if name != "beat" else None
            container = ContainerSpec(image=version, args=(name,), mounts=mounts)
            yield service(name, container=container, update_config=config)

    await deploy(rig, *define("v1"), seconds=70)
    await deploy(rig, *define("v2"), seconds=2)
    await rig.report("worker")
    await sleep(20)
    assert [rig.serving(name) for name in ("api", "worker", "beat")] == [["v1"]] * 3


@with_rig
async def test_run_of_a_team_member_is_recorded_with_the_members_rights(rig):
    team = Team(name="shop", stacks=("shop",), members={"ann": TeamRole.DEPLOY})
    other = Team(name="bank", stacks=("bank",), members={"bob": TeamRole.DEPLOY})
    await rig.put(rig.snapshot.cluster, teams=Teams(teams=(team, other)))
    run, (spec, _) = Run(rig), service("web", networks=["net"])
    await rig.execute(CreateNetwork(id="net", spec=NetworkSpec(name="shop_default", labels=spec.labels)))
    with pytest.raises(Forbidden):
        await rig.execute(AsUser(person="bob", command=CreateService(id="a", spec=spec, run=run.ref)))
    assert not rig.snapshot.stacks
    await rig.execute(AsUser(person="ann", command=CreateService(id="b", spec=spec, run=run.ref)))
    await run.finish()
    assert rig.snapshot.current_revision("shop").team_member == "ann"
    # The API server begins no run unless the member's view of the cluster shows that it may.
    view = filter_snapshot(rig.snapshot, get_user_scope(rig.snapshot.cluster, "ann"))
    assert view.feature_level == rig.snapshot.feature_level

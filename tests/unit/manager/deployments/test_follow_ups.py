"""What the controller does after a commit: dependent restarts, rollback, image cleanup and problem reports."""

from asyncio import Event, sleep
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from manager.access.teams.scope import filter_snapshot, get_user_scope
from manager.deployments.images import NODE_TIMEOUT, ImageCleaner, list_node_local_images
from manager.diagnostics.checks.team_problems import build_team_status
from manager.diagnostics.notify.plan import is_subscribed
from node_agent.gitops.plan import build_deployment_options
from shoal_common.api.access.teams import Team, TeamRole, Teams
from shoal_common.api.changes import Put
from shoal_common.api.commands import (
    CreateConfig,
    CreateNetwork,
    CreateService,
    RemoveConfig,
    RemoveService,
    Renewal,
    RollbackStack,
    UpdateConfigObject,
)
from shoal_common.api.errors import Forbidden, Unavailable
from shoal_common.api.operations.notifications import parse_receivers
from shoal_common.api.secret_references import ConfigReference, FileTarget
from shoal_common.api.services.replicas import RUN_OF
from shoal_common.api.specs import (
    SECOND,
    STACK_LABEL,
    ConfigSpec,
    ContainerSpec,
    Mount,
    NetworkSpec,
    UpdateConfig,
)
from shoal_common.api.stacks.gitops import Commit, GitOpsState
from testkit.assertions import mentions
from tests.remedies.admission import status
from tests.unit.manager.deployments.rig import service, with_rig

API = service("api", "api", restarts_after=["db"])
CONFIG = ConfigSpec(name="shop_conf", labels={STACK_LABEL: "shop"}, data=b"1")


def with_config(name, image="v1"):
    reference = ConfigReference(
        config_id="conf", config_name="shop_conf", file=FileTarget(name="/conf", uid="0", gid="0", mode=0o444)
    )
    return service(name, container=ContainerSpec(image=image, configs=(reference,)))


def find_problems(rig, code=""):
    """Return the problems with the code, or else those that report a failed revision."""
    problems = status(rig.snapshot, at=rig.clock.wall()).problems
    return [
        problem for problem in problems if (problem.code == code if code else "revision" in problem.details)
    ]


# -- dependent restarts --------------------------------------------------------------------------------------
@with_rig
async def test_dependents_restart_once_and_in_order_after_their_dependency(rig):
    web, mail = service("web", restarts_after=["api", "db"]), service("mail", restarts_after=["api"])
    await rig.deploy(service("db"), API, web, mail)
    await sleep(2)
    rig.held.add("api")
    await rig.deploy(service("db", "slow"), API, web, mail)
    await sleep(10)
    assert [restart.service for restart in rig.deployment.pending_restarts] == ["shop_api", "shop_web"]
    rig.held.remove("slow")
    await sleep(10)
    await rig.change_leader()
    await sleep(10)
    assert (rig.restarts("api"), rig.restarts("web"), rig.states[-1]) == (1, 0, "running")
    rig.held.clear()
    await sleep(10)
    assert [rig.restarts(name) for name in ("db", "api", "web", "mail")] == [0, 1, 1, 0]
    assert rig.states == ["successful", "successful"]


@with_rig
async def test_a_sidecar_is_replaced_with_its_main_task_and_not_restarted_again(rig):
    agent = service("agent", restarts_after=["db"], companion_of="shop_db")
    await rig.deploy(service("db"), agent)
    await sleep(2)
    await rig.deploy(service("db", "v2"), agent)
    await sleep(20)
    assert (rig.states, rig.restarts("agent")) == (["successful", "successful"], 0)


@with_rig
async def test_revision_of_run_is_no_target_of_a_rollback_and_no_reason_for_one(rig):
    await rig.deploy(service("db"), service("api"))
    await sleep(10)
    await rig.deploy(service("db", "v2"), is_for_run=True)
    await sleep(10)
    await rig.deploy(service("db", "v2"), service("api", "crash"), rollback_on_failure=True)
    await sleep(120)
    assert (rig.serving("db"), rig.serving("api")) == (["v1"], ["v1"])

    await rig.deploy(service("db", "crash"), is_for_run=True)
    await sleep(120)
    assert rig.states[-1] == "failed"
    remedies = {problem.remediation.code for problem in status(rig.snapshot, at=rig.clock.wall()).problems}
    assert remedies
    assert "roll_back_stack" not in remedies


NO_RESTART = {
    "scaled dependency": ([service("db", replicas=2)], {}),
    "relabeled dependency": ([service("db", labels={"tier": "data"})], {}),
    "recreated dependent": ([service("db", "v2"), service("api", "v2", restarts_after=["db"])], {}),
    "older client": ([service("db", "v2")], {"restart_dependents": False}),
    "dependent not selected": ([service("db", "v2")], {"restart_only": ("shop_db",)}),
}


@pytest.mark.parametrize("case", NO_RESTART)
@with_rig
async def test_a_dependent_is_not_restarted_needlessly(rig, case):
    await rig.deploy(service("db"), API)
    await sleep(2)
    services, options = NO_RESTART[case]
    await rig.deploy(*services, **options)
    await sleep(10)
    assert (rig.states, rig.restarts("api")) == (["successful", "successful"], 0)


@with_rig
async def test_new_config_data_recreates_the_dependency_before_the_restart(rig):
    await rig.deploy(with_config("db"), API, parts=[CreateConfig(id="conf", spec=CONFIG)])
    await sleep(2)
    rig.held.add("v1")
    version = rig.snapshot.configs["conf"].version
    spec = replace(CONFIG, data=b"2")
    await rig.deploy(
        parts=[UpdateConfigObject(request_id="r", id="conf", version=version, spec=spec, renewal=Renewal())]
    )
    await sleep(10)
    assert (rig.states[-1], rig.restarts("api")) == ("running", 0)
    rig.held.clear()
    await sleep(10)
    assert (rig.states[-1], rig.restarts("api")) == ("successful", 1)


@with_rig
async def test_a_superseding_revision_inherits_the_restart(rig):
    await rig.deploy(service("db"), API)
    await sleep(2)
    await rig.deploy(service("db", "slow"))
    await rig.deploy(service("mail"))
    await sleep(10)
    assert rig.restarts("api") == 0
    rig.held.clear()
    await sleep(10)
    assert (rig.states, rig.restarts("api")) == (["successful", "superseded", "successful"], 1)


@with_rig
async def test_the_failure_of_an_unrelated_service_does_not_lose_the_restart(rig):
    await rig.deploy(service("db"), API)
    await sleep(2)
    await rig.deploy(service("db", "slow"), service("mail", "crash"))
    await sleep(10)
    assert (rig.states[-1], rig.restarts("api")) == ("failed", 0)
    rig.held.clear()
    await sleep(10)
    assert (rig.restarts("api"), rig.deployment.pending_restarts) == (1, ())


# -- automatic rollback --------------------------------------------------------------------------------------
@pytest.mark.parametrize("case", ["pause", "rollback", "continue"])
@with_rig
async def test_a_failure_rolls_back_the_whole_revision_in_the_same_entry(rig, case):
    config = UpdateConfig(failure_action=case)
    await rig.deploy(service("db"), service("app", update_config=config), service("old"))
    await sleep(2)
    changed = (service("db", "v2"), service("app", "crash", update_config=config), service("new"))
    await rig.deploy(*changed, parts=[RemoveService(id=rig.get("old").id)], rollback_on_failure=True)
    await sleep(60)
    assert rig.states == ["successful", "failed", "successful"]
    assert ([rig.image(name) for name in ("db", "app", "old")], rig.get("new")) == (["v1"] * 3, None)
    assert rig.snapshot.deployments["shop/2"].version == rig.snapshot.revisions["shop/3"].version
    (problem,) = find_problems(rig)
    assert (problem.details["revision"], problem.remediation.code) == (2, "view_history")


@with_rig
async def test_neither_a_first_deployment_nor_a_rollback_is_rolled_back(rig):
    await rig.deploy(service("app", "crash"), rollback_on_failure=True)
    await sleep(60)
    assert rig.states == ["failed"]
    await rig.deploy(service("app", "v2"))
    await sleep(10)
    await rig.deploy(service("app", "crash"), rollback_on_failure=True)
    rig.held.add("v2")
    await sleep(700)
    assert rig.states == ["failed", "successful", "failed", "failed"]


@with_rig
async def test_a_one_off_run_neither_cancels_the_rollback_nor_is_removed_by_it(rig):
    await rig.deploy(service("app"))
    await sleep(2)
    await rig.deploy(service("app", "pulling"), rollback_on_failure=True)
    await rig.execute(CreateService(id="run", spec=service("app-run", labels={RUN_OF: "app"})[0]))
    await sleep(700)
    assert (rig.states, rig.get("app-run").id) == (["successful", "failed", "successful"], "run")


@pytest.mark.parametrize("case", ["update", "create", "remove"])
@with_rig
async def test_rollback_keeps_an_outside_change_to_another_service(rig, case):
    def list_others():
        return {
            item.spec.name: item.spec for item in rig.snapshot.services.values() if item != rig.get("app")
        }

    await rig.deploy(service("db"), service("app"))
    await sleep(2)
    await rig.deploy(service("app", "pulling"), rollback_on_failure=True)
    if case == "update":
        await rig.update(*service("db", "v2"))
    elif case == "create":
        await rig.execute(CreateService(id="new", spec=service("db2")[0]))
    else:
        await rig.execute(RemoveService(id=rig.get("db").id))
    others = list_others()
    await sleep(700)
    assert (rig.states[1], rig.image("app"), list_others()) == ("failed", "v1", others)
    assert "shop_db" in rig.snapshot.deployments["shop/2"].message


@with_rig
async def test_outside_change_to_the_failing_service_cancels_the_rollback_and_says_so(rig):
    await rig.deploy(service("db"), service("app"))
    await sleep(2)
    await rig.deploy(service("db", "v2"), service("app", "pulling"), rollback_on_failure=True)
    await rig.update(*service("app", "unready"))
    await sleep(700)
    assert (rig.states, rig.image("app")) == (["successful", "failed"], "unready")
    assert "No automatic rollback, because shop_app" in rig.deployment.message


@with_rig
async def test_failure_says_that_the_last_successful_revision_is_no_different(rig):
    await rig.deploy(service("app"))
    await sleep(70)
    rig.outage = "pulling"
    await rig.deploy(parts=[rig.build_restart("app")], rollback_on_failure=True)
    await sleep(700)
    assert rig.states == ["successful", "failed"]
    assert "No automatic rollback, because revision 1" in rig.deployment.message


@with_rig
async def test_a_dependent_restart_does_not_cancel_the_rollback(rig):
    await rig.deploy(service("db"), API, service("app"))
    await sleep(2)
    await rig.deploy(service("db", "v2"), service("app", "pulling"), rollback_on_failure=True)
    await sleep(700)
    assert (rig.states, rig.restarts("api")) == (["successful", "failed", "successful"], 2)


@with_rig
async def test_rollback_skips_a_superseded_revision_that_equals_the_failed_one(rig):
    await rig.deploy(service("app", "v1"))
    await rig.deploy(service("app", "pulling"))
    await rig.deploy(service("app", "crash"))
    await sleep(700)
    await rig.deploy(service("app", "pulling"), rollback_on_failure=True)
    await sleep(700)
    assert rig.states == ["superseded", "superseded", "failed", "failed", "successful"]
    assert rig.image("app") == "v1"


async def set_members(rig, members):
    teams = Teams(teams=(Team(name="sales", stacks=("shop",), members=members),))
    cluster = rig.snapshot.cluster
    await rig.proposer.propose([Put(object=replace(cluster, teams=teams), base=cluster.version)])


@pytest.mark.parametrize("case", [TeamRole.DEPLOY, TeamRole.VIEW])
@with_rig
async def test_a_rollback_needs_the_current_permissions_of_the_author(rig, case):
    await set_members(rig, {"ann": TeamRole.DEPLOY})
    network = CreateNetwork(id="net", spec=NetworkSpec(name="shop_net", labels={STACK_LABEL: "shop"}))
    await rig.deploy(service("app", networks=["net"]), parts=[network], user="ann")
    await sleep(2)
    await rig.deploy(service("app", "crash", networks=["net"]), user="ann", rollback_on_failure=True)
    await set_members(rig, {"ann": case})
    await sleep(60)
    if case is TeamRole.DEPLOY:
        assert (rig.image("app"), rig.snapshot.current_revision("shop").team_member) == ("v1", "ann")
        return
    assert (rig.image("app"), rig.deployment.code) == ("crash", "rollback_failed")
    scope = get_user_scope(rig.snapshot.cluster, "ann")
    seen = build_team_status(rig.snapshot, filter_snapshot(rig.snapshot, scope), scope, at=rig.clock.wall())
    assert "deployment_failed" in [problem.code for problem in seen.problems]


@pytest.mark.parametrize("case", [TeamRole.ADMIN, TeamRole.DEPLOY, TeamRole.VIEW, None])
@with_rig
async def test_rollback_does_not_keep_the_rights_of_a_demoted_administrator(rig, case):
    await set_members(rig, {"ann": TeamRole.ADMIN})
    privileged = ContainerSpec(image="v1", mounts=(Mount(type="bind", source="/etc", target="/host"),))
    await rig.deploy(service("app", container=privileged), admin="ann")
    await sleep(2)
    await rig.deploy(service("app", "crash"), admin="ann", rollback_on_failure=True)
    await set_members(rig, {"ann": case} if case else {})
    await sleep(60)
    expected = ("v1", "") if case is TeamRole.ADMIN else ("crash", "rollback_failed")
    assert (rig.image("app"), rig.deployment.code) == expected


@pytest.mark.parametrize("case", [TeamRole.ADMIN, TeamRole.DEPLOY, TeamRole.VIEW, None])
@pytest.mark.parametrize("author", ["user", "admin", "sync"])
def test_dependent_restart_needs_the_authors_current_role(author, case):
    @with_rig
    async def check(rig):
        await set_members(rig, {"ann": TeamRole.DEPLOY if author == "user" else TeamRole.ADMIN})
        await rig.deploy(service("db"), API)
        await sleep(2)
        if author == "sync":
            await deploy_commit(rig, "c1", service("db", "slow"), administrator="ann")
        else:
            await rig.deploy(service("db", "slow"), **{author: "ann"})
        await set_members(rig, {"ann": case} if case else {})
        rig.held.clear()
        await sleep(20)
        may_deploy = case in (TeamRole.ADMIN, TeamRole.DEPLOY)
        assert (rig.restarts("api"), rig.states[-1]) == ((1, "successful") if may_deploy else (0, "failed"))

    check()


@with_rig
async def test_commit_is_rejected_if_its_sync_was_revoked_while_it_was_planned(rig):
    await set_members(rig, {"ann": TeamRole.DEPLOY})
    with pytest.raises(Forbidden, match="no longer an administrator"):
        await deploy_commit(rig, "c1", service("app"), administrator="ann")


async def deploy_commit(rig, commit_id, *services, parts=(), administrator=""):
    commit = Commit(id=commit_id)
    options = build_deployment_options(commit)
    await rig.deploy(
        *services,
        parts=parts,
        following=GitOpsState(deployed=commit, administrator=administrator),
        deployment=options,
    )


@with_rig
async def test_a_rolled_back_commit_is_marked_as_rejected(rig):
    await deploy_commit(rig, "c1", service("app"))
    await sleep(10)
    await deploy_commit(rig, "c2", service("app", "crash"))
    await sleep(60)
    sync = rig.snapshot.stacks["shop"].gitops
    assert (rig.image("app"), sync.deployed.id, sync.rejected.id) == ("v1", "c1", "c2")
    assert mentions(sync.problem, "shop_app", "non-zero exit (1)")


@pytest.mark.parametrize("case", ["v2", "pulling", "crash"])
@with_rig
async def test_rolled_back_commit_is_a_problem_only_if_it_failed(rig, case):
    await deploy_commit(rig, "c1", service("app"))
    await sleep(10)
    await deploy_commit(rig, "c2", service("app", case))
    await sleep(60)
    if case != "crash":
        await rig.execute(RollbackStack(request_id="r", name="shop"))
    assert rig.snapshot.stacks["shop"].gitops.rejected.id == "c2"
    assert bool(find_problems(rig, "stack_sync_failed")) == (case == "crash")


@pytest.mark.parametrize("case", ["unready", "pulling"])
@with_rig
async def test_status_reports_a_task_at_its_progress_deadline(rig, case):
    spec, extensions = service("app", case, update_progress_deadline=15 * SECOND)
    await rig.execute(CreateService(id="app", spec=spec, extensions=extensions))
    for seconds, expected in ((13, []), (3, [("app",)])):
        await sleep(seconds)
        assert [problem.ids for problem in status(rig.snapshot, at=rig.clock.wall()).problems] == expected


@pytest.mark.parametrize("case", ["rollback", "deploy"])
@with_rig
async def test_rolled_back_service_is_reported_until_its_stack_is_restored(rig, case):
    config = UpdateConfig(failure_action="rollback", monitor=5 * SECOND)
    for image in ("v1", "crash"):
        await rig.deploy(service("app", image, update_config=config))
        await sleep(90)
    assert find_problems(rig, "update_rolled_back")
    if case == "rollback":
        await rig.execute(RollbackStack(request_id="r", name="shop"))
    else:
        await rig.deploy(service("app", update_config=config))
    await sleep(10)
    assert not find_problems(rig, "update_rolled_back")


@with_rig
async def test_the_first_commit_of_an_existing_stack_is_rolled_back(rig):
    await rig.execute(CreateService(id="app", spec=service("app")[0]))
    await sleep(2)
    await deploy_commit(rig, "c1", service("app", "crash"))
    await sleep(60)
    assert (rig.image("app"), rig.snapshot.stacks["shop"].gitops.rejected.id) == ("v1", "c1")


@with_rig
async def test_a_commit_that_cannot_be_rolled_back_is_reported_as_partially_deployed(rig):
    await deploy_commit(
        rig, "c1", with_config("db"), service("app"), parts=[CreateConfig(id="conf", spec=CONFIG)]
    )
    await sleep(10)
    await deploy_commit(rig, "c2", service("db"), service("app", "pulling"))
    await sleep(10)
    await rig.execute(RemoveConfig(id="conf", force=True))
    await sleep(700)
    assert (rig.states, rig.deployment.code) == (["successful", "failed"], "rollback_failed")
    (problem,) = find_problems(rig, "stack_sync_failed")
    assert mentions(problem.title, "shop", "partially", "c2")
    assert mentions(problem.reason, "shop_app", "shop_conf")
    assert not find_problems(rig)


# -- image cleanup -------------------------------------------------------------------------------------------
@with_rig
async def test_image_cleanup_follows_the_outcome_and_survives_a_leader_change(rig):
    await rig.deploy(service("app"), remove_old_images=True)
    await sleep(1)
    assert (rig.states, rig.cleanups, rig.deployment.pending_image_cleanup) == (
        ["successful"],
        ["shop"],
        True,
    )
    await rig.change_leader()
    rig.cleanup_may_finish.set()
    await sleep(1)
    assert (rig.cleanups, rig.deployment.pending_image_cleanup) == (["shop", "shop"], False)


@with_rig
async def test_a_stack_with_registry_images_needs_no_cleanup(rig):
    await rig.deploy(service("app", f"nginx@sha256:{'0' * 64}"), remove_old_images=True)
    await sleep(1)
    assert (rig.states, rig.cleanups, rig.deployment.pending_image_cleanup) == (["successful"], [], False)


@with_rig
async def test_a_retained_revision_keeps_the_image_of_a_removed_service(rig):
    await rig.deploy(service("app"), service("old", "old:1"))
    await rig.deploy(parts=[RemoveService(id=rig.get("old").id)])
    assert list_node_local_images(rig.snapshot) == {"v1", "old:1"}


# -- status --------------------------------------------------------------------------------------------------
@with_rig
async def test_status_reports_a_failed_deployment_until_its_remedy_is_applied(rig):
    await rig.deploy(service("app"))
    await sleep(2)
    await rig.deploy(service("app", "crash"))
    await sleep(60)
    (problem,) = find_problems(rig)
    assert (problem.remediation.command, problem.details["revision"]) == ("shoal rollback -p shop", 2)
    await rig.execute(RollbackStack(request_id="r", name="shop"))
    await sleep(60)
    assert (rig.states[-1], find_problems(rig)) == ("successful", [])


@with_rig
async def test_status_does_not_recommend_a_rollback_that_would_be_rejected(rig):
    container = ContainerSpec(image="v1", mounts=(Mount(type="volume", source="data", target="/data"),))
    await rig.deploy(service("app"), service("db", container=container))
    await sleep(2)
    await rig.deploy(service("app", "crash"), service("db", container=container, replicas=2, stateful=True))
    await sleep(60)
    volume = rig.snapshot.volumes["data.2"]
    await rig.proposer.propose([Put(object=replace(volume, has_data=True), base=volume.version)])
    (problem,) = find_problems(rig)
    assert problem.remediation.command == "shoal service why shop_app"


@with_rig
async def test_status_stops_reporting_a_failed_deployment_once_the_stack_is_healthy(rig):
    await rig.deploy(service("app", "slow"))
    await sleep(700)
    (problem,) = find_problems(rig)
    assert problem.remediation.command == "shoal service why shop_app"
    rig.held.clear()
    await sleep(2)
    assert (rig.states, find_problems(rig)) == (["failed"], [])


@with_rig
async def test_a_receiver_of_deploy_events_is_notified_of_a_failed_deployment(rig):
    await rig.deploy(service("app", "crash"))
    await sleep(60)
    (problem,) = find_problems(rig)
    receivers = parse_receivers(f"{event}=https://localhost/{event}" for event in ("deploys", "nodes"))
    assert [is_subscribed(receiver, problem) for receiver in receivers] == [True, False]


@with_rig
async def test_image_cleanup_gives_up_on_a_node_that_does_not_respond(rig):
    await rig.deploy(service("app", replicas=2))
    await sleep(1)
    calls, started_at = [], rig.clock.monotonic()

    async def remove_images(connect, cleanup):
        calls.append((connect.keywords["node_id"], cleanup.keep))
        if len(calls) == 1:
            await Event().wait()
        raise Unavailable("node is down")

    await ImageCleaner(rig.store, SimpleNamespace(connect=print), remove_images, rig.clock).clean_up("shop")
    assert calls == [("n1", {"v1"}), ("n2", {"v1"})]
    assert rig.clock.monotonic() - started_at == pytest.approx(NODE_TIMEOUT, abs=0.1)

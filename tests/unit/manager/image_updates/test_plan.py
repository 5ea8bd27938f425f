"""New versions come at their time, a bad one goes back by itself, and a deploy does not undo them."""

import pytest
from msgspec.structs import replace

from manager.controlapi.control import admit
from manager.diagnostics.notify.plan import find_completed_updates
from manager.image_updates import plan
from manager.image_updates.reasons import explain_image_updates
from manager.image_updates.selection import Selection, required_platforms
from manager.orchestrator.volatile_state import VolatileState
from manager.queries.lifecycle.deadlines import AUTO_UPDATE_DEADLINE, HOOK_DEADLINE
from manager.queries.services.image_versions import get_spec_image
from shoal_common.api.changes import Put
from shoal_common.api.cluster_spec import ClusterSpec
from shoal_common.api.commands import UpdateService
from shoal_common.api.images.image_updates import AUTO_UPDATE_AT, ImageUpdateState
from shoal_common.api.objects import Service
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.services.hooks import Hook
from shoal_common.api.specs import SECOND, ContainerSpec, Platform, UpdateConfig
from shoal_common.api.states import NodeState, TaskState
from testkit.assertions import GoldenTable, mentions
from tests.remedies.admission import status
from tests.unit.manager.orchestrator.conftest import World, breaks, runs, web

GOLDEN = GoldenTable("image_update_messages")
DAY = 24 * 3600
OLD, NEW, NEWER = (f"app:1.{number}.0@sha256:{number:064}" for number in range(3))


@pytest.fixture
def swarm() -> World:
    """A service whose registry was asked once, in the middle of the day."""
    world = World()
    world.time = 20_000 * DAY + 12 * 3600.0
    cluster = world.now.cluster
    assert cluster is not None
    spec = ClusterSpec(labels={AUTO_UPDATE_AT: "0 4 * * *"})
    world.do(Put(object=replace(cluster, spec=spec), base=cluster.version))
    world.create(web(OLD), extensions=Extensions(auto_update="minor"))
    world.settle()
    look(world, OLD)
    return world


def service(world: World) -> Service:
    return world.now.services["s1"]


def memory(world: World) -> ImageUpdateState:
    remembered = service(world).image_updates
    assert remembered is not None
    return remembered


def look(world: World, newest: str) -> None:
    """Ask the registry if it is time for that, and do what follows."""
    for due in [*plan.find_services_to_check(world.now, world.at.wall)]:
        world.do(*plan.plan_check_result(world.now, due, Selection(newest), world.at.wall))
    for waiting in plan.find_services_to_update(world.now, world.at.wall):
        platforms = (Platform(architecture="amd64", os="linux"),)
        world.do(*plan.plan_update(world.now, waiting.id, newest, platforms, f"r{world.now.version}"))
    world.settle()


def until_four(world: World) -> None:
    """Let the time pass to shortly after 04:00."""
    world.time += (4 * 3600 - world.time) % DAY + 60
    world.settle()


def deploy(
    world: World, image: str, *, by_person: bool = False, env: tuple[str, ...] = ()
) -> tuple[str, ...]:
    """Update the service as a client does. A deploy of a file does not say where its credentials are."""
    now = service(world)
    container = replace(now.spec.task_template.container_spec or ContainerSpec(), image=image, env=env)
    spec = replace(now.spec, task_template=replace(now.spec.task_template, container_spec=container))
    command = UpdateService(
        request_id=f"u{world.now.version}",
        id="s1",
        version=now.spec_version,
        spec=spec,
        registry_auth_from="spec" if by_person else "",
    )
    admission = admit(world.now, command)
    world.do(*admission.changes)
    world.settle()
    return admission.warnings


def test_a_new_version_comes_at_the_next_time_and_not_before(swarm: World) -> None:
    look(swarm, NEW)  # nothing is due
    assert not memory(swarm).newer
    swarm.do(*plan.plan_check_result(swarm.now, service(swarm), Selection(NEW), swarm.at.wall))
    [reason] = explain_image_updates(swarm.now, service(swarm), swarm.at.wall)
    assert mentions(reason, "2024-10-05 04:00 UTC", "shoal service update --image app:1.1.0 web")
    assert not plan.find_services_to_update(swarm.now, swarm.at.wall)
    until_four(swarm)
    look(swarm, NEW)
    assert swarm.images() == [NEW]
    assert memory(swarm) == ImageUpdateState(checked_at=swarm.at.wall, requested_image=OLD)
    deeds = [(deed.actor, deed.action) for deed in swarm.now.audit_log.values()]
    assert deeds == [("auto-update", "service update --image app:1.1.0 web")]
    swarm.wait(61)
    [notice] = find_completed_updates(swarm.now, swarm.at.wall).values()
    GOLDEN.check("notification title", notice.title)


def test_an_update_that_no_manager_began_at_night_waits_for_the_next_one(swarm: World) -> None:
    until_four(swarm)
    swarm.time += 3 * 3600
    look(swarm, NEW)
    assert memory(swarm).newer == NEW
    assert swarm.images() == [OLD]
    until_four(swarm)
    look(swarm, NEW)
    assert swarm.images() == [NEW]


def test_a_version_that_fails_goes_back_and_is_not_tried_again(swarm: World) -> None:
    swarm.script = breaks(swarm, NEW)
    until_four(swarm)
    look(swarm, NEW)
    swarm.wait(30)
    # Docker's default would leave the service half-way until a person looks.
    assert swarm.status()[0] == "rollback_completed"
    assert swarm.images() == [OLD]
    assert (memory(swarm).failed, memory(swarm).requested_image) == (NEW, "")
    [trouble] = status(swarm.now, at=swarm.at.wall).problems
    assert trouble.type_key == "update-failed"
    GOLDEN.check("version skipped after a rollback", trouble.context)

    until_four(swarm)
    look(swarm, NEW)
    assert not memory(swarm).newer
    until_four(swarm)
    look(swarm, NEWER)
    assert swarm.images() == [NEWER]


def test_a_version_that_fails_after_half_a_minute_goes_back_too(swarm: World) -> None:
    until_four(swarm)
    look(swarm, NEW)
    swarm.wait(30)
    swarm.script = breaks(swarm, NEW)
    swarm.wait(30)
    assert swarm.images() == [OLD]


def test_a_version_that_no_node_could_pull_is_tried_again(swarm: World) -> None:
    swarm.script = lambda task: TaskState.REJECTED if swarm.image(task) == NEW else runs(task)
    until_four(swarm)
    look(swarm, NEW)
    swarm.wait(30)
    assert (swarm.images(), memory(swarm).failed) == ([OLD], "")
    swarm.script = runs
    until_four(swarm)
    look(swarm, NEW)
    assert swarm.images() == [NEW]


def test_an_image_without_a_known_digest_is_only_replaced_by_who_follows_digests(swarm: World) -> None:
    deploy(swarm, "app:1.0.0", by_person=True)
    swarm.wait(10)
    look(swarm, OLD)
    assert not memory(swarm).newer
    now = service(swarm)
    swarm.do(Put(object=replace(now, extensions=Extensions(auto_update="digest")), base=now.version))
    until_four(swarm)
    look(swarm, OLD)
    assert swarm.images() == [OLD]


def test_a_version_that_never_gets_ready_goes_back_after_a_while(swarm: World) -> None:
    until_four(swarm)
    swarm.do(*plan.plan_check_result(swarm.now, service(swarm), Selection(NEW), swarm.at.wall))
    swarm.do(*plan.plan_update(swarm.now, "s1", NEW, (), "r1"))
    while swarm.images() != [NEW]:
        for step in (swarm.orchestrate, swarm.equip, swarm.place, swarm.work):
            step()
    [task] = swarm.running()
    swarm.report(task.id, TaskState.RUNNING, ready=False)
    swarm.wait(540, step=30)
    assert swarm.images() == [NEW]
    swarm.wait(120, step=30)
    assert swarm.images() == [OLD]
    assert memory(swarm).failed == NEW


def test_a_users_own_update_fails_as_its_config_says(swarm: World) -> None:
    swarm.script = breaks(swarm, NEW)
    deploy(swarm, NEW)
    swarm.wait(30)
    assert swarm.status()[0] == "paused"


def test_a_deploy_of_the_same_file_keeps_the_newer_version(swarm: World) -> None:
    until_four(swarm)
    look(swarm, NEW)
    [warning] = deploy(swarm, OLD)
    assert mentions(warning, "app:1.1.0", "app:1.0.0", "--auto-update minor", "shoal service rollback web")
    assert swarm.images() == [NEW]
    assert get_spec_image(service(swarm).spec) == NEW
    # Another version in the file is a new choice.
    assert deploy(swarm, NEWER) == ()
    assert swarm.images() == [NEWER]
    assert memory(swarm) == ImageUpdateState()


@pytest.mark.parametrize("by_rollback", [True, False])
def test_a_person_can_go_back_and_the_version_does_not_return(swarm: World, by_rollback: bool) -> None:
    until_four(swarm)
    look(swarm, NEW)
    if by_rollback:
        now = service(swarm)
        command = UpdateService(
            request_id="back", id="s1", version=now.spec_version, spec=now.spec, rollback=True
        )
        swarm.do(*admit(swarm.now, command).changes)
        swarm.settle()
    else:
        deploy(swarm, OLD, by_person=True)
    assert swarm.images() == [OLD]
    for _ in range(2):
        until_four(swarm)
        look(swarm, NEW)
    assert swarm.images() == [OLD]
    until_four(swarm)
    look(swarm, NEWER)
    assert swarm.images() == [NEWER]


def test_the_same_tag_pushed_again_counts_unless_it_was_rolled_back(swarm: World) -> None:
    pushed_again = f"app:1.0.0@sha256:{9:064}"
    swarm.script = breaks(swarm, pushed_again)
    until_four(swarm)
    look(swarm, pushed_again)
    swarm.wait(30)
    assert swarm.images() == [OLD]
    GOLDEN.check("deploy of a rolled back image", deploy(swarm, pushed_again))
    assert swarm.images() == [OLD]
    # What else a deploy changes may be what the new one needs.
    swarm.script = runs
    deploy(swarm, pushed_again, env=("NEW=1",))
    assert swarm.images() == [pushed_again]


def test_who_only_wants_to_know_is_told(swarm: World) -> None:
    now = service(swarm)
    swarm.do(
        Put(object=replace(now, extensions=Extensions(auto_update="minor,tell")), base=now.version),
    )
    until_four(swarm)
    look(swarm, NEW)
    assert swarm.images() == [OLD]
    [trouble] = status(swarm.now, at=swarm.at.wall).problems
    assert trouble.code == "image_update_available"
    assert mentions(trouble.reason, "app:1.1.0")
    assert trouble.remediation is not None
    assert trouble.remediation.command == "shoal service update --image app:1.1.0 web"


def test_a_registry_that_does_not_answer_is_a_note_and_after_a_day_a_problem(swarm: World) -> None:
    until_four(swarm)
    for due in plan.find_services_to_check(swarm.now, swarm.at.wall):
        swarm.do(*plan.plan_check_failure(swarm.now, due, "unauthorized", swarm.at.wall))
    assert [*plan.find_services_to_check(swarm.now, swarm.at.wall)], (
        "it is asked again while an update may still begin"
    )
    assert [note.reason for note in status(swarm.now, at=swarm.at.wall).notes] == ["unauthorized"]
    swarm.time += 2 * 3600
    for due in plan.find_services_to_check(swarm.now, swarm.at.wall):
        swarm.do(*plan.plan_check_failure(swarm.now, due, "unauthorized", swarm.at.wall))
    assert not [*plan.find_services_to_check(swarm.now, swarm.at.wall)]
    later = swarm.at.wall + DAY * SECOND
    assert [trouble.reason for trouble in status(swarm.now, at=later).problems] == ["unauthorized"]


def test_only_some_services_are_updated_at_a_time(swarm: World) -> None:
    for number in range(10):
        spec = replace(web(OLD), name=f"more{number}")
        swarm.create(spec, f"more{number}", extensions=Extensions(auto_update="digest"))
    swarm.settle()
    look(swarm, OLD)
    until_four(swarm)
    for due in [*plan.find_services_to_check(swarm.now, swarm.at.wall)]:
        swarm.do(*plan.plan_check_result(swarm.now, due, Selection(NEW), swarm.at.wall))
    for _ in range(2):
        for waiting in plan.find_services_to_update(swarm.now, swarm.at.wall):
            swarm.do(*plan.plan_update(swarm.now, waiting.id, NEW, (), f"r{swarm.now.version}"))
        swarm.orchestrate()
    assert (
        sum(get_spec_image(one.spec) == NEW for one in swarm.now.services.values())
        == plan.MAX_CONCURRENT_UPDATES
    )

    swarm.time += plan.SLOW_UPDATE_THRESHOLD / SECOND
    assert len(plan.find_services_to_update(swarm.now, swarm.at.wall)) == plan.MAX_CONCURRENT_UPDATES, (
        "stuck updates block no others"
    )


def begin(world: World, platforms: tuple[Platform, ...] = ()) -> None:
    until_four(world)
    world.do(*plan.plan_check_result(world.now, service(world), Selection(NEW), world.at.wall))
    world.do(*plan.plan_update(world.now, "s1", NEW, platforms, "begin"))
    world.settle()


def change(world: World, **fields: object) -> None:
    world.do(Put(object=replace(service(world), **fields), base=service(world).version))
    world.settle()


@pytest.mark.parametrize("canaries", ["", "1"])
@pytest.mark.parametrize("cause", ["no node fits", "the pull hangs"])
def test_an_update_without_progress_is_rolled_back(swarm: World, cause: str, canaries: str) -> None:
    for node in [*swarm.now.nodes.values()]:
        description = replace(node.description, platform=Platform(architecture="x86_64", os="linux"))
        swarm.do(Put(object=replace(node, description=description), base=node.version))
    assert required_platforms(swarm.now, service(swarm)) == [description.platform]
    change(swarm, extensions=Extensions(auto_update="minor", update_canary=canaries))
    swarm.script = lambda task: (
        TaskState.PREPARING if swarm.image(task) == NEW and task.is_desired else runs(task)
    )
    begin(swarm, (Platform(architecture="arm64", os="linux"),) if cause == "no node fits" else ())
    swarm.wait(AUTO_UPDATE_DEADLINE - 1, step=300)
    assert swarm.status()[0] == "updating"
    swarm.wait(300, step=60)
    assert swarm.status()[0] == "rollback_completed"
    assert (swarm.images(), memory(swarm).failed) == ([OLD], ""), "it never ran, so it is tried again"


def test_an_update_that_waits_for_the_disruption_budget_is_not_rolled_back(swarm: World) -> None:
    change(swarm, spec=web(OLD, replicas=3), extensions=Extensions(auto_update="minor", stateful=True))
    swarm.wait(10, step=5)
    node_id = swarm.running()[0].node_id
    swarm.change_node(node_id, state=NodeState.DOWN)
    begin(swarm)
    swarm.wait(3 * AUTO_UPDATE_DEADLINE, step=600)
    assert swarm.status()[0] == "updating"
    swarm.change_node(node_id, state=NodeState.READY)
    swarm.wait(120, step=60)
    assert (swarm.status()[0], swarm.images()) == ("completed", [NEW] * 3)


def test_a_new_leader_restarts_the_deadline(swarm: World) -> None:
    swarm.script = lambda task: None if swarm.image(task) == NEW else runs(task)
    begin(swarm)
    swarm.time += 10 * AUTO_UPDATE_DEADLINE
    swarm.volatile = VolatileState(leader_since=swarm.time)
    swarm.wait(60, step=60)
    assert swarm.status()[0] == "updating"


def test_a_slow_update_that_makes_progress_completes(swarm: World) -> None:
    config = UpdateConfig(parallelism=1, delay=3600 * SECOND)
    change(swarm, spec=web(OLD, replicas=3, update_config=config))
    begin(swarm)
    swarm.wait(4 * 3600, step=600)
    assert (swarm.status()[0], swarm.images()) == ("completed", [NEW] * 3)


def test_the_deadline_never_interrupts_a_migration(swarm: World) -> None:
    change(swarm, extensions=Extensions(auto_update="minor", pre_start=(Hook(command=("migrate",)),)))
    for task in [task for task in swarm.now.tasks.values() if task.service_id != "s1"]:
        swarm.report(task.id, TaskState.COMPLETE)
    swarm.wait(60, step=30)
    begin(swarm)
    [hook] = [
        task for task in swarm.now.tasks.values() if task.service_id != "s1" and not task.state.is_terminal
    ]
    swarm.wait(HOOK_DEADLINE + 600, step=600)
    assert (swarm.status()[0], swarm.now.services["s1"].update_status.code) == ("paused", "pre_start_timeout")
    assert swarm.now.tasks[hook.id].state is TaskState.RUNNING
    assert swarm.images() == [OLD]


def test_why_names_skipped_versions_and_the_policy_for_a_newer_one(swarm: World) -> None:
    selection = Selection(OLD, "app:1.1.0 is not published for linux/amd64", "app:2.0.0")
    swarm.do(*plan.plan_check_result(swarm.now, service(swarm), selection, swarm.at.wall))
    skipped, newer = [*explain_image_updates(swarm.now, service(swarm), swarm.at.wall)][1:]
    assert mentions(skipped, "--auto-update minor", "app:1.1.0", "linux/amd64")
    assert mentions(newer, "--auto-update major", "app:2.0.0")


def test_an_expired_ecr_password_has_a_remediation(swarm: World) -> None:
    image = "123456789012.dkr.ecr.eu-west-1.amazonaws.com/app:1.0.0"
    deploy(swarm, image, by_person=True)
    swarm.wait(10)
    look(swarm, image)
    expired = "denied: Your authorization token has expired. Reauthenticate and try again."
    swarm.do(*plan.plan_check_failure(swarm.now, service(swarm), expired, swarm.at.wall))
    [task] = swarm.running()
    swarm.report(task.id, TaskState.FAILED)
    for _ in range(4):
        swarm.script = lambda _: None
        swarm.wait(60, step=30)
        for task in swarm.wanted():
            swarm.report(task.id, TaskState.REJECTED, err=f"No such image: {image}: {expired}")
    swarm.settle()
    found = status(swarm.now, at=swarm.at.wall)
    problems = {one.type_key: one.remediation for one in (*found.problems, *found.notes)}
    for cure in (problems["failing"], problems["versions-unknown"]):
        assert cure is not None
        assert "aws ecr get-login-password --region eu-west-1 | shoal login" in cure.text
        assert cure.command == "shoal service update --with-registry-auth web"
    deploy(swarm, image, by_person=True)
    assert [*plan.find_services_to_check(swarm.now, swarm.at.wall)], "the new password is tried at once"

"""An image that is on nodes alone is missed before the next task needs it."""

from msgspec.structs import replace

from manager.deployments.images import list_node_local_images
from manager.diagnostics.checks.services.images import list_prunable_images
from shoal_common.api.changes import Put
from shoal_common.api.services.extensions import Extensions
from tests.remedies.admission import status
from tests.unit.manager.assertions import assert_problem, assert_wording
from tests.unit.manager.orchestrator.conftest import World, web

PINNED, EARLIER = f"web:1@sha256:{'a' * 64}", f"web:1@sha256:{'b' * 64}"
NODES = Extensions(image_from="nodes")


def test_only_services_without_tasks_have_their_image_asked_after() -> None:
    world = World()
    world.create(web(PINNED, replicas=0), extensions=NODES)
    world.create(web(EARLIER, name="busy"), "s2", extensions=NODES)
    world.create(web("registry:1", name="far", replicas=0), "s3")
    world.settle()
    assert list_prunable_images(world.now, world.now.services.values()) == {PINNED}
    known = status(world.now, at=world.at.wall).problems
    problems = status(world.now, at=world.at.wall, lost_images=[PINNED, EARLIER]).problems
    (trouble,) = (problem for problem in problems if problem not in known)
    assert_problem(trouble, "image_missing", service="web", image=PINNED)
    assert_wording("problems", "image missing", (trouble.title, trouble.ids))
    assert trouble.remediation is not None
    assert trouble.remediation.command == "shoal service update --image web:1 web"


def test_images_are_kept_for_a_rollback_too() -> None:
    world = World()
    world.create(web(EARLIER), extensions=NODES)
    service = world.now.services["s1"]
    world.do(Put(object=replace(service, spec=web(PINNED), previous_spec=service.spec), base=service.version))
    assert list_node_local_images(world.now) == {PINNED, EARLIER}


def test_every_version_in_the_history_is_kept_unless_a_registry_has_it() -> None:
    world = World()
    world.create(web(EARLIER), extensions=NODES)
    for image in ("built-here:2", f"far:3@sha256:{'c' * 64}", PINNED, f"far:4@sha256:{'d' * 64}"):
        world.update(
            web(image), extensions=NODES if image == PINNED else Extensions(), previous_extensions=None
        )
    assert list_node_local_images(world.now) == {EARLIER, "built-here:2", PINNED}

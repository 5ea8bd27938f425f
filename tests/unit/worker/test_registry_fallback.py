"""A node gets a registry's image from other nodes only for a stack that has already run it."""

import asyncio

import pytest
from msgspec.structs import replace

from manager.diagnostics.unpullable_images import REGISTRY_TIMEOUT, UnpullableImageDetector
from shoal_common.api.assignment import AssignedTask
from shoal_common.api.changes import Put
from shoal_common.api.images.images import FROM_REGISTRY_OR_NODES
from shoal_common.api.objects import Task
from shoal_common.api.reports import TaskStatus
from shoal_common.api.specs import STACK_LABEL, ContainerSpec, Mount, Placement, Platform, TaskSpec
from shoal_common.api.states import TaskState
from shoal_common.text.registries import is_access_denied, is_rate_limited, summarize_html
from testkit.fakes.memory_proposer import MemoryProposer
from tests.remedies.admission import status
from tests.unit.manager.deployments.test_image_copies import Rig
from tests.unit.worker.test_image_transfer import NAME, SERVICE, WEB
from worker.interfaces import NoSuchImage, PullRateLimited

RUNNING = TaskStatus(state=TaskState.RUNNING)


async def start_on_n2(rig):
    work = asyncio.ensure_future(rig["n2"].run_task(image_from=FROM_REGISTRY_OR_NODES))
    async with rig.at_work():
        await rig.done(work)
    return work.result()


async def set_architectures(rig, **architectures):
    for name, architecture in architectures.items():
        node, platform = rig.store.snapshot.nodes[name], Platform(os="linux", architecture=architecture)
        await rig.change(node, description=replace(node.description, platform=platform))


async def test_only_the_stack_that_runs_an_image_gets_a_copy():
    rig = Rig("", n1=(WEB,), n2=())
    proposer = MemoryProposer(rig.store, rig.clock)
    spec = replace(SERVICE.spec, name="bank_web", labels={STACK_LABEL: "bank"})
    await proposer.propose([Put(object=replace(SERVICE, id="b", spec=spec))])
    version = rig.store.snapshot.services["b"].template_version
    task = Task(id="tb", service_id="b", template_version=version, slot=1, node_id="n1", status=RUNNING)
    await proposer.propose([Put(object=task)])
    with pytest.raises(NoSuchImage):
        await start_on_n2(rig)
    await rig.change(rig.store.snapshot.tasks["tn1"], status=RUNNING)
    assert await start_on_n2(rig) == WEB.id
    assert await rig["n2"].store.find(NAME) is None


async def test_digest_is_not_copied_from_another_platform():
    rig = Rig("", n1=(WEB,), n2=())
    await rig.change(rig.store.snapshot.tasks["tn1"], status=RUNNING)
    await set_architectures(rig, n1="aarch64", n2="x86_64")
    with pytest.raises(NoSuchImage):
        await start_on_n2(rig)


async def test_endless_rate_limit_is_named_and_frees_the_task_for_another_node():
    async def refuse(*_, **__):
        raise PullRateLimited("limit")

    rig = Rig("", n2=())
    rig["n2"].images._engine.pull = refuse
    with pytest.raises(PullRateLimited):
        await start_on_n2(rig)
    assert "rate limit" in rig["n2"].told[0]


@pytest.mark.parametrize("other", ["aarch64", "x86_64"])
async def test_spare_copy_on_another_platform_leaves_the_note(other):
    rig = Rig(n1=(WEB,), n2=(WEB,))
    await set_architectures(rig, n1="x86_64", n2=other)
    placement = Placement(platforms=(Platform(os="linux", architecture="amd64"),))
    template = replace(SERVICE.spec.task_template, placement=placement)
    await rig.share(spec=replace(SERVICE.spec, task_template=template))
    codes = [note.code for note in status(rig.store.snapshot, at=0).notes]
    assert ("image_single_copy" in codes) == (other == "aarch64")


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        ("denied: Your authorization token has expired. Reauthenticate and try again.", "denied"),
        ('Head "https://ghcr.io/v2/a/b/manifests/1": denied', "denied"),
        ("failed to fetch oauth token: unexpected status: 403 Forbidden", "denied"),
        ("toomanyrequests: Rate exceeded", "limited"),
        ("unexpected status from HEAD request: 429 Too Many Requests", "limited"),
        ("manifest for app:429 not found: manifest unknown", ""),
        ("open /var/lib/docker/tmp: permission denied", ""),
    ],
)
def test_registry_errors_are_classified(error, kind):
    assert (is_access_denied(error), is_rate_limited(error)) == (kind == "denied", kind == "limited")


@pytest.mark.parametrize(("delay", "codes"), [(10, []), (1000, ["image_not_pullable"])])
async def test_status_tells_a_slow_registry_from_a_dead_one(delay, codes):
    rig = Rig("", n1=(WEB,), n2=())
    await rig.change(rig.store.snapshot.tasks["tn1"], status=RUNNING)
    detector = UnpullableImageDetector(rig.images.locate_copies, lambda *_: rig.clock.sleep(delay), rig.clock)
    async with rig.at_work():
        for expected in ([], codes):
            check = asyncio.ensure_future(detector.check(rig.store.snapshot))
            await rig.done(check)
            assert [note.code for note in check.result()] == expected
            await rig.clock.advance(REGISTRY_TIMEOUT)
            await rig.settle()


async def test_mounted_image_gets_only_the_login_of_its_own_registry():
    logins = {}

    async def pull(image, *, registry_auth):
        logins[image] = registry_auth

    provider = Rig(n1=())["n1"].images
    provider._engine.pull = pull
    mounts = tuple(Mount(type="image", source=name) for name in ("a.test/data", "b.test/data"))
    spec = TaskSpec(container_spec=ContainerSpec(image="a.test/app", mounts=mounts))
    ids = {"id": "t", "service_id": "s", "service_name": "web", "slot": 1, "node_id": "n1"}
    task = AssignedTask(**ids, spec=spec, desired_state=TaskState.RUNNING, registry_auth="login")
    await provider.ensure(task, print)
    assert logins == {"a.test/app": "login", "a.test/data": "login", "b.test/data": ""}


def test_web_page_in_a_registry_error_is_reduced_to_its_title():
    page = r'"<!DOCTYPE html>\n<html><head><title>403 Forbidden</title></head></html>"'
    error = (
        f"error parsing HTTP 403 response body: invalid character '<' looking for beginning of value: {page}"
    )
    assert "<" not in summarize_html(error)
    assert "403 Forbidden" in summarize_html(error)
    assert summarize_html("no image <none>") == "no image <none>"


@pytest.mark.parametrize(("is_complete", "codes"), [(True, []), (False, ["image_not_pullable"])])
async def test_only_a_complete_copy_on_another_node_stands_in_for_the_registry(is_complete, codes):
    async def refuse(*_):
        raise NoSuchImage("manifest unknown")

    rig = Rig(
        "", n1=(replace(WEB, is_complete=not is_complete),), n2=(replace(WEB, is_complete=is_complete),)
    )
    await rig.change(rig.store.snapshot.tasks["tn1"], status=RUNNING)
    detector = UnpullableImageDetector(rig.images.locate_copies, refuse, rig.clock)
    async with rig.at_work():
        assert [note.code for note in await detector.check(rig.store.snapshot)] == codes

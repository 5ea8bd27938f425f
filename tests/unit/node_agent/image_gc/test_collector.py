"""Garbage collection removes only Shoal's idle images, oldest first, and only on a manager's current word."""

import asyncio
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from node_agent.image_gc.collector import DISK_PRESSURE_MESSAGE, RETRY_INTERVAL, ImageCollector
from node_agent.image_gc.ledger import TRACK_TIMEOUT, BuildTracker, ImageLedger
from node_agent.image_gc.plan import CacheRecord, History, plan_collection
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.aio.watched_value import WatchedValue
from shoal_common.api.errors import NoLeader
from shoal_common.api.images.image_gc import RetentionResponse
from shoal_common.api.images.images import DIRECTORY_IMAGE_LABEL
from shoal_common.api.specs import SECOND, STACK_LABEL
from worker.interfaces import LocalImage

HOUR = 3600 * SECOND


class Node:
    """An engine, a disk on which each image takes 4%, and a manager."""

    def __init__(self, path):
        self.clock, self.path = ManualClock(), path / "images.json"
        self.images, self.containers, self.tasks, self.needed = {}, set(), set(), set()
        self.other_usage, self.problem, self.is_enabled, self.questions = 0.9, "", True, 0
        self.on_question = lambda: None
        self.restart()

    def restart(self):
        self.ledger = ImageLedger(self.path, self, self.clock)
        self.collector = ImageCollector(
            self,
            self.ledger,
            measure_disk=lambda: self.other_usage + 0.04 * len(self.images),
            ask_manager=self.ask,
            get_task_images=lambda: self.tasks,
            report_problem=lambda text: setattr(self, "problem", text),
            clock=self.clock,
        )

    async def pull(self, *names):
        for name in names:
            async with self.ledger.track(name, self.find, from_registry=True):
                self.add(name, name)
            await self.clock.advance(200)

    def add(self, image_id, tag):
        self.images.setdefault(image_id, {"Id": image_id, "RepoTags": [], "Created": 0})["RepoTags"].append(
            tag
        )

    async def find(self, name):
        return next(
            (LocalImage(id=key) for key, image in self.images.items() if name in image["RepoTags"]), None
        )

    async def ask(self, request):
        self.questions += 1
        self.on_question()
        return RetentionResponse(is_enabled=self.is_enabled, needed=tuple(self.needed))

    async def list_images(self):
        return [*self.images.values()]

    async def list_ids(self):
        return set(self.images)

    async def has_digests_as_ids(self):
        return False

    async def list_container_images(self):
        return self.containers

    async def refresh(self, image):
        return self.images.get(image["Id"])

    async def remove_image(self, image, *, with_parents):
        return bool(self.images.pop(image["Id"]))


@pytest.fixture
def node(tmp_path):
    return Node(tmp_path)


async def test_the_least_recently_used_go_first_until_the_low_threshold_even_after_a_restart(node):
    await node.pull("a", "b", "c", "d")
    await node.clock.advance(3600)
    await node.pull("a")
    node.restart()
    node.other_usage = 0.71
    await node.collector.collect()
    assert (set(node.images), node.problem) == ({"a", "d"}, "")


async def test_protected_images_remain_and_the_problem_is_reported(node):
    node.add("had", "had")
    node.add("renamed", "mine")
    await node.pull("had", "renamed", "tagged", "needed", "stopped", "assigned", "sending", "free")
    node.images["renamed"]["RepoTags"].remove("mine")
    node.add("tagged", "mine")
    node.add("foreign", "foreign")
    node.needed, node.containers, node.tasks = {"needed"}, {"stopped"}, {"assigned:latest"}
    async with node.ledger.track("recent", node.find):
        node.add("recent", "recent")
    before = set(node.images)
    async with node.ledger.track("sending", node.find):
        await node.collector.collect()
    assert (before - set(node.images), node.problem) == ({"free"}, DISK_PRESSURE_MESSAGE)


async def test_a_pull_by_digest_lists_no_images_if_the_digest_is_the_id(node):
    node.add("had@sha256:1", "had@sha256:1")
    node.has_digests_as_ids, node.list_ids = AsyncMock(return_value=True), AsyncMock()
    await node.pull("had@sha256:1", "new@sha256:2")
    await node.collector.collect()
    assert (set(node.images), node.list_ids.call_count) == ({"had@sha256:1"}, 0)


async def test_an_image_that_a_user_pulls_again_is_theirs(node):
    await node.pull("a")
    await node.collector.collect()
    node.add("a", "a")
    node.restart()
    await node.collector.collect()
    assert set(node.images) == {"a"}


async def test_an_image_that_a_user_rebuilds_during_a_failing_pull_is_theirs(node):
    node.add("first", "app")
    await node.pull("other")
    async with node.ledger.track("app", node.find, from_registry=True):
        node.images["first"]["RepoTags"].remove("app")
        node.add("second", "app")
    await node.clock.advance(200)
    await node.collector.collect()
    assert set(node.images) == {"first", "second"}


@pytest.mark.parametrize(
    ("reference", "kept"), [("mine:1", {"a"}), ("mine:1@sha256:1", {"a"}), ("a:2@sha256:1", set())]
)
async def test_a_tag_remains_the_users_after_a_service_has_used_it(node, reference, kept):
    async def find(name):
        return await node.find("a" if "@" in name else name)

    await node.pull("a")
    if kept:
        node.add("a", "mine:1")
    async with node.ledger.track(reference, find):
        pass
    await node.clock.advance(200)
    node.restart()
    await node.collector.collect()
    assert set(node.images) == kept


async def test_a_removal_that_hangs_does_not_block_tasks(node):
    await node.pull("a")

    async def start_task():
        async with node.ledger.track("b", node.find):
            node.add("b", "b")

    node.remove_image = lambda *_, **__: asyncio.Event().wait()
    async with background(node.collector.collect):
        await node.clock.advance(0)
        assert node.ledger.lock.locked()
        start = asyncio.ensure_future(start_task())
        for _ in range(3):
            await node.clock.advance(TRACK_TIMEOUT)
        assert start.done()
        start.result()


@pytest.mark.parametrize("change", ["needed", "tasks", "containers", "disabled", "disconnected"])
async def test_each_removal_is_decided_on_current_data(node, change):
    await node.pull("a", "b")

    def after_first_removal():
        if "a" in node.images:
            return
        if change == "disconnected":
            raise NoLeader
        if change == "disabled":
            node.is_enabled = False
        else:
            getattr(node, change).add("b")

    node.on_question = after_first_removal
    try:
        await node.collector.collect()
    except NoLeader:
        assert change == "disconnected"
    assert set(node.images) == {"b"}


async def test_a_disk_below_the_threshold_costs_nothing_and_a_full_one_is_retried_slowly(node):
    node.is_enabled = False
    usage = WatchedValue(0.85)
    async with background(lambda: node.collector.run(usage)):
        for value, delay, questions in ((0.85, 30, 0), (0.9, 30, 1), (0.9, RETRY_INTERVAL, 1), (0.9, 30, 2)):
            usage.set(value)
            await node.clock.advance(0)
            await node.clock.advance(delay)
            assert (node.questions, node.problem) == (questions, "")


async def test_an_old_upload_that_a_deploy_finds_is_kept_like_a_new_one(node):
    async def forward(*_):
        pass

    for name in ("found", "unused"):
        node.add(name, f"localhost/shoal-folder/shop:{name}")
        node.images[name]["Labels"] = {DIRECTORY_IMAGE_LABEL: "shop"}
    await node.clock.advance(3600)
    request = SimpleNamespace(method="GET", path="/images/shoal-folder/shop%3Afound/json")
    await BuildTracker(SimpleNamespace(forward=forward), node.ledger).forward(None, request, None)
    await node.collector.collect()
    assert set(node.images) == {"found"}
    await node.clock.advance(3600)
    await node.collector.collect()
    assert not node.images


async def test_a_damaged_ledger_protects_everything(node):
    await node.pull("a")
    node.path.write_text("{")
    node.restart()
    await node.collector.collect()
    assert set(node.images) == {"a"}


def plan(images=(), cache=(), history=History()):  # noqa: B008
    return plan_collection(history, images, cache, container_images=(), active_references=(), now=10 * HOUR)


@pytest.mark.parametrize(
    ("tags", "label", "hour", "is_removable"),
    [
        (["shop-web:abcdefabcdef"], STACK_LABEL, 1, True),
        (["localhost/shoal-folder/shop:1"], DIRECTORY_IMAGE_LABEL, 1, True),
        (["shop-web:abcdefabcdef"], STACK_LABEL, 9.5, False),
        (["shop-web:abcdefabcdef"], "other", 1, False),
        (["shop-web:abcdefabcdef", "shop-web:latest"], STACK_LABEL, 1, False),
        (["derived:0123456789ab"], STACK_LABEL, 1, False),
        (["<none>:<none>"], STACK_LABEL, 1, False),
    ],
)
def test_only_old_builds_and_uploads_of_deploys_are_removable(tags, label, hour, is_removable):
    image = {
        "Id": "sha256:abcdefabcdef00",
        "RepoTags": tags,
        "Labels": {label: "shop"},
        "Created": hour * 3600,
    }
    assert bool(plan([image])) is is_removable


def test_only_idle_cache_from_builds_through_shoal_is_removable():
    cache = [
        CacheRecord("newer", HOUR, 5 * HOUR, is_in_use=False),
        CacheRecord("older", HOUR, 4 * HOUR, is_in_use=False),
        CacheRecord("busy", HOUR, HOUR, is_in_use=True),
        CacheRecord("recent", HOUR, 10 * HOUR, is_in_use=False),
        CacheRecord("foreign", 3 * HOUR, 3 * HOUR, is_in_use=False),
    ]
    candidates = plan(cache=cache, history=History(builds=((HOUR, 2 * HOUR),)))
    assert [record.id for record in candidates] == ["older", "newer"]

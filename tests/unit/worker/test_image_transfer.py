"""An image goes from the nodes that have it to those whose tasks need it, despite failures on the way: real
nodes and managers in memory.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

from manager.store.snapshot import EMPTY_SNAPSHOT
from manager.store.store import Store
from manager.streams.image_broker import ImageBroker
from manager.streams.stream_broker import StreamBroker
from node_agent.image_gc.ledger import ImageLedger
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.api.assignment import AssignedTask, NodeImageRequest, OpenStreamRequest, StreamChunk
from shoal_common.api.changes import Put
from shoal_common.api.contracts import Ack, Caller
from shoal_common.api.features import FEATURE_LEVEL
from shoal_common.api.images.images import (
    FROM_NODES,
    FROM_NODES_AUTO,
    FROM_REGISTRY_OR_NODES,
    MAX_CONCURRENT_IMAGE_SENDS,
    RESTORED_IMAGE_PREFIX,
    ImageProgress,
    ImageRequest,
)
from shoal_common.api.objects import Node, NodeStatus, Service, Task
from shoal_common.api.reports import NodeDescription, TaskStatus
from shoal_common.api.services.extensions import Extensions
from shoal_common.api.specs import ContainerSpec, ServiceSpec, TaskSpec
from shoal_common.api.states import NodeState, Role, TaskState
from testkit.assertions import GoldenTable
from testkit.fakes.memory_engine import MemoryEngine
from testkit.fakes.memory_images import MemoryImageStore
from testkit.fakes.memory_proposer import MemoryProposer
from testkit.snapshots import apply_changes, new_cluster
from worker.engine_proxy import StreamRequestHandler
from worker.images import ImageFetcher, ImageRequestHandler, TaskImageProvider
from worker.interfaces import LocalImage, NoSuchImage
from worker.message_stream import make_stream_opener

GOLDEN = GoldenTable("image_distribution")

WEB = LocalImage(id="sha256:web", layers=("a", "b", "c"), created="2026-02-01T00:00:00Z", size=3_000)
BASE = LocalImage(id="sha256:base", layers=("a", "b"), created="2026-01-01T00:00:00Z", size=2_000)
INCOMPLETE = replace(WEB, is_complete=False)
NAME = "web:latest"
REFERENCE = f"{NAME}@{WEB.id}"
SPEC = TaskSpec(container_spec=ContainerSpec(image=REFERENCE))
SERVICE = Service(id="s", spec=ServiceSpec(name="web", task_template=SPEC))


class Machine:
    """A node: its images, what it does for managers, what its tasks need."""

    def __init__(self, swarm: Swarm, name: str, *images: LocalImage) -> None:
        self.name = name
        self.store = MemoryImageStore(*images, layer_size=100_000)
        fetcher = ImageFetcher(
            self.store,
            open_stream=make_stream_opener(self._fetch),
            get_manager_addr=lambda: "m",
            clock=swarm.clock,
        )
        self._swarm = swarm
        self.conversations = StreamRequestHandler(
            find_container=lambda _: None,
            open_engine_api=lambda _: pytest.fail("not about an image"),
            open_image=ImageRequestHandler(self.store, fetcher, swarm.clock).open,
            open_port=None,
            open_volume=lambda _: pytest.fail("not about a volume"),
            open_stream=make_stream_opener(self._converse),
            clock=swarm.clock,
        )
        self.images = TaskImageProvider(MemoryEngine(swarm.clock), self.store, fetcher, swarm.clock)
        self.told: list[str] = []
        self.dies_after = -1
        """Pieces of an image that it still gives."""

    def _fetch(self, _: str, requests: AsyncIterator[StreamChunk]) -> AsyncIterator[StreamChunk]:
        return self._swarm.images.fetch(Caller(node_id=self.name, role=Role.WORKER), requests)

    def _converse(self, _: str, requests: AsyncIterator[StreamChunk]) -> AsyncIterator[StreamChunk]:
        return self._swarm.streams.converse(
            Caller(node_id=self.name, role=Role.WORKER), self._mortal(requests)
        )

    async def _mortal(self, requests: AsyncIterator[StreamChunk]) -> AsyncIterator[StreamChunk]:
        async for piece in requests:
            if piece.content:
                if self.dies_after == 0:
                    return
                self.dies_after -= 1
            yield piece

    def hide_missing_layers(self) -> None:
        """Behave like an older engine or node, which reports every copy as complete."""

        async def find(reference: str, **_: object) -> LocalImage:
            return WEB

        self.store.find = find  # type: ignore[method-assign]

    async def run_task(self, *, image_from: str = FROM_NODES, service: str = "web") -> str:
        task = AssignedTask(
            id=f"t{self.name}", service_id="s", service_name=service, slot=1, node_id=self.name, spec=SPEC, desired_state=TaskState.RUNNING,
            image_from=image_from,
        )  # fmt: skip
        return await self.images.ensure(task, self.told.append)


class Swarm:
    def __init__(self, image_from: str = FROM_NODES, **machines: tuple[LocalImage, ...]) -> None:
        self.clock = ManualClock()
        ready = NodeStatus(state=NodeState.READY)
        nodes = [
            Node(
                id=name, status=ready, description=NodeDescription(hostname=name, feature_level=FEATURE_LEVEL)
            )
            for name in machines
        ]
        tasks = [
            Task(
                id=f"t{name}",
                service_id="s",
                template_version=1,
                slot=at,
                node_id=name,
                status=TaskStatus(state=TaskState.PREPARING),
            )
            for at, name in enumerate(machines, 1)
        ]
        service = replace(SERVICE, extensions=Extensions(image_from=image_from))
        known = [Put(object=one) for one in (new_cluster(), service, *nodes, *tasks)]
        snapshot = apply_changes(EMPTY_SNAPSHOT, *known)
        self.store = Store(snapshot)
        self.drawn: Iterator[int] = iter(range(1000))
        self.streams = StreamBroker(
            store=self.store,
            send_request=self._order,
            clock=self.clock,
            generate_id=lambda: f"x{next(self.drawn)}",
            identity=Caller(node_id="m", role=Role.MANAGER),
            addr=lambda: "m",
        )
        self.images = ImageBroker(store=self.store, streams=self.streams, clock=self.clock, local_node_id="m")
        self.machines = {name: Machine(self, name, *images) for name, images in machines.items()}

    async def _order(self, _: Caller, order: OpenStreamRequest) -> Ack:
        self.machines[order.node_id].conversations.submit(order)
        return Ack()

    async def done(self, *work: asyncio.Future[str]) -> None:
        while not all(one.done() for one in work):
            await self.clock.advance(0.1)

    def __getitem__(self, name: str) -> Machine:
        return self.machines[name]

    def at_work(self) -> object:
        return background(*(machine.conversations.run for machine in self.machines.values()))


async def run(swarm: Swarm, *names: str) -> list[str]:
    work = [asyncio.ensure_future(swarm[name].run_task()) for name in names]
    async with swarm.at_work():  # type: ignore[attr-defined]
        await swarm.done(*work)
    return [one.result() for one in work]


async def test_a_node_gets_what_it_lacks_and_nothing_else() -> None:
    swarm = Swarm(n1=(WEB,), n2=(), n3=(BASE,))
    assert await run(swarm, "n2", "n3") == [WEB.id, WEB.id]
    [whole], [part] = swarm["n2"].store.taken, swarm["n3"].store.taken
    assert (whole > 300_000, 100_000 < part < 110_000) == (True, True)
    assert await swarm["n2"].store.find(NAME) == WEB, "it is shown under its name"
    assert await swarm["n2"].images.resolve_reference(WEB.id, REFERENCE) == NAME
    assert await run(swarm, "n2") == [WEB.id]
    assert len(swarm["n2"].store.taken) == 1, "what is here is not asked for"


async def test_who_has_it_gives_it_on_and_none_gives_it_to_all() -> None:
    names = [f"n{number}" for number in range(2, 9)]
    swarm = Swarm(n1=(WEB,), **dict.fromkeys(names, ()))
    most = 0
    orders = swarm["n1"].conversations._open_image.__self__  # type: ignore[attr-defined]
    work = [asyncio.ensure_future(swarm[name].run_task()) for name in names]
    async with swarm.at_work():  # type: ignore[attr-defined]
        while not all(one.done() for one in work):
            await swarm.clock.advance(0.01)
            most = max(most, orders._active_uploads)
    assert {one.result() for one in work} == {WEB.id}
    assert most == MAX_CONCURRENT_IMAGE_SENDS


async def test_a_source_that_dies_is_replaced() -> None:
    swarm = Swarm(n1=(WEB,), n2=(), n3=(WEB,))
    for name in ("n1", "n3"):
        swarm[name].dies_after = 1 if name == "n1" else -1
    assert await run(swarm, "n2") == [WEB.id]
    swarm = Swarm(n1=(WEB,), n2=())
    swarm["n1"].dies_after = 1
    with GOLDEN.raises(NoSuchImage, "source fails"):
        await run(swarm, "n2")
    assert await swarm["n2"].store.find(WEB.id) is None


async def test_an_engine_that_wants_all_layers_gets_them() -> None:
    swarm = Swarm(n1=(WEB,), n2=(BASE,))
    swarm["n2"].store.wants_all = True
    assert await run(swarm, "n2") == [WEB.id]
    assert [size > 300_000 for size in swarm["n2"].store.taken] == [False, True]


async def test_incomplete_copy_runs_but_is_no_source() -> None:
    swarm = Swarm(n1=(INCOMPLETE,), n2=())
    assert await run(swarm, "n1") == [WEB.id]
    with GOLDEN.raises(NoSuchImage, "source is incomplete"):
        await run(swarm, "n2")
    assert swarm["n2"].store.taken == []


async def test_source_is_found_although_a_task_runs_on_an_incomplete_copy() -> None:
    swarm = Swarm(n1=(INCOMPLETE,), n2=(), n3=(WEB,))
    running = replace(swarm.store.snapshot.tasks["tn1"], status=TaskStatus(state=TaskState.RUNNING))
    await MemoryProposer(swarm.store, swarm.clock).propose([Put(object=running, base=running.version)])
    assert await run(swarm, "n2") == [WEB.id]
    assert await swarm["n2"].store.find(WEB.id) == WEB


async def test_source_that_hides_its_missing_layers_is_replaced() -> None:
    swarm = Swarm(n1=(INCOMPLETE,), n2=(), n3=(WEB,))
    swarm["n1"].hide_missing_layers()
    swarm.images._known_sources[REFERENCE] = {"n1"}
    assert await run(swarm, "n2") == [WEB.id]


async def test_complete_copy_with_another_id_replaces_an_incomplete_one() -> None:
    """Each type of image store gives the same image another ID."""
    other = replace(WEB, id="sha256:other")
    swarm = Swarm(n1=(other,), n2=(INCOMPLETE,))
    swarm["n1"].store.names[f"{RESTORED_IMAGE_PREFIX}web"] = other.id
    swarm["n2"].store.names[NAME] = WEB.id
    async with swarm.at_work():  # type: ignore[attr-defined]
        push = asyncio.ensure_future(_push(swarm, REFERENCE, "n2"))
        await swarm.done(push)  # type: ignore[arg-type]
        for reference in (REFERENCE, NAME):
            offer = await swarm.images.inspect_image(reference, "n2")
            assert (offer.id, offer.is_complete) == (other.id, True)


async def _push(swarm: Swarm, reference: str, name: str) -> list[ImageProgress]:
    return [progress async for progress in swarm.images.distribute_image(reference, name)]


async def test_no_node_that_has_it_is_a_reason() -> None:
    with GOLDEN.raises(NoSuchImage, "no source"):
        await run(Swarm(n1=(BASE,), n2=()), "n2")


async def test_only_who_needs_an_image_gets_it() -> None:
    swarm = Swarm(n1=(WEB, BASE), n2=())
    fetcher = swarm["n2"].images._fetcher
    for request in (ImageRequest(reference=BASE.id, task_id="tn2"), ImageRequest(reference=REFERENCE, task_id="tn1"),
                    ImageRequest(reference=REFERENCE, order="x0")):  # fmt: skip
        asked = asyncio.ensure_future(fetcher.fetch(request, lambda what, *_: swarm["n2"].told.append(what)))
        async with swarm.at_work():  # type: ignore[attr-defined]
            await swarm.clock.advance(3)
        assert not asked.done()
        GOLDEN.check(f"no task needs {request.reference}", swarm["n2"].told[-1])
        asked.cancel()
    assert swarm["n2"].store.taken == []


async def test_a_manager_has_nodes_get_an_image_ahead() -> None:
    swarm = Swarm(n1=(WEB,), n2=(), n3=())

    async def push(name: str) -> list[ImageProgress]:
        return [one async for one in swarm.images.distribute_image(BASE.id if name == "n3" else WEB.id, name)]

    work = [asyncio.ensure_future(push(name)) for name in ("n2", "n3", "n1")]
    async with swarm.at_work():  # type: ignore[attr-defined]
        await swarm.done(*work)  # type: ignore[arg-type]
    given, refused, known = (one.result() for one in work)
    assert given[-1].done
    assert swarm["n2"].store.images == {WEB.id: WEB}
    GOLDEN.check("unknown image ID", refused[-1].error)
    GOLDEN.check("already present", [one.status for one in known])


async def test_a_name_stays_with_what_was_built_later() -> None:
    newer, older = (
        replace(WEB, id=f"sha256:{year}", layers=(year,), created=f"{year}-01-01T00:00:00Z")
        for year in ("2027", "2020")
    )
    for holder, wins in ((newer, newer), (older, WEB)):
        swarm = Swarm(n1=(WEB,), n2=(holder,))
        swarm["n2"].store.names[NAME] = holder.id
        assert await run(swarm, "n2") == [WEB.id], (
            "the task runs what its service means, whatever the name means here"
        )
        assert await swarm["n2"].store.find(NAME) == wins
        assert await swarm["n2"].images.resolve_reference(WEB.id, REFERENCE) == (
            NAME if wins is WEB else WEB.id
        )


async def test_it_is_said_now_and_then_how_far_it_is() -> None:
    swarm = Swarm(n1=(), n2=())
    swarm["n1"].store.images[WEB.id] = WEB
    for _ in range(MAX_CONCURRENT_IMAGE_SENDS):  # it is busy with others
        swarm["n1"].conversations._open_image.__self__._active_uploads += 1  # type: ignore[attr-defined]
    asked = asyncio.ensure_future(swarm["n2"].run_task(image_from=FROM_NODES_AUTO))
    async with swarm.at_work():  # type: ignore[attr-defined]
        await swarm.clock.advance(10)
    GOLDEN.check("source is busy", set(swarm["n2"].told))
    asked.cancel()


async def test_what_a_registry_gives_no_more_comes_from_nodes_if_it_is_pinned() -> None:
    swarm = Swarm(n1=(WEB,), n2=(), n3=())
    work = [
        asyncio.ensure_future(swarm["n2"].run_task(image_from=FROM_REGISTRY_OR_NODES)),
        asyncio.ensure_future(swarm["n3"].run_task(image_from="")),
    ]
    async with swarm.at_work():  # type: ignore[attr-defined]
        while not all(one.done() for one in work):
            await swarm.clock.advance(0.1)
    assert work[0].result() == WEB.id
    assert str(work[1].exception()) == f"No such image: {REFERENCE}", (
        "a swarm that does not share asks nobody else"
    )


async def test_a_manager_gives_its_own_images_itself() -> None:
    swarm = Swarm(m=(WEB,), n2=(BASE,), n3=())
    orders: ImageRequestHandler = swarm["m"].conversations._open_image.__self__  # type: ignore[attr-defined]
    swarm.images.open_local_stream = orders.open_local
    swarm.images._known_sources[REFERENCE] = {"m"}
    assert await run(swarm, "n2") == [WEB.id]
    assert next(swarm.drawn) == 0, "it was told to open no stream"
    assert (orders._active_uploads, len(swarm["n2"].store.taken)) == (0, 1)
    swarm["m"].store.images.clear()
    assert await run(swarm, "n3") == [WEB.id], "another one that has it is asked"


async def test_a_node_that_had_it_and_is_down_is_none_that_has_it() -> None:
    swarm = Swarm(n1=(WEB,), n2=())
    swarm.images._known_sources[REFERENCE] = {"n1", "gone"}
    down = replace(swarm.store.snapshot.nodes["n1"], status=NodeStatus(state=NodeState.DOWN))
    await MemoryProposer(swarm.store, swarm.clock).propose([Put(object=down, base=down.version)])
    with GOLDEN.raises(NoSuchImage, "source is down"):
        await run(swarm, "n2")


async def test_error_without_a_message_is_reported_as_a_failure(monkeypatch):
    async def fail(*_, **__):
        raise NoSuchImage("")

    swarm = Swarm(n1=(WEB,), n2=())
    monkeypatch.setattr(swarm["n2"].images._fetcher, "fetch", fail)

    async def distribute():
        return [progress async for progress in swarm.images.distribute_image(WEB.id, "n2")]

    transfer = asyncio.ensure_future(distribute())
    async with swarm.at_work():
        await swarm.done(transfer)
    assert transfer.result()[-1].error == "NoSuchImage"


async def test_query_inspects_the_image_once_and_records_its_use(tmp_path) -> None:
    store, clock = AsyncMock(wraps=MemoryImageStore(WEB)), ManualClock()
    ledger = ImageLedger(tmp_path / "ledger", AsyncMock(), clock)
    fetcher = ImageFetcher(store, open_stream=None, get_manager_addr=str, clock=clock, tracker=ledger)
    async with ImageRequestHandler(store, fetcher, clock).open_local(
        NodeImageRequest(reference=REFERENCE, action="tell")
    ):
        assert REFERENCE in ledger.active_references
    assert store.find.await_count == 1
    assert ledger.history.images[WEB.id].references == {REFERENCE}


async def test_a_build_is_inspected_once_for_a_task_and_again_when_the_task_retries() -> None:
    name, clock = "web:0123456789ab", ManualClock()
    reference, build = f"{name}@{WEB.id}", replace(WEB, tags=(name,), volumes=("/data",))
    images = MemoryImageStore(build, names={name: WEB.id})
    store = AsyncMock(wraps=images)
    fetcher = ImageFetcher(store, open_stream=None, get_manager_addr=str, clock=clock)
    provider = TaskImageProvider(MemoryEngine(clock), store, fetcher, clock)
    spec = TaskSpec(container_spec=ContainerSpec(image=reference))
    task = SimpleNamespace(spec=spec, image_from=FROM_NODES)

    assert await provider.ensure(task, print) == WEB.id
    assert await provider.resolve_reference(WEB.id, reference) == name
    assert await provider.get_volumes(WEB.id, name) == ("/data",)
    assert store.find.await_count == 1

    images.images[WEB.id], images.names = replace(build, tags=()), {}
    await provider.ensure(task, print)
    assert await provider.resolve_reference(WEB.id, reference) == WEB.id

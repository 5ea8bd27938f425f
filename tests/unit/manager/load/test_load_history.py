"""The last day's loads: right to a thousandth, small, never a zero for what is not known, and with each
manager that runs.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
from msgspec.structs import replace

from manager.load.collector import SAMPLE_INTERVAL, LoadCollector
from manager.load.load_history import (
    BUCKET_SECONDS,
    BUCKETS_PER_DAY,
    CLUSTER_SERIES_ID,
    MAX_SERIES,
    BucketHistory,
    UsageAccumulator,
    UsagePoint,
    UsageSample,
    UsageSampler,
    compress_ids,
    count_new_failures,
)
from manager.load.utilization_history import SECONDS_PER_HOUR, CapacityResource, PeakAccumulator
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.aio.supervise import background
from shoal_common.aio.time_slicing import run_at_once
from shoal_common.api.assignment import DiskUsage, NodeUsage, TaskLoad, TaskUsage
from shoal_common.api.changes import Put
from shoal_common.api.contracts import Caller, UsageBucket, UsageBuckets, UsageHistoryRequest
from shoal_common.api.errors import Unavailable
from shoal_common.api.ids import Id
from shoal_common.api.objects import Node, Service, Task
from shoal_common.api.reports import TaskStatus
from shoal_common.api.specs import SECOND, ServiceSpec
from shoal_common.api.states import Role, TaskState
from testkit.snapshots import apply_changes

GIB = 1 << 30
NOW = 1_700_000_100


def swarm() -> Snapshot:
    """Two nodes; web runs on the first, idle nowhere."""
    snapshot = apply_changes(EMPTY_SNAPSHOT, *(Put(object=Node(id=one)) for one in ("n1", "n2")))
    snapshot = apply_changes(
        snapshot, *(Put(object=Service(id=one, spec=ServiceSpec(name=one))) for one in ("web", "idle"))
    )
    version, running = snapshot.services["web"].template_version, TaskStatus(state=TaskState.RUNNING)
    tasks = (
        Task(
            id=f"t{slot}", service_id="web", slot=slot, node_id="n1", template_version=version, status=running
        )
        for slot in (1, 2)
    )
    return apply_changes(snapshot, *(Put(object=task) for task in tasks))


def look(snapshot: Snapshot, usages: Mapping[Id, NodeUsage]) -> dict[Id, UsageSample]:
    return run_at_once(UsageSampler().sample(snapshot, usages))


USED = NodeUsage(
    nano_cpus=3 * SECOND,
    memory_bytes=5 * GIB,
    tasks=(
        TaskUsage("t1", SECOND // 4, GIB),
        TaskUsage("t2", SECOND // 2, GIB // 2),
        TaskUsage("gone", 1, 1),
    ),
    loads=(TaskLoad(task_id="t1", connections=7), TaskLoad(task_id="t2", problem="x")),
)


def step(at: int, *looks: Mapping[Id, UsageSample], failures: Mapping[Id, int] | None = None) -> UsageBucket:
    measured = UsageAccumulator(at)
    for one in looks:
        measured.add(one, failures or {})
    return measured.to_bucket()


def test_a_step_has_the_average_and_says_what_is_not_known() -> None:
    history, idle = BucketHistory(), replace(USED, nano_cpus=SECOND, tasks=(), loads=())
    history.add(
        [step(NOW, look(swarm(), {"n1": USED}), look(swarm(), {"n1": idle}), failures={"web": 1})], now=NOW
    )
    assert history.get_points("n1") == [UsagePoint(NOW, 2, 2.0, 5 * GIB, None, 0)]
    assert history.get_points("n2") == [UsagePoint(NOW, 0, None, None, None, 0)]  # it has said nothing
    assert history.get_points("web") == [UsagePoint(NOW, 2, 0.75, 3 * GIB // 2, None, 2)]
    assert history.get_points("idle") == [UsagePoint(NOW, 0, 0.0, 0, None, 0)]
    assert history.get_points(CLUSTER_SERIES_ID) == [UsagePoint(NOW, 2, 2.0, 5 * GIB, None, 0)]
    assert history.get_points("other") == []


def test_connections_are_known_of_services_that_are_scaled_by_them() -> None:
    history = BucketHistory()
    history.add([step(NOW, look(swarm(), {"n1": USED}))], now=NOW)
    assert [point.connections for point in history.get_points("web") + history.get_points("idle")] == [
        7,
        None,
    ]


def test_a_task_that_failed_counts_once() -> None:
    before = swarm()
    failed = replace(before.tasks["t1"], status=TaskStatus(state=TaskState.FAILED))
    after = apply_changes(before, Put(object=failed, base=before.tasks["t1"].version))
    assert count_new_failures(before, after) == {"web": 1, "n1": 1, CLUSTER_SERIES_ID: 1}
    assert count_new_failures(after, apply_changes(after, Put(object=Node(id="n3")))) == {}


def test_a_day_of_many_stays_small_and_is_forgotten_after_it() -> None:
    history, ids = BucketHistory(), [f"{number:025}" for number in range(MAX_SERIES + 10)]
    for number in range(BUCKETS_PER_DAY + 5):
        at = NOW + number * BUCKET_SECONDS
        loads = (
            {id_: UsageSample(tasks=1, memory=place) for place, id_ in enumerate(ids)}
            if number % 96 == 0
            else {}
        )
        history.add([step(at, loads)], now=at)
    assert len(history.timestamps) == BUCKETS_PER_DAY
    whole = history.get_missing(())
    assert max(len(one.rows) for one in whole) == 6 * MAX_SERIES
    assert history.get_points(ids[0]) == []  # the ones that use least are left out
    assert history.get_points(ids[-1])


def test_what_is_sent_names_its_ids_once() -> None:
    history, first = BucketHistory(), look(swarm(), {})
    steps = [step(NOW + number * BUCKET_SECONDS, look(swarm(), {})) for number in range(3)] + [
        step(NOW + 3 * BUCKET_SECONDS, {"n1": first["n1"]})
    ]
    assert [one.ids is None for one in compress_ids(steps)] == [False, True, True, False]
    history.add(compress_ids(steps), now=NOW + 4 * BUCKET_SECONDS)
    assert [len(history.get_points(id_)) for id_ in ("n1", "web")] == [4, 3]
    assert [one.at for one in history.get_missing((NOW, NOW + BUCKET_SECONDS))] == [
        NOW + 2 * BUCKET_SECONDS,
        NOW + 3 * BUCKET_SECONDS,
    ]


@pytest.mark.parametrize(
    "wrong",
    [
        UsageBucket(NOW + BUCKET_SECONDS, ("n1",), b"123456"),
        UsageBucket(NOW - BUCKET_SECONDS * BUCKETS_PER_DAY),
        UsageBucket(NOW, ("n1",), b"1"),
    ],
)
def test_a_step_that_is_none_is_left_out(wrong: UsageBucket) -> None:
    history = BucketHistory()
    history.add([wrong], now=NOW)
    assert history.timestamps == ()


class Managers:
    """Keepers that reach one another by name; `leader` is the one that hears what nodes use."""

    def __init__(self) -> None:
        self.clock, self.store, self.leader = ManualClock(wall=NOW * SECOND), Store(swarm()), ""
        self.keepers: dict[str, LoadCollector] = {}
        self.copies: dict[str, bytes] = {}
        self.used = USED

    def _copy(self, name: str) -> Any:
        async def read() -> bytes:
            return self.copies.get(name, b"")

        async def write(content: bytes) -> None:
            self.copies[name] = content

        return SimpleNamespace(read=read, write=write)

    def keeper(self, name: str) -> LoadCollector:
        self.keepers[name] = LoadCollector(
            store=self.store,
            clock=self.clock,
            pool=cast(
                "Any", SimpleNamespace(get_client=lambda address: SimpleNamespace(unary=self._ask(address)))
            ),
            get_peers=lambda: [one for one in ("m1", "m2") if one != name],
            get_usages=lambda: {"n1": self.used} if self.leader == name else None,
            usage_file=self._copy(name),
            utilization_file=self._copy(f"{name} levels"),
        )
        return self.keepers[name]

    def _ask(self, address: str) -> Callable[..., Awaitable[UsageBuckets]]:
        async def unary(method: Any, request: UsageHistoryRequest, *, timeout: float) -> UsageBuckets:
            if address not in self.keepers:
                raise Unavailable(f"{address} is away for more than {timeout} s")
            keeper, caller = self.keepers[address], Caller(node_id="m", role=Role.MANAGER)
            answer: UsageBuckets = await getattr(keeper, method.__name__)(caller, request)
            return answer

        return unary

    async def go_on(self, seconds: float) -> None:
        for _ in range(int(seconds / SAMPLE_INTERVAL)):
            await self.clock.advance(SAMPLE_INTERVAL)

    def known(self, name: str) -> Sequence[int]:
        return [(point.timestamp - NOW) // BUCKET_SECONDS for point in self.keepers[name].get_points("n1")]


async def test_each_manager_has_the_day_and_a_new_leader_goes_on_with_it() -> None:
    now = Managers()
    now.leader = "m1"
    async with background(now.keeper("m1").run, now.keeper("m2").run):
        await now.go_on(4 * BUCKET_SECONDS)
        before = now.known("m1")
        assert before == [0, 1, 2, 3, 4]  # the last one is still measured
        assert now.known("m2") == before[: len(now.known("m2"))]
        assert len(now.known("m2")) >= 3
        now.leader = "m2"
        await now.go_on(2 * BUCKET_SECONDS)
        assert now.known("m2")[: len(before)] == before
        assert now.known("m1") == now.known("m2")[: len(now.known("m1"))]
        last = now.known("m1")
    assert now.copies.keys() == {"m1", "m2", "m1 levels", "m2 levels"}
    async with background(now.keeper("m1").run):  # after a start: from its own disk
        await now.go_on(SAMPLE_INTERVAL)
        assert now.known("m1")[: len(last)] == last


async def test_each_manager_foresees_the_same_also_the_next_leader() -> None:
    now, disk = Managers(), CapacityResource("n1", "/")
    hours = []
    for hour in range(30):
        levels = PeakAccumulator(NOW // SECONDS_PER_HOUR * SECONDS_PER_HOUR - (30 - hour) * SECONDS_PER_HOUR)
        levels.add({disk.key: 0.35 + 0.02 * hour})
        hours.append(levels.to_bucket())
    now.copies["m1 levels"] = msgspec.msgpack.encode(hours)
    now.used = replace(USED, disks=(DiskUsage("/", 1000, 50),))
    now.leader = "m1"
    async with background(now.keeper("m1").run, now.keeper("m2").run):
        await now.go_on(BUCKET_SECONDS)
        for name in ("m1", "m2"):
            (forecast,) = now.keepers[name].forecasts
            assert forecast.resource == disk
            assert 1 < (forecast.full_at - NOW) / SECONDS_PER_HOUR < 5
        # The next leader continues with the hours of the first one.
        now.leader = "m2"
        await now.go_on(SECONDS_PER_HOUR + BUCKET_SECONDS)
        for name in ("m1", "m2"):
            (forecast,) = now.keepers[name].forecasts
            assert forecast.level == pytest.approx(0.95, abs=0.001)

"""Service removals in quick succession, as in a stack removal, are batched with a bounded delay."""

from manager.loops.leader_loop import StoreDelta
from manager.orchestrator.controller import REMOVAL_DEBOUNCE, Orchestrator
from manager.store.snapshot import Snapshot
from manager.store.store import Store
from shoal_common.aio.clock import ManualClock
from shoal_common.api.changes import Put, Remove
from shoal_common.api.objects import Service, Task
from shoal_common.api.specs import ServiceSpec
from shoal_common.api.states import Kind, TaskState
from testkit.fakes.memory_proposer import MemoryProposer

SERVICES = 25


class Stage:
    """The orchestrator, which hears of a removal every `pause` seconds."""

    def __init__(self) -> None:
        self.clock = ManualClock()
        self.store = Store()
        self.proposer = MemoryProposer(self.store, self.clock)
        self.stage = Orchestrator(self.clock, lambda: "t")

    async def remove_all(self, *, pause: float) -> list[int]:
        """How many services each round looked at."""
        for number in range(SERVICES):
            service = Service(id=f"s{number}", spec=ServiceSpec(name=f"s{number}"))
            await self.proposer.propose([Put(object=service)])
            version = self.store.snapshot.services[service.id].template_version
            await self.proposer.propose(
                [Put(object=Task(id=f"t{number}", service_id=service.id, template_version=version, slot=1))]
            )
        rounds = []
        for number in range(SERVICES):
            before = self.store.snapshot
            await self.proposer.propose([Remove(kind=Kind.SERVICE, id=f"s{number}")])
            rounds.append(await self.round(before))
            await self.clock.advance(pause)
        await self.clock.advance(REMOVAL_DEBOUNCE)
        rounds.append(await self.round())
        assert all(task.desired_state is TaskState.REMOVE for task in self.store.snapshot.tasks.values())
        return [count for count in rounds if count]

    async def round(self, before: Snapshot | None = None) -> int:
        snapshot = self.store.snapshot
        if before is not None and (changes := snapshot.changes_since(before)) is not None:
            self.stage.on_change(snapshot, StoreDelta(before, changes))
        keys = self.stage.dequeue(100)
        if keys:
            await self.proposer.propose(self.stage.plan(snapshot, keys).changes)
        return len(keys)


async def test_services_removed_together_are_reconciled_in_one_pass() -> None:
    assert await Stage().remove_all(pause=REMOVAL_DEBOUNCE / 10) == [SERVICES]


async def test_continuous_removals_do_not_postpone_the_first_pass_indefinitely() -> None:
    rounds = await Stage().remove_all(pause=REMOVAL_DEBOUNCE * 0.9)
    assert rounds == [24, 1], "the 24th was removed after 0.52 s"

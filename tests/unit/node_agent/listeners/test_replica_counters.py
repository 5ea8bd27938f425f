"""Restarts and kills for memory are counted once, and outlive the tasks that they happened to."""

import pytest
from prometheus_client import generate_latest

from node_agent.listeners.metrics import SlotCollector
from node_agent.listeners.replica_counters import ReplicaCounters
from shoal_common.api.changes import Change
from shoal_common.api.services.exit_reasons import ENDED_OUT_OF_MEMORY
from shoal_common.api.specs import SECOND
from shoal_common.api.states import Availability, TaskState
from tests.unit.manager.orchestrator.conftest import World, web


class CountedWorld(World):
    def __init__(self, history: int = 5, since: int = 0) -> None:
        self.counters = ReplicaCounters(since)
        super().__init__(2, history=history)
        self.create(web())
        self.settle()

    def do(self, *changes: Change) -> None:
        super().do(*changes)
        self.counters.observe(self.now)

    def crash(self, **fields: object) -> None:
        self.report(self.running()[0].id, TaskState.FAILED, **fields)
        self.wait(400, step=100)

    def scrape(self) -> list[float]:
        """Return the restarts and the kills."""
        lines = generate_latest(SlotCollector(self.now, self.counters)).decode().splitlines()
        return [float(line.split()[1]) for line in lines if '{service="web",slot="1"}' in line]


@pytest.mark.parametrize("history", [1, 5])
def test_counters_survive_pruning_moves_and_updates(history: int) -> None:
    world = CountedWorld(history)
    assert world.scrape() == [0, 0]
    for _ in range(7):
        world.crash(end_cause=ENDED_OUT_OF_MEMORY)
    assert world.scrape() == [7, 7]

    world.change_node(world.running()[0].node_id, availability=Availability.DRAIN)
    world.wait(10)
    world.update(web("b"))
    world.wait(10)
    assert world.scrape() == [7, 7]

    for kills in (2, 3):
        world.report(world.running()[0].id, TaskState.RUNNING, oom_kills=kills)
    world.crash(oom_kills=3)
    assert world.scrape() == [8, 10]

    world.remove()
    world.wait(10)
    assert not world.counters.restarts
    assert not world.counters.oom_kills


def test_a_replayed_log_is_not_counted() -> None:
    world = CountedWorld(since=1200 * SECOND)
    for _ in range(2):
        world.crash(end_cause=ENDED_OUT_OF_MEMORY)
    assert world.scrape() == [1, 1]

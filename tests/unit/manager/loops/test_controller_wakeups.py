"""The stages of the leader's loop are woken by each table whose changes they use."""

from collections.abc import Callable
from typing import Any

import pytest
from immutables import Map

from manager.allocator.controller import Allocator
from manager.dispatcher.usages import UsageCache
from manager.load.autoscaler.controller import Autoscaler
from manager.loops.leader_loop import Controller, StoreDelta
from manager.orchestrator.controller import Orchestrator
from manager.orchestrator.secret_versions.controller import SecretVersionController
from manager.scheduler.controller import Scheduler
from manager.store.snapshot import Changes, Snapshot
from manager.volumes.claim_controller import ClaimController
from manager.volumes.controller import VolumeController
from shoal_common.aio.clock import ManualClock
from shoal_common.api.objects import Volume

used = set[str]()


class Watched(Changes, frozen=True, kw_only=True, gc=False):
    """No changes; remembers which ones were asked for."""

    def __getattribute__(self, name: str) -> Any:
        used.add(name)
        return super().__getattribute__(name)


STAGES: list[Callable[[], Controller[Any]]] = [
    Allocator,
    lambda: Autoscaler(ManualClock(), UsageCache()),
    lambda: SecretVersionController(ManualClock()),
    lambda: Orchestrator(ManualClock(), lambda: "new"),
    lambda: Scheduler(ManualClock()),
    VolumeController,
    ClaimController,
]


@pytest.mark.parametrize("build", STAGES)
def test_a_stage_is_woken_by_each_table_whose_changes_it_uses(build: Callable[[], Controller[Any]]) -> None:
    stage, snapshot = build(), Snapshot(volumes=Map({"data": Volume(id="data")}))
    used.clear()
    stage.on_change(snapshot, StoreDelta(snapshot, Watched()))
    assert used
    assert used <= set(stage.tables)

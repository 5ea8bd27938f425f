"""Which of the swarm's networks a client of the engine means, and which is the engine's own."""

from typing import cast

import pytest

from manager.store.apply import apply_change_set
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from node_agent.listeners.network_mapper import SwarmNetworkMapper
from node_agent.listeners.swarm_backend import SwarmBackend
from shoal_common.api.changes import ChangeSet, Put
from shoal_common.api.objects import Network
from shoal_common.api.specs import NetworkSpec
from worker.data_plane.plan.object_names import engine_network_name_for
from worker.interfaces import EngineNetworks

FRONT = Network(id="db1c4a0000000000000000000", spec=NetworkSpec(name="fr", driver="overlay"))


class Manager:
    def local_snapshot(self) -> Snapshot:
        return apply_change_set(EMPTY_SNAPSHOT, 1, ChangeSet(at=1, changes=(Put(object=FRONT),)))[0]


@pytest.mark.parametrize(
    ("reference", "is_ours"),
    [("fr", True), (FRONT.id, True), (FRONT.id[:12], True), ("db1c", True), ("db", False)],
)
def test_a_short_name_is_not_the_beginning_of_an_id(reference: str, is_ours: bool) -> None:
    mapper = SwarmNetworkMapper(cast("SwarmBackend", Manager()), cast("EngineNetworks", None))
    assert mapper.find_bridge(reference) == (engine_network_name_for(FRONT.id) if is_ours else None)

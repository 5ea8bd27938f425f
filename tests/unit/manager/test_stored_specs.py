"""A spec that an earlier release has stored doesn't stop the controllers."""

import pytest

from shoal_common.api.specs import Placement, PlacementPreference, SpreadOver
from tests.unit.manager.orchestrator.conftest import World, web


@pytest.mark.timeout(60)
def test_service_with_a_long_number_in_its_name_is_updated():
    world, name = World(), "ci_postgres-20270109114700-1799493406-12345-restore"
    world.create(web("localhost/app:1", name=name))
    world.settle()
    world.update(web("localhost/app:2", name=name))
    world.wait(30, step=10)
    assert world.images() == ["localhost/app:2"]


def test_service_with_thousands_of_placement_preferences_is_scheduled():
    spreads = (SpreadOver(spread_descriptor=f"node.labels.l{number}") for number in range(5000))
    world = World()
    world.create(
        web(placement=Placement(preferences=tuple(PlacementPreference(spread=each) for each in spreads)))
    )
    world.settle()
    assert len(world.running()) == 1

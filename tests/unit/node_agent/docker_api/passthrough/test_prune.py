"""Prune on a manager takes the cluster's unused networks too: by the filters that were given, and never the
ingress network.
"""

import pytest

from manager.store.apply import apply_change_set
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from node_agent.docker_api.http.filters import Filters
from node_agent.docker_api.passthrough.prune import PruneCriteria, select_prunable_networks
from shoal_common.api.changes import ChangeSet, Put
from shoal_common.api.objects import Network
from shoal_common.api.specs import NetworkSpec


def networks() -> Snapshot:
    specs = (
        NetworkSpec(name="ingress", ingress=True),
        NetworkSpec(name="old", labels={"branch": "a"}),
        NetworkSpec(name="plain"),
        NetworkSpec(name="kept", labels={"keep": "", "branch": "a"}),
    )
    snapshot = EMPTY_SNAPSHOT
    for number, spec in enumerate(specs, 1):
        snapshot, refusal = apply_change_set(
            snapshot,
            number,
            ChangeSet(at=number * 100, changes=(Put(object=Network(id=spec.name, spec=spec)),)),
        )
        assert refusal is None
    return snapshot


@pytest.mark.parametrize(
    ("filters", "before", "gone"),
    [
        ({}, None, ["kept", "old", "plain"]),
        ({"label": ["branch=a"]}, None, ["kept", "old"]),
        ({"label": ["branch=a"], "label!": ["keep"]}, None, ["old"]),
        ({}, 300, ["old"]),
    ],
)
def test_which_networks_are_meant(filters: dict[str, list[str]], before: int | None, gone: list[str]) -> None:
    assert [
        network.spec.name
        for network in select_prunable_networks(networks(), PruneCriteria(Filters(filters), before))
    ] == gone

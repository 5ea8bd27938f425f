"""A removal asks the leader once, and follows a name to what it means by now when this manager knew too
little.
"""

from collections.abc import Sequence
from typing import cast

import pytest

from manager.controlapi.control import admit
from manager.store.snapshot import EMPTY_SNAPSHOT, Snapshot
from node_agent.docker_api.resources.interfaces import Swarm
from node_agent.docker_api.resources.removal import remove_object
from shoal_common.api.changes import Put, Remove
from shoal_common.api.commands import Command, Outcome
from shoal_common.api.errors import NotFound
from shoal_common.api.ids import Id
from shoal_common.api.objects import Config
from shoal_common.api.specs import ConfigSpec
from shoal_common.api.states import Kind
from testkit.assertions import raises_code
from testkit.snapshots import apply_changes


def config(config_id: Id, name: str) -> Put:
    return Put(object=Config(id=config_id, spec=ConfigSpec(name=name)))


class Follower:
    """A manager that has heard of everything up to `heard`, in a swarm that is at `now`."""

    def __init__(self, heard: Snapshot | None, snapshot: Snapshot) -> None:
        self._heard = heard
        self._now = snapshot
        self.asked: list[str] = []

    def generate_id(self) -> Id:
        return "r1"

    def local_snapshot(self) -> Snapshot | None:
        return self._heard

    async def read(self) -> Snapshot:
        self.asked.append("read")
        return self._now

    async def execute(self, command: Command) -> Outcome:
        admission = admit(self._now, command)
        self.asked.append(f"remove {admission.id}")
        return Outcome(id=admission.id, version=1)


OLD = apply_changes(EMPTY_SNAPSHOT, config("c1", "conf"))
REPLACED = apply_changes(apply_changes(OLD, Remove(kind=Kind.CONFIG, id="c1")), config("c2", "conf"))


@pytest.mark.parametrize(
    ("heard", "now", "reference", "asked"),
    [
        (OLD, OLD, "conf", ["remove c1"]),
        (OLD, OLD, "c1", ["remove c1"]),
        (OLD, REPLACED, "conf", ["read", "remove c2"]),
        (EMPTY_SNAPSHOT, OLD, "conf", ["read", "remove c1"]),
        (None, OLD, "c1", ["read", "remove c1"]),
        (OLD, OLD, "c", ["read", "remove c1"]),
    ],
    ids=["by name", "by id", "replaced since", "made since", "not read yet", "by what its id begins with"],
)
async def test_it_removes_what_is_meant_now(
    heard: Snapshot | None, now: Snapshot, reference: str, asked: Sequence[str]
) -> None:
    swarm = Follower(heard, now)
    await remove_object(cast("Swarm", swarm), Kind.CONFIG, reference)
    assert swarm.asked == asked


async def test_what_is_gone_is_not_found() -> None:
    gone = apply_changes(OLD, Remove(kind=Kind.CONFIG, id="c1"))
    for heard in (OLD, gone):
        with raises_code(NotFound, "not_found", kind="config", name="conf"):
            await remove_object(cast("Swarm", Follower(heard, gone)), Kind.CONFIG, "conf")

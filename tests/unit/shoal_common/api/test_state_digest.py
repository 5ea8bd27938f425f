"""Equal states have one digest, however their frames came to be; any difference shows."""

import msgspec
import pytest
from msgspec.structs import replace

from manager.store import frames
from manager.store.snapshot import Snapshot
from manager.store.tables import Map, TableDraft
from shoal_common.api.objects import Config, Node, Object
from shoal_common.api.specs import ConfigSpec, NodeSpec
from shoal_common.api.state_digest import StateDigest
from testkit.samples.populated_objects import one_of_everything


def snapshot(*names: str, node: Node) -> Snapshot:
    configs: TableDraft[str, Config] = TableDraft(Map())
    for name in names:
        configs.set(name, Config(id=name, spec=ConfigSpec(name=name, data=b"x" * 1000)))
    nodes: TableDraft[str, Node] = TableDraft(Map())
    nodes.set(node.id, node)
    return Snapshot(version=9, configs=configs.finish(), nodes=nodes.finish())


def digest(snapshot: Snapshot) -> str:
    taken = StateDigest()
    for frame in frames.encode(snapshot):
        taken.update(frame)
    return taken.hexdigest()


NODE = Node(id="n", spec=NodeSpec(labels={"a": "1", "b": "2"}))
NAMES = [f"name-{number}" for number in range(3000)]


def test_order_and_the_cutting_into_frames_make_no_difference() -> None:
    other = replace(NODE, spec=NodeSpec(labels={"b": "2", "a": "1"}))
    assert digest(snapshot(*NAMES, node=NODE)) == digest(snapshot(*reversed(NAMES), node=other))


def test_any_difference_shows() -> None:
    base = snapshot(*NAMES, node=NODE)
    others = (
        replace(base, version=10),
        replace(base, requests_seen=1),
        snapshot(*NAMES[1:], node=NODE),
        snapshot(*NAMES, node=replace(NODE, updated_at=1)),
        snapshot(*NAMES, node=replace(NODE, spec=NodeSpec(labels={"a": "1"}))),
    )
    assert len({digest(one) for one in (base, *others)}) == 6


def _turned(value: object) -> object:
    """The same value with every map in the opposite order."""
    match value:
        case dict():
            return {key: _turned(value[key]) for key in reversed(value)}
        case list():
            return [_turned(member) for member in value]
        case _:
            return value


@pytest.mark.parametrize("item", one_of_everything(), ids=lambda item: type(item).__name__)
def test_an_object_with_every_member_has_a_digest_that_no_order_changes(item: Object) -> None:
    written = msgspec.msgpack.decode(msgspec.msgpack.encode(item))
    digests = []
    for piece in (written, _turned(written)):
        taken = StateDigest()
        taken.update(msgspec.msgpack.encode({"objects": [piece]}))
        digests.append(taken.hexdigest())
    assert digests[0] == digests[1]

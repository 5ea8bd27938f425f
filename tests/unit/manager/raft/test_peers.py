"""Routing of Raft messages: advertised and discovered peer addresses, and the bulk connection."""

from collections.abc import Sequence
from types import SimpleNamespace

from manager.raft import codec
from manager.raft.core.configuration import Configuration, Member, MemberId
from manager.raft.core.entries import Command, SnapshotMeta, StoredState
from manager.raft.core.log import Log
from manager.raft.core.messages import Append, Heartbeat
from manager.raft.peers import SHARED_CONNECTION_BYTES, Peers

OTHER = MemberId("other")


class Nowhere:
    def send(self, to: MemberId, address: str, frames: Sequence[bytes]) -> None: ...


def peers() -> Peers:
    members = Configuration(members=(Member(id=OTHER, address="old:1"),))
    return Peers(Nowhere(), "me:1", Log(StoredState(snapshot=SnapshotMeta(configuration=members))))


def test_discovered_address_is_used_until_the_member_advertises_a_new_one() -> None:
    known = peers()
    assert known.address_of(OTHER) == "old:1"
    known.record_advertised(OTHER, "old:1")
    known.record_discovered(OTHER, "new:1")
    known.record_advertised(OTHER, "old:1")
    assert known.address_of(OTHER) == "new:1"
    known.record_advertised(OTHER, "newest:1")
    assert known.address_of(OTHER) == "newest:1", "somebody has told it"


def test_unreachable_member_is_tried_at_its_other_address() -> None:
    known = peers()
    known.record_unreachable(OTHER)
    assert known.address_of(OTHER) == "old:1"
    known.record_discovered(OTHER, "new:1")
    known.record_advertised(OTHER, "old:1")
    assert known.address_of(OTHER) == "old:1"
    for place in ("new:1", "old:1"):
        known.record_unreachable(OTHER)
        assert known.address_of(OTHER) == place


def test_heartbeats_bypass_large_entries_and_appends_keep_their_order() -> None:
    main, bulk = [], []

    def collect(messages):
        return lambda _to, _address, frames: messages.extend(codec.decode(*frames).messages)

    def append(term, size):
        entry = Command(index=1, term=term, payload=bytes(size))
        return Append(term=term, prev_index=0, prev_term=0, commit=0, entries=(entry,))

    known = Peers(SimpleNamespace(send=collect(main), send_bulk=collect(bulk)), "me:1", Log(StoredState()))
    known.record_advertised(OTHER, "other:1")
    small, large, heartbeat = (
        append(1, 1),
        append(1, SHARED_CONNECTION_BYTES),
        Heartbeat(term=1, commit=0, round=1),
    )
    for message in (small, large, heartbeat, small, append(2, 1)):
        known.enqueue(OTHER, message)
    known.flush()
    assert (main, bulk) == ([small, heartbeat, append(2, 1)], [large, small])

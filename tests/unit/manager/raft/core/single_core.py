"""A test harness that feeds events to one Raft core, collects its effects, and controls disk writes."""

from manager.raft.core.configuration import Configuration, Member, MemberId
from manager.raft.core.core import Core
from manager.raft.core.effects import (
    Effect,
    Persist,
    Send,
)
from manager.raft.core.entries import Command, ConfigurationEntry, Entry, HardState, StoredState
from manager.raft.core.events import (
    Event,
    Persisted,
    Received,
    Tick,
)
from manager.raft.core.messages import (
    Appended,
    Message,
    PreVoteReply,
    VoteReply,
)
from manager.raft.core.state import Leader, Settings

A, B, C = MemberId("a"), MemberId("b"), MemberId("c")
THREE = Configuration(members=tuple(Member(id=name, address=name) for name in (A, B, C)))
FOUNDING = ConfigurationEntry(index=1, term=1, configuration=THREE)
SETTINGS = Settings(
    heartbeat_ticks=1,
    election_ticks=4,
    max_append_bytes=200,
    max_inflight_appends=2,
    max_entry_bytes=100,
    max_uncommitted_bytes=500,
)


def commands(first: int, *terms: int) -> tuple[Entry, ...]:
    return tuple(Command(index=first + at, term=term, payload=b"x") for at, term in enumerate(terms))


class Bench:
    """A core named a whose disk is as fast as asked: `write` lets it finish all it was ordered."""

    def __init__(self, *entries: Entry, term: int = 1, vote: MemberId | None = None, commit: int = 1) -> None:
        stored = StoredState(
            hard=HardState(term=term, vote=vote), entries=(FOUNDING, *entries), commit=commit
        )
        self.core = Core(A, stored=stored, randrange=lambda _: 0, settings=SETTINGS)
        self.effects: list[Effect] = self.core.step_all(())

    def step(self, *events: Event) -> list[Effect]:
        self.effects = self.core.step_all(events)
        return self.effects

    def hear(self, sender: MemberId, message: Message) -> list[Effect]:
        return self.step(Received(sender=sender, message=message))

    def write(self) -> list[Effect]:
        pending = self.core.state._pending_writes
        return self.step(Persisted(ticket=pending[-1][0])) if pending else []

    def of[E: Effect](self, kind: type[E]) -> list[E]:
        return [effect for effect in self.effects if isinstance(effect, kind)]

    def said(self) -> list[Message]:
        """What leaves at once."""
        return [send.message for send in self.of(Send)]

    def held(self) -> list[Message]:
        """What leaves once the disk is done."""
        return [send.message for persist in self.of(Persist) for send in persist.release]

    def elected(self) -> Bench:
        """It leads the next term; its first entry is durable on a and b."""
        for _ in range(4):
            self.step(Tick())
        self.hear(B, PreVoteReply(term=self.core.state.term + 1, granted=True))
        self.write()
        self.hear(B, VoteReply(term=self.core.state.term, granted=True))
        assert isinstance(self.core.state.role, Leader)
        self.write()
        self.hear(B, Appended(term=self.core.state.term, match=self.core.state.log.last_index))
        return self

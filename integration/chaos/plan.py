"""Draws a seed's features and rounds. No I/O.

Each seed enables a random subset of the operations and faults (swarm testing), so that the enabled ones meet
often. Faults favor one node per round for the same reason. A seed fixes the plan but not the timing, so a
failure may take several runs to reproduce.
"""

import enum
from collections.abc import Iterator, Sequence
from random import Random
from typing import NamedTuple


class Fault(enum.StrEnum):
    KILL_DAEMON = "kill-daemon"
    RESTART_DAEMON = "restart-daemon"
    PAUSE_DAEMON = "pause-daemon"
    PARTITION = "partition"
    ONE_WAY_PARTITION = "one-way-partition"
    REBOOT = "reboot"
    HANG_ENGINE = "hang-engine"
    KILL_ENGINE = "kill-engine"
    FULL_DISK = "full-disk"
    SLOW_LINK = "slow-link"


class Target(enum.StrEnum):
    """Resolved to nodes when the fault begins."""

    LEADER = "leader"
    PRIMARY = "primary"
    """The node that held the ledger's volume when the round began."""
    ANY = "any"
    ALL = "all"


class RoundKind(enum.StrEnum):
    FAULTS = "faults"
    """Operations and overlapping faults."""
    OUTAGE = "outage"
    """Like FAULTS, but the ledger's node is also gone for long enough to fail over."""
    CALM = "calm"
    """Only operations, so no request may fail and the disruption budget is exact."""
    BLIPS = "blips"
    """Only faults of up to `_BLIP_SECONDS`, one at a time, so no container may be replaced."""


class PlannedFault(NamedTuple):
    fault: Fault
    target: Target
    start: float
    end: float
    """Seconds since the start of the round."""


class Round(NamedTuple):
    kind: RoundKind
    seconds: float
    faults: Sequence[PlannedFault]
    seed: int


class Features(NamedTuple):
    operations: Sequence[str]
    faults: Sequence[Fault]


_RESTARTING = (Fault.KILL_DAEMON, Fault.RESTART_DAEMON, Fault.REBOOT, Fault.FULL_DISK)
_BLIPS = (
    Fault.KILL_DAEMON,
    Fault.RESTART_DAEMON,
    Fault.PAUSE_DAEMON,
    Fault.PARTITION,
    Fault.ONE_WAY_PARTITION,
)
_BLIP_SECONDS = 12
_OUTAGE_SECONDS = 95
"""Long enough to detect the loss and wait for the shortest `--failover-after`, which is a minute."""


def draw_features(seed: int, operations: Sequence[str], *, restarts: bool) -> Features:
    """Choose about two thirds of the operations and faults. A run without restarts keeps all that it can."""
    if not restarts:
        return Features(operations, [fault for fault in Fault if fault not in _RESTARTING])
    rng = Random(f"{seed}/features")
    return Features(
        sorted(rng.sample(operations, rng.randint(len(operations) // 2, len(operations) * 5 // 6))),
        sorted(rng.sample(list(Fault), rng.randint(4, len(Fault) - 1))),
    )


def draw_rounds(seed: int, features: Features) -> Iterator[Round]:
    """Yield rounds forever. Each series of six has every kind, in random order."""
    rng = Random(f"{seed}/rounds")
    while True:
        kinds = [*RoundKind, RoundKind.FAULTS, RoundKind.FAULTS]
        rng.shuffle(kinds)
        for kind in kinds:
            yield _draw_round(kind, features.faults, rng)


def _draw_round(kind: RoundKind, enabled: Sequence[Fault], rng: Random) -> Round:
    seconds = _OUTAGE_SECONDS + 10 if kind is RoundKind.OUTAGE else rng.uniform(30, 50)
    faults = []
    if kind is RoundKind.BLIPS:
        seconds, blips = 1, [fault for fault in enabled if fault in _BLIPS] or [Fault.PAUSE_DAEMON]
        for fault in (Fault.PAUSE_DAEMON, Fault.PARTITION, rng.choice(blips)):
            target = rng.choice((Target.LEADER, Target.LEADER, Target.ANY, Target.ALL))
            # A daemon needs some of the time to start again.
            length = rng.uniform(0.5, 4) if fault in _RESTARTING else min(_BLIP_SECONDS, rng.uniform(2, 20))
            faults.append(PlannedFault(fault, target, seconds, seconds + length))
            seconds += length + 8  # the node reconnects before the next fault
    elif kind is not RoundKind.CALM:
        for _ in range(rng.randint(2, 5)):
            (target,) = rng.choices(list(Target), weights=(6, 6, 6, 1))
            start = rng.uniform(0, seconds - 5)
            end = min(seconds, start + rng.choice((rng.uniform(1, 6), rng.uniform(10, 35))))
            faults.append(PlannedFault(rng.choice(enabled), target, start, end))
    if kind is RoundKind.OUTAGE:
        fault = rng.choice([Fault.PARTITION, *(fault for fault in enabled if fault is Fault.REBOOT)])
        faults.append(PlannedFault(fault, Target.PRIMARY, seconds - _OUTAGE_SECONDS, seconds))
        if Fault.HANG_ENGINE in enabled and rng.random() < 0.5:
            faults.append(PlannedFault(Fault.HANG_ENGINE, Target.PRIMARY, rng.uniform(0, 15), seconds))
    return Round(kind, seconds, sorted(faults, key=lambda fault: fault.start), rng.getrandbits(32))

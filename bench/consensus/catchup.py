"""Benchmark a follower catching up on 100,000 entries under load: duration and impact on write latency.

    python -m bench.consensus.catchup [--rounds 3] [--entries 100000]

Three members run as separate processes, with real fsyncs and gRPC over mutual TLS. One follower is killed and
stays down until the entries it needs have been compacted. After restarting, it receives the leader's snapshot
and the remaining log. Eight proposers on the leader write continuously, as in the baseline. Writes
bench/results/catchup.json.
"""

import argparse
import asyncio
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from bench.report import Measurement, publish_results
from testkit.consensus.raft_rig import MemberGroup, MemberProcess, members

PROPOSERS, ENTRY_SIZE = 8, 256
BASELINE_DURATION = 4.0
"""Seconds of load before the failure, used as the latency baseline."""
SAMPLE_WINDOW = 0.5
"""Seconds of load per latency report from the leader. Repeated until the follower has caught up."""
MAX_LAG_ENTRIES = 500
"""Lag at which a follower counts as caught up. Under load, some entries are always in flight."""


class RoundResult(NamedTuple):
    steady_p99_ms: float
    during_p99_ms: float
    took_s: float
    missed: int


def p99(latencies: list[float]) -> float:
    return sorted(latencies)[int(len(latencies) * 0.99)]


async def run_write_load(leader: MemberProcess, *, seconds: float, proposers: int = PROPOSERS) -> list[float]:
    latencies: list[float] = await leader.tell(
        "latencies", proposers=proposers, seconds=seconds, size=ENTRY_SIZE, timeout=seconds + 30
    )
    return latencies


async def fetch_last_index(member: MemberProcess) -> int:
    index: int = (await member.tell("status"))["last_index"]
    return index


async def run_round(group: MemberGroup, entries: int) -> RoundResult:
    leader = await group.leader()
    follower = next(member for member in group.members if member is not leader)
    steady = await run_write_load(leader, seconds=BASELINE_DURATION)
    follower_index = await fetch_last_index(follower)
    await follower.kill()
    while (missed := await fetch_last_index(leader) - follower_index) < entries:
        await run_write_load(leader, seconds=SAMPLE_WINDOW, proposers=64)
    catch_up_task = asyncio.ensure_future(measure_catch_up(leader, follower))
    during: list[float] = []
    while not catch_up_task.done():
        during += await run_write_load(leader, seconds=SAMPLE_WINDOW)
    elapsed = await catch_up_task
    snapshot_index = (await follower.tell("status"))["snapshot_index"]
    if snapshot_index <= follower_index or (await group.leader()) is not leader:
        raise RuntimeError(
            f"that was no snapshot (index {snapshot_index}, it had {follower_index}), or the leader changed"
        )
    return RoundResult(p99(steady), p99(during), elapsed, missed)


async def measure_catch_up(leader: MemberProcess, follower: MemberProcess) -> float:
    """Start the follower and return the seconds until it is within MAX_LAG_ENTRIES of the commit index."""
    start = time.monotonic()
    await follower.start()
    while True:
        commit: int = (await leader.tell("status"))["commit"]
        if (await follower.tell("status"))["applied"] >= commit - MAX_LAG_ENTRIES:
            return time.monotonic() - start
        await asyncio.sleep(0.05)


async def measure(rounds: int, entries: int) -> list[RoundResult]:
    results: list[RoundResult] = []
    with tempfile.TemporaryDirectory(prefix="shoal-bench-catchup-", dir="/var/tmp") as directory:
        async with members(Path(directory), link="grpc", count=3) as group:
            for number in range(1, rounds + 1):
                results.append(await run_round(group, entries))
                print(
                    f"{number}: "
                    + ", ".join(f"{name} {value:.4g}" for name, value in results[-1]._asdict().items()),
                    flush=True,
                )
    return results


def build_metrics(results: list[RoundResult]) -> list[Measurement]:
    return [
        Measurement("catchup.steady_p99_ms", "ms", [result.steady_p99_ms for result in results]),
        Measurement("catchup.during_p99_ms", "ms", [result.during_p99_ms for result in results]),
        Measurement(
            "catchup.p99_ratio",
            "",
            [result.during_p99_ms / result.steady_p99_ms for result in results],
            target="<= 3",
        ),
        Measurement("catchup.level_after_s", "s", [result.took_s for result in results]),
        Measurement("catchup.missed_entries", "", [result.missed for result in results]),
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--entries", type=int, default=100_000)
    args = parser.parse_args()
    publish_results("catchup", build_metrics(asyncio.run(measure(args.rounds, args.entries))))


if __name__ == "__main__":
    main()

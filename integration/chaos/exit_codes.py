"""Checks the exit code of an update of `web` against the versions that its visitors see."""

import time
from collections.abc import Sequence, Set

from integration.chaos import workloads
from integration.chaos.history import Invariant
from integration.chaos.user import Result
from integration.chaos.world import World
from integration.rollouts.observer import Observer, get_propagation_time
from testkit.waits import scale_for_load


def find_disagreement(code: int | None, version: str, during: Set[str], after: Set[str] | None) -> str:
    """Compare an exit code with the responses since the command started, and with those after it ended.

    `after` is None in a round with faults, which can end the command or the service at any time, or cut off
    a node with an old task.
    """
    if code == 0 and version not in during:
        return f"exit code 0, but no visitor saw {version}"
    if after is not None and code is None:
        return f"the command did not end, and visitors see {sorted(after)}"
    if after is not None and (code == 0) != (after == {version}):
        return f"exit code {code} for {version}, but visitors see {sorted(after)}"
    return ""


def release_web(world: World, bad_flags: Sequence[str] = (), *, node: str = "", is_calm: bool) -> Result:
    """Update `web`, which responds with its hostname, and wait for the outcome."""
    version, start = f"v{next(world.versions)}", time.monotonic()
    result = world.user.run(
        *("service", "update", "--no-resolve-image", "--update-canary", "0", "--hostname", version),
        *(bad_flags or workloads.GOOD_FLAGS),
        "web",
        node=node,
        timeout=max(120, scale_for_load(60)) if is_calm else 30,
    )
    if is_calm or result.code == 0:
        observer = Observer(world.traffic)
        after = observer.watch(time.monotonic() + get_propagation_time())
        world.history.counts["exit code"] += 1
        during = observer.get_responses(start)
        if disagreement := find_disagreement(result.code, version, during, after if is_calm else None):
            world.history.report(Invariant.ACCURATE_EXIT_CODE, disagreement)
    return result

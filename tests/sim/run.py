"""Runs simulations in parallel, and shrinks each failure to a script file.

python -m tests.sim.run --seeds 2000                 seeds 0 to 1999 of the cluster simulation
python -m tests.sim.run --first 7 --trace            every event of seed 7
python -m tests.sim.run --replay FILE --trace        every event of a saved script
python -m tests.sim.run raft                         the Raft core alone, with finer faults
python -m tests.sim.run recovery                     recoveries, with and without an operator
"""

import argparse
import os
import sys
import time
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from contextlib import nullcontext
from functools import partial
from pathlib import Path

from tests.sim import raft_world
from tests.sim.mutants import MUTANTS, inject
from tests.sim.recovery_scenario import simulate_recovery
from tests.sim.return_scenario import simulate_return
from tests.sim.script import BLIPS, COPIES, PINS, SERVING, THEMES, Script, generate_script
from tests.sim.shrink import shrink
from tests.sim.simulation import simulate

RAFT_TICKS = 400.0
PROGRESS_INTERVAL = 200
FAILURE_DIRECTORY = Path("build/sim")
say = partial(print, flush=True)


def format_replay_hint(kind, seed):
    return f"to replay it, run: python -m tests.sim.run {kind} --first {seed} --trace"


def get_invariant(error):
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return getattr(error, "invariant", type(error).__name__)


def find_violation(script):
    try:
        simulate(script)
    except Exception as error:  # noqa: BLE001 - any exception is a finding
        return error
    return None


def run_once(options, seed, output=None):
    """Return the run's event counts."""
    if options.kind == "raft":
        checks = raft_world.simulate(seed, length=RAFT_TICKS).checks
        return {"terms": len(checks.leaders), "writes": len(checks.acknowledged), "reads": checks.reads}
    if options.kind == "recovery":
        return simulate_recovery(seed, output).counts + simulate_return(seed, output).counts
    world = simulate(load_script(options, seed), output)
    if output is not None:
        output(f"digest {world.final_digest}")
    return world.counts


def load_script(options, seed):
    return (
        Script.parse(options.replay.read_text()) if options.replay else generate_script(seed, options.theme)
    )


def run_seed(options, seed):
    """Return the event counts, and a report if the seed failed."""
    with inject(options.mutant) if options.mutant else nullcontext():
        try:
            return run_once(options, seed, say if options.trace else None), ""
        except Exception as error:  # noqa: BLE001 - any exception is a finding
            details = (
                traceback.format_exc() if options.trace or not hasattr(error, "invariant") else f"{error}\n"
            )
            if options.kind != "cluster" or options.trace or options.no_shrink:
                return {}, f"seed {seed} failed: {details}"
            return {}, f"seed {seed} failed: {details}{save_failure(load_script(options, seed), error, seed)}"


def save_failure(script, error, seed):
    invariant = get_invariant(error)
    script = shrink(script, lambda candidate: get_invariant(find_violation(candidate)) == invariant)
    summary = str(find_violation(script)).partition("\n")[0]
    path = FAILURE_DIRECTORY / f"{seed}.txt"
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"# {summary}\n{script}")
    return f"{path.read_text()}To replay it, run: python -m tests.sim.run --replay {path} --trace\n"


def parse_arguments():
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("kind", nargs="?", choices=("cluster", "raft", "recovery"), default="cluster")
    parser.add_argument("--first", type=int, default=0, help="first seed")
    parser.add_argument("--seeds", type=int, default=1, help="number of seeds")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="number of processes")
    parser.add_argument(
        "--theme", choices=(*THEMES, BLIPS, COPIES, PINS, SERVING), help="use this theme for every seed"
    )
    parser.add_argument("--mutant", choices=MUTANTS, help="inject this bug")
    parser.add_argument("--replay", type=Path, help="run this script instead of a seed")
    parser.add_argument("--trace", action="store_true", help="print every event")
    parser.add_argument("--keep-going", action="store_true", help="continue after a failure")
    parser.add_argument("--no-shrink", action="store_true", help="only report failures")
    return parser.parse_args()


def main():
    options, started_at = parse_arguments(), time.monotonic()
    seeds, totals, failures = range(options.first, options.first + options.seeds), Counter(), 0
    with ProcessPoolExecutor(options.jobs) as pool:
        results = (pool.map if min(options.jobs, len(seeds)) > 1 else map)(partial(run_seed, options), seeds)
        for seed, (counts, report) in zip(seeds, results, strict=True):
            totals.update(counts)
            failures += bool(report)
            say(report, end="")
            if report and not options.keep_going:
                pool.shutdown(cancel_futures=True)
                return 1
            if (seed + 1) % PROGRESS_INTERVAL == 0:
                say(
                    f"{failures} failures in {time.monotonic() - started_at:.0f} s. To resume: --first {seed + 1}"
                )
    if len(seeds) > 1 or options.trace:
        say("".join(f"{count:12,} {event}\n" for event, count in sorted(totals.items())), end="")
    say(
        f"{options.kind}: {len(seeds) - failures} of {len(seeds)} seeds passed in {time.monotonic() - started_at:.0f} s"
    )
    return int(failures > 0)


if __name__ == "__main__":
    # The product iterates over sets of IDs, so exact replays need a fixed string hash.
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.execve(sys.executable, sys.orig_argv, {**os.environ, "PYTHONHASHSEED": "0"})
    sys.exit(main())

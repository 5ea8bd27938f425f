"""Command line of a chaos run. Exits with 1 if an invariant was violated."""

import argparse
import os
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path
from random import SystemRandom

from integration.chaos import kernel_state, workloads
from integration.chaos.growth import UNITS, find_growth
from integration.chaos.healing import NotConverged
from integration.chaos.history import History, Invariant
from integration.chaos.ledger import count_exercised
from integration.chaos.machines import MachineCluster
from integration.chaos.operations import OPERATIONS
from integration.chaos.plan import draw_features
from integration.chaos.run import Run
from integration.chaos.world import World
from testkit.cluster_rig import REPOSITORY
from testkit.engine_choice import is_containerd
from testkit.netlab import engine_skip_reason

_MEASURED_SHOALD = ("-P", "-m", "integration.chaos.measured_daemon")
_UNITS = {"s": 1, "m": 60, "h": 3600}


def parse_duration(text: str) -> float:
    if text[-1:] not in _UNITS:
        raise argparse.ArgumentTypeError("expected a duration such as 90s, 10m or 2h")
    return float(text[:-1]) * _UNITS[text[-1]]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="integration.chaos", description="Run random operations and faults."
    )
    parser.add_argument("--seed", type=int, default=SystemRandom().randrange(10**6))
    parser.add_argument("--duration", type=parse_duration, default="10m", help="time to start new rounds for")
    parser.add_argument("--workers", type=int, default=1, help="nodes besides the three managers")
    parser.add_argument(
        "--no-restarts", action="store_true", help="keep the daemons running, and fail if they grow"
    )
    return parser.parse_args()


def print_summary(run: Run, world: World) -> None:
    counts = world.history.counts
    operations = [
        f"{name} {counts[f'accepted {name}']}/{counts[f'operation {name}']}"
        for name in OPERATIONS
        if counts[f"operation {name}"]
    ]
    faults = [
        f"{key.split()[1]} {count}" for key, count in sorted(counts.items()) if key.startswith("fault ")
    ]
    records = sum(event.kind == "ack" for event in world.witness.events)
    matches = sum(kernel_state.read_comparisons(daemon)[0] for daemon in world.cluster.daemons.values())
    exercised = ", ".join(f"{count} {name}" for name, count in count_exercised(world.witness.events).items())
    world.history.record(
        f"{len(run.healing_times)} rounds; the longest healing took {max(run.healing_times, default=0):.0f} s\n"
        f"operations (accepted/tried): {', '.join(operations)}\n"
        f"faults: {', '.join(faults)}\n"
        f"acknowledged: {records} ledger records, {len(world.etcd.acknowledged)} etcd keys, "
        f"{counts['store write']} store writes\n"
        f"{len(world.traffic.answered)} of {len(world.traffic.samples)} HTTP requests answered; "
        f"{counts['exit code']} exit codes checked; "
        f"{counts['failover']} failovers; {counts['restore']} restores; {counts['remedy']} remedies\n"
        f"the kernel matched the full computation before {matches} resyncs\n"
        f"ledgers: {exercised}, {counts['budgeted stop']} stops checked against the budget",
        show=True,
    )


def check_growth(run: Run, history: History) -> None:
    for name, checkpoints in run.usage.items():
        for unit, values in zip(UNITS, zip(*checkpoints, strict=True), strict=True):
            history.record(f"{name}, {unit}: {' '.join(f'{value:g}' for value in values)}", show=True)
        for growth in find_growth(checkpoints):
            history.report(Invariant.NO_GROWTH, f"{name}: {growth}")


def main() -> int:
    arguments = parse_arguments()
    if reason := "needs dockerd" if is_containerd() else engine_skip_reason():
        sys.exit(f"A chaos run {reason}.")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.environ.update(GOGC="400", GOMAXPROCS="1")  # the engines then use less processor time
    output = REPOSITORY / "build" / "chaos" / f"{time.strftime('%Y%m%d-%H%M%S')}-seed-{arguments.seed}"
    output.mkdir(parents=True)
    history = History(output)
    features = draw_features(arguments.seed, list(OPERATIONS), restarts=not arguments.no_restarts)
    history.record(
        f"seed {arguments.seed}, history in {output}\n"
        f"operations: {', '.join(features.operations)}\nfaults: {', '.join(features.faults)}",
        show=True,
    )
    directory = Path(tempfile.mkdtemp(prefix="chaos-"))
    cluster = MachineCluster(
        directory,
        program=_MEASURED_SHOALD if arguments.no_restarts else kernel_state.PROGRAM,
        without_live_restore="m1",
    )
    with cluster:
        archive = workloads.build_image(directory)
        cluster.bring_up(managers=3, workers=arguments.workers, archive=archive, image=workloads.IMAGE)
        assert cluster.daemons["m1"].engine("info", "--format", "{{.LiveRestoreEnabled}}").strip() == "false"
        world = World(cluster, history)
        run, is_complete = Run(world, arguments.seed, features), False
        try:
            run.run(arguments.duration, measure=arguments.no_restarts)
            is_complete = True
        except NotConverged:
            history.record("the run cannot continue", show=True)
        finally:
            run.check_history()
            print_summary(run, world)
            if arguments.no_restarts:
                check_growth(run, history)
            if history.violations or not is_complete:
                run.save_state("end")
    if not history.violations:
        shutil.rmtree(output)
        print(f"PASSED: seed {arguments.seed}")
        return 0
    broken = ", ".join(sorted({violation.invariant for violation in history.violations}))
    print(f"FAILED: seed {arguments.seed} violated {broken}. The history and logs are in {output}")
    return 1


if __name__ == "__main__":
    sys.exit(main())

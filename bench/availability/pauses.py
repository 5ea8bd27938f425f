"""Benchmark what a short pause of a node costs, and how soon services recover from its death.

    make bench-pauses                              three managers and a worker, about eight minutes
    python -m bench.availability.pauses --source DIRECTORY      another checkout, for comparison

The cluster has the default settings. The worker and the leader each have their daemon paused, their link cut,
and finally both. See `testkit.pause_drill` for the services. Writes bench/results/pauses.json.
"""

import argparse
import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from bench.report import Measurement, print_results, publish_results
from testkit.cluster_rig import REPOSITORY, Cluster
from testkit.images import busybox_archive
from testkit.pause_drill import PauseDrill

PAUSE = 12.0
TARGETS = {
    "pause_replaced_tasks": "0",
    "pause_failed_requests": "0",
    "link_cut_replaced_tasks": "0",
    "traffic_moved_s": "<= 4",
    "web_task_back_s": "<= 6",
    "other_task_back_s": "<= 25",
}


def start_drill(cluster: Cluster, role: str) -> tuple[PauseDrill, str]:
    """Return a drill for the worker or the current leader, and the node to which its tasks can move."""
    leader = cluster.leader()
    manager = next(daemon for daemon in cluster.daemons.values() if daemon is not leader)
    return PauseDrill(cluster, manager, leader if role == "leader" else cluster.daemons["w1"]), manager.name


def measure(cluster: Cluster, role: str) -> Iterator[tuple[str, float]]:
    drill, _ = start_drill(cluster, role)
    with drill.visiting() as visits:
        with drill.paused():
            time.sleep(PAUSE)
        yield "pause_replaced_tasks", len(drill.wait_for_recovery())
    yield "pause_failed_requests", sum(not visit.node for visit in visits)
    drill.remove()

    drill, _ = start_drill(cluster, role)
    with drill.unplugged():
        time.sleep(PAUSE)
    yield "link_cut_replaced_tasks", len(drill.wait_for_recovery())
    drill.remove()

    drill, spare = start_drill(cluster, role)
    with drill.unplugged(), drill.paused(), drill.visiting(timeout=0.2) as visits:
        start = time.monotonic()
        for service in ("web", "data"):
            drill.wait_for_answer(service, cluster.daemons[spare])
        time.sleep(1)
    failed = [visit.at for visit in visits if visit.service == "spread" and not visit.node]
    yield "traffic_moved_s", max(failed, default=start) - start
    for name, service in (("web_task_back_s", "web"), ("other_task_back_s", "data")):
        yield name, min(visit.at for visit in visits if visit.service == service and visit.node) - start
    drill.wait_for_recovery()
    drill.remove()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, help="rounds to run instead of three; no results are saved")
    parser.add_argument("--source", type=Path, help="checkout to measure; no results are saved")
    args = parser.parse_args()
    samples = defaultdict[tuple[str, str], list[float]](list)
    directory = Path(tempfile.mkdtemp(prefix="shoal-pauses-"))
    with Cluster("pauses", directory, network="10.94.1", source=args.source or REPOSITORY) as cluster:
        cluster.bring_up(managers=3, workers=1, archive=busybox_archive(directory))
        for role in ("worker", "leader") * (args.rounds or 3):
            for name, value in measure(cluster, role):
                print(f"{role} {name}: {value:.3g}", flush=True)
                samples[role, name].append(value)
    shutil.rmtree(directory, ignore_errors=True)
    report = print_results if args.rounds or args.source else publish_results
    report(
        "pauses",
        [
            Measurement(f"pauses.{role}_{name}", "s" * name.endswith("_s"), values, target=TARGETS[name])
            for (role, name), values in samples.items()
        ],
    )


if __name__ == "__main__":
    main()

"""Benchmark a node's CPU time for one endpoint change, and for one node that joins, in clusters of several shapes.

    make bench-endpoints                                     all shapes
    python -m bench.network.endpoints medium --kind affinity --kind ipv6
    python -m bench.network.endpoints medium --kind each             each kind of service in turn

The time covers decoding, the kernel, the state file, the change monitor and the helper processes, such as the DNS
server. Each change is one of the four that replace a task on another node. Every service publishes a port, and
the node runs three tasks. `bench.resources.speed` compares the same shapes with the last release.
"""

import argparse
import statistics
import tempfile
from collections.abc import Collection
from pathlib import Path

from bench.network.simulated_cluster import KINDS, LOCAL_TASKS, Shape, measured_node, one_machine
from bench.report import Measurement, print_results, publish_partial_results
from shoal_common.rpc import loop
from testkit.plane_rig import Machines

SHAPES = {
    "medium": Shape(nodes=90, services=1, replicas=270),
    "large-12": Shape(nodes=12, services=1, replicas=36),
    "large-800": Shape(nodes=800, services=1, replicas=2400),
    "many-12": Shape(nodes=12, services=12, replicas=10),
    "many-800": Shape(nodes=800, services=800, replicas=10),
    "join": Shape(nodes=1000, services=1000, replicas=10),
}
REPLACEMENTS, JOINS, _BATCHES = 30, 10, 5


async def measure_shape(
    hosts: Machines,
    name: str,
    *,
    kinds: Collection[str] = (),
    local_tasks: int = LOCAL_TASKS,
    replacements: int = REPLACEMENTS,
) -> list[float]:
    """Return the CPU milliseconds per change, with one sample for each batch of changes."""
    async with measured_node(hosts, SHAPES[name]._replace(kinds=kinds, local_tasks=local_tasks)) as measured:
        step, steps = (measured.leader.replace_task, replacements)
        if name == "join":
            step, steps = measured.leader.add_node, JOINS
        await measured.receive(step())  # The first change fills the caches.
        batches = [
            [message for _ in range(max(1, steps // _BATCHES)) for message in step()] for _ in range(_BATCHES)
        ]
        return [await measured.measure_milliseconds(batch) for batch in batches]


async def bench(hosts: Machines, options: argparse.Namespace) -> list[Measurement]:
    variants = [(), *((kind,) for kind in KINDS)] if "each" in options.kind else [tuple(options.kind)]
    results = []
    for name in options.shapes or SHAPES:
        for kinds in variants:
            samples = await measure_shape(
                hosts, name, kinds=kinds, local_tasks=options.local_tasks, replacements=options.replacements
            )
            results.append(Measurement(".".join(("endpoints", name, *kinds)), "ms", samples))
            print(f"{results[-1].metric}: {statistics.median(samples):.2f} ms", flush=True)
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("shapes", nargs="*", help=f"any of {', '.join(SHAPES)} (default: all)")
    parser.add_argument("--kind", action="append", default=[], choices=(*KINDS, "each"))
    parser.add_argument("--local-tasks", type=int, default=LOCAL_TASKS)
    parser.add_argument("--replacements", type=int, default=REPLACEMENTS)
    parser.add_argument("--no-save", action="store_true")
    options = parser.parse_args()
    if unknown := set(options.shapes) - SHAPES.keys():
        parser.error(f"unknown shapes: {', '.join(sorted(unknown))}")
    with (
        tempfile.TemporaryDirectory(prefix="shoal-endpoints-", ignore_cleanup_errors=True) as directory,
        one_machine(Path(directory)) as hosts,
    ):
        results = loop.run(bench(hosts, options))
    should_save = not options.no_save and options.local_tasks == LOCAL_TASKS
    (publish_partial_results if should_save else print_results)("endpoints", results)


if __name__ == "__main__":
    main()

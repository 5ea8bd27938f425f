"""A node's CPU time for an endpoint change and for a new node, in the shapes of `bench.network.endpoints`."""

from pathlib import Path
from statistics import median

from bench.network.endpoints import SHAPES, measure_shape
from bench.network.simulated_cluster import one_machine
from bench.resources.costs import Row
from shoal_common.rpc import loop

ROWS = (
    Row(10, "change", "CPU per endpoint change, 90 nodes and 270 replicas", "ms", "ratio <= 1.1"),
    Row(20, "change_large", "The same at 800 nodes against 12, one large service", "x", "<= 2"),
    Row(21, "change_many", "The same at 800 nodes against 12, many small services", "x", "<= 2"),
    Row(30, "join", "CPU per node when one node joins 1,000", "ms", "ratio <= 1.1"),
)
ROUNDS = 2


def measure(directory: Path) -> dict[str, float]:
    with one_machine(directory) as hosts:
        cost = {name: median(loop.run(measure_shape(hosts, name))) for name in SHAPES}
    return {
        "change": cost["medium"],
        "change_large": cost["large-800"] / cost["large-12"],
        "change_many": cost["many-800"] / cost["many-12"],
        "join": cost["join"],
    }

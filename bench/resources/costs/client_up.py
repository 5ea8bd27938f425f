"""How the client's CPU time for a project's first `up` grows with its services."""

import json
import resource
import sys
from pathlib import Path

from bench.daemon_costs import use_compiled_modules
from bench.resources.costs import Row
from testkit.cluster_rig import Cluster, Daemon
from testkit.commands import run
from testkit.images import busybox_archive

ROWS = (
    Row(90, "up_growth", "Client CPU of `up`, 3,000 services against 300", "x", "<= 12"),
    Row(91, "up_3000", "Client CPU of `up` with 3,000 services", "s", ""),
)
ROUNDS = 1
IMAGE = "localhost/shoal-bench"
SERVICES_PER_NETWORK = 100


def measure_up(manager: Daemon, directory: Path, size: int) -> float:
    settings = {"image": IMAGE, "pull_policy": "never", "deploy": {"replicas": 0}}
    services = {
        f"s{number}": {**settings, "networks": [f"n{number // SERVICES_PER_NETWORK}"]}
        for number in range(size)
    }
    networks: dict[str, object] = {f"n{number}": {} for number in range(size // SERVICES_PER_NETWORK + 1)}
    file = directory / f"size{size}/compose.yaml"
    file.parent.mkdir()
    file.write_text(json.dumps({"services": services, "networks": networks}, indent=1))
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    run(
        (sys.executable, "-P", "-m", "shoal.cli.main", "-H", manager.url, "up", "-d", "-f", str(file)),
        timeout=1800,
    )
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before


def measure(directory: Path) -> dict[str, float]:
    use_compiled_modules()
    with Cluster("costup", directory) as cluster:
        archive = busybox_archive(directory)
        manager = cluster.bring_up(managers=1, workers=0, archive=archive, image=IMAGE)
        _warm_up, small, large = (measure_up(manager, directory, size) for size in (1, 300, 3000))
    return {"up_growth": large / small, "up_3000": large}

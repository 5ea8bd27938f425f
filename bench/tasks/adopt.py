"""Benchmark adoption and rollback of a Docker Swarm with three nodes and 30 tasks, and task freeze time.

    python -m bench.tasks.adopt

The three hosts each run dockerd and shoald, and share this machine's cores. Writes bench/results/adopt.json.
"""

import re
import tempfile
import time
from pathlib import Path

from bench.report import Measurement, publish_results, wait_for_idle_cpu
from testkit.adoption_rig import AdoptionLab
from testkit.api_client import get
from testkit.waits import wait_until

REPLICAS = {"web": 12, "api": 12, "work": 6}


def main() -> None:
    wait_for_idle_cpu()
    with (
        tempfile.TemporaryDirectory(prefix="shoal-adopt-") as directory,
        AdoptionLab("bench", Path(directory)) as lab,
    ):
        lab.run_docker("network", "create", "-d", "overlay", "front")
        for name, replicas in REPLICAS.items():
            publish_args = ("--publish", "8080:80") if name == "web" else ()
            create_args = (
                "service",
                "create",
                "-d",
                "--no-resolve-image",
                "--stop-grace-period",
                "1s",
                "--network",
                "front",
                *publish_args,
            )
            lab.run_docker(
                *create_args,
                "--name",
                name,
                "--replicas",
                str(replicas),
                "lab",
                "httpd",
                "-f",
                "-p",
                "80",
                "-h",
                "/etc",
            )
        socket = lab.engines["n1"].socket

        def are_all_running() -> bool:
            services = get(socket, "/services?status=true")
            running: int = sum(service["ServiceStatus"]["RunningTasks"] for service in services)
            return running == sum(REPLICAS.values())

        wait_until(are_all_running, what="all tasks run")
        start = time.monotonic()
        output = lab.adopt("run")
        adopted_at = time.monotonic()
        lab.adopt("undo", "-y")
        rolled_back_at = time.monotonic()
    freeze_durations = [
        float(seconds)
        for seconds in re.findall(r": migrated .*frozen for ([\d.]+) s\)$", output, re.MULTILINE)
    ]
    publish_results(
        "adopt",
        [
            Measurement("adopt.still_s", "s", freeze_durations, target="< 10"),
            Measurement("adopt.run_s", "s", [adopted_at - start], target="< 60"),
            Measurement("adopt.undo_s", "s", [rolled_back_at - adopted_at]),
        ],
    )


if __name__ == "__main__":
    main()

"""Check that memory, open files and disk use level off over many deployments and task replacements.

    python -m bench.resources.leaks [--deployments 10000] [--no-save]

A leader, a follower and a worker run as real processes with the in-memory engine.
Of every ten deployments, eight replace the tasks of a permanent stack, one fails and is rolled back, and one
creates a preview stack under a new name, which is then removed. Another service keeps crashing.

The daemons are measured at rest, and judged by the growth check of the chaos tests. The exit status is 1 if
one of them grew. Writes bench/results/leaks.json.
"""

import argparse
import json
import math
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from functools import partial
from multiprocessing.pool import ThreadPool
from pathlib import Path
from statistics import median
from typing import Any

import msgspec

from bench.consensus.growth import read_disk_usage_mib
from bench.report import Measurement, print_results, save_results
from integration.chaos.checkpoints import measure_daemon
from integration.chaos.growth import INTERVALS, LIMITS
from integration.chaos.memory_daemon import IMAGE
from manager.queries.lifecycle.working_version import PROBATION_PERIOD
from node_agent.process.memory import RELEASE_INTERVAL
from shoal.deploy.manifest import Policies
from shoal.deploy.plan import ApplyRequest
from shoal.deploy.removal import STACK_OBJECT_KINDS
from shoal.deploy.render import StackFiles, render_stack
from shoal_common.api.stacks.deployments import DeploymentOptions
from stack_specs.names import NAMESPACE_LABEL
from testkit.api_client import filtered, send_request
from testkit.cluster_rig import Cluster, Daemon
from testkit.waits import wait_until

PROGRAM = ("-P", "-m", "integration.chaos.memory_daemon")
ROLES = ("leader", "follower", "worker")
REPLICAS = (71,) * 7 + (1,) * 35
"""The size of each client's permanent stack.

With this many, revision numbers stay below 257. Python shares smaller integers, so passing that number would
add thousands of allocations once.
"""
REST_SECONDS = PROBATION_PERIOD + RELEASE_INTERVAL
MEASURES = (
    ("resident", "MiB", LIMITS.resident),
    ("malloc", "MiB", LIMITS.malloc),
    ("blocks", "", LIMITS.blocks),
    ("open_files", "", LIMITS.files),
    ("disk", "MiB", 2),
    ("disk_entries", "", 50),
)
"""Name, unit and allowed increase."""
Checkpoint = Sequence[Sequence[float]]
"""Values by role and measure."""


def build_request(stack: str, release: int, *, command: str, replicas: int) -> bytes:
    """Only previews have an overlay network, and only small stacks have files, to save CPU time."""
    update = {
        "parallelism": 1 if command == "fail" else 0,
        "monitor": "100ms",
        "order": "start-first" if release % 2 else "stop-first",
    }
    web: dict[str, object] = {
        "image": IMAGE,
        "command": [command, str(release)],
        "deploy": {"replicas": replicas, "update_config": update, "rollback_config": update},
    }
    file: dict[str, object] = {"services": {"web": web}}
    if replicas == 1:
        web |= {"secrets": ["token"], "configs": ["settings"]}
        file |= {"secrets": {"token": {"file": "token"}}, "configs": {"settings": {"file": "settings"}}}
    if command == "log":
        web["ports"] = ["80"]
    else:
        web["networks"], file["networks"] = ["host"], {"host": {"external": True}}

    def read(path: str) -> bytes:
        return (json.dumps(file) if path.endswith(".yml") else f"{path} {release}").encode()

    policies = Policies(resolve_image="never", rotate=True)
    options = DeploymentOptions(rollback_on_failure=True)
    manifest = render_stack(stack, StackFiles(["stack.yml"], read, "/"), {}, policies, options)
    return msgspec.json.encode(ApplyRequest(manifest=manifest, idempotency_key=f"{stack}-{release}"))


class Client:
    """Deploys one permanent stack and its previews through one manager, and checks every outcome."""

    def __init__(self, manager: Daemon, stack: str, replicas: int) -> None:
        self._manager, self._stack, self._replicas = manager, stack, replicas
        self._tasks: set[str] = set()
        self.deployments = self.replacements = 0

    def run(self, deployments: int) -> None:
        for _ in range(deployments):
            self.deployments += 1
            if self.deployments % 10 == 2:
                preview = f"{self._stack}-pr{self.deployments}"
                self._expect(preview, self._deploy(preview, "log"), "successful")
                self._remove(preview)
            elif self.deployments % 10 == 4:
                revision = self._deploy(self._stack, "fail")
                self._expect(self._stack, revision, "failed")
                self._expect(self._stack, revision + 1, "successful")
            else:
                self._expect(self._stack, self._deploy(self._stack, "serve"), "successful")
                tasks = {
                    task["ID"] for task in self._manager.wait_running(f"{self._stack}_web", self._replicas)
                }
                self.replacements += len(self._tasks - tasks)
                self._tasks = tasks

    def _request(self, method: str, path: str, body: bytes | None = None) -> Any:
        response = send_request(self._manager, method, path, body)
        if response.status >= 300:
            raise RuntimeError(f"{method} {path}: {response.status} {response.message}")
        return response.body

    def _deploy(self, stack: str, command: str) -> int:
        replicas = self._replicas if stack == self._stack else 1
        request = build_request(stack, self.deployments, command=command, replicas=replicas)
        return int(self._request("POST", f"/shoal/stacks/{stack}/deployments", request)["Revision"])

    def _expect(self, stack: str, revision: int, state: str) -> None:
        path = f"/shoal/stacks/{stack}/deployments/{revision}"
        wait_until(lambda: self._manager.get(path)["State"] == state, what=f"{path} is {state}", every=1.0)

    def _remove(self, stack: str) -> None:
        self._request("DELETE", f"/shoal/stacks/{stack}/file")
        for kind in STACK_OBJECT_KINDS:
            for item in self._manager.get(filtered(f"/{kind}s", label=[f"{NAMESPACE_LABEL}={stack}"])):
                path = f"/{kind}s/{item.get('ID') or item['Id']}"
                wait_until(partial(self._try_remove, path), what=f"{path} is removed", every=0.3)

    def _try_remove(self, path: str) -> bool:
        return send_request(self._manager, "DELETE", path).status < 300


def measure_at_rest(daemon: Daemon) -> Sequence[float]:
    """Disk use covers the state and runtime directories."""
    directories = (daemon.folder / "data", daemon.folder / "run")
    usage = map(min, zip(*(measure_daemon(daemon) for _ in range(3)), strict=True))
    entries = sum(1 for directory in directories for _ in directory.rglob("*"))
    return (*usage, round(sum(map(read_disk_usage_mib, directories)), 1), entries)


def compare_checkpoints(checkpoints: Sequence[Checkpoint]) -> Iterator[tuple[Measurement, bool]]:
    """Yield the second half of each series with the first half as its baseline, and whether it grew."""
    for role, rows in zip(ROLES, zip(*checkpoints, strict=True), strict=True):
        for (name, unit, limit), values in zip(MEASURES, zip(*rows, strict=True), strict=True):
            early, late = values[: INTERVALS // 2], values[INTERVALS // 2 :]
            row = Measurement(f"leaks.{role}_{name}", unit, late, early, target=f"<= peer + {limit}")
            yield row, median(late) - median(early) > limit


def run(cluster: Cluster, deployments: int) -> list[tuple[Measurement, bool]]:
    leader = cluster.bring_up(managers=2, workers=1)
    daemons = list(cluster.daemons.values())
    leader.shoal("swarm", "update", "--keep-logs", "10MB")
    leader.shoal("swarm", "update", "--task-history-limit", "2")
    leader.shoal(
        *("service", "create", "--name", "crashing", "--detach", "--no-resolve-image"),
        *("--restart-delay", "100ms", IMAGE, "crash", "log"),
    )
    clients = [Client(daemons[number % 2], f"app{number}", size) for number, size in enumerate(REPLICAS)]
    # Whole cycles of ten, so that every checkpoint finds the stacks in the same state.
    per_client = 10 * math.ceil(deployments / (10 * len(clients) * INTERVALS))
    checkpoints = []
    for _ in range(INTERVALS):
        leader.shoal("service", "scale", "--detach", "crashing=3")
        with ThreadPool(len(clients)) as pool:  # unlike an executor, it does not wait after an error
            list(pool.imap_unordered(partial(Client.run, deployments=per_client), clients))
        leader.shoal("service", "scale", "--detach", "crashing=0")
        time.sleep(REST_SECONDS)
        checkpoints.append([measure_at_rest(daemon) for daemon in daemons])
        print(sum(client.deployments for client in clients), "deployments:", *checkpoints[-1], flush=True)
    # A new term would free whatever the leader's controllers had accumulated.
    elections = sum(daemon.log.read_text().count("became leader") for daemon in daemons)
    return [
        (Measurement("leaks.deployments", "", [sum(client.deployments for client in clients)]), False),
        (Measurement("leaks.replacements", "", [sum(client.replacements for client in clients)]), False),
        (Measurement("leaks.elections", "", [elections], target="1"), elections != 1),
        *compare_checkpoints(checkpoints),
    ]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--deployments", type=int, default=10_000)
    parser.add_argument("--no-save", action="store_true")
    options = parser.parse_args()
    if options.deployments < 1:
        parser.error("--deployments must be positive")
    with (
        tempfile.TemporaryDirectory(prefix="shoal-leaks-") as directory,
        Cluster("leaks", Path(directory), program=PROGRAM) as cluster,
    ):
        results = run(cluster, options.deployments)
    print_results("leaks", [row for row, _ in results])
    if not options.no_save:
        save_results("leaks", [row for row, _ in results])
    if failed := [row.metric for row, has_failed in results if has_failed]:
        print(f"over the limit: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())

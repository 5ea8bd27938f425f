"""What large services cost the leader: CPU time per task, the longest stall, memory, and elections. Needs root.

The managers are real daemons, and the workers are simulated, over real connections.

    service      creates, updates, rolls back, drains, scales and removes a service with a full task history
    job          runs a job with as many completions as --replicas
    port         publishes a port of a running service
    throttled    updates for a minute, with three managers at a tenth of a core each
    complete     updates every replica, with three managers

The last two depend on elapsed time, so they need an idle machine.
"""

import argparse
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

from bench.cpu_accounting import limit_cpu
from bench.report import Measurement, publish_partial_results
from bench.scalability.rollout_cluster import RolloutCluster, probe, rollout_cluster, wait_for
from testkit.cluster_rig import REPOSITORY

SCENARIOS = {
    "service": (1, 100, [100, 1_000, 10_000]),
    "job": (1, 100, [100, 1_000, 10_000]),
    "port": (1, 200, [2_000]),
    "throttled": (3, 20, [3_000]),
    "complete": (3, 1_000, [10_000]),
}
"""The default managers, workers and replicas."""
STEPS = ("update", "guarded", "rollback", "canary", "drain", "scale", "idle", "remove")
PORT = {"Ports": [{"TargetPort": 80, "PublishedPort": 8080}]}
STEP_SECONDS = 0.1


class Run:
    def __init__(self, cluster: RolloutCluster, options: argparse.Namespace, title: str, size: int) -> None:
        self._cluster, self._options, self._title, self._size = cluster, options, title, size
        self.results: list[Measurement] = []
        before = cluster.read("cpu")
        time.sleep(4)
        self._idle_rate = (cluster.read("cpu") - before) / 4

    def _record(self, metric: str, unit: str, value: float) -> None:
        self.results.append(Measurement(f"{self._title}: {metric}", unit, [value]))
        print(f"{self._title}: {metric}: {value:.0f} {unit}", flush=True)

    @contextmanager
    def _measure(self, name: str, *, per: str = "") -> Iterator[None]:
        """Record the longest stall, and the CPU time above idle for each task that reaches the state `per`."""
        cluster = self._cluster
        probe(cluster.leader, "reset", self._options.profile)
        cpu, count, start = cluster.read("cpu"), cluster.read_workers()[per], time.monotonic()
        yield
        if per:
            used = cluster.read("cpu") - cpu - self._idle_rate * (time.monotonic() - start)
            self._record(f"{name}, CPU per task", "ms", 1000 * used / (cluster.read_workers()[per] - count))
        self._record(f"{name}, stall", "ms", 1000 * cluster.read("stall"))
        for title, samples in probe(cluster.leader, "read_profile").items() if self._options.profile else ():
            print(
                f"  {title}:", ", ".join(f"{function} {number}" for function, number in samples), flush=True
            )

    def _fill(self, *, is_attached: bool, **fields: object) -> None:
        self._cluster.set_step(0)
        with self._measure("create"):
            self._cluster.create({"Replicated": {"Replicas": self._size}}, is_attached=is_attached, **fields)
            wait_for(lambda: self._cluster.read("running") >= self._size)
            self._cluster.settle()
        self._cluster.set_step(STEP_SECONDS)

    def _record_memory(self, name: str) -> None:
        probe(self._cluster.leader, "release_memory")
        pages = int(Path(f"/proc/{self._cluster.leader.pid}/statm").read_text().split()[1])
        self._record(name, "MiB", pages * os.sysconf("SC_PAGE_SIZE") / 2**20)

    def _roll(self, name: str, *, query: str = "", **fields: object) -> None:
        with self._measure(f"start of {name}"), self._cluster.expecting(4):
            self._cluster.update(is_release=not query, query=query, **fields)
        with self._measure(name, per="running"), self._cluster.expecting(self._options.tasks):
            pass

    def _take_step(self, step: str) -> None:
        cluster, size = self._cluster, self._size
        match step:
            case "update":
                self._roll(
                    step, UpdateConfig={"Parallelism": 1, "FailureAction": "pause", "Order": "stop-first"}
                )
            case "guarded":
                self._roll(
                    "update that can roll back",
                    UpdateConfig={"Parallelism": 1, "FailureAction": "rollback", "Order": "start-first"},
                )
            case "rollback":
                self._roll(step, query="&rollback=previous")
            case "canary":
                with self._measure(step, per="running"), cluster.expecting(size // 10):
                    cluster.update(is_release=True, Labels={"io.shoal.update-canary": "10%"})
            case "drain":
                node = cluster.call("GET", "/nodes/host-0")
                with self._measure(step), cluster.expecting(size // cluster.read_workers()["connected"] // 2):
                    cluster.call(
                        "POST",
                        f"/nodes/host-0/update?version={node['Version']['Index']}",
                        node["Spec"] | {"Availability": "drain"},
                    )
                    time.sleep(3)
            case "scale":
                with self._measure("scale to half"):
                    cluster.update(Mode={"Replicated": {"Replicas": size // 2}})
                    wait_for(lambda: cluster.read("running") <= 0.56 * size)
            case "idle":
                with self._measure("resync"):
                    time.sleep(31)
            case "remove":
                with self._measure(step):
                    cluster.call("DELETE", "/services/web")
                    wait_for(lambda: not cluster.read("tasks"))
            case _:
                raise ValueError(f"unknown step {step}")

    def service(self) -> None:
        self._fill(is_attached=True, EndpointSpec=PORT)
        self._record_memory("memory")
        probe(self._cluster.leader, "add_history")
        self._cluster.settle()
        self._record_memory("memory with history")
        for step in self._options.steps:
            self._take_step(step)

    def job(self) -> None:
        cluster = self._cluster
        with self._measure("first completions"), cluster.expecting(self._size, "complete"):
            cluster.create({"ReplicatedJob": {"MaxConcurrent": 50, "TotalCompletions": 100_000}})
        with cluster.expecting(100, "complete"):
            cluster.set_step(2)
        with self._measure("completion", per="complete"), cluster.expecting(100, "complete"):
            pass

    def port(self) -> None:
        cluster = self._cluster
        self._fill(is_attached=True)
        with self._measure("publish"), cluster.expecting(cluster.read_workers()["connected"], "updates"):
            cluster.update(EndpointSpec=PORT)
            time.sleep(10)

    @contextmanager
    def _count_terms(self) -> Iterator[None]:
        cluster = self._cluster
        cluster.find_leader()
        term, started = cluster.read("term"), cluster.read_workers()["running"]
        with self._measure("update"):
            yield
            self._record("tasks replaced", "tasks", cluster.read_workers()["running"] - started)
        self._record("new terms", "terms", cluster.read("term") - term)

    def throttled(self) -> None:
        self._fill(is_attached=self._options.network)
        with ExitStack() as limits:
            for manager in self._cluster.managers:
                limits.enter_context(limit_cpu(manager.pid, 0.1))
            time.sleep(20)
            with self._count_terms():
                self._cluster.update(is_release=True)
                time.sleep(60)

    def complete(self) -> None:
        cluster = self._cluster
        self._fill(is_attached=self._options.network)
        start = time.monotonic()
        with self._count_terms():
            with cluster.expecting(self._size):
                cluster.update(is_release=True, UpdateConfig={"Parallelism": self._options.parallelism})
            wait_for(
                lambda: cluster.call("GET", "/services/web")["UpdateStatus"]["State"] == "completed",
                interval=2,
            )
        self._record("duration", "s", time.monotonic() - start)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("scenario", nargs="?", choices=SCENARIOS, help="default: all")
    parser.add_argument("--source", type=Path, default=REPOSITORY, help="the checkout that the managers run")
    parser.add_argument("--nodes", type=int)
    parser.add_argument("--replicas", type=int, nargs="+")
    parser.add_argument("--steps", nargs="*", choices=STEPS, default=STEPS, help="of `service`")
    parser.add_argument("--tasks", type=int, default=20, help="replacements to average over")
    parser.add_argument("--parallelism", type=int, default=100, help="of `complete`")
    parser.add_argument(
        "--network", action="store_true", help="use an overlay network with three managers too"
    )
    parser.add_argument("--heartbeat", default="", help="a longer period, such as 60s, for a busy machine")
    parser.add_argument("--profile", action="store_true", help="print where the leader spends its time")
    parser.add_argument("--no-save", action="store_true", help="leave bench/results alone, as --source does")
    options, results = parser.parse_args(), []
    for name in [options.scenario] if options.scenario else SCENARIOS:
        managers, nodes, sizes = SCENARIOS[name]
        nodes = options.nodes or nodes
        for size in options.replicas or sizes:
            with rollout_cluster(
                options.source.resolve(), managers=managers, nodes=nodes, heartbeat=options.heartbeat
            ) as cluster:
                run = Run(cluster, options, f"{name}, {size} on {nodes}", size)
                getattr(run, name)()
                results += run.results
    if options.source == REPOSITORY and not options.no_save:
        publish_partial_results("rollouts", results)


if __name__ == "__main__":
    main()

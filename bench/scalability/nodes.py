"""Benchmark a cluster of real daemons, each with its own containerd, containers and data plane.

    python -m bench.scalability.nodes [--nodes 50] [--idle 600] [--profile] [--no-save]

Three nodes are managers. One service runs three tasks per node on one overlay network. The cluster is measured
while idle at two sizes, and then goes through a rolling update, the loss of its leader's daemon, and the loss
of a tenth of its nodes. A worker's usage includes its helper processes, but not its engine or containers.

Results are printed and saved after each phase, and the run continues after a phase fails. The daemons' logs and
any profiles are kept in build/nodes/. The exit status is 1 if a phase failed or a daemon had a fault.

All nodes share one machine, so the managers get CPU priority. The cluster has the default settings.
"""

import argparse
import os
import pstats
import re
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from bench.cpu_accounting import BenchmarkCgroup, temporary_cgroup
from bench.report import Measurement, print_results, read_cpu_ticks, save_results
from testkit import api_client, engine_choice, profiled_daemon
from testkit.cluster_rig import REPOSITORY, SHOALD, Cluster, Daemon
from testkit.images import busybox_archive
from testkit.netlab import run_parallel
from testkit.traffic import Traffic
from testkit.waits import wait_until

MANAGERS, TASKS_PER_NODE, PORT = 3, 3, 8080
MAX_NODES = 150
"""The lab has one /24, which also holds the client."""
BATCH_SIZE = 10
MANAGER_NICENESS = -20
TIMEOUT = 600.0
IMAGE = "localhost/web"
OUTPUT = REPOSITORY / "build" / "nodes"
_ELECTION, _NODE_DOWN = r"became leader", r"node .* is down"
_FAULTS = r"Traceback|never retrieved|Fatal Python error"
_DISCONNECTIONS = (
    r"being disconnected for|no response from any manager|has no leader|manager .* is unreachable"
)
"""Expected only after the leader is killed, and on the lost nodes."""


def say(*words: object) -> None:
    print(time.strftime("%X"), *words, flush=True)


def _prioritize(pid: int, niceness: int = MANAGER_NICENESS) -> None:
    for thread in Path(f"/proc/{pid}/task").iterdir():
        with suppress(ProcessLookupError):
            os.setpriority(os.PRIO_PROCESS, int(thread.name), niceness)
    with suppress(FileNotFoundError):  # Some kernels divide CPU time among sessions first.
        Path(f"/proc/{pid}/autogroup").write_text(str(niceness))


class Run:
    def __init__(
        self, cluster: Cluster, cgroups: tuple[BenchmarkCgroup, BenchmarkCgroup], options: argparse.Namespace
    ) -> None:
        self.cluster, self.options = cluster, options
        self.worker_cgroup, self.manager_cgroup = cgroups
        self.archive = busybox_archive(cluster.folder)
        self.manager = cluster.bring_up(managers=MANAGERS, workers=0, archive=self.archive, image=IMAGE)
        self.managers, self.workers = [*cluster.daemons.values()], list[Daemon]()
        self.manager_cgroup.add_processes(manager.pid for manager in self.managers)
        self.replicas = 0
        self.baseline = 0.0, 0.0
        self.faults: list[str] = []
        self._ended: set[Daemon] = set()
        """The daemons that were killed on purpose, or whose death was already reported."""
        self._scanned_lines: Counter[Daemon] = Counter()
        for pid in (os.getpid(), *(manager.pid for manager in self.managers)):
            _prioritize(pid)
        self.manager.shoal("network", "create", "--driver", "overlay", "--subnet", "10.64.0.0/22", "app")
        self.manager.shoal(
            *("service", "create", "--name", "web", "--detach", "--replicas", "0", "--no-resolve-image"),
            *("--network", "app", "--publish", f"{PORT}:80", "--stop-signal", "SIGKILL"),
            *(IMAGE, "httpd", "-f", "-h", "/etc"),
        )

    # -- observation -----------------------------------------------------------------------------------------
    def check_daemons(self) -> None:
        """Report the daemons that have died, and the faults and disconnections in the new lines of all logs."""
        faults, disconnections = list[str](), list[str]()
        for daemon in self.cluster.daemons.values():
            if not daemon.is_up and daemon not in self._ended:
                self._ended.add(daemon)
                status = daemon.process and daemon.process.poll()
                faults.append(f"{daemon.name} exited with status {status}:\n{daemon.tail()}")
            lines = daemon.log.read_text(errors="replace").splitlines() if daemon.log.exists() else []
            for line in lines[self._scanned_lines[daemon] :]:
                if re.search(_FAULTS, line):
                    faults.append(f"{daemon.name}: {line}")
                elif re.search(_DISCONNECTIONS, line):
                    disconnections.append(f"{daemon.name}: {line}")
            self._scanned_lines[daemon] = len(lines)
        self.faults += faults
        for kind, found in (("faults", faults), ("disconnections", disconnections)):
            if found:
                say("\n    ".join((f"{len(found)} {kind}, starting with:", *found[:10])))

    def count_events(self, pattern: str, daemons: Sequence[Daemon] = ()) -> int:
        """Count the matches in the logs of these daemons, or else of the managers."""
        logs = (daemon.log.read_text(errors="replace") for daemon in daemons or self.managers)
        return sum(len(re.findall(pattern, log)) for log in logs)

    def _read_cpu_seconds(self) -> tuple[float, float, float]:
        """Return the CPU time of the workers, the managers, and everything else on the machine."""
        workers, managers = self.worker_cgroup.read_cpu_seconds(), self.manager_cgroup.read_cpu_seconds()
        total, idle = read_cpu_ticks()
        return workers, managers, (total - idle) / os.sysconf("SC_CLK_TCK") - workers - managers

    def _measure_cores(self, phase: str, start: float, before: Sequence[float]) -> list[Measurement]:
        seconds, after = time.monotonic() - start, self._read_cpu_seconds()
        return [
            Measurement(f"nodes.{phase}_cores_{name}", "cores", [(after[index] - before[index]) / seconds])
            for index, name in enumerate(("workers", "managers", "others"))
        ]

    def _get_service(self) -> Any:
        """Unlike the list of tasks, this costs the managers almost nothing."""
        return self.manager.get("/services?status=true")[0]

    @contextmanager
    def _profiling(self) -> Iterator[None]:
        profiled = (
            {"leader": self.cluster.leader(), "worker": self.workers[1]} if self.options.profile else {}
        )
        for daemon in profiled.values():
            _prioritize(daemon.pid)
            os.kill(daemon.pid, signal.SIGUSR1)
        yield
        for name, daemon in profiled.items():
            os.kill(daemon.pid, signal.SIGUSR1)
            wait_until((path := profiled_daemon.get_profile_path(daemon.pid)).exists, what="the profile")
            profile = pstats.Stats(str(shutil.move(path, OUTPUT / f"{name}.prof")))
            profile.sort_stats("tottime").print_stats(25).sort_stats("cumtime").print_stats(50)

    # -- growth ----------------------------------------------------------------------------------------------
    def _wait_until_calm(self) -> None:
        """Wait until the workers' CPU use stops falling, because they have applied the last changes."""
        previous = float("inf")
        for _ in range(20):
            before = self.worker_cgroup.read_cpu_seconds()
            time.sleep(3)
            if (used := self.worker_cgroup.read_cpu_seconds() - before) >= 0.9 * previous:
                return
            previous = used

    def grow(self, nodes: int) -> None:
        """Add nodes, and then their tasks, in batches."""
        self._wait_until_calm()
        while missing := min(BATCH_SIZE, nodes - len(self.cluster.daemons)):
            batch = [self.cluster.add(f"w{len(self.workers) + number + 1}") for number in range(missing)]
            run_parallel(self._start_worker, batch)
            run_parallel(lambda worker: self.cluster.join(worker, self.manager, "worker"), batch)
            self.workers += batch
            say(len(self.cluster.daemons), "nodes")
        while self.replicas < TASKS_PER_NODE * nodes:
            self.replicas = min(self.replicas + TASKS_PER_NODE * BATCH_SIZE, TASKS_PER_NODE * nodes)
            self.manager.shoal("service", "scale", "--detach", f"web={self.replicas}")
            wait_until(
                lambda: self._get_service()["ServiceStatus"]["RunningTasks"] >= self.replicas,
                what=f"{self.replicas} tasks run",
                seconds=TIMEOUT,
                every=0.5,
            )
            say(self.replicas, "tasks")
            self.check_daemons()

    def _start_worker(self, worker: Daemon) -> None:
        os.setpriority(os.PRIO_PROCESS, 0, 0)  # The worker inherits the priority of this thread.
        worker.start(wait=False)
        self.worker_cgroup.add_processes([worker.pid])
        worker.wait_ready()
        worker.import_image(IMAGE, self.archive, "ENV PATH=/bin")

    # -- phases ----------------------------------------------------------------------------------------------
    def measure_worker(self, seconds: float) -> tuple[float, float]:
        """Return the average idle worker's percentage of a core, and its memory in MiB."""
        before = self.worker_cgroup.read_cpu_seconds()
        time.sleep(seconds)
        cpu = 100 * (self.worker_cgroup.read_cpu_seconds() - before) / seconds
        # The proportional size would fall as more daemons share the same libraries.
        return cpu / len(self.workers), self.worker_cgroup.read_memory_mib("Rss") / len(self.workers)

    def bring_up(self) -> None:
        self.grow(self.options.baseline_nodes)
        self._wait_until_calm()
        self.baseline = self.measure_worker(min(self.options.idle, 60))
        self.grow(self.options.nodes)

    def idle(self) -> Iterator[Measurement]:
        self._wait_until_calm()
        elections, downs = self.count_events(_ELECTION), self.count_events(_NODE_DOWN)
        assert elections, "the log no longer shows elections"
        start, before = time.monotonic(), self._read_cpu_seconds()
        cpu, memory = self.measure_worker(self.options.idle)
        yield from self._measure_cores("idle", start, before)
        yield Measurement("nodes.idle_elections", "", [self.count_events(_ELECTION) - elections], target="0")
        yield Measurement("nodes.idle_marked_down", "", [self.count_events(_NODE_DOWN) - downs], target="0")
        yield Measurement("nodes.worker_cpu", "%", [cpu], [self.baseline[0]], target="ratio <= 1.2")
        yield Measurement("nodes.worker_memory", "MiB", [memory], [self.baseline[1]], target="ratio <= 1.3")

    def update(self) -> Iterator[Measurement]:
        """The duration includes the monitor period of the last task. At the time limit, report the progress."""
        self._wait_until_calm()
        addresses = [self.manager.address, self.workers[0].address, self.workers[-1].address]
        parallelism = self.options.parallelism or max(2, self.replicas // 10)
        old_tasks = {task["ID"] for task in self.manager.tasks("web")}
        traffic = Traffic(
            self.cluster.client(), addresses, port=PORT, target="/hostname", keep_alive_clients=0, pause=0.1
        )

        def count_replaced() -> int:
            return sum(task["ID"] not in old_tasks for task in self.manager.tasks("web"))

        with self._profiling(), traffic:
            start, before = time.monotonic(), self._read_cpu_seconds()
            flags = ("--force", "--detach", "--no-resolve-image", "--update-parallelism", str(parallelism))
            self.manager.shoal("service", "update", *flags, "web")
            state, polls = "updating", 0
            while state == "updating" and time.monotonic() - start < TIMEOUT:
                time.sleep(1)
                state, polls = self._get_service().get("UpdateStatus", {}).get("State", state), polls + 1
                if polls % 20 == 0:
                    say(count_replaced(), "tasks replaced,", len(traffic.failures), "requests failed")
            seconds, cores = time.monotonic() - start, self._measure_cores("update", start, before)
        yield from cores
        yield Measurement("nodes.update_parallelism", "", [parallelism])
        yield Measurement("nodes.update", "s", [seconds])
        yield Measurement(
            "nodes.update_rate", "tasks/min", [60 * count_replaced() / seconds], target=">= 100"
        )
        yield Measurement("nodes.update_requests", "", [len(traffic.samples)])
        yield Measurement("nodes.update_failed_requests", "", [len(traffic.failures)], target="0")
        for sample in traffic.failures[:10]:
            say(f"a request through {sample.via} failed after {sample.at - start:.1f} s: {sample.failed}")
        assert state == "completed", f"the update is {state}"

    def kill_leader(self) -> Iterator[Measurement]:
        """Like systemd, start the daemon again."""
        before = self._list_containers()
        self._wait_until_calm()
        leader = self.cluster.leader()
        self.manager = next(manager for manager in self.managers if manager is not leader)

        def write() -> bool:
            config = {"Name": f"probe-{time.monotonic_ns()}", "Data": "eA=="}
            return api_client.send_request(self.manager, "POST", "/configs/create", config).status == 201

        start = time.monotonic()
        leader.kill()
        wait_until(write, what="a write succeeds", every=0.01)
        yield Measurement("nodes.writes_resume", "s", [time.monotonic() - start], target="<= 1")
        leader.start(wait=False)
        _prioritize(leader.pid)
        leader.wait_ready()
        time.sleep(25)  # a node that failed to reconnect loses its tasks only after a grace period
        yield Measurement("nodes.failover_restarts", "", [len(before - self._list_containers())], target="0")

    def _list_containers(self) -> set[str]:
        daemons = self.cluster.daemons.values()
        return {" ".join(line.split()) for daemon in daemons for line in daemon.running().splitlines()}

    def lose_nodes(self) -> Iterator[Measurement]:
        self._wait_until_calm()
        lost = self.workers[: max(1, len(self.cluster.daemons) // 10)]
        node_ids = frozenset(self.manager.get(f"/nodes/{worker.name}")["ID"] for worker in lost)
        downs, start = self.count_events(_NODE_DOWN), time.monotonic()
        self._ended.update(lost)
        for worker in lost:
            self.cluster.lab.unplug(worker.name)
            worker.kill()
        wait_until(
            lambda: (
                sum(task["NodeID"] not in node_ids for task in self.manager.tasks("web")) == self.replicas
            ),
            what=f"{self.replicas} tasks run on the other nodes",
            seconds=TIMEOUT,
            every=0.5,
        )
        yield Measurement("nodes.recovery_from_loss", "s", [time.monotonic() - start])
        others = self.count_events(_NODE_DOWN) - downs - len(lost)
        assert others >= 0, "the log no longer shows lost nodes"
        yield Measurement("nodes.loss_others_marked_down", "", [others], target="0")


def format_table(results: Sequence[Measurement]) -> str:
    """Return the manual's table, without the rows of any phase that failed."""
    values = {result.metric.removeprefix("nodes."): result for result in results}
    count = int(values["count"].value)
    cores = "workers {0.value:.2f}, managers {1.value:.2f}, engines and the rest {2.value:.2f}"
    usage = "{0.peer[0]:.3g} to {0.value:.3g}%s (ratio {0.ratio:.2f})"
    rows = (
        (
            "{0.value:g} idle seconds | {1.value:g} elections, and {2.value:g} nodes marked down",
            "idle idle_elections idle_marked_down",
        ),
        (
            "Rolling update, {0.value:g} tasks at a time | {1.value:.0f} tasks per minute, and {2.value:g} of {3.value:,g} requests failed",
            "update_parallelism update_rate update_failed_requests update_requests",
        ),
        (
            "Leader killed | Writes resumed after {0.value:.2f} s, and {1.value:g} containers restarted",
            "writes_resume failover_restarts",
        ),
        (
            f"{max(1, count // 10)} nodes lost at once | All tasks ran again after {{0.value:.0f}} s",
            "recovery_from_loss",
        ),
        (
            f"Idle CPU per worker, from {{1.peer[0]}} to {count} nodes | {usage % '% of a core'}",
            "worker_cpu count",
        ),
        (f"Resident memory per worker, with its helper processes | {usage % ' MiB'}", "worker_memory"),
        (
            f"Cores in use while idle | {cores.capitalize()}",
            "idle_cores_workers idle_cores_managers idle_cores_others",
        ),
        (
            f"Cores in use during the update | {cores.capitalize()}",
            "update_cores_workers update_cores_managers update_cores_others",
        ),
    )
    lines = [
        f"| With {TASKS_PER_NODE * count} tasks on one overlay network | Result of one run |",
        "|---|---|",
    ]
    for row, metrics in rows:
        if values.keys() >= set(metrics.split()):
            lines.append(f"| {row.format(*(values[metric] for metric in metrics.split()))} |")
    return "\n".join(lines)


def run_phases(run: Run, results: list[Measurement]) -> None:
    run.bring_up()
    for phase in (run.idle, run.update, run.kill_leader, run.lose_nodes):
        say("phase", phase.__name__)
        try:
            for result in phase():
                results.append(result)
                say(result.metric, *(f"{value:.5g}" for value in (*result.ours, *result.peer)), result.unit)
        except Exception as error:  # noqa: BLE001 - the later phases are worth the time that the cluster took
            traceback.print_exc()
            run.faults.append(f"phase {phase.__name__} failed: {error}")
        run.check_daemons()
        if not run.options.no_save and not run.options.profile:
            save_results("nodes", results)


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--nodes", type=int, default=50)
    parser.add_argument("--baseline-nodes", type=int, default=10)
    parser.add_argument("--idle", type=float, default=600, help="seconds; at most 60 for the baseline")
    parser.add_argument(
        "--parallelism", type=int, default=0, help="of the update (default: a tenth of the tasks)"
    )
    parser.add_argument(
        "--profile",
        action="store_true",
        help="profile the leader and a worker during the update, and save no results",
    )
    parser.add_argument("--no-save", action="store_true")
    options = parser.parse_args()
    options.baseline_nodes = min(options.baseline_nodes, options.nodes)
    if not MANAGERS + 1 < options.baseline_nodes <= options.nodes <= MAX_NODES or options.idle <= 0:
        parser.error(f"both sizes must be from {MANAGERS + 2} to {MAX_NODES}, and --idle must be positive")
    # All namespaces share the kernel's neighbor table.
    needed = 2 * options.nodes**2
    if int(Path("/proc/sys/net/ipv4/neigh/default/gc_thresh3").read_text()) < needed:
        parser.error(f"first run: sysctl net.ipv4.neigh.default.gc_thresh3={needed}")
    return options


def _interrupt_once(*_: object) -> None:
    """Stop the run. A second signal must not cut the cleanup short, which would leave containers behind."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: None)
    raise KeyboardInterrupt


def main() -> int:
    options = parse_options()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, _interrupt_once)
    os.environ.update({engine_choice.VARIABLE: "containerd", "PYTHONFAULTHANDLER": "1"})
    shutil.rmtree(OUTPUT, ignore_errors=True)
    OUTPUT.mkdir(parents=True)
    results = [
        Measurement("nodes.count", "", [options.nodes], [options.baseline_nodes]),
        Measurement("nodes.idle", "s", [options.idle]),
    ]
    program = profiled_daemon.PROGRAM if options.profile else SHOALD
    with (
        tempfile.TemporaryDirectory(prefix="shoal-nodes-", ignore_cleanup_errors=True) as directory,
        temporary_cgroup("workers") as workers,
        temporary_cgroup("managers") as managers,
        Cluster("nodes", Path(directory), program=program) as cluster,
    ):
        run = Run(cluster, (workers, managers), options)
        try:
            run_phases(run, results)
        finally:
            _prioritize(os.getpid(), 0)  # The calling shell shares this session's priority.
            run.check_daemons()
            for daemon in cluster.daemons.values():
                with suppress(FileNotFoundError):
                    shutil.copy(daemon.log, OUTPUT / f"{daemon.name}.log")
            print_results("nodes", results)
            print(f"\n{format_table(results)}\n")
            say(f"{len(run.faults)} faults; the logs are in {OUTPUT}")
    return 1 if run.faults else 0


if __name__ == "__main__":
    sys.exit(main())

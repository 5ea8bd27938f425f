"""Alternates rounds of operations and faults with healing phases, and checks the invariants after each."""

import json
import os
import shutil
import threading
import time
from collections import defaultdict
from collections.abc import Sequence, Set
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext, suppress
from itertools import pairwise
from math import inf
from pathlib import Path
from random import Random

from integration.chaos import checkpoints, etcd, growth, kernel_state, leaks, sentinels, workloads
from integration.chaos.exit_codes import release_web
from integration.chaos.healing import Healing, wait_for_none
from integration.chaos.history import Invariant, format_time
from integration.chaos.ledger import check_budget, check_ledgers
from integration.chaos.operations import OPERATIONS, Operations
from integration.chaos.plan import Features, Round, RoundKind, Target, draw_rounds
from integration.chaos.world import World
from testkit.api_client import send_request
from testkit.consensus.histories import NamedObjectModel
from testkit.consensus.linearizability import check_linearizability
from testkit.host_state import TaskContainer, containers
from testkit.invariants import read_tracebacks, wait_equal
from testkit.recording_clients import Clients

_DISCONNECT_SECONDS = 10
"""How long a task with `--on-disconnect stop` keeps running without a leader."""
_RECONNECT_SECONDS = 3
_SAVED_PATHS = ("/nodes", "/services", "/tasks", "/shoal/volumes", "/shoal/status")


class Run:
    def __init__(self, world: World, seed: int, features: Features) -> None:
        self._world, self._history, self._user = world, world.history, world.user
        self._seed, self._features = seed, features
        self._has_etcd = "change-etcd" in features.operations
        self.usage: dict[str, list[growth.Usage]] = defaultdict(list)
        """Each daemon's usage at each checkpoint."""
        self.healing_times: list[float] = []

    def run(self, seconds: float, *, measure: bool = False) -> None:
        """Start rounds for this many seconds, then remove the services.

        With `measure`, take checkpoints between rounds. Their time does not count.
        """
        self._world.set_up()
        with self._world.traffic, self._world.observing(), ExitStack() as stack:
            if self._has_etcd:
                self._world.etcd.load_image()
                self._user.require(*self._world.etcd.prepare_deployment(0))
                stack.enter_context(self._world.etcd.writing())
            Healing(self._world).run()
            if measure:
                checkpoints.warm_up(self._world)
                self._take_checkpoint()
            self._enable_failover()
            elapsed, measured = 0.0, 0
            for number, planned in enumerate(draw_rounds(self._seed, self._features), 1):
                start = time.monotonic()
                self._history.record(f"round {number}: {planned.kind}, {planned.seconds:.0f} s", show=True)
                known = len(self._history.violations)
                self._run_round(planned)
                if len(self._history.violations) > known:
                    self.save_state(f"round-{number}")
                elapsed += time.monotonic() - start
                if measure and elapsed >= seconds * (measured + 1) / growth.INTERVALS:
                    self._take_checkpoint()
                    measured += 1
                if elapsed >= seconds:
                    break
            # Not every seed enables the `release` operation.
            for flags in (Random(self._seed).choice(workloads.BAD_FLAGS), ()):
                release_web(self._world, flags, is_calm=True)
            self._finish()

    def _take_checkpoint(self) -> None:
        for name, usage in checkpoints.measure_at_rest(self._world).items():
            self.usage[name].append(usage)
            values = ", ".join(f"{value:g} {unit}" for value, unit in zip(usage, growth.UNITS, strict=True))
            self._history.record(f"checkpoint of {name}: {values}", show=True)
        self._check_kernels()

    def _enable_failover(self) -> None:
        """Turn replication and fencing on. Operations rarely enable both, and often disable one."""
        if "replicate" in self._features.operations:
            self._user.require("service", "update", "--detach", "--on-disconnect", "stop", "db")
            self._user.require("volume", "replicate", "--every", "1m", "--failover-after", "1m", "data")
            Healing(self._world).run()

    # -- one round -------------------------------------------------------------------------------------------
    def _run_round(self, planned: Round) -> None:
        world, daemons = self._world, list(self._world.cluster.daemons.values())
        if planned.kind is RoundKind.OUTAGE:
            self._enable_failover()
        before, start, first_event = containers(daemons), time.monotonic(), len(world.witness.events)
        # A task that is replaced twice has left the history by the end of the round.
        fenced = self._list_fenced_tasks() if planned.kind is RoundKind.BLIPS else set()
        managers = [world.cluster.daemons[name] for name in self._user.managers]
        pause = 0.05 if planned.kind is RoundKind.BLIPS else 1
        with sentinels.watching(world) if planned.kind is RoundKind.BLIPS else nullcontext():
            with Clients(managers, seed=planned.seed, count=3, pause=pause) as clients:
                self._disturb(planned)
            world.injector.end_all()
        ended = time.monotonic()
        Healing(world).run()
        self.healing_times.append(time.monotonic() - ended)

        if planned.kind is RoundKind.BLIPS:
            self._check_blips_round(
                planned, start, before ^ containers(daemons), fenced | self._list_fenced_tasks()
            )
        if planned.kind is RoundKind.CALM:
            self._check_calm_round(start, first_event)
        self._check_kernels()
        self._check_store(clients)
        self._check_etcd()
        self._check_leaks()
        self.check_history()
        self._history.record(
            f"healed in {self.healing_times[-1]:.0f} s; load average {os.getloadavg()[0]:.1f}", show=True
        )

    def _disturb(self, planned: Round) -> None:
        """Inject the round's faults in this thread, while another runs its operations."""
        world, rng, stop = self._world, Random(f"{planned.seed}/faults"), threading.Event()
        names, waiting, start = list(world.cluster.machines), list(planned.faults), time.monotonic()
        primary = world.find_primary("db") or names[0]
        with ThreadPoolExecutor(1) as pool:
            operating = pool.submit(self._operate, planned, stop)
            try:
                while (elapsed := time.monotonic() - start) < planned.seconds:
                    while waiting and waiting[0].start <= elapsed:
                        fault = waiting.pop(0)
                        nodes = {
                            Target.LEADER: [world.leader],
                            Target.PRIMARY: [primary],
                            Target.ANY: [rng.choice(names)],
                            Target.ALL: names,
                        }[fault.target]
                        world.injector.begin(fault.fault, nodes, fault.end - fault.start, rng)
                    world.injector.reconcile()
                    time.sleep(0.2)
            finally:
                stop.set()
            operating.result()

    def _operate(self, planned: Round, stop: threading.Event) -> None:
        rng = Random(f"{planned.seed}/operations")
        operations = Operations(self._world, rng, is_calm=planned.kind is RoundKind.CALM)
        if planned.kind is RoundKind.CALM:
            # Without this, most calm rounds would stop no replica, and the budget would go unchecked.
            self._user.run("service", "update", "--detach", "--force", "kv")
        while planned.kind is not RoundKind.BLIPS and not stop.wait(rng.uniform(0, 4)):
            name = rng.choice(self._features.operations)
            if (result := OPERATIONS[name](operations)) is not None:
                self._history.counts[f"operation {name}"] += 1
                self._history.counts[f"accepted {name}"] += result.is_accepted

    # -- invariants ------------------------------------------------------------------------------------------
    def _list_fenced_tasks(self) -> set[str]:
        services = self._user.list_services().values()
        fenced = {one["ID"] for one in services if one.get("Shoal", {}).get("OnDisconnect") == "stop"}
        return {task["ID"] for task in self._user.get("/tasks") if task["ServiceID"] in fenced}

    def _check_blips_round(
        self, planned: Round, start: float, changed: Set[TaskContainer], fenced: Set[str]
    ) -> None:
        """Only `--on-disconnect stop` may act, and only if a node can have been without a leader for long."""
        times = [start, *(at for at in self._world.observed_at if at > start), time.monotonic()]
        gaps = [later - earlier for earlier, later in pairwise(times)]
        gaps += (fault.end - fault.start + _RECONNECT_SECONDS for fault in planned.faults)
        if (silence := max(gaps)) >= _DISCONNECT_SECONDS:
            self._history.record(f"a node had no leader for {silence:.0f} s, so fenced tasks may restart")
            changed = {container for container in changed if container.task not in fenced}
        if changed:
            self._history.report(Invariant.NO_NEEDLESS_RESTART, f"these containers changed: {changed}")

    def _check_calm_round(self, start: float, first_event: int) -> None:
        if failed := [sample for sample in self._world.traffic.between(start, inf) if sample.failed]:
            at = format_time(failed[0].at + time.time() - time.monotonic())
            detail = f"{len(failed)} requests failed without a fault, the first at {at}: {failed[0]}"
            self._history.report(Invariant.NO_DROPPED_REQUEST, detail)
        events = [
            one for one in self._world.witness.events[first_event:] if one.ledger in workloads.KV_LEDGERS
        ]
        self._history.counts["budgeted stop"] += sum(event.kind == "stop" for event in events)
        for violation in check_budget(events, workloads.KV_LEDGERS):
            self._history.report(*violation)

    def _check_store(self, clients: Clients) -> None:
        """Check the configs that the clients wrote during the round, then remove them."""
        managers = [self._world.cluster.daemons[name] for name in self._user.managers]
        try:
            wait_equal(managers)
        except AssertionError as error:
            self._history.report(Invariant.LINEARIZABILITY, str(error))
        if missing := clients.missing(managers[0]):
            self._history.report(Invariant.DURABILITY, f"acknowledged configs are missing: {sorted(missing)}")
        if verdict := check_linearizability(clients.history, NamedObjectModel()):
            self._history.report(Invariant.LINEARIZABILITY, str(verdict))
        self._history.counts["store write"] += len(clients.acknowledged)
        for config in self._user.get("/configs"):
            if config["Spec"]["Name"].startswith(("kept-", "shared-")):
                send_request(managers[0], "DELETE", f"/configs/{config['ID']}")

    def _check_etcd(self) -> None:
        if self._has_etcd and (lost := wait_for_none(self._world, self._world.etcd.find_lost_keys, 20)):
            self._history.report(Invariant.DURABILITY, f"etcd lacks {len(lost)} keys: {lost[:10]}")

    def _check_kernels(self) -> None:
        def find_differences() -> Sequence[str]:
            tasks, nodes = self._user.get("/tasks"), self._user.list_nodes()
            return [
                f"{name}: {difference}"
                for name, daemon in self._world.cluster.daemons.items()
                for difference in kernel_state.find_differences(daemon, nodes[name]["ID"], tasks)
            ]

        for difference in wait_for_none(self._world, find_differences, 10):
            self._history.report(Invariant.EXACT_KERNEL_STATE, difference)

    def _check_leaks(self) -> None:
        def find_leaks() -> Sequence[str]:
            tasks, services = self._user.get("/tasks"), self._user.list_services()
            return [
                *leaks.find_duplicate_addresses(tasks),
                *(
                    f"{name}: {leak}"
                    for name, machine in self._world.cluster.machines.items()
                    for leak in leaks.find_leaks(machine, tasks, services)
                    if (Invariant.NO_LEAK, f"{name}: {leak}") not in self._history.violations
                ),
            ]

        for leak in wait_for_none(self._world, find_leaks, 30):
            self._history.report(Invariant.NO_LEAK, leak)

    def check_history(self) -> None:
        """Check the ledgers' reports and the daemons' logs. Works even if the cluster does not."""
        with suppress(OSError):
            self._world.observe()
        self._world.expire_restores()
        for violation in check_ledgers(list(self._world.witness.events), list(self._world.rewinds)):
            self._history.report(*violation)
        for daemon in self._world.cluster.daemons.values():
            for traceback in read_tracebacks(daemon):
                self._history.report(Invariant.NO_TRACEBACK, f"{daemon.name}: {traceback.splitlines()[:2]}")
            for line in kernel_state.read_comparisons(daemon)[1][:3]:
                self._history.report(Invariant.EXACT_KERNEL_STATE, f"{daemon.name}: {line}")

    def _finish(self) -> None:
        """Make each ledger read its data once more, then check that removing the services leaves nothing."""
        for service in workloads.LEDGERS:
            self._user.require("service", "update", "--detach", "--force", service)
        Healing(self._world).run()
        self._world.is_stack_edited = True
        self._user.require("stack", "rm", workloads.STACK)
        self._user.require("service", "rm", *workloads.REPLICAS, *([etcd.SERVICE] if self._has_etcd else []))
        if tasks := wait_for_none(self._world, lambda: [task["ID"] for task in self._user.get("/tasks")]):
            self._history.report(Invariant.NO_LEAK, f"tasks of removed services: {tasks}")
        self._check_kernels()
        self._check_leaks()

    def save_state(self, name: str) -> None:
        """Save the cluster's objects, and each machine's logs and kernel state."""
        directory = self._history.directory / name
        directory.mkdir()
        for path in _SAVED_PATHS:
            with suppress(OSError):
                (directory / f"{Path(path).name}.json").write_text(json.dumps(self._user.get(path), indent=1))
        if self._has_etcd:
            logs = self._user.run("service", "logs", "--tail", "1000", etcd.SERVICE, timeout=20)
            (directory / "etcd.log").write_text(logs.output)
        for machine in self._world.cluster.machines.values():
            with suppress(OSError):
                shutil.copy(machine.daemon.log, self._history.directory / f"{machine.name}.log")
                engine_log = machine.disk / "data" / "engine" / "dockerd.log"
                shutil.copy(engine_log, self._history.directory / f"{machine.name}-dockerd.log")
            if machine.is_on:
                with suppress(OSError, RuntimeError):
                    (directory / f"{machine.name}.txt").write_text(machine.describe())

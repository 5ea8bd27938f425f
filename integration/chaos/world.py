"""Everything that a chaos run operates on and observes."""

import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import datetime
from itertools import count
from pathlib import Path
from typing import Any

from integration.chaos import workloads
from integration.chaos.etcd import Etcd
from integration.chaos.faults import Injector
from integration.chaos.history import History, Invariant
from integration.chaos.ledger import Rewind, Witness
from integration.chaos.machines import MachineCluster
from integration.chaos.user import NoManager, Result, User
from testkit.restic_repository import make_repository
from testkit.traffic import Traffic


class World:
    def __init__(self, cluster: MachineCluster, history: History) -> None:
        self.cluster, self.history = cluster, history
        self.user = User(cluster, history)
        self.injector = Injector(cluster, history)
        self.witness = Witness(cluster.folder / "witness", history.directory / "ledgers.log")
        self.client = cluster.client()
        addresses = [daemon.address for daemon in cluster.daemons.values()]
        self.traffic = Traffic(
            self.client, addresses, port=workloads.PORT, keep_alive_clients=1, one_shot_clients=1, pause=0.5
        )
        self.etcd = Etcd(cluster, self.client)
        self.volumes = {"db": "data", "files": str(cluster.host_path / "ledger")}
        """The volumes of the single-replica ledgers, by service."""
        self.create_commands = workloads.build_create_commands(self.witness.directory, self.volumes["files"])
        self.versions = count(1)
        self.backups: dict[str, float] = {}
        """When the last successful backup of each ledger was requested."""
        self.rewinds: set[Rewind] = set()
        self._pending_restores: list[Rewind] = []
        self._last_seen_down: dict[str, float] = {}
        self.is_stack_edited = True
        """Whether the stack's services may differ from its last deployment for a legitimate reason."""
        self.drifts: set[str] = set()
        """The states in which a remedy left the stack. Each becomes a revision that a rollback can restore."""
        self.leader = "m1"
        self.observed_at: list[float] = []
        """The monotonic times at which the cluster answered `observe`."""
        self.volume_states: Mapping[str, Any] = {}

    def set_up(self) -> None:
        """Create what the services need. The first healing phase creates the services."""
        repository = self.cluster.folder / "repository"
        make_repository(repository, "chaos")
        for machine in self.cluster.machines.values():
            (machine.disk / "srv" / Path(self.volumes["files"]).name).mkdir()
        self.user.require("secret", "create", "token", "-", stdin=b"0")
        self.user.require("secret", "create", "backup-keys", "-", stdin=b"RESTIC_PASSWORD=chaos\n")
        self.user.require("network", "create", "--driver", "overlay", "--subnet", workloads.SUBNET, "back")
        self.user.require(
            *("swarm", "update", "--task-history-limit", "2"),
            *("--backup-repository", str(repository), "--backup-keys", "backup-keys"),
        )

    def deploy_stack(self, *flags: str, is_bad: bool = False, node: str = "", timeout: float = 60) -> Result:
        return self.user.run(
            *("stack", "deploy", "--prune", "--resolve-image", "never", *flags, "-c", "-", workloads.STACK),
            stdin=workloads.render_stack(next(self.versions), is_bad=is_bad),
            node=node,
            timeout=timeout,
        )

    def find_primary(self, service: str) -> str:
        """Return the node that last held a ledger's volume, or an empty string."""
        return (self.volume_states.get(self.volumes[service], {}).get("Home") or {}).get("Node", "")

    def observe(self, timeout: float = 10) -> None:
        """Check the stack, and note the leader, the volumes' locations and any failover."""
        was_edited = self.is_stack_edited
        partial = workloads.find_partial_deployment(self.user.list_services(timeout=timeout))
        self.observed_at.append(time.monotonic())
        if partial and partial not in self.drifts and not was_edited and not self.is_stack_edited:
            self.history.report(Invariant.ATOMIC_DEPLOYMENT, f"the services are of deployments {partial}")
        for name, node in self.user.list_nodes(timeout=timeout).items():
            if node["Status"]["State"] == "down":
                self._last_seen_down[name] = time.time()
            if node.get("ManagerStatus", {}).get("Leader") and name != self.leader:
                self.leader = name
                self.history.record(f"{name} is the leader")
        self.volume_states = {row["Name"]: row for row in self.user.get("/shoal/volumes", timeout=timeout)}
        for ledger, volume in self.volumes.items():
            if failover := self.volume_states.get(volume, {}).get("WentOn"):
                as_of, at = (datetime.fromisoformat(failover[key]).timestamp() for key in ("AsOf", "At"))
                if (rewind := Rewind(ledger, as_of, at)) not in self.rewinds:
                    self.rewinds.add(rewind)
                    self.history.counts["failover"] += 1
                    self.history.record(f"{ledger} failed over: {failover}", show=True)

    def allow_restore(self, volume: str, arguments: Sequence[str]) -> None:
        """Call before requesting a restore, which may lose what was written since the last backup."""
        (ledger,) = (ledger for ledger, name in self.volumes.items() if name == volume)
        target = arguments[arguments.index("--node") + 1] if "--node" in arguments else ""
        self._pending_restores.append(Rewind(ledger, self.backups[ledger], time.time(), target=target))

    def was_down_during_restore(self, node: str) -> bool:
        last_seen_down = self._last_seen_down.get(node, 0)
        return any(node in rewind.down_nodes for rewind in list(self.rewinds)) or any(
            last_seen_down > rewind.start for rewind in self._pending_restores
        )

    def expire_restores(self) -> None:
        """Once the requested restores have ended, allow the loss of records up to now, but no later."""
        for rewind in self._pending_restores:
            ended = self.volume_states.get(self.volumes[rewind.ledger], {}).get("LastRestore", {}).get("At")
            if ended and datetime.fromisoformat(ended).timestamp() > rewind.start:  # it was not rejected
                down = frozenset(name for name, at in dict(self._last_seen_down).items() if at > rewind.start)
                self.rewinds.add(rewind._replace(end=time.time(), down_nodes=down))
                self.history.counts["restore"] += 1
        self._pending_restores.clear()

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Call `observe` in a thread for the duration of the block."""
        stop = threading.Event()

        def observe_repeatedly() -> None:
            while not stop.wait(1.5):
                with suppress(NoManager):
                    self.observe(timeout=2)

        thread = threading.Thread(target=observe_repeatedly, daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

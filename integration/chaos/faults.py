"""Injects faults into a cluster's machines, and restarts their daemons as systemd would.

Faults overlap freely, even on one machine. The injector therefore keeps the list of active faults and derives
each machine's state from it, instead of undoing faults one by one.
"""

import os
import signal
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import product
from random import Random
from typing import NamedTuple

from integration.chaos.history import History, Invariant
from integration.chaos.machines import Machine, MachineCluster, read_command_name
from integration.chaos.plan import Fault
from testkit.slow_link import LinkQuality


class ActiveFault(NamedTuple):
    fault: Fault
    nodes: Sequence[str]
    end: float
    """Monotonic time."""
    cuts: Sequence[tuple[str, str]]
    """The (sender, receiver) pairs that a partition separates."""
    link: LinkQuality | None = None


class Injector:
    def __init__(self, cluster: MachineCluster, history: History) -> None:
        self._cluster, self._history = cluster, history
        self._active: list[ActiveFault] = []
        self._cuts: set[tuple[str, str]] = set()
        self._links: dict[str, LinkQuality] = {}
        self._stopped: set[int] = set()
        self._full: set[str] = set()
        self._signaled: set[str] = set()
        """Nodes whose daemon is expected to exit."""

    def begin(self, fault: Fault, nodes: Sequence[str], seconds: float, rng: Random) -> None:
        cuts = self._draw_cuts(fault, nodes, rng)
        detail = f" ({' '.join(f'{sender}>{receiver}' for sender, receiver in cuts)})" if cuts else ""
        link = None
        if fault is Fault.SLOW_LINK:
            link = LinkQuality(rng.choice((10, 40, 80)), rng.choice((0, 2, 10)), rng.choice((0, 2, 20)))
            detail = f" ({link})"
        self._history.record(f"fault {fault} on {', '.join(nodes)} for {seconds:.0f} s{detail}", show=True)
        self._history.counts[f"fault {fault}"] += 1
        self._active.append(ActiveFault(fault, nodes, time.monotonic() + seconds, cuts, link))
        for machine in map(self._cluster.machines.__getitem__, nodes):
            if fault in (Fault.KILL_DAEMON, Fault.RESTART_DAEMON) and machine.daemon.is_up:
                self._signaled.add(machine.name)
                os.kill(machine.daemon.pid, signal.SIGKILL if fault is Fault.KILL_DAEMON else signal.SIGTERM)
            elif fault is Fault.KILL_ENGINE and (pid := _find_engine(machine)):
                machine.kill_engine(pid)
        self.reconcile()

    def _draw_cuts(self, fault: Fault, nodes: Sequence[str], rng: Random) -> Sequence[tuple[str, str]]:
        pairs = [pair for pair in product(nodes, self._cluster.machines) if pair[0] != pair[1]]
        reversed_pairs = [(receiver, sender) for sender, receiver in pairs]
        if fault is Fault.PARTITION:
            return sorted({*pairs, *reversed_pairs})
        if fault is Fault.ONE_WAY_PARTITION:
            direction = rng.choice((pairs, reversed_pairs))
            return sorted(rng.sample(direction, rng.choice((1, len(direction)))))
        return ()

    def end_all(self) -> None:
        self._active.clear()
        self.reconcile()

    def reconcile(self) -> None:
        """End the faults that are due, and bring every machine into the state that the others require."""
        for ended in [active for active in self._active if active.end <= time.monotonic()]:
            self._active.remove(ended)
            self._history.record(f"end of {ended.fault} on {', '.join(ended.nodes)}")
        faults = {
            name: {active.fault for active in self._active if name in active.nodes}
            for name in self._cluster.machines
        }
        self._reconcile_network()
        for name, machine in self._cluster.machines.items():
            self._reconcile_machine(machine, faults[name])
        self._reconcile_stopped_processes(faults)

    def _reconcile_network(self) -> None:
        cuts = {cut for active in self._active for cut in active.cuts}
        if cuts != self._cuts:
            self._cluster.lab.set_cuts(cuts)
            self._cuts = cuts
        # A reboot replaces the machine's link.
        usable = {name for name, machine in self._cluster.machines.items() if machine.is_on}
        usable -= {node for active in self._active if active.fault is Fault.REBOOT for node in active.nodes}
        links = {
            node: active.link for active in self._active if active.link for node in usable & {*active.nodes}
        }
        for node in links.keys() | self._links.keys():
            if links.get(node) != self._links.get(node):
                self._cluster.lab.set_link(node, links.get(node))
        self._links = links

    def _reconcile_machine(self, machine: Machine, faults: set[Fault]) -> None:
        name, daemon = machine.name, machine.daemon
        if machine.is_on and not daemon.is_up and name not in self._signaled:
            assert daemon.process is not None
            text = f"the daemon on {name} exited with {daemon.process.returncode}: {daemon.tail(3)}"
            if name in self._full:
                self._history.record(text)
            else:
                self._history.report(Invariant.NO_TRACEBACK, text)
        if Fault.FULL_DISK in faults and name not in self._full:
            machine.fill_disk()
            self._full.add(name)
        elif Fault.FULL_DISK not in faults and name in self._full:
            machine.free_disk()
            self._full.remove(name)
        if Fault.REBOOT in faults:
            if machine.is_on:
                self._signaled.add(name)
                machine.power_off()
            return
        if not machine.is_on:
            machine.power_on()
        if not daemon.is_up and Fault.KILL_DAEMON not in faults:
            self._signaled.discard(name)
            self._history.record(f"starting the daemon on {name}")
            daemon.start(wait=False)

    def _reconcile_stopped_processes(self, faults: Mapping[str, set[Fault]]) -> None:
        wanted = set()
        for name, machine in self._cluster.machines.items():
            if Fault.PAUSE_DAEMON in faults[name] and machine.daemon.is_up:
                wanted.add(machine.daemon.pid)
            if Fault.HANG_ENGINE in faults[name] and (pid := _find_engine(machine)):
                wanted.add(pid)
        for pids, signum in (
            (wanted - self._stopped, signal.SIGSTOP),
            (self._stopped - wanted, signal.SIGCONT),
        ):
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(pid, signum)
        self._stopped = wanted


def _find_engine(machine: Machine) -> int:
    """Return the PID of the machine's dockerd, or 0. A stale PID file never selects another process."""
    with suppress(OSError, ValueError):
        pid = machine.daemon.engine_pid
        is_ours = os.readlink(f"/proc/{pid}/ns/net") == os.readlink(f"/proc/{machine.init_pid}/ns/net")
        if is_ours and read_command_name(pid) == "dockerd":
            return pid
    return 0

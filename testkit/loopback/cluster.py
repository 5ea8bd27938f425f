"""The cluster rig without namespaces: each node has a /24 of loopback addresses for itself and its tasks."""

import os
import secrets
import signal
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import Self

from testkit.cluster_rig import Cluster, Daemon
from testkit.leftovers import find_processes, terminate_all
from testkit.loopback import ADDRESS_VARIABLE
from testkit.netlab import Host
from testkit.ports import HOST, free_manager_address, free_port


class LoopbackHost(Host):
    """An address in this machine's own network namespace."""

    def inside(self) -> AbstractContextManager[None]:
        return nullcontext()

    def command(self, *command: str) -> tuple[str, ...]:
        return ("/usr/bin/env", f"{ADDRESS_VARIABLE}={self.address}", *command)


class _LoopbackDaemon(Daemon):
    def _prepare_default_engine(self) -> str:
        return f"unix://{self.folder}/run/engine.sock"


class LoopbackCluster(Cluster):
    """Daemons on the process engine. Form the swarm with `init_by_cli` and `join_by_cli`; `lab` is unusable."""

    def __init__(self, tag: str, folder: Path) -> None:
        network = f"127.{1 + secrets.randbelow(254)}"
        super().__init__(tag, folder, network=network, program=("-P", "-m", "testkit.loopback.daemon"))
        self._rpc_port = free_manager_address().rpartition(":")[2]

    def __enter__(self) -> Self:
        return self

    def destroy(self) -> None:
        for daemon in self.daemons.values():
            self.lose(daemon)
        self.daemons.clear()

    def add(self, name: str, *, prefix: int = 24, program: Sequence[str] = ()) -> Daemon:
        host = LoopbackHost(name, f"{self._network}.{len(self.daemons) + 1}.1/{prefix}")
        daemon = _LoopbackDaemon(host, name, self.folder / name, program=program or self._program)
        daemon.flags = ("--config-file", os.devnull)  # Shoal may be installed on this machine
        self.daemons[name] = daemon
        return daemon

    def client(self, name: str = "client") -> Host:
        return LoopbackHost(name, HOST)

    def lose(self, daemon: Daemon) -> None:
        """Kill the daemon, its proxy and its tasks."""
        if daemon.is_up:
            daemon.kill()
        while processes := find_processes(daemon.folder):
            terminate_all(processes, by=(signal.SIGKILL,))

    def init_by_cli(self, daemon: Daemon, *flags: str) -> None:
        super().init_by_cli(daemon, "--data-path-port", str(free_port()), *flags)

    def _address_flags(self, daemon: Daemon) -> tuple[str, ...]:
        address = f"{daemon.address}:{self._rpc_port}"
        return ("--advertise-addr", address, "--listen-addr", address)

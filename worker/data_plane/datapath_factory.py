"""Selects the node's datapath at daemon startup.

The kernel datapath is used if the daemon may program the kernel. Otherwise a helper process serves published
ports.
"""

from collections.abc import Sequence
from functools import partial
from pathlib import Path

from msgspec import Struct

from shoal_common.aio.clock import Clock
from shoal_common.api.ids import Id
from worker.data_plane.datapath import Datapath
from worker.data_plane.kernel.probes import check_kernel_support
from worker.data_plane.kernel_datapath import KernelDatapath
from worker.data_plane.plane import DataPlane
from worker.data_plane.problem_reporter import ProblemCallback, ignore_problems
from worker.data_plane.ssh_ports import find_ssh_listeners
from worker.data_plane.userspace_datapath import USERSPACE_LIMITATIONS, UserspaceDatapath
from worker.data_plane.web.console_socket import ConsoleForwarder, reject_connection
from worker.data_plane.web.driver import PROXY_DIR, PROXY_SOCKET, WebProxy
from worker.interfaces import EngineNetworks

KERNEL, USERSPACE = "nftables", "userspace"
DATAPATH_FILE = "plane"
"""File in the runtime directory that records the choice, for tools that do not query the daemon."""


class DatapathChoice(Struct, frozen=True):
    """The datapath selected for the lifetime of this daemon."""

    reason: str = ""
    """Why the kernel datapath is unavailable; empty if it is in use."""

    @property
    def name(self) -> str:
        return USERSPACE if self.reason else KERNEL

    @property
    def warnings(self) -> tuple[str, ...]:
        """Warnings for `docker info`."""
        if not self.reason:
            return ()
        return (f"WARNING: the data plane is running in {self.summary}",)

    @property
    def summary(self) -> str:
        """A one-line description of the choice, for operators."""
        if not self.reason:
            return KERNEL
        return f"{USERSPACE}, because {self.reason}. {USERSPACE_LIMITATIONS}"

    def create_data_plane(
        self,
        *,
        node_id: Id,
        runtime: Path,
        engine: EngineNetworks,
        clock: Clock,
        on_problems: ProblemCallback = ignore_problems,
        is_behind_nat: bool = False,
        secrets: Path | None = None,
        rpc_ports: Sequence[int] = (),
        console_handler: ConsoleForwarder = reject_connection,
        state: Path | None = None,
    ) -> DataPlane:
        """Create the node's data plane.

        - `secrets`: tmpfs directory for private keys. Not needed to clear the node.
        - `is_behind_nat`: the advertised address is not assigned to this host, as with public cloud IPs.
        - `rpc_ports`: the TCP ports on which this node accepts RPCs from other nodes.
        - `console_handler`: forwards web console connections to a manager.
        - `state`: directory for files that survive a reboot. Not needed to clear the node.
        """
        runtime.mkdir(parents=True, exist_ok=True)
        (runtime / DATAPATH_FILE).write_text(self.summary)
        datapath = self._create_datapath(
            node_id, runtime, clock, is_behind_nat=is_behind_nat, rpc_ports=rpc_ports
        )
        proxy = WebProxy(control=runtime / PROXY_SOCKET, directory=(secrets or runtime) / PROXY_DIR)
        return DataPlane(
            datapath,
            node_id=node_id,
            runtime=runtime,
            engine=engine,
            clock=clock,
            on_problems=on_problems,
            proxy=proxy,
            console_handler=console_handler,
            find_ssh_listeners=partial(find_ssh_listeners, (state or runtime) / "ssh-ports"),
            paths_on_disk=state and state / "known-paths",
        )

    def _create_datapath(
        self,
        node_id: Id,
        runtime: Path,
        clock: Clock,
        *,
        is_behind_nat: bool,
        rpc_ports: Sequence[int],
    ) -> Datapath:
        if self.reason:
            return UserspaceDatapath(
                node_id=node_id, runtime=runtime, reason=self.reason, is_behind_nat=is_behind_nat
            )
        return KernelDatapath(
            node_id=node_id,
            runtime=runtime,
            clock=clock,
            is_behind_nat=is_behind_nat,
            rpc_ports=rpc_ports,
        )


def choose_datapath() -> DatapathChoice:
    """Select the kernel datapath if the host permits it."""
    return DatapathChoice(check_kernel_support())

"""A lab node for data plane tests, with lookup of its helper processes."""

from contextlib import AsyncExitStack, closing, suppress
from pathlib import Path

from shoal_common.aio.clock import SystemClock
from shoal_common.api.network.endpoint import Peer
from testkit.netlab import Engine, Host
from worker.data_plane.crypt.driver import EncryptionController
from worker.data_plane.kernel_datapath import KernelDatapath
from worker.data_plane.plane import DataPlane
from worker.data_plane.userspace_datapath import UserspaceDatapath
from worker.data_plane.web.driver import PROXY_SOCKET, WebProxy
from worker.engines.docker.address import parse_engine_address
from worker.engines.docker.client import EngineClient
from worker.engines.docker.networks import DockerNetworks


class Node:
    """A host with an engine and a data plane, using the kernel or the userspace datapath."""

    def __init__(
        self,
        host: Host,
        engine: Engine,
        number: int,
        folder: Path,
        *,
        linked: bool = True,
        repair_seconds: float = 10.0,
    ) -> None:
        self.host = host
        self.engine = engine
        self.number = number
        self.linked = linked
        self.public = ""
        """Public address of the node if it is behind NAT."""
        self.folder = folder
        self.id = f"node{number}".ljust(25, "0")
        self._repair_seconds = repair_seconds
        self._stack = AsyncExitStack()
        self.plane: DataPlane
        self.datapath: KernelDatapath | UserspaceDatapath
        self.ipv6: tuple[str, ...] = ()
        self.trouble: tuple[str, ...] = ()
        self.firewalled = False

    @property
    def peer(self) -> Peer:
        return Peer(
            node_id=self.id,
            number=self.number,
            addr=self.public or self.host.address,
            hostname=self.host.name,
            in_routing_mesh=self.linked,
            firewalled=self.firewalled,
            ipv6=self.ipv6,
        )

    async def start(self) -> None:
        client = self._stack.enter_context(
            closing(EngineClient(parse_engine_address(f"unix://{self.engine.socket}")))
        )
        networks = DockerNetworks(client, read_resolv_conf=(self.folder / "resolv.conf").read_text)
        self.datapath = self._create_kernel_datapath() if self.linked else self._create_userspace_datapath()
        self.plane = DataPlane(
            self.datapath,
            node_id=self.id,
            runtime=self.folder / "run",
            engine=networks,
            clock=SystemClock(),
            on_problems=self._record_problems,
            repair_interval=self._repair_seconds,
            proxy=WebProxy(
                control=self.folder / "run" / PROXY_SOCKET,
                directory=self.folder / "run" / "web",
                namespace=self.host.namespace,
            ),
        )
        await self._stack.enter_async_context(self.plane)

    def _create_kernel_datapath(self) -> KernelDatapath:
        return KernelDatapath(
            node_id=self.id,
            runtime=self.folder / "run",
            clock=SystemClock(),
            namespace=self.host.namespace,
            resolv_conf=self.folder / "resolv.conf",
            is_behind_nat=bool(self.public),
            address_grace=0,
        )

    def _create_userspace_datapath(self) -> UserspaceDatapath:
        return UserspaceDatapath(
            node_id=self.id,
            runtime=self.folder / "run",
            reason="the test wants it so",
            namespace=self.host.namespace,
        )

    @property
    def encryption(self) -> EncryptionController:
        assert isinstance(self.datapath, KernelDatapath)
        return self.datapath.encryption

    def _record_problems(self, problems: tuple[str, ...], *, firewalled: bool) -> None:
        self.trouble, self.firewalled = problems, firewalled

    async def stop(self) -> None:
        """Stop the data plane as on daemon shutdown, leaving the programmed network state in place."""
        await self._stack.aclose()

    def name_server(self) -> int:
        """Return the PID of the node's DNS server."""
        return self._find_helper_pid("dns.sock")

    def encryption_helper_pid(self) -> int:
        """Return the PID of the node's packet encryption helper."""
        return self._find_helper_pid("crypt.sock")

    def balancer(self) -> int:
        """Return the PID of the node's userspace load balancer."""
        return self._find_helper_pid("balance.sock")

    def _find_helper_pid(self, socket_name: str) -> int:
        control = str(self.folder / "run" / socket_name).encode()
        pids = []
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with suppress(OSError):  # the process has exited
                if control in path.read_bytes():
                    pids.append(int(path.parent.name))
        assert len(pids) == 1, pids
        return pids[0]

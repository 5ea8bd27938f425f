"""Pool of RPC connections, one per manager.

Connections are opened lazily and replaced when the node's certificate is renewed.
"""

from collections.abc import Callable
from pathlib import Path
from weakref import WeakSet

from shoal_common.rpc.client import RpcClient
from shoal_common.rpc.identity import MANAGER_NAME, Identity


class ConnectionPool:
    """Owns the connections to the managers. Callers must not close them."""

    def __init__(
        self,
        identity: Callable[[], Identity],
        *,
        resolve_address: Callable[[str], str] = lambda address: address,
    ) -> None:
        """`resolve_address` maps a manager's advertised address to the address to dial."""
        self._identity = identity
        self._resolve_address = resolve_address
        self._clients: dict[tuple[str, str], tuple[Identity, RpcClient]] = {}
        self._local_sockets: dict[str, Path] = {}
        self._replaced: WeakSet[RpcClient] = WeakSet()
        """Clients that use a previous certificate. Each closes after its last call."""

    def register_local_socket(self, address: str, socket: Path) -> None:
        """Use a Unix socket, which no firewall can block, for the local manager at `address`."""
        self._local_sockets[address] = socket

    def get_client(self, address: str, *, server_name: str = MANAGER_NAME) -> RpcClient:
        """Return the client for a manager. Pass a node ID as `server_name` to accept only that node."""
        current = self._identity()
        socket = self._local_sockets.get(address)
        # A firewall reload must not cut the local node off from its manager, which would restart its tasks.
        if socket is not None and socket.exists():  # it may have been deleted
            address = f"unix:{socket}"
        cached = self._clients.get((address, server_name))
        if cached is not None and cached[0] is current:
            return cached[1]
        if cached is not None:
            # Don't close it: calls may still be in flight.
            self._replaced.add(cached[1])
        client = RpcClient(self._resolve_address(address), current, server_name=server_name)
        self._clients[address, server_name] = (current, client)
        return client

    async def close(self) -> None:
        for client in (*self._replaced, *(client for _, client in self._clients.values())):
            await client.close()
        self._clients.clear()
        self._replaced.clear()

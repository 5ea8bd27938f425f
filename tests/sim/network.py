"""The simulated network: RPC calls between processes, over links that can be cut in either direction.

Raft messages travel as datagrams, which can be lost, duplicated, delayed and reordered. Other calls keep their
order or break, like a TCP connection. A cut link is silent, so its peers notice it only by a timeout.
"""

import asyncio
from collections import Counter, deque
from typing import Protocol

from shoal_common.api.contracts import Caller
from shoal_common.api.errors import Forbidden
from shoal_common.api.states import Role
from shoal_common.rpc.client import KEEPALIVE_TIMEOUT, RpcError
from shoal_common.rpc.methods import describe_contract

RETRANSMIT_INTERVAL = 0.3


class Peer(Protocol):
    """A process with a node certificate."""

    id: str
    role: Role
    is_expired: bool
    is_alive: bool
    is_running: bool

    def spawn(self, work) -> asyncio.Task: ...


class Server:
    """Replaces `RpcServer`, including its role checks."""

    def __init__(self, peer, authorize):
        self.peer = peer
        self._authorize = authorize
        self._services = {}

    def register(self, contract, implementation, *, authorize=None):
        for method in describe_contract(contract):
            self._services[method.path] = (implementation, authorize or self._authorize)

    def admit(self, method, client):
        """Return the method's handler and the caller. Raises Forbidden."""
        implementation, authorize = self._services[method.path]
        caller = Caller(node_id=client.id, role=client.role)
        if caller.role not in method.roles or (authorize(caller) or caller.role) not in method.roles:
            raise Forbidden(f"a {caller.role} may not call {method.contract}.{method.name}")
        return getattr(implementation, method.name), caller


class Network:
    def __init__(self, loop, rng):
        self.loop = loop
        self.rng = rng
        self.error_rate = 0.0
        """Probability that a message is delayed, and that a datagram is lost or duplicated."""
        self._cuts = Counter()
        self._servers = {}
        self._calls = {}

    # -- listeners -------------------------------------------------------------------------------------------
    def listen(self, address, server):
        self._servers[address] = server

    def stop_listening(self, address, peer):
        if address in self._servers and self._servers[address].peer is peer:
            del self._servers[address]
            self.reset_connections(lambda call: call.server is peer)

    def reset_connections(self, predicate, *, is_silent=False):
        """Break the matching calls. Without a working link, the other side notices only by its keepalive."""
        for call in filter(predicate, self._calls):
            is_noticed = not is_silent and self.is_linked(call.client.id, call.server.id)
            self.loop.schedule(self.draw_latency() if is_noticed else KEEPALIVE_TIMEOUT, call.fail)

    # -- links -----------------------------------------------------------------------------------------------
    def cut(self, links):
        """Drop the messages on each (sender ID, receiver ID) link. Cuts nest."""
        self._cuts.update(links)
        self.start_keepalive()

    def heal(self, links=None):
        self._cuts = Counter() if links is None else self._cuts - Counter(links)

    def can_send(self, sender, receiver):
        return (sender, receiver) not in self._cuts

    def is_linked(self, one, other):
        return self.can_send(one, other) and self.can_send(other, one)

    def start_keepalive(self):
        """Break the calls that are still stalled after the keepalive timeout.

        Raft streams stay open, so that the consensus also sees links that work in only one direction.
        """

        def expire():
            for call in list(self._calls):
                if not call.is_raft and not self._is_responsive(call.client, call.server):
                    call.fail()

        self.loop.schedule(KEEPALIVE_TIMEOUT, expire)

    def _is_responsive(self, client, server):
        return client.is_running and server.is_running and self.is_linked(client.id, server.id)

    def draw_latency(self):
        draw = self.rng.random()
        return self.rng.uniform(0.2, 1.5) if draw < self.error_rate else 0.0005 + draw * 0.008

    def send_datagram(self, sender, receiver, deliver, item):
        copies = 1
        if self.error_rate and self.rng.random() < 2 * self.error_rate:
            copies = self.rng.choice((0, 2))
        for _ in range(copies if self.can_send(sender.id, receiver.id) else 0):
            self.loop.schedule(self.draw_latency(), deliver, item)

    # -- calls -----------------------------------------------------------------------------------------------
    async def connect(self, client, address):
        """Return the server at the address. Raises RpcError."""
        await asyncio.sleep(self.draw_latency())
        server = self._servers.get(address)
        if server is not None and not client.is_expired and not server.peer.is_expired:
            if self._is_responsive(client, server.peer):
                return server
            await asyncio.sleep(KEEPALIVE_TIMEOUT)
        raise RpcError(f"manager {address} cannot be reached")

    def open(self, client, server, *, is_raft):
        call = Call(self, client, server, is_raft=is_raft)
        self._calls[call] = None
        return call

    def close(self, call):
        self._calls.pop(call, None)


class Pipe:
    """One direction of a call."""

    def __init__(self, network, sender, receiver):
        self._network = network
        self._sender = sender
        self._receiver = receiver
        self._in_flight = deque()
        self._received = deque()
        self._waiter = None
        self._error = None

    def put(self, item):
        self._in_flight.append(item)
        self._network.loop.schedule(self._network.draw_latency(), self._arrive)

    def put_datagram(self, item):
        self._network.send_datagram(self._sender, self._receiver, self._receive, item)

    def _arrive(self):
        if self._error is not None:
            return
        if self._network.can_send(self._sender.id, self._receiver.id):
            self._receive(self._in_flight.popleft())
        else:
            self._network.loop.schedule(RETRANSMIT_INTERVAL, self._arrive)

    def _receive(self, item):
        self._received.append(item)
        self._wake()

    def _wake(self):
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def fail(self, error):
        """The reader gets the items that have arrived, and then the error."""
        self._error = self._error or error
        self._wake()

    async def items(self):
        while True:
            while self._received:
                yield self._received.popleft()
            if self._error is not None:
                raise self._error
            self._waiter = self._network.loop.create_future()
            await self._waiter


class Call:
    def __init__(self, network, client, server, *, is_raft):
        self.client = client
        self.server = server
        self.is_raft = is_raft
        self.up = Pipe(network, client, server)
        self.down = Pipe(network, server, client)
        self.serving = None
        self._network = network

    def fail(self):
        """Break the connection. The server's handler is either cancelled or gets an error on its next read."""
        self._network.close(self)
        if self.serving is not None and self._network.rng.random() < 0.5:
            self.serving.cancel()
        for pipe in (self.up, self.down):
            pipe.fail(RpcError(f"the connection from {self.client.id} to {self.server.id} broke"))

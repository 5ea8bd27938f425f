"""Connections that are carried on: who changes where they go knows when the last one has arrived by what was
chosen before.
"""

import asyncio
import socket
from contextlib import ExitStack

import uvloop

from shoal_common.aio.supervise import background
from worker.data_plane.userspace.relay import Client, Relay, Target, select_ipv4_loopback


async def test_those_on_their_way_are_waited_for_and_later_ones_are_not() -> None:
    chosen, go = asyncio.Event(), asyncio.Event()
    target = socket.create_server(("127.0.0.1", 0))

    async def choose(_key: str, _connection: socket.socket, _client: Client) -> list[Target]:
        chosen.set()
        await go.wait()
        return [Target("127.0.0.1", target.getsockname()[1])]

    relay: Relay[str] = Relay(None, choose)
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    relay.serve({"web": listener})
    with target, socket.socket() as client, socket.socket() as later:
        async with background(relay.run):
            await relay.wait_for_pending_connects()  # nothing is on its way
            client.connect(listener.getsockname())
            await chosen.wait()
            waiting = asyncio.create_task(relay.wait_for_pending_connects())
            await asyncio.sleep(0)
            assert not waiting.done()
            later.connect(listener.getsockname())
            go.set()
            await waiting
            target.setblocking(True)
            connection, _ = target.accept()  # it is there, or this would not return
            connection.close()
            relay.serve({})  # closes the listener


async def test_one_that_waits_in_the_backlog_is_on_its_way_too() -> None:
    target = socket.create_server(("127.0.0.1", 0))
    target.setblocking(False)

    async def choose(_key: str, _connection: socket.socket, _client: Client) -> list[Target]:
        return [Target("127.0.0.1", target.getsockname()[1])]

    relay: Relay[str] = Relay(None, choose)
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    relay.serve({"web": listener})
    with target, socket.socket() as client, socket.socket() as second:
        async with background(relay.run):
            await asyncio.sleep(0)  # it accepts
            client.connect(listener.getsockname())
            second.connect(listener.getsockname())
            await relay.wait_for_pending_connects()
            for _ in range(2):
                connection, _ = target.accept()  # BlockingIOError if it was not waited for
                connection.close()
            relay.serve({})


async def test_one_that_the_event_loop_has_just_accepted_is_on_its_way_too() -> None:
    target = socket.create_server(("127.0.0.1", 0))
    target.setblocking(False)

    async def choose(_key: str, _connection: socket.socket, _client: Client) -> list[Target]:
        return [Target("127.0.0.1", target.getsockname()[1])]

    relay: Relay[str] = Relay(None, choose)
    listener = socket.create_server(("127.0.0.1", 0))
    listener.setblocking(False)
    relay.serve({"web": listener})
    told, tell = socket.socketpair()
    told.setblocking(False)
    with target, told, tell, socket.socket() as client:
        async with background(relay.run):
            await asyncio.sleep(0)  # it accepts
            loop = asyncio.get_running_loop()
            loop.call_soon(tell.send, b"!")
            loop.call_soon(client.connect, listener.getsockname())
            await loop.sock_recv(told, 1)  # both are ready in one round of the event loop, this one first
            await relay.wait_for_pending_connects()
            connection, _ = target.accept()  # BlockingIOError if it was not waited for
            connection.close()
            relay.serve({})


def test_the_port_of_a_removed_listener_is_free_at_once() -> None:
    async def move_listener() -> None:
        relay = Relay(None, select_ipv4_loopback)
        listener = socket.create_server(("127.0.0.1", 0))
        listener.setblocking(False)
        address = listener.getsockname()
        async with background(relay.run):
            relay.serve({1: listener})
            await asyncio.sleep(0.01)
            relay.serve({})
            socket.create_server(address).close()
            await asyncio.sleep(0.01)

    uvloop.run(move_listener())


async def test_crowded_port_leaves_connections_for_the_others() -> None:
    accepted = asyncio.Queue[str]()

    async def hold(key: str, _connection: socket.socket, _client: Client) -> list[Target]:
        accepted.put_nowait(key)
        return await asyncio.get_running_loop().create_future()

    relay: Relay[str] = Relay(None, hold, max_connections=20)
    listeners = {name: socket.create_server(("127.0.0.1", 0)) for name in ("crowded", "quiet")}
    for listener in listeners.values():
        listener.setblocking(False)
    relay.serve(listeners)
    with ExitStack() as clients:
        async with background(relay.run), asyncio.timeout(30):
            for name, count, served in (("crowded", 25, 16), ("quiet", 3, 3)):
                for _ in range(count):
                    clients.enter_context(socket.create_connection(listeners[name].getsockname()))
                assert [await accepted.get() for _ in range(served)] == [name] * served
            relay.serve({})

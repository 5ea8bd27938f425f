"""A connection always has an owner who closes it, also when the task that waits for it is cancelled."""

import asyncio
import socket

from shoal_common.aio.accepting import accept
from testkit.waits import WAIT_TIMEOUT


async def test_a_connection_that_comes_as_its_server_is_cancelled_stays_for_the_next_one() -> None:
    told, tell = socket.socketpair()
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as client, told, tell:
        listener.setblocking(False)
        accepting = asyncio.create_task(accept(listener))
        await asyncio.sleep(0)  # it waits
        asyncio.get_running_loop().add_reader(told, accepting.cancel)
        client.connect(listener.getsockname())
        tell.send(b"!")  # both are ready in one round of the event loop, this one second
        await asyncio.wait([accepting])
        asyncio.get_running_loop().remove_reader(told)
        assert accepting.cancelled()
        async with asyncio.timeout(WAIT_TIMEOUT):
            connection, address = await accept(listener)
        connection.close()
        assert address == client.getsockname()

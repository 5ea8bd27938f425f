"""Hijacked connections: exec, attach, `run -i`, and BuildKit's /session and /grpc.

`splice` connects the client to the engine. Pending data is delivered before EOF. A side that half-closes can
still receive, whereas a disconnect closes the other side too. There is no idle timeout, because an attached
client may be idle for days.
"""

import asyncio

from shoal_common.aio.byte_stream import LINGER_TIMEOUT
from shoal_common.http.connection import AsyncConnection, PeerDisconnected
from shoal_common.http.protocol import ResponseHead, UntilEof
from shoal_common.http.relay import relay_body

RAW_STREAM = "application/vnd.docker.raw-stream"
MULTIPLEXED_STREAM = "application/vnd.docker.multiplexed-stream"
"""Docker's media types for raw TTY output and for multiplexed stdout and stderr frames."""


def build_hijack_head(upgrade: str, content_type: str) -> tuple[int, list[tuple[str, str]]]:
    """Return the status and headers of a hijack response. Older clients request no upgrade."""
    content_type_header = ("Content-Type", content_type)
    if not upgrade:
        return 200, [content_type_header]
    return 101, [content_type_header, ("Connection", "Upgrade"), ("Upgrade", upgrade)]


def is_hijack_response(path: str, head: ResponseHead) -> bool:
    """Return True if the engine hijacks the connection with this response.

    Older engines hijack attach and exec connections without a 101 status.
    """
    if head.status == 101:
        return True
    # Unlike an ordinary response, a hijacked stream has no body framing.
    return (
        head.status == 200
        and path.endswith(("/attach", "/start"))
        and "content-length" not in head.headers
        and "transfer-encoding" not in head.headers
    )


async def splice(client: AsyncConnection, engine: AsyncConnection) -> None:
    """Copy data in both directions until both reach EOF or either side disconnects, then close both."""
    loop = asyncio.get_running_loop()
    grace_timer: asyncio.TimerHandle | None = None

    def on_client_disconnect() -> None:
        # Allow a grace period for the client's last input, such as `exit`, to reach the engine.
        nonlocal grace_timer
        to_client.cancel()
        grace_timer = loop.call_later(LINGER_TIMEOUT, to_engine.cancel)

    def on_engine_disconnect() -> None:
        # Keep the other direction open, so that the client gets the engine's remaining output.
        to_engine.cancel()

    try:
        async with asyncio.TaskGroup() as task_group:
            to_engine = task_group.create_task(_pump(client, engine))
            to_client = task_group.create_task(_pump(engine, client))
            client.on_peer_close(on_client_disconnect)
            engine.on_peer_close(on_engine_disconnect)
    finally:
        if grace_timer is not None:
            grace_timer.cancel()
        engine.close()
        client.close()


async def _pump(source: AsyncConnection, sink: AsyncConnection) -> None:
    try:
        await relay_body(source, sink, UntilEof(), is_interactive=True)
    except PeerDisconnected:
        # `splice` is also notified, and stops the other direction.
        return
    sink.write_eof()

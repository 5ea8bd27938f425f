"""Entry point of the userspace load balancer: `python -m worker.data_plane.userspace`.

The load balancer runs in a separate process, so that traffic is not delayed by the daemon's event loop and
survives a daemon restart.
"""

import argparse
import resource
import secrets
import sys
from pathlib import Path
from random import Random

import msgspec
import uvloop

from shoal_common.aio.clock import SystemClock
from shoal_common.aio.helper_control import ControlSocket
from shoal_common.aio.helper_process import Stop
from shoal_common.aio.supervise import background
from worker.data_plane.userspace.balancer import Balancer
from worker.data_plane.userspace.ipv6_relay import RELAY_PROTOCOL, Ipv6Relay, RelayPlan
from worker.data_plane.userspace.plan import PROTOCOL, BalancerPlan

_MAX_CONNECTIONS = 16384
_FDS_PER_CONNECTION = 6
"""Two sockets, plus two pipes for bulk transfers."""

_decoder = msgspec.msgpack.Decoder(BalancerPlan | Stop)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="shoal-balance",
        description="Userspace load balancer for a Shoal node's published ports. Started by shoald.",
    )
    parser.add_argument(
        "--control", type=Path, required=True, help="Unix socket for port and backend updates from the daemon"
    )
    parser.add_argument("--ipv6-relay", action="store_true", help="Only relay IPv6 clients to IPv4")
    options = parser.parse_args()
    run = serve_ipv6 if options.ipv6_relay else serve
    try:
        uvloop.run(run(options.control, max_connections=_configure_connection_limit()))
    except OSError as error:
        sys.exit(f"shoal-balance: {error}")
    # Unlink last: when the socket disappears, the daemon assumes that this process has exited and starts a
    # new one.
    options.control.unlink(missing_ok=True)


def _configure_connection_limit() -> int:
    """Raise the file descriptor limit, and return how many connections fit in three quarters of it."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    # The soft limit is usually 1024, for compatibility with select().
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return max(16, min(_MAX_CONNECTIONS, hard * 3 // 4 // _FDS_PER_CONNECTION))


async def serve(control: Path, *, max_connections: int) -> None:
    """Serve until a stop message or SIGTERM arrives."""
    balancer = Balancer(SystemClock(), Random(secrets.randbits(64)), max_connections=max_connections)

    async def handle_message(content: bytes) -> bytes | None:
        message: BalancerPlan | Stop = _decoder.decode(content)
        if isinstance(message, Stop):
            return None
        report = balancer.apply(message)
        # The daemon lets a task stop once it receives this response, so pending connections to the task must
        # be established first.
        await balancer.wait_for_pending_connects()
        return msgspec.msgpack.encode(report)

    listener = ControlSocket(control, protocol=PROTOCOL, handler=handle_message)
    async with listener.open(), background(balancer.run):
        await listener.wait_stopped()


async def serve_ipv6(control: Path, *, max_connections: int) -> None:
    """Like `serve`, for a node whose kernel balances the connections."""
    relay = Ipv6Relay(None, max_connections=max_connections)
    decoder = msgspec.msgpack.Decoder(RelayPlan | Stop)

    async def handle_message(content: bytes) -> bytes | None:
        message: RelayPlan | Stop = decoder.decode(content)
        return None if isinstance(message, Stop) else msgspec.msgpack.encode(relay.apply(message))

    listener = ControlSocket(control, protocol=RELAY_PROTOCOL, handler=handle_message)
    async with listener.open(), background(relay.run):
        await listener.wait_stopped()


if __name__ == "__main__":
    main()

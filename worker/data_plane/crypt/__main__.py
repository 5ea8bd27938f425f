"""`python -m worker.data_plane.crypt`: helper process for a node's encrypted networks.

Running separately keeps packets off the daemon's event loop and lets connections survive a daemon restart.
"""

import argparse
import os
import sys
from pathlib import Path

import msgspec
import uvloop

from shoal_common.aio.helper_control import ControlSocket
from shoal_common.aio.helper_process import Stop
from worker.data_plane.crypt.handshake import EPOCH_SIZE, PeerTable
from worker.data_plane.crypt.tunnel import EncryptedTunnels
from worker.data_plane.plan.encryption import PROTOCOL, CryptPlan, EntryChanges

_decoder = msgspec.msgpack.Decoder(CryptPlan | EntryChanges | Stop)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="shoal-crypt",
        description="Overlay network encryption helper for a Shoal node. Started by shoald.",
    )
    parser.add_argument(
        "--control", type=Path, required=True, help="Unix socket for peer and key updates from the daemon"
    )
    options = parser.parse_args()
    try:
        uvloop.run(serve(options.control))
    except OSError as error:
        sys.exit(f"shoal-crypt: {error}")
    # Unlink last: the daemon treats a missing socket as an exit and starts a replacement.
    options.control.unlink(missing_ok=True)


async def serve(control: Path) -> None:
    """Run until stopped by a control message or SIGTERM."""
    async with EncryptedTunnels(PeerTable(generate_epoch=lambda: os.urandom(EPOCH_SIZE))) as tunnel:

        async def handle_message(content: bytes) -> bytes | None:
            message: CryptPlan | EntryChanges | Stop = _decoder.decode(content)
            if isinstance(message, Stop):
                return None
            if isinstance(message, EntryChanges):
                return b"" if tunnel.try_change_entries(message) else msgspec.msgpack.encode(tunnel.report())
            return msgspec.msgpack.encode(tunnel.apply(message))

        listener = ControlSocket(control, protocol=PROTOCOL, handler=handle_message)
        async with listener.open():
            await listener.wait_stopped()


if __name__ == "__main__":
    main()

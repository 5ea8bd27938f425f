"""`system dial-stdio`: proxies stdin and stdout to the daemon.

A remote client runs this over SSH for `-H ssh://HOST`, like Docker's command of the same name.
"""

import os
import threading

from shoal.cli.framework.command import Command
from shoal.cli.session import Session
from shoal.client.flags.parser import ParsedArguments

CHUNK_SIZE = 65536


def _dial(session: Session, _: ParsedArguments) -> None:
    """Copy in both directions, with half-close: a client may finish sending and still await the response."""
    # SSH runs this command in a server's home directory, which may hold a checkout.
    session.find_project_context = str
    connection = session.client.connect()

    def send() -> None:
        while chunk := os.read(0, CHUNK_SIZE):
            connection.send(chunk)
        connection.write_eof()

    # Use a daemon thread, because it may still be blocked on stdin when the connection closes.
    threading.Thread(target=send, daemon=True).start()
    while chunk := connection.receive():
        session.out.buffer.write(chunk)
        session.out.flush()


dial_stdio = Command(
    "dial-stdio", _dial, help="Proxy standard input and output to the daemon (used for SSH connections)"
)

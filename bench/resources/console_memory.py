"""Measure the memory usage of the hosted console server on a manager, with three users signed in.

    python -m bench.resources.console_memory

The server is the real process. The daemon's console listener is backed by an in-memory store.
"""

import asyncio
import re
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

from shoal.console.auth.cookies import SESSION_COOKIE
from shoal_common.api.access.teams import TeamRole
from testkit.api_client import send_request
from testkit.console.sign_in_rig import CONSOLE_NAME, sign_in_rig
from testkit.netlab import terminate_process
from testkit.waits import wait_until

USERS = ("ann", "bob", "eve")
PAGES = ("/", "/services", "/api/shoal/whoami")


async def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        listen_socket = Path(directory, "visits.sock")
        rig_context = sign_in_rig(Path(directory), ann=TeamRole.ADMIN, bob=TeamRole.DEPLOY, eve=TeamRole.VIEW)
        async with rig_context as rig:
            command = (sys.executable, "-m", "shoal.console.hosted", str(listen_socket), str(rig.socket))
            with subprocess.Popen(command, stdin=subprocess.PIPE) as process:
                try:
                    await asyncio.to_thread(
                        partial(wait_until, listen_socket.exists, what="the server listens")
                    )
                    for name in USERS:
                        token = (await rig.sign_in(name)).body["Token"]
                        headers = {
                            "Host": CONSOLE_NAME,
                            "Cookie": f"{SESSION_COOKIE}={token}",
                            "Accept": "text/html",
                            "X-Forwarded-For": "192.0.2.7",
                        }
                        for page in PAGES:
                            response = await asyncio.to_thread(
                                send_request, listen_socket, "GET", page, headers=headers
                            )
                            assert response.status < 500, response
                    status = Path(f"/proc/{process.pid}/status").read_text()
                    resident = re.search(r"VmRSS:\s+(\d+)", status)
                    assert resident is not None
                    sys.stdout.write(f"the console's server: {int(resident[1]) / 1024:.0f} MiB\n")
                finally:
                    terminate_process(process)


if __name__ == "__main__":
    asyncio.run(main())

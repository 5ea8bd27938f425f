"""The hosted console rejects a request that exceeds its memory limit, and keeps serving."""

import asyncio
import subprocess
import sys
from functools import partial

import pytest

from shoal.console.auth.cookies import SESSION_COOKIE
from shoal_common.api.access.teams import TeamRole
from testkit.api_client import send_request
from testkit.console.sign_in_rig import CONSOLE_NAME, sign_in_rig
from testkit.waits import wait_until


@pytest.mark.slow
async def test_request_that_needs_too_much_memory_is_rejected(tmp_path_factory):
    directory = tmp_path_factory.mktemp("hosted")
    socket = directory / "visits.sock"
    async with sign_in_rig(directory, bob=TeamRole.DEPLOY) as rig:
        headers = {
            "Host": CONSOLE_NAME,
            "Origin": f"https://{CONSOLE_NAME}",
            "Cookie": f"{SESSION_COOKIE}={(await rig.sign_in('bob')).body['Token']}",
            "X-Forwarded-For": "192.0.2.7",
        }
        validate = partial(
            asyncio.to_thread, send_request, socket, "POST", "/api/stacks/read", headers=headers
        )
        command = (sys.executable, "-m", "shoal.console.hosted", str(socket), str(rig.socket))
        with subprocess.Popen(command, stdin=subprocess.PIPE):  # noqa: ASYNC220 - only starts it
            await asyncio.to_thread(
                wait_until, lambda: send_request(socket, "GET", "/").status, what="it responds"
            )
            # Ten million empty objects take 700 MB.
            assert (await validate(b'{"files":[' + b"{}," * 10**7 + b"{}]}")).status == 413
            response = await validate({"stack": "shop", "text": "services: {web: {image: x}}"})
            assert response.body["services"] == 1
